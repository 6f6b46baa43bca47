"""Says who holds one dataset, or several together: for `nsync copies` and the readers' page."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import checks
from nsync.core.namespace.checks import SignedCheck
from nsync.rucio_bridge.copies.reasons import rank
from nsync.rucio_bridge.copies.tables import MIXED, Holding, PublicDataset, RseHolding

METHODS = ("listed", "opened", "read")
"""The methods of a check, the weakest first. Only the last one verifies."""


class CopyHolder(NamedTuple):
    """Says what one organisation has."""

    organisation: str
    is_whole: bool
    datasets: int
    """The number of datasets of which it has all files."""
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
    verified_ms: Optional[int] = None
    """Since when all bytes of its files have been read; None if some never were."""

    def as_json(self) -> dict[str, Any]:
        """Returns the fields that anybody may see, as JSON."""
        return {
            "organisation": self.organisation,
            "whole": self.is_whole,
            "datasets": self.datasets,
            "files": self.files,
            "medium": self.medium if self.files else None,
            "checked": iso_time(self.checked_ms),
            "verified": iso_time(self.verified_ms),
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
    """The organisations, those with the most files first."""

    @property
    def copies(self) -> int:
        """Says how many organisations hold all of each dataset."""
        return sum(holder.is_whole for holder in self.holders)


def together(datasets: Iterable[PublicDataset]) -> CombinedCopies:
    """Sums up who holds any number of datasets. It reads them as a stream."""
    datasets_with_files = files = size = 0
    totals: dict[str, CopyHolder] = {}
    for dataset in datasets:
        files += dataset.files
        size += dataset.bytes
        if dataset.files:
            datasets_with_files += 1
        for holding in dataset.holdings:
            holder = holder_of(holding, dataset.files)
            if holder.organisation in totals:
                holder = _added(totals[holder.organisation], holder)
            totals[holder.organisation] = holder
    holders = [total._replace(is_whole=total.datasets == datasets_with_files) for total in totals.values()]
    holders.sort(key=lambda holder: (-holder.files, holder.organisation))
    return CombinedCopies(datasets_with_files, files, size, holders)


def holder_of(holding: Holding, dataset_files: int) -> CopyHolder:
    """Returns what an organisation has of one dataset, which has `dataset_files` files in all."""
    reason = ""
    if not holding.is_whole:
        reason = max((rse.reason for rse in holding.rses), key=rank, default="")
    return CopyHolder(
        holding.organisation,
        holding.is_whole,
        datasets=1 if holding.is_whole else 0,
        files=holding.files,
        medium=holding.medium,
        checked_ms=holding.checked_ms if holding.files else None,
        bad_files=sum(bad_files(rse, dataset_files) for rse in holding.rses),
        ungranted=sum(rse.ungranted for rse in holding.rses),
        reason=reason,
        is_assumed=any(rse.is_assumed for rse in holding.rses),
        method=_weakest(method_of(rse.check) for rse in holding.rses if rse.check and rse.files),
        verified_ms=holding.verified_ms,
    )


def method_of(check: SignedCheck) -> str:
    """Returns the one of METHODS for a check."""
    if check.method == checks.BY_READING:
        return "read"
    return "opened" if check.is_opened else "listed"


def _weakest(methods: Iterable[Optional[str]]) -> Optional[str]:
    return min(filter(None, methods), key=METHODS.index, default=None)


def bad_files(rse: RseHolding, dataset_files: int) -> int:
    """Returns how many files of a dataset the last verification has found bad at an RSE, without
    those that Rucio has replaced since."""
    check = rse.check
    if check is None:
        return 0
    intact_now = max(rse.files + rse.uncounted, rse.ungranted)
    # A declared file that Rucio has fetched again is intact now. An undeclared one is still bad.
    not_replaced = min(check.bad_files, check.files - intact_now)
    still_bad = max(check.undeclared, not_replaced)
    # For a single file, the check can be that of a whole dataset, and count other files too.
    return min(still_bad, dataset_files - intact_now)


def iso_time(ms: Optional[int]) -> Optional[str]:
    """Returns a moment in the form of ISO 8601, in UTC."""
    return None if ms is None else datetime.fromtimestamp(ms // 1000, timezone.utc).isoformat()


def _added(first: CopyHolder, second: CopyHolder) -> CopyHolder:
    """Adds up what one organisation has of two sets of datasets. The caller sets `is_whole`."""
    # A part without files says nothing about the medium or the time of verification.
    with_files = [holder for holder in (first, second) if holder.files] or [first]
    media = {holder.medium for holder in with_files}
    return first._replace(
        datasets=first.datasets + second.datasets,
        files=first.files + second.files,
        bad_files=first.bad_files + second.bad_files,
        ungranted=first.ungranted + second.ungranted,
        reason=max(first.reason, second.reason, key=rank),
        is_assumed=first.is_assumed or second.is_assumed,
        method=_weakest([first.method, second.method]),
        medium=media.pop() if len(media) == 1 else MIXED,
        checked_ms=_oldest([holder.checked_ms for holder in with_files]),
        verified_ms=_oldest([holder.verified_ms for holder in with_files]),
    )


def _oldest(times_ms: Sequence[Optional[int]]) -> Optional[int]:
    """Returns the earliest time; None if one of them is None, which stands for never."""
    return None if None in times_ms else min(ms for ms in times_ms if ms is not None)
