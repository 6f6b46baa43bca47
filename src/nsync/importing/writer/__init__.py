"""Writes data from elsewhere into this Rucio, each dataset in one transaction. The bridge publishes
these rows like those of any user.

An *item* is what a source gives at once: a dataset, a container, or a single file. Its *parts* are
its own DID and each DID in it. For each part, the importer stores the values that it has written.
It may change a row that still has such a value. Any other value belongs to somebody else.

    items.py          what a source gives, and what it gets back
    importer.py       the transactions, and the order of the steps
    dry_runs.py       remembers what a dry run would have written
    previews.py       lists the keys and RSEs that a dry run would publish
    desired_state.py  turns an item into the values that each of its parts is to have
    parts.py          stages these values, and reads Rucio's rows and what was written before
    refusals.py       finds the items that cannot be written whole
    merging.py        decides the values of one DID, without I/O
    writing.py        writes what differs, and tells Rucio's daemons
    corrections.py    writes only the values of items whose content waits
    prune.py          removes what no item lists any more
    ownership.py      says whose a DID is, also after a restore
    states.py         suspends open data, or hides them for a while
    rses.py           makes the RSEs
    reports.py        collects what has happened to each item
"""
