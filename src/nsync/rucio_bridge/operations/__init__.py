"""Does what an operator asks of the bridge."""

from nsync.rucio_bridge.drain.publish_limit import allow
from nsync.rucio_bridge.operations.commands import Accepted
from nsync.rucio_bridge.operations.foreign_data import BroughtData, Removed, still_public
from nsync.rucio_bridge.operations.withdrawing import Withdrawn, holds_shared, undo, withdraw

__all__ = [
    "Accepted",
    "BroughtData",
    "Removed",
    "Withdrawn",
    "allow",
    "holds_shared",
    "still_public",
    "undo",
    "withdraw",
]
