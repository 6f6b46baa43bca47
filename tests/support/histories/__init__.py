"""Plays short histories with Rucio's functions and the real bridge, and compares each run of the
nodes with the model in tests/models/reference/bridge.py.

    worlds       the instances, starting states and acts of each small world
    acts         what the words of a history do to a Rucio
    facts        rows, statements and the answers to readers, as facts of the model
    members      the databases and bridges of a world
    snapshots    saving and restoring a database
    old_node     the node of an older release
    player       one history, and the promises that are checked in it
    reports      what `nsync did status` says is in effect, against the rows of the peer
    situations   the cases of the rule that histories must reach
    search       all short histories, and random walks
    replays      the histories that have once failed, or that a simpler rule would fail

Half of the histories put even a single file into sheets and runs (`--bulk`). Writers take turns,
and no act falls into a drain; tests/rucio_bridge/outgoing/test_writes_during_drain.py covers those
that do. With one writer, the home's rows must stay as they are, and an audit must state nothing. A
search does not continue a history whose state another has reached, apart from times and ids.
"""
