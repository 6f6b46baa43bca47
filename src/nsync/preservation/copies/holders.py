"""Says who holds one dataset, or several together: for `nsync copies` and the readers' page."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timezone
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import checks
from nsync.core.namespace.checks import SignedCheck
from nsync.preservation.copies.reasons import rank
from nsync.preservation.copies.tables import MIXED, Holding, PublicDataset, RseHolding

METHODS = {"listed": "stored checksums only", "opened": "files opened", "read": "all bytes read"}
"""What a check has done, the weakest first."""


class CopyHolder(NamedTuple):
    """Says what one organisation has."""

    organisation: str
    is_whole: bool
    datasets: int
    """Says of how many datasets it has all files."""
    files: int
    medium: str
    checked_ms: Optional[int]
    """Since when each of its files has been checked; None if some never were."""
    bad_files: int
    """How many of its replicas were found bad, and are not replaced yet."""
    ungranted: int
    """How many of its replicas have no grant."""
    reason: str = ""
    """If it has no copy, why some of its replicas do not count (`reasons`)."""
    is_assumed: bool = False
    """Whether replicas count although it has not said that they are held."""
    method: Optional[str] = None
    """The weakest of METHODS among its checks."""

    def as_json(self) -> dict[str, Any]:
        """Returns what anybody may know of it."""
        return {
            "organisation": self.organisation,
            "whole": self.is_whole,
            "datasets": self.datasets,
            "files": self.files,
            "medium": self.medium if self.files else None,
            "checked": iso_time(self.checked_ms),
            "bad_files": self.bad_files,
            "method": None if self.checked_ms is None else self.method,
            "not_counted": self.reason or None,
            "assumed": self.is_assumed,
        }


class CombinedCopies(NamedTuple):
    """Sums up datasets that have files. A file counts once for each dataset that it is in."""

    datasets: int
    files: int
    bytes: int
    holders: list[CopyHolder]
    """Those with the most files first."""

    @property
    def copies(self) -> int:
        """Says how many organisations hold all of each dataset."""
        return sum(holder.is_whole for holder in self.holders)


def together(datasets: Iterable[PublicDataset]) -> CombinedCopies:
    """Sums up any number of datasets. It keeps none of them in memory."""
    count = files = size = 0
    found: dict[str, CopyHolder] = {}
    for dataset in datasets:
        files += dataset.files
        size += dataset.bytes
        if dataset.files:
            count += 1
        for holder in (holder_of(holding, dataset.files) for holding in dataset.holdings):
            found[holder.organisation] = (
                _added(found[holder.organisation], holder) if holder.organisation in found else holder
            )
    holders = (holder._replace(is_whole=holder.datasets == count) for holder in found.values())
    return CombinedCopies(count, files, size, sorted(holders, key=lambda holder: (-holder.files, holder.organisation)))


def holder_of(holding: Holding, files: int) -> CopyHolder:
    """Returns what an organisation has of one dataset with so many files."""
    bad, ungranted = sum(bad_files(at, files) for at in holding.rses), sum(rse.ungranted for rse in holding.rses)
    checked_ms = holding.checked_ms if holding.files else None
    return CopyHolder(
        holding.organisation,
        holding.is_whole,
        int(holding.is_whole),
        holding.files,
        holding.medium,
        checked_ms,
        bad,
        ungranted,
        reason="" if holding.is_whole else max((at.reason for at in holding.rses), key=rank, default=""),
        is_assumed=any(at.is_assumed for at in holding.rses),
        method=_weakest(method_of(at.check) for at in holding.rses if at.check and at.files),
    )


def method_of(check: SignedCheck) -> str:
    """Returns the key of METHODS for a check."""
    if check.method == checks.BY_READING:
        return "read"
    return "opened" if check.is_opened else "listed"


def _weakest(methods: Iterable[Optional[str]]) -> Optional[str]:
    return min(filter(None, methods), key=list(METHODS).index, default=None)


def bad_files(at: RseHolding, files: int) -> int:
    """Says how many of a dataset's `files` the last check has found bad at an RSE, without those
    that Rucio has replaced since. The check of a single file can be that of its whole dataset."""
    if at.check is None:
        return 0
    right = max(at.files + at.uncounted, at.ungranted)
    return min(files - right, max(at.check.undeclared, min(at.check.bad_files, at.check.files - right)))


def iso_time(ms: Optional[int]) -> Optional[str]:
    """Returns a moment in the form of ISO 8601, in UTC."""
    return None if ms is None else datetime.fromtimestamp(ms // 1000, timezone.utc).isoformat()


def _added(one: CopyHolder, other: CopyHolder) -> CopyHolder:
    with_files = [holder for holder in (one, other) if holder.files] or [one]
    media, times = {holder.medium for holder in with_files}, [holder.checked_ms for holder in with_files]
    return one._replace(
        reason=max(one.reason, other.reason, key=rank),
        is_assumed=one.is_assumed or other.is_assumed,
        method=_weakest([one.method, other.method]),
        medium=media.pop() if len(media) == 1 else MIXED,
        checked_ms=None if None in times else min(ms or 0 for ms in times),
        **{name: getattr(one, name) + getattr(other, name) for name in ("datasets", "files", "bad_files", "ungranted")},
    )
