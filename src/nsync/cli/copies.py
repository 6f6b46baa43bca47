"""`nsync copies`: shows which organisations hold each public dataset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync import exit_codes
from nsync.cli import copy_texts, library, param_types
from nsync.cli.copy_texts import CopyTotals
from nsync.cli.options import examples, json_option
from nsync.cli.output import stream_json, warn
from nsync.client.reader.shapes import printable
from nsync.preservation.copies import holders
from nsync.store.copies import RseHolding

if TYPE_CHECKING:
    from nsync.preservation.copies.report import ContainerCopies, CopyList, ListedCopies
    from nsync.preservation.copies.staleness import Doubt

COPIES_MAX = 1000
"""Limits a number of copies. No federation has as many organisations."""


@click.command(
    epilog=examples("nsync copies --own --fewer-than 2", "nsync copies atlas.open:run1", "nsync copies 10.5072/ATLAS.1")
)
@click.argument("dids", metavar="[DID|DOI]...", nargs=-1, type=param_types.NAME)
@click.option("--own", is_flag=True, help="Only the data of this organisation.")
@click.option("--home", type=param_types.NAME, help="Only the data of that organisation.")
@click.option("--scope", type=param_types.NAME, help="Only this scope.")
@click.option("--held-by", type=param_types.NAME, help="Only datasets of which this organisation has any replica.")
@click.option(
    "--fewer-than", type=click.IntRange(1, COPIES_MAX), metavar="N", help="Only datasets that may have fewer copies."
)
@click.option("--summary", is_flag=True, help="Print only the sums, and the containers that are named.")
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
    last checked its files.

    A copy is one organisation that has all files of the dataset, at RSEs that others can read.
    Name datasets, containers or files by SCOPE:NAME (with * in the name), DOI or record id. Without
    names, all public datasets are listed.

    The node counts when something has changed. A count that may not be true now is marked as not
    settled, with the reason.

    Exit codes: 0 all counts are settled, 1 failed, 3 some are not.
    """
    if own and home is not None:
        raise click.UsageError("--own and --home both name the home; give one of them")
    wanted = library.copy_list.CopyFilter(dids, home, scope, own, fewer_than, held_by)
    with library.copy_list.opened(wanted) as found:
        totals = CopyTotals(found.settings, found.may_lack())
        (_print_json if json_ else _print)(found, totals, summary)
        for text in found.doubts.remarks:
            warn(text)
    if not totals.is_settled:
        raise SystemExit(exit_codes.UNFINISHED)


def _print(found: CopyList, totals: CopyTotals, only_sums: bool) -> None:
    texts = copy_texts.CopyLines(found.settings, found.now_ms, found.doubts.of_all)
    for one in found.datasets():
        totals.add(one)
        _write([] if only_sums else texts.of_dataset(one))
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
        for one in found.datasets():
            totals.add(one)
            yield from [] if only_sums else [_dataset_json(one)]
        containers = list(found.containers())
        for container in containers:
            totals.add_container(container)
        rest.update(
            instance=found.settings.me.name,
            containers=list(map(_container_json, containers)),
            summary=totals.as_json(),
            remarks=[*filter(None, [totals.may_lack]), *found.doubts.remarks],
        )

    stream_json(rest, "datasets", rows())


def _dataset_json(listed: ListedCopies) -> dict[str, Any]:
    one = listed.dataset
    return {
        **{"scope": one.did.scope, "name": one.did.name, "home": one.home},
        **{name: getattr(one, name) if one.counted_ms else None for name in ("files", "bytes", "copies")},
        **_doubt_json(listed.doubt),
        "holders": [
            {**holders.holder_of(its, one.files).as_json(), "rses": list(map(_rse_json, its.rses))}
            for its in one.holdings
        ],
        "reports": [
            {
                "by": its.by,
                "checked": holders.iso_time(its.checked_ms),
                "rse": its.rse,
                "scope": its.scope,
                "name": its.name,
            }
            for its in one.reports
        ],
    }


def _rse_json(at: RseHolding) -> dict[str, Any]:
    check = at.check and {
        "checked": holders.iso_time(at.check.checked_ms),
        "method": at.check.method,
        "files": at.check.files,
        "bad_files": at.check.bad_files,
        "bad": [
            {name: getattr(one, name) for name in ("scope", "name", "finding", "declared")} for one in at.check.bad
        ],
    }
    said = {"instance": at.instance, "rse": at.rse, "tape": at.is_tape, "files": at.files, "ungranted": at.ungranted}
    return {**said, "check": check}


def _container_json(one: ContainerCopies) -> dict[str, Any]:
    return {
        **{"scope": one.did.scope, "name": one.did.name},
        **{name: getattr(one.held, name) for name in ("datasets", "files", "bytes", "copies")},
        **_doubt_json(one.doubt),
        "holders": [its.as_json() for its in one.held.holders],
    }


def _doubt_json(doubt: Optional[Doubt]) -> dict[str, Any]:
    return {"counted": doubt is None, "doubt": doubt and doubt.code, "why": doubt and doubt.text}
