"""`nsync mirror add`, `list` and `remove`: keep copies of public data here
(docs/operator/mirrors.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, as_json, warn
from nsync.cli.selection import SelectingCommand, parts_choice
from nsync.common import exit_codes
from nsync.common.wording import counted, size
from nsync.errors import some_of

if TYPE_CHECKING:
    from nsync.preservation.mirrors.manage import MirrorReport
    from nsync.preservation.mirrors.tables import MirrorProblem

_EXIT_CODES = {"stuck": exit_codes.ATTENTION, "copying": exit_codes.UNFINISHED, "done": exit_codes.OK}
"""The states of a mirror, the worst first."""


@click.group(epilog=examples("nsync mirror add --organisation atlas --rse DISK --budget 10TB", "nsync mirror list"))
def mirror() -> None:
    """Replicate public data to this instance with ordinary Rucio rules."""


@mirror.command(
    cls=SelectingCommand,
    short_help="Copy present and future public data to this instance.",
    epilog=examples(
        "nsync mirror add atlas.open:run1 10.5072/atlas.d1 --rse DISK",
        "nsync mirror add --organisation atlas --filter energy=8TeV --rse DISK",
        "nsync mirror add --rare --budget 10TB --rse 'tier=1&type=DATADISK'",
        "nsync mirror add --name atlas --budget 20TB",
        "nsync mirror add --name atlas --rse NEW_DISK",
    ),
)
@click.argument("data", type=param_types.NAME, nargs=-1, metavar="[DID|DOI]...")
@parts_choice
@click.option("--organisation", type=param_types.NAME, help="Mirror the public data of this member.")
@click.option("--scope", type=param_types.NAME, help="Mirror the public data in this scope.")
@click.option("--filter", type=param_types.FILTER, metavar="FILTER", help="Mirror what 'nsync query --filter' finds.")
@click.option(
    "--rse", "rse_expression", type=param_types.NAME, metavar="EXPRESSION", help="Store the copies at these RSEs."
)
@click.option(
    "--budget", type=param_types.BUDGET, help="The maximum size of the mirror, such as 10TB or 500GiB; or 'none'."
)
@click.option("--rare/--no-rare", "is_rare_first", default=None, help="Copy the datasets with the fewest copies first.")
@click.option("--name", type=param_types.NEW_MIRROR, help="The name of the mirror to create or change.")
@click.option("--account", type=param_types.NAME, help="Let this account own the rules. Default: root.")
@click.option("--activity", type=param_types.NAME, help="Give the transfers this activity. Default: that of Rucio.")
@yes_option()
@json_option()
def add(yes: bool, json_: bool, **typed: Any) -> None:
    """Mirror these DIDs or DOIs, or all present and future public data of an organisation, a scope
    or a filter. A dataset must match all given criteria. --rare alone chooses among the data of all
    other members.

    The command shows the number of files and bytes, and asks for confirmation. It then creates one
    rule per dataset; the node adds rules for later data. Run it again to change the budget, or to
    create missing rules. --name with another --rse moves the mirror; the old copies stay until you
    remove them.

    Exit codes: 0 done, 1 failed, 4 the mirror is stored, but stalled.
    """
    report, is_new, added, untold = library.mirrors.add(
        library.mirrors.here(), library.mirrors.MirrorRequest(**typed), AskingOnStderr(yes)
    )
    name = report.mirror.name
    if json_:
        as_json({"mirror": _as_json(report), "new": is_new, "added": added})
    else:
        datasets = counted(added, "dataset")
        outcome = f"is added with {datasets}" if is_new else f"exists already, and gets {datasets} more"
        click.echo(f"mirror {name} {outcome}; 'nsync mirror list {name}' shows the progress")
        _print_problems(untold)
    if report.state == "stuck":
        raise SystemExit(exit_codes.ATTENTION)


@mirror.command("list", short_help="Show the progress of mirrors.", epilog=examples("nsync mirror list"))
@click.argument("name", type=param_types.NAME, required=False)
@json_option()
def list_(name: Optional[str], json_: bool) -> None:
    """Show all mirrors, or the mirror NAME: how much is copied, what the budget leaves out, what is
    stuck and why, and whether others see the copies.

    Exit codes: 0 all is copied, 1 failed, 3 copies are under way, 4 a mirror is stalled.
    """
    reports = library.mirrors.reports(library.mirrors.here(), name)
    if json_:
        as_json({"instance": library.listings.instance_name(), "mirrors": [*map(_as_json, reports)]})
    elif not reports:
        click.echo("this instance has no mirror; 'nsync mirror add --help' says how to add one")
    else:
        for report in reports:
            _print(report)
    states = {report.state for report in reports}
    for state, exit_code in _EXIT_CODES.items():
        if state in states:
            raise SystemExit(exit_code)
    raise SystemExit(exit_codes.OK)


@mirror.command(short_help="End a mirror and its rules.", epilog=examples("nsync mirror remove atlas"))
@click.argument("name", type=param_types.NAME)
@click.option("--second-copies", is_flag=True, help="Proceed even if only one organisation would still hold a file.")
@click.option("--last-copies", is_flag=True, help="Proceed even if a copy may be the last one in the federation.")
@yes_option()
@json_option()
def remove(name: str, second_copies: bool, last_copies: bool, yes: bool, json_: bool) -> None:
    """End the rules that the mirror NAME has made, and no others.

    The command first notifies the other holders, and reads two other copies of each file from their
    storage. That takes about as long as the transfer did, and requires a running node.

    Rucio's judge then removes the locks of the rules, and the reaper may delete the files unless
    another rule protects them. A rule that somebody has locked stays.

    Exit codes: 0 done, 1 failed, 4 the mirror is removed, but locked rules stay.
    """
    (ended, locked), loss = library.releasing.remove_mirror(
        library.mirrors.here().database, name, AskingOnStderr(yes), second_copies, last_copies
    )
    if json_:
        counts = {"files": loss.files, "last_copies": loss.last, "second_copies": loss.second}
        as_json({"name": name, "ended_rules": ended, "locked_rules": locked, **counts})
    else:
        click.echo(f"mirror {name} is removed; Rucio's judge deletes its {counted(ended, 'rule')}")
    if locked:
        warn(
            f"these rules stay, since somebody has locked them: {some_of(locked)}; 'rucio rule update' can unlock them"
        )
        raise SystemExit(exit_codes.ATTENTION)


def _print(report: MirrorReport) -> None:
    mirror, (taken, copied, _) = report.mirror, report.amounts
    order = ", the rarest first" if mirror.is_rare_first else ""
    click.echo(f"{mirror.name}: {mirror.choice}, at {mirror.rse_expression}{order}")
    click.echo(
        f"  {report.state + ':':9}{copied.datasets} of {counted(taken.datasets, 'dataset')}, {copied.files} of"
        f" {counted(taken.files, 'file')}, {size(copied.bytes)} of {size(taken.bytes)}"
        + ("" if mirror.budget is None else f"; the budget is {size(mirror.budget)}")
    )
    _print_problems(report.problems)


def _print_problems(problems: Iterable[MirrorProblem]) -> None:
    for problem in problems:
        click.echo(f"  {'note:' if problem.is_note else 'problem:':9}{problem.text}\n{'':11}{problem.fix}")


def _as_json(report: MirrorReport) -> dict[str, Any]:
    mirror, (taken, copied, left_out) = report.mirror, report.amounts
    return {
        "name": mirror.name,
        **mirror.choice._asdict(),
        "dids": [*map(str, mirror.choice.dids)],
        **{key: getattr(mirror, key) for key in ("rse_expression", "account", "activity", "budget")},
        "rare": mirror.is_rare_first,
        "state": report.state,
        **taken._asdict(),
        **{f"{key}_done": value for key, value in copied._asdict().items()},
        "left_out": left_out._asdict(),
        "problems": [
            {"code": problem.code, "text": problem.text, "fix": problem.fix, "note": problem.is_note}
            for problem in report.problems
        ],
    }
