"""Offers a set and a map whose copies change independently and merge (docs/reference/crdt.md).

    readings     statements, and what a key shows; begin here
    clock        the stamps that order concurrent values
    values       which keys and values a set or map can hold
    delta        what one copy sends to another, and its bytes
    state        what one copy knows, and the rule of merging
    containers   `ORSet` and `LWWMap`

The names in `__all__` are public. The others are what the rest of nsync builds the namespace from.
"""

from nsync.crdt.containers import LWWMap, ORSet
from nsync.crdt.delta import Delta
from nsync.crdt.readings import Dot as Dot
from nsync.crdt.readings import Past as Past
from nsync.crdt.readings import Silences as Silences
from nsync.crdt.readings import Slot as Slot
from nsync.crdt.readings import earliest_per_instance as earliest_per_instance
from nsync.crdt.readings import latest_per_instance as latest_per_instance
from nsync.crdt.readings import maximal as maximal
from nsync.crdt.readings import newest as newest
from nsync.crdt.readings import silence_all as silence_all
from nsync.crdt.readings import standing as standing
from nsync.crdt.state import MissingChanges

__all__ = ["Delta", "LWWMap", "MissingChanges", "ORSet"]
