"""Names the reasons why an available replica is no copy, for programs and for people."""

from __future__ import annotations

from nsync.core.namespace import holds
from nsync.store.peers.freshness import LEFT, SILENT

CACHE, NO_GRANT, SAME_ADDRESS, FOUND_BAD = "cache", "no-grant", "same-address", "found-bad"

REASONS = {
    SAME_ADDRESS: "another copy has the same address",
    holds.ENDING: "their holder is ending the rule",
    holds.UNLOCKED: "some have no rule, so the reaper may delete them",
    CACHE: "the RSE is a cache",
    NO_GRANT: "their holder has no replica grant",
    holds.UNCONFIRMED: "some were restored from a backup or a log, and their holder has not found the bytes yet",
    holds.NOT_HELD: "their holder has not reported that it holds them again",
    SILENT: "their holder has been silent for too long",
    LEFT: "their holder has left the federation, or is retired",
    FOUND_BAD: "a verification has found them bad",
}
"""Each text follows "these files do not count:". Readers try replicas in this order."""


def rank(reason: str) -> int:
    """Returns the index of a reason in REASONS, from 1. No reason (the empty text) has rank 0."""
    return ["", *REASONS].index(reason)
