"""Offers the parts of the bridge that importing and releasing records need. It has no code of its
own.

An *import* copies records from another catalogue into this Rucio, as this instance's own data.

An import writes many rows at once, as the bridge does for the data of other instances, so it uses
the same writers. It also obeys the limit `publish_max`, and withdraws the files that a source
corrects. The release of a record asks here what the node would do with its records.

Words:

    bridge  the part of nsync that reads and writes Rucio's tables
"""

from nsync.rucio_bridge.capture.outbox import capture_again
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.outgoing.corrections import still_in_use, undo_corrections, withdraw_corrected
from nsync.rucio_bridge.outgoing.forecast import forecast
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit, as_paused, limit_of_node

__all__ = [
    "CollectionWriter",
    "Inserts",
    "Keeper",
    "PublishLimit",
    "Removal",
    "as_paused",
    "capture_again",
    "forecast",
    "limit_of_node",
    "still_in_use",
    "undo_corrections",
    "withdraw_corrected",
]
