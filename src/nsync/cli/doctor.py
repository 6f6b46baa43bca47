"""`nsync doctor`: checks all that can keep data from being shared, and says how to fix it."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Callable

import click

from nsync.cli import library
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json
from nsync.common import exit_codes
from nsync.common.wording import counted

if TYPE_CHECKING:
    from nsync.monitoring.doctor import CheckResult


@click.command(epilog=examples("nsync doctor", "nsync doctor --segments"))
@click.option("--segments", is_flag=True, help="Read every stored segment, and verify its author's signature.")
@click.option("--verbose", is_flag=True, help="Also list the checks that have found nothing.")
@json_option()
def doctor(segments: bool, verbose: bool, json_: bool) -> None:
    """Check the installation, and show how to fix each problem.

    The command runs all checks of 'nsync status', and also checks Rucio's release, the
    configuration, the key files, the triggers, the address and TLS of the node, and whether others
    can read your public files. The first line counts the problems and notes. Each of them ends with
    its code, which 'nsync status' and the manual use too, and its fix follows below it.

    With --segments it also verifies the signatures of the stored logs, and records damaged
    segments. This takes a minute for 5 million log entries, and the node can stay running.

    Exit codes: 0 no problems, 1 failed, 4 something needs attention.
    """
    results = library.doctor.report(_progress() if segments else None)
    if json_:
        as_json([result.as_json() for result in results])
    else:
        _print(results, verbose)
    if any(result.needs_attention for result in results):
        raise SystemExit(exit_codes.ATTENTION)


def _print(results: Sequence[CheckResult], verbose: bool) -> None:
    found = [(result.check, cause) for result in results for cause in result.causes]
    problems = [(check, cause) for check, cause in found if not cause.is_note]
    notes = [(check, cause) for check, cause in found if cause.is_note]
    answer = counted(len(problems), "problem") if problems else "no problems"
    click.echo(f"{answer}, {counted(len(notes), 'note')}" if notes else answer)
    for check, cause in (*problems, *notes):
        click.echo()
        for finding in cause.findings:
            click.echo(f"{'note' if cause.is_note else 'PROBLEM':8}{check}: {finding} [{cause.code}]")
        for line in cause.fix_lines(shown_by="nsync doctor"):
            click.echo(f"{'':8}{line}")
    if verbose:
        click.echo()
        for result in results:
            if result.problem is None:
                release = f": release {result.release}" if result.release else ""
                click.echo(f"{'ok':8}{result.check}{release}")


def _progress() -> Callable[[int, int], None]:
    """Returns a callback that shows a progress bar on a terminal, and nothing elsewhere."""
    if not sys.stderr.isatty():
        return lambda read, total: None
    bar = click.progressbar(length=1, label="reading segments", file=sys.stderr)

    def on_progress(read: int, total: int) -> None:
        bar.length = total
        bar.update(read - bar.pos)
        if read >= total:
            bar.render_finish()

    return on_progress
