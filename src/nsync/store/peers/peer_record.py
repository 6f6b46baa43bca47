"""Defines what a node records about each peer, for monitoring. The transport fills it in, and the
store keeps it."""

from __future__ import annotations

import re
from typing import NamedTuple, Optional

from nsync.core.log.heads import Head, PeerStatusReport

OLDEST_SERVED = "0.9.0"
"""The oldest release that this one serves (docs/compatibility.md)."""
UNNAMED_RELEASE = "0.2.0"
"""Names the release of a peer that answers without naming one."""


class PeerRecord(NamedTuple):
    """Holds what one instance knows about a peer, as it is stored and shown. Times are wall times
    in ms since 1970."""

    name: str
    written_ms: int = 0
    """When this record was written."""
    contact_ms: Optional[int] = None
    """When the peer last answered."""
    round_trip_ms: Optional[int] = None
    offset_ms: Optional[int] = None
    """How far the peer's clock is ahead of the local one; negative if it is behind."""
    heads: Optional[tuple[Head, ...]] = None
    """The ends of its logs, as the peer last reported them; None if it never did."""
    heads_ms: Optional[int] = None
    """When the peer reported its heads."""
    bytes_in: int = 0
    bytes_out: int = 0
    failures: int = 0
    """How many attempts have failed in a row."""
    since_ms: Optional[int] = None
    """When the first of these attempts failed."""
    next_try_ms: Optional[int] = None
    """When the peer is tried again, if the last attempt failed."""
    reason: str = ""
    """Why the last attempt failed; empty for a healthy peer."""
    unreached: str = ""
    """Why the peer cannot reach this instance, as it reported in its last answer; empty if it
    can."""
    version: Optional[str] = None
    """The release of nsync that the peer named last. It is empty if its last answer named none,
    as those of 0.2.0 do; None if it is not known."""
    compared: Optional[PeerStatusReport] = None
    """What the peer reported of its comparisons in its last answer; None if it reported
    nothing."""
    called_ms: Optional[int] = None
    """When the peer last sent a signed request; None if it has not, or if it answers itself."""
    refusal: str = ""
    """Why the peer refused a segment in the last attempt; empty if it refused none."""
    vouches: bool = True
    """Whether its heads tell what is missing here. They do not if the peer may be restored, or has
    not answered since this database became suspected (R7.30). It is not stored."""

    @property
    def is_older(self) -> bool:
        """Tells whether the peer is known to run a release before OLDEST_SERVED. It still gets the
        logs, but what it reports is not relied on."""
        if self.version is None:
            return False
        if self.version == "":  # 0.2.0 sends no report, so with one it is a proxy that removed the header
            return self.compared is None
        return _major_and_minor(self.version) < _major_and_minor(OLDEST_SERVED)

    def waiting_position(self) -> Optional[str]:
        """Returns a text that stays the same while the peer makes no progress with what it has
        stored. It is None if nothing waits there, or if the peer cannot tell."""
        report = self.compared
        if self.failures or not self.heads or self.version is None or self.is_older:
            return None
        if report is None:  # a node whose transactions fail sends none
            return "no report"
        if report.has_applied(self.heads):
            return None
        if not report.reached:  # then each change of the report counts as progress
            return f"{report.applied.hex()} {report.pending}"
        reached = dict(report.reached)
        is_behind = any(head.seq > reached.get(head.author.hex(), head.seq) for head in self.heads)
        return str(sum(reached.values())) if is_behind else None


def _major_and_minor(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:2]]
