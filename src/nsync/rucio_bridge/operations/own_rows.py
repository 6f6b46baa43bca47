"""Offers the parts of the bridge with which other packages write this instance's own data. It has
no code of its own.

An import contract keeps those packages out of `incoming` and `outgoing`, so they get these names
from here.

An import writes many rows at once, as the bridge does for the data of other instances, so it uses
the same writers. It also obeys the limit `publish_max`. If its source has corrected a file, it
withdraws the former one.

Before `web.uploads.publishing` makes uploaded records PUBLIC, it asks `forecast` what the node
would do with them.
"""

from nsync.rucio_bridge.capture.outbox import capture_again
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.outgoing.corrections import corrected_among, still_in_use, undo_corrections, withdraw_corrected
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
    "corrected_among",
    "forecast",
    "limit_of_node",
    "still_in_use",
    "undo_corrections",
    "withdraw_corrected",
]
