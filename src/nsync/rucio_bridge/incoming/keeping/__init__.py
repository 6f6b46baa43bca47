"""Keeps the local copies that a rule would lose because another instance has detached them (R5.8).

Rucio's judge removes each lock whose file is not below the DID of its rule. A collection must
follow its home. So the rule moves one level up, to a local container that also holds what has left:

    rule ──> atlas:d ──> f1, f2         rule ──> nsync.kept:RULE.atlas.d ─┬─> atlas:d ──> f1
                                                                          └─> ….files ──> f2

It stays the same rule with the same locks. Whatever its owner does to it also concerns the kept
files, and no quota is counted twice. It moves back when nothing is kept any more.

    containers.py   makes and removes these containers, and moves the rules
    keeper.py       finds the files that a changeset takes away from rules, or gives back
    kept_copies.py  lists what is kept, and lets it go

Meanwhile tools cannot find the rule by its original DID; the rule's history records the move.
Leaving the attachment would make a closed dataset differ between sites, and the judge would remove
a lock that was left alone. A second rule would have to follow the first.
"""

from nsync.rucio_bridge.incoming.keeping.containers import KEPT_SCOPE, keepings
from nsync.rucio_bridge.incoming.keeping.kept_copies import (
    COUNT_MAX,
    KeptFile,
    KeptGroup,
    LockChoice,
    changesets_of_files,
    groups,
    holds_on_withdrawn_files,
    listing,
    locks_of,
    release,
    require_withdrawn,
)

__all__ = [
    "COUNT_MAX",
    "KEPT_SCOPE",
    "KeptFile",
    "KeptGroup",
    "LockChoice",
    "changesets_of_files",
    "groups",
    "holds_on_withdrawn_files",
    "keepings",
    "listing",
    "locks_of",
    "release",
    "require_withdrawn",
]
