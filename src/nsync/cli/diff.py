"""`nsync diff`: compares Rucio's rows with the catalogue, and repairs rows of other instances' data
on request."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import as_json, warn
from nsync.common import exit_codes
from nsync.common.wording import counted
from nsync.core.catalogue.readings import shown

if TYPE_CHECKING:
    from nsync.curation.drift import Differences
    from nsync.rucio_bridge.diagnosis.drift import Difference, RepairResult

LISTED_MAX = 1000
"""Limits the differences that are listed without --all. All are counted."""


@click.command(epilog=examples("nsync diff", "nsync diff cms.open --repair"))
@click.argument("scope", type=param_types.NAME, required=False)
@click.option(
    "--repair", is_flag=True, help="Undo local changes of other instances' data, by writing the shared values again."
)
@click.option(
    "--keep-local-keys/--delete-local-keys",
    default=True,
    help="Keep the metadata that users here have added to foreign DIDs (the default), or count them as drift.",
)
@yes_option("With --repair: do not ask for confirmation.")
@click.option("--all", "all_", is_flag=True, help=f"List all differences, not only the first {LISTED_MAX}.")
@json_option()
def diff(scope: Optional[str], repair: bool, keep_local_keys: bool, yes: bool, all_: bool, json_: bool) -> None:
    """Compare Rucio's tables with the shared namespace, everywhere or in SCOPE.

    Private rows are not compared. Each difference is of one of these kinds, and the first two count
    as drift for the exit code:

    \b
    drift        another instance's data were changed here; --repair undoes that
    unheard      changed without a trigger; 'nsync bridge audit' publishes it
    unpublished  noticed by nsync, but not published yet
    outruled     lost a conflict, or waits for the home of the scope
    withheld     cannot be shared, or an option is mistyped; see 'nsync did withheld'
    kept         removed from the namespace, but still here; see 'nsync conflict list'
    parked       cannot be written into this Rucio; see 'nsync conflict list'

    --repair removes no row that local rules or locks need, or that a local account made, and lifts
    no suspension.

    Exit codes: 0 no drift (or all repaired), 1 failed, 4 drift found.
    """
    if (yes and not repair) or (json_ and repair and not yes):
        raise click.UsageError("--yes needs --repair, and --repair --json needs --yes")
    listed_max = None if all_ else LISTED_MAX
    findings = library.drift.compare(scope, listed_max, keep_local_keys)
    repaired: Optional[RepairResult] = None
    if repair and findings.counts["drift"]:
        if not yes:
            _print(findings, None)
        if findings.repair_warning:
            warn(findings.repair_warning)
        if not yes:
            _confirm_repair(findings, keep_local_keys)
        repaired = library.drift.repair(scope, keep_local_keys)
        # The output and the exit code describe what is left after the repair.
        findings = library.drift.compare(scope, listed_max, keep_local_keys)
    if json_:
        as_json(_json(findings, repaired))
    else:
        _print(findings, repaired)
    if findings.drifts:
        raise SystemExit(exit_codes.ATTENTION)


def _confirm_repair(findings: Differences, keep_local_keys: bool) -> None:
    """Ends the command unless the operator wants the differences repaired."""
    deletes = "" if keep_local_keys else "This also deletes the listed keys that users here have added. "
    question = f"{deletes}Restore the {findings.counts['drift']} fields or rows that differ from the catalogue?"
    click.confirm(question, abort=True)


# ---- output


def _json(findings: Differences, repaired: Optional[RepairResult]) -> dict[str, object]:
    document: dict[str, object] = {
        "compared": findings.compared,
        "counts": findings.counts,
        "differences": [_as_object(difference) for difference in findings.listed],
    }
    if repaired is not None:
        left = [{"about": str(fact), "reason": reason} for fact, reason in repaired.left.items()]
        document["repaired"] = {"written": list(map(str, repaired.written)), "left": left, "more": repaired.more}
    return document


def _as_object(difference: Difference) -> dict[str, object]:
    return {
        "about": str(difference.fact),
        "what": difference.what,
        "field": difference.field or None,
        "catalogue": _plain(difference.catalogue),
        "row": _plain(difference.row),
        "standing": difference.standing,
        "owner": difference.owner,
        "resolve": difference.resolve,
    }


def _plain(value: Any) -> Any:
    """Returns a value in a form that JSON can hold."""
    if isinstance(value, bytes):
        return value.hex()
    if hasattr(value, "_asdict"):
        return {name: _plain(part) for name, part in value._asdict().items()}
    return [_plain(part) for part in value] if isinstance(value, (tuple, list)) else value


def _print(findings: Differences, repaired: Optional[RepairResult]) -> None:
    for difference in findings.listed:
        click.echo("\n".join(_lines(difference)))
    rest = sum(count for standing, count in findings.counts.items() if standing != "parked") - len(findings.listed)
    if rest:
        click.echo(f"and {rest} more (--all lists all)")
    counts = ", ".join(f"{count} {_STANDING_TEXTS[standing]}" for standing, count in findings.counts.items() if count)
    when = "" if repaired is None else " after the repair"
    click.echo(f"{findings.compared} entries compared{when}: {counts or 'no difference'}")
    if repaired is not None:
        click.echo("\n".join(_repair_lines(repaired)))


def _lines(difference: Difference) -> Iterable[str]:
    field = f" {difference.field}" if difference.field else ""
    # JSON keeps the released values.
    what = {"row too much": "extra row", "other value": "differs"}.get(difference.what, difference.what)
    yield f"{difference.fact}:{field} {what} ({difference.standing}; {difference.owner} decides)"
    if difference.field:
        yield f"  catalogue: {_text(difference.catalogue)}"
        yield f"  row:       {_text(difference.row)}"
    yield f"  to resolve: {difference.resolve}"


def _text(value: Any) -> str:
    return "nothing" if value is None else shown(value)


def _repair_lines(repaired: RepairResult) -> Sequence[str]:
    lines = [f"repaired: {counted(len(repaired.written), 'row')}"]
    lines += [f"  left: {fact}: {reason}" for fact, reason in repaired.left.items()]
    if repaired.more:
        lines.append("  this was too much for one transaction: run --repair again for the rest")
    return lines


_STANDING_TEXTS = {
    "drift": "changed here, although they belong to other instances",
    "unheard": "changed here without a trigger",
    "unpublished": "not published yet",
    "outruled": "waiting for the owner of their scope, or lost in a conflict",
    "withheld": "withheld",
    "kept": "still here, although they left the namespace",
    "parked": "parked",
}
