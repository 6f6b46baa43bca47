"""`nsync copies`: shows which organisations hold each public dataset."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync import exit_codes
from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option
from nsync.cli.output import stream_json, warn
from nsync.client.reader.shapes import printable
from nsync.preservation.copies import holders
from nsync.preservation.copies.holders import CopyHolder
from nsync.preservation.copies.reasons import NO_GRANT, REASONS
from nsync.preservation.copies.tables import MIXED, RseHolding
from nsync.wording import age, copies_of, counted, size

if TYPE_CHECKING:
    from nsync.preservation.copies.report import ContainerCopies, CopyList, ListedCopies
    from nsync.preservation.copies.staleness import StaleReason

COPIES_MAX = 1000
"""Limits a number of copies. No federation has as many organisations."""


@click.command(
    epilog=examples("nsync copies --own --fewer-than 2", "nsync copies atlas.open:run1", "nsync copies 10.5072/ATLAS.1")
)
@click.argument("dids", metavar="[DID|DOI]...", nargs=-1, type=param_types.NAME)
@click.option("--own", is_flag=True, help="Only your organisation's data.")
@click.option("--home", type=param_types.NAME, help="Only the data of the given organisation.")
@click.option("--scope", type=param_types.NAME, help="Only this scope.")
@click.option("--held-by", type=param_types.NAME, help="Only datasets of which this organisation has any replica.")
@click.option(
    "--fewer-than", type=click.IntRange(1, COPIES_MAX), metavar="N", help="Only datasets that may have fewer copies."
)
@click.option("--summary", is_flag=True, help="Print only the totals, and the containers that you name.")
@json_option()
def copies(
    dids: tuple[str, ...],
    own: bool,
    home: Optional[str],
    scope: Optional[str],
    held_by: Optional[str],
    fewer_than: Optional[int],
    summary: bool,
    json_: bool,
) -> None:
    """Show which organisations hold each public dataset, on disk or tape, and when each of them
    last verified its files.

    A copy is one organisation that has all files of the dataset, at RSEs that others can read,
    where the reaper cannot delete them. Other replicas are listed with the reason why they do not
    count.

    Name datasets, containers or files by SCOPE:NAME (with * in the name), DOI or record id. Without
    names, all public datasets are listed.

    The node recounts after each change. A count that may be out of date is marked as not settled,
    with the reason.

    Exit codes: 0 all counts are settled, 1 failed, 3 some are not.
    """
    if own and home is not None:
        raise click.UsageError("--own and --home both name the home; give one of them")
    wanted = library.copy_list.CopyFilter(dids, home, scope, own, fewer_than, held_by)
    with library.copy_list.opened(wanted) as found:
        totals = CopyTotals(found.settings, found.may_lack())
        (_print_json if json_ else _print)(found, totals, summary)
        for text in found.remarks():
            warn(text)
    if not totals.is_settled:
        raise SystemExit(exit_codes.UNFINISHED)


def _print(found: CopyList, totals: CopyTotals, only_sums: bool) -> None:
    texts = CopyLines(found.settings, found.now_ms, found.staleness.of_all)
    for listed in found.datasets():
        totals.add(listed)
        _write([] if only_sums else texts.of_dataset(listed))
    for container in found.containers():
        totals.add_container(container)
        _write(texts.of_container(container))
    _write(totals.lines())


def _write(lines: list[str]) -> None:
    """Prints a paragraph. Any member may have written the names in it."""
    if lines:
        click.echo("\n".join(map(printable, lines)))


def _print_json(found: CopyList, totals: CopyTotals, only_sums: bool) -> None:
    rest: dict[str, Any] = {}

    def rows() -> Iterator[dict[str, Any]]:
        for listed in found.datasets():
            totals.add(listed)
            yield from [] if only_sums else [_dataset_json(listed)]
        containers = list(found.containers())
        for container in containers:
            totals.add_container(container)
        rest.update(
            instance=found.settings.me.name,
            containers=list(map(_container_json, containers)),
            summary=totals.as_json(),
            remarks=[*filter(None, [totals.may_lack]), *found.remarks()],
        )

    stream_json(rest, "datasets", rows())


def _dataset_json(listed: ListedCopies) -> dict[str, Any]:
    dataset = listed.dataset
    return {
        **{"scope": dataset.did.scope, "name": dataset.did.name, "home": dataset.home},
        **{name: getattr(dataset, name) if dataset.counted_ms else None for name in ("files", "bytes", "copies")},
        **_doubt_json(listed.stale_reason),
        "holders": [
            {**holders.holder_of(holding, dataset.files).as_json(), "rses": list(map(_rse_json, holding.rses))}
            for holding in dataset.holdings
        ],
        "reports": [
            {
                "by": report.by,
                "checked": holders.iso_time(report.checked_ms),
                "rse": report.rse,
                "scope": report.scope,
                "name": report.name,
            }
            for report in dataset.reports
        ],
    }


def _rse_json(at: RseHolding) -> dict[str, Any]:
    check = at.check and {
        "checked": holders.iso_time(at.check.checked_ms),
        "method": at.check.method,
        "opened": at.check.is_opened,
        "files": at.check.files,
        "bad_files": at.check.bad_files,
        "bad": [
            {name: getattr(file, name) for name in ("scope", "name", "finding", "declared")} for file in at.check.bad
        ],
    }
    said = {"instance": at.instance, "rse": at.rse, "tape": at.is_tape, "files": at.files, "ungranted": at.ungranted}
    return {
        **said,
        "uncounted": at.uncounted,
        "not_counted": at.reason or None,
        "assumed": at.is_assumed,
        "check": check,
    }


def _container_json(container: ContainerCopies) -> dict[str, Any]:
    return {
        **{"scope": container.did.scope, "name": container.did.name},
        **{name: getattr(container.combined, name) for name in ("datasets", "files", "bytes", "copies")},
        **_doubt_json(container.stale_reason),
        "holders": [holder.as_json() for holder in container.combined.holders],
    }


def _doubt_json(doubt: Optional[StaleReason]) -> dict[str, Any]:
    return {"counted": doubt is None, "doubt": doubt and doubt.code, "why": doubt and doubt.text}


# ---- Words the lines of `nsync copies`, and sums them up.


if TYPE_CHECKING:
    from nsync.instance.config import PublicSettings
    from nsync.preservation.copies.report import ContainerCopies, ListedCopies
    from nsync.preservation.copies.staleness import StaleReason

NAMED_MAX = 3
"""Limits the bad files that are named for one RSE. `--json` has more."""
PART_CHARS_MIN = 16
"""The width of the column that says how much a holder has. It is wider for large datasets."""
CHECK_CHARS = 36
"""The width of the column with the age and the method of a check."""
BAR_CHARS = 24
"""How long the bar of all datasets is."""


class CopyLines:
    """Words datasets and containers. No width depends on other lines, so that a list can stream."""

    def __init__(self, settings: PublicSettings, now_ms: int, of_all: Optional[StaleReason]) -> None:
        self._me, self._now_ms, self._of_all = settings.me.name, now_ms, of_all
        self._width = max(len(organisation.name) for organisation in settings.charter.organisations)

    def of_dataset(self, listed: ListedCopies) -> list[str]:
        """Returns a line for the dataset, and those of its holders."""
        dataset, doubt = listed
        if doubt is not None and not dataset.counted_ms:
            return [f"{dataset.did}  not settled: {doubt.text}", ""]
        lines = self._head(
            f"{dataset.did}", dataset.copies if dataset.files else None, _amount(dataset.files, dataset.bytes), doubt
        )
        whole = "all listed files" if doubt is not None and doubt.code == "incomplete" else "all files"
        for holding in dataset.holdings:
            holder = holders.holder_of(holding, dataset.files)
            part = whole if holder.is_whole else f"{holder.files} of {counted(dataset.files, 'file')}"
            rses = ", ".join(_name(at, holder.organisation) for at in holding.rses)
            lines.append(f"{self._holder(holder, part, dataset.files, 'file')}  {rses}")
            lines += [
                f"    {_name(at, holder.organisation)}: {text}"
                for at in holding.rses
                for text in self._at(at, dataset.files)
            ]
        lines += [
            f"  {report.by} found {report.scope}:{report.name} bad at {report.rse} here; run 'nsync verify'"
            for report in dataset.reports[:NAMED_MAX]
        ]
        more = len(dataset.reports) - NAMED_MAX
        if more > 0:
            lines.append(f"  and {more} more such reports")
        return [*lines, ""]

    def of_container(self, container: ContainerCopies) -> list[str]:
        """Returns a line for all datasets of a container together, and one for each holder."""
        held = container.combined
        amount = f"{counted(held.datasets, 'dataset')}, {size(held.bytes)}" if held.datasets else "no counted files"
        lines = self._head(
            f"all of the container {container.did}", held.copies if held.files else None, amount, container.stale_reason
        )
        for holder in held.holders:
            part = "all datasets" if holder.is_whole else f"{holder.datasets} of {counted(held.datasets, 'dataset')}"
            notes = []
            if holder.bad_files:
                notes.append(counted(holder.bad_files, "bad file"))
            if holder.ungranted:
                notes.append(f"{counted(holder.ungranted, 'replica')} without a grant")
            if holder.reason not in ("", NO_GRANT):
                notes.append(f"replicas not counted: {REASONS[holder.reason]}")
            lines.append(f"{self._holder(holder, part, held.datasets, 'dataset')}  {', '.join(notes)}".rstrip())
        return [*lines, ""]

    def _head(self, name: str, copies: Optional[int], amount: str, doubt: Optional[StaleReason]) -> list[str]:
        said = amount if copies is None else f"{copies_of(copies)}  {amount}"
        if doubt is None:
            return [f"{name}  {said}"]
        first = f"{name}  not settled, last count: {said}"
        return [first] if doubt == self._of_all else [first, f"  {doubt.text}"]

    def _holder(self, holder: CopyHolder, part: str, count: int, unit: str) -> str:
        """Returns the columns of a holder that has a `part` of `count` files or datasets."""
        width = max(PART_CHARS_MIN, len(f"{count} of {counted(count, unit)}"))
        medium = "-" if not holder.files else "disk+tape" if holder.medium == MIXED else holder.medium
        checked = "-" if not holder.files else "never verified"
        if holder.checked_ms is not None:
            checked = f"verified {age((self._now_ms - holder.checked_ms) // 1000)} ago"
            if holder.method is not None:
                checked += f", {holders.METHODS[holder.method]}"
        return f"  {holder.organisation:{self._width}}  {part:{width}}  {medium:9}  {checked:{CHECK_CHARS}}"

    def _at(self, at: RseHolding, files: int) -> Iterator[str]:
        """Yields what is wrong at one RSE."""
        if at.check is not None and (count := holders.bad_files(at, files)):
            named = [f"{file.scope}:{file.name} ({file.finding})" for file in at.check.bad[:NAMED_MAX]]
            more = f" and {rest} more" if (rest := at.check.bad_files - len(named)) > 0 else ""
            declared = at.check.bad_files - at.check.undeclared
            yield f"{counted(count, 'bad file')}; its last verification found {', '.join(named)}{more}"
            if declared:
                yield f"{declared} declared bad, for Rucio to replace"
            if at.check.undeclared:
                yield f"{at.check.undeclared} not being repaired; 'nsync verify' at the holder says why"
        if at.reason not in ("", NO_GRANT):
            yield f"{counted(at.uncounted, 'file')} not counted: {REASONS[at.reason]}"
        if at.is_assumed:
            yield f"assumed to be held, since {at.instance} has not reported on it (nsync 0.3.0 never does)"
        if at.ungranted:
            effect = "others do not see" if at.instance == self._me else "this list does not count"
            yield (
                f"{effect} {counted(at.ungranted, 'file')} there, as {at.instance} has no replica grant; the home"
                " gives it with [nsync] mirrors, or after a revocation with 'nsync grant add'"
            )


class CopyTotals:
    """Sums up the datasets that are listed."""

    def __init__(self, settings: PublicSettings, may_lack: Optional[str]) -> None:
        self.may_lack = may_lack
        """Why the list may lack datasets."""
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
        dataset, doubt = listed
        if doubt is not None:
            self._doubts[doubt.code] += 1
            self._old = doubt.text if doubt.code == "old" else self._old
        elif not dataset.files:
            self._empty += 1
        else:
            self._datasets[dataset.copies] += 1
            self._bytes[dataset.copies] += dataset.bytes
            self._too_few += (
                dataset.home == self._settings.me.organisation and dataset.copies < self._settings.copies_min
            )

    def add_container(self, container: ContainerCopies) -> None:
        """Notes whether a container is settled. Its datasets are added by themselves."""
        self._open_containers += container.stale_reason is not None

    def lines(self) -> list[str]:
        """Returns the sums, with a bar for each number of copies."""
        unsettled = sum(self._doubts.values())
        total = sum(self._datasets.values()) + self._empty + unsettled
        rows = [
            (copies_of(dataset), self._datasets[dataset], size(self._bytes[dataset]))
            for dataset in sorted(self._datasets)
        ]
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
                {"copies": dataset, "datasets": self._datasets[dataset], "bytes": self._bytes[dataset]}
                for dataset in sorted(self._datasets)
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
