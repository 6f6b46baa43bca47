"""Words the lines of `nsync copies`, and sums them up."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Optional

from nsync.preservation.copies import holders
from nsync.preservation.copies.holders import CopyHolder
from nsync.store.copies import MIXED, RseHolding
from nsync.wording import age, copies_of, counted, size

if TYPE_CHECKING:
    from nsync.instance.config import PublicSettings
    from nsync.preservation.copies.report import ContainerCopies, ListedCopies
    from nsync.preservation.copies.staleness import Doubt

NAMED_MAX = 3
"""Limits the bad files that are named for one RSE. `--json` has more."""
PART_CHARS_MIN = 16
"""Holds the width of the column that says how much a holder has. It is wider for large datasets."""
BAR_CHARS = 24
"""Says how long the bar of all datasets is."""


class CopyLines:
    """Words datasets and containers. No width depends on other lines, so that a list can stream."""

    def __init__(self, settings: PublicSettings, now_ms: int, of_all: Optional[Doubt]) -> None:
        self._me, self._now_ms, self._of_all = settings.me.name, now_ms, of_all
        self._width = max(len(one.name) for one in settings.charter.organisations)

    def of_dataset(self, listed: ListedCopies) -> list[str]:
        """Returns a line for the dataset, and those of its holders."""
        one, doubt = listed
        if doubt is not None and not one.counted_ms:
            return [f"{one.did}  not settled: {doubt.text}", ""]
        lines = self._head(f"{one.did}", one.copies if one.files else None, _amount(one.files, one.bytes), doubt)
        for holding in one.holdings:
            holder = holders.holder_of(holding, one.files)
            part = "all files" if holder.is_whole else f"{holder.files} of {counted(one.files, 'file')}"
            rses = ", ".join(_name(at, holder.organisation) for at in holding.rses)
            lines.append(f"{self._holder(holder, part, one.files, 'file')}  {rses}")
            lines += [
                f"    {_name(at, holder.organisation)}: {text}"
                for at in holding.rses
                for text in self._at(at, one.files)
            ]
        lines += [
            f"  {its.by} found {its.scope}:{its.name} bad at {its.rse} here; run 'nsync verify'"
            for its in one.reports[:NAMED_MAX]
        ]
        more = len(one.reports) - NAMED_MAX
        return [*lines, *[f"  and {more} more such reports"] * (more > 0), ""]

    def of_container(self, one: ContainerCopies) -> list[str]:
        """Returns a line for all datasets of a container together, and one for each holder."""
        held = one.held
        amount = f"{counted(held.datasets, 'dataset')}, {size(held.bytes)}" if held.datasets else "no counted files"
        lines = self._head(f"all of the container {one.did}", held.copies if held.files else None, amount, one.doubt)
        for holder in held.holders:
            part = "all datasets" if holder.is_whole else f"{holder.datasets} of {counted(held.datasets, 'dataset')}"
            notes = [f"{counted(holder.bad_files, 'bad file')}"] * bool(holder.bad_files)
            notes += [f"{counted(holder.ungranted, 'replica')} without a grant"] * bool(holder.ungranted)
            lines.append(f"{self._holder(holder, part, held.datasets, 'dataset')}  {', '.join(notes)}".rstrip())
        return [*lines, ""]

    def _head(self, name: str, copies: Optional[int], amount: str, doubt: Optional[Doubt]) -> list[str]:
        said = amount if copies is None else f"{copies_of(copies)}  {amount}"
        if doubt is None:
            return [f"{name}  {said}"]
        return [f"{name}  not settled, last count: {said}", *[f"  {doubt.text}"] * (doubt != self._of_all)]

    def _holder(self, one: CopyHolder, part: str, count: int, unit: str) -> str:
        """Returns the columns of a holder that has a `part` of `count` files or datasets."""
        width = max(PART_CHARS_MIN, len(f"{count} of {counted(count, unit)}"))
        medium = "-" if not one.files else "disk+tape" if one.medium == MIXED else one.medium
        checked = "-" if not one.files else "never checked"
        if one.checked_ms is not None:
            checked = f"checked {age((self._now_ms - one.checked_ms) // 1000)} ago"
        return f"  {one.organisation:{self._width}}  {part:{width}}  {medium:9}  {checked:21}"

    def _at(self, at: RseHolding, files: int) -> Iterator[str]:
        """Yields what is wrong at one RSE."""
        if at.check is not None and (count := holders.bad_files(at, files)):
            named = [f"{one.scope}:{one.name} ({one.finding})" for one in at.check.bad[:NAMED_MAX]]
            more = f" and {rest} more" if (rest := at.check.bad_files - len(named)) > 0 else ""
            declared = at.check.bad_files - at.check.undeclared
            yield f"{counted(count, 'bad file')}; its last check found {', '.join(named)}{more}"
            if declared:
                yield f"{declared} declared bad, for Rucio to replace"
            if at.check.undeclared:
                yield f"{at.check.undeclared} not declared bad, so not repaired; 'nsync verify' there says why"
        if at.ungranted:
            effect = "others do not see" if at.instance == self._me else "this list does not count"
            yield (
                f"{effect} {counted(at.ungranted, 'file')} there, as {at.instance} has no grant of replica; the home"
                " gives it with [nsync] mirrors, or after a revocation with 'nsync grant add'"
            )


class CopyTotals:
    """Sums up the datasets that are listed."""

    def __init__(self, settings: PublicSettings, may_lack: Optional[str]) -> None:
        self.may_lack = may_lack
        """Says why the list may lack datasets."""
        self._settings = settings
        self._datasets, self._bytes = Counter[int](), Counter[int]()
        self._empty = self._too_few = self._open_containers = 0
        self._doubts = Counter[str]()
        self._old = ""

    @property
    def is_settled(self) -> bool:
        """Tells whether all that was shown is true now, as far as this instance knows."""
        return not (self._doubts or self._open_containers or self.may_lack)

    def add(self, listed: ListedCopies) -> None:
        """Adds a dataset."""
        one, doubt = listed
        if doubt is not None:
            self._doubts[doubt.code] += 1
            self._old = doubt.text if doubt.code == "old" else self._old
        elif not one.files:
            self._empty += 1
        else:
            self._datasets[one.copies] += 1
            self._bytes[one.copies] += one.bytes
            self._too_few += one.home == self._settings.me.organisation and one.copies < self._settings.copies_min

    def add_container(self, one: ContainerCopies) -> None:
        """Notes whether a container is settled. Its datasets are added by themselves."""
        self._open_containers += one.doubt is not None

    def lines(self) -> list[str]:
        """Returns the sums, with a bar for each number of copies."""
        unsettled = sum(self._doubts.values())
        total = sum(self._datasets.values()) + self._empty + unsettled
        rows = [(copies_of(one), self._datasets[one], size(self._bytes[one])) for one in sorted(self._datasets)]
        rows += [("no files", self._empty, ""), ("not settled", unsettled, "")]
        lines = [counted(total, "public dataset") if total else "no public dataset is listed"]
        for name, count, amount in (row for row in rows if row[1]):
            bar = "#" * max(1, count * BAR_CHARS // total)
            lines.append(f"  {name:11}  {count:{len(str(total))}}  {bar:{BAR_CHARS}}  {amount}".rstrip())
        if self._too_few:
            wanted = self._settings.copies_min
            lines.append(f"{self._too_few} of your own with fewer than {wanted}: 'nsync status' says what to do")
        if reason := self._old or self.may_lack:
            lines.append(f"not settled: {reason}")
        return lines

    def as_json(self) -> dict[str, Any]:
        """Returns the same for programs."""
        return {
            "settled": self.is_settled,
            "by_copies": [
                {"copies": one, "datasets": self._datasets[one], "bytes": self._bytes[one]}
                for one in sorted(self._datasets)
            ],
            "empty": self._empty,
            "unsettled": dict(self._doubts),
            "copies_min": self._settings.copies_min or None,
            "too_few": self._too_few,
        }


def _amount(files: int, count: int) -> str:
    return f"{counted(files, 'file')}, {size(count)}" if files else "no files"


def _name(at: RseHolding, organisation: str) -> str:
    return at.rse if at.instance == organisation else f"{at.rse} at {at.instance}"
