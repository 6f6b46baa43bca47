"""`nsync doctor`: looks for everything that keeps data from being shared, and says what mends it.

What needs Rucio is imported when the command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from nsync import exit_codes
from nsync.cli.options import json_option
from nsync.cli.output import as_json, serve_no_metrics
from nsync.clocks import wall_ms
from nsync.rucio_bridge.host import release

if TYPE_CHECKING:
    from nsync.store.logs.damage import OnProgress


@click.command()
@click.option("--segments", is_flag=True, help="Read every stored segment, and check its author's signature.")
@json_option()
def doctor(segments: bool, json_: bool) -> None:
    """Check the installation, and say what mends each problem.

    This checks all that 'nsync status' does, and also Rucio's release, the configuration, the key
    files, the triggers, the address and TLS of the node, and whether others can read your public
    files.

    With --segments it also checks whether the logs are as their authors signed them, and records
    what is damaged. This takes a minute for 5 million ops, and the node may run.

    Exit codes: 0 all in order, 1 failed, 4 something needs attention.
    """
    serve_no_metrics()
    found = _findings(segments)
    if json_:
        as_json(found)
    else:
        for one in found:
            mark = "ok" if one["problem"] is None else "note" if one["is_note"] else "PROBLEM"
            text = one["problem"] or ("release" in one and f"release {one['release']}")
            click.echo(f"{mark:8}{one['check']}{f': {text}' if text else ''}")
    if any(one["problem"] and not one["is_note"] for one in found):
        raise SystemExit(exit_codes.ATTENTION)


def _findings(segments: bool) -> list[dict[str, Any]]:
    """Returns the lines as JSON has them. That of the check `rucio` also has the release."""
    release.require_supported()
    try:
        from nsync.node.checks.outputs import diagnose
        from nsync.rucio_bridge.host.engine import any_engine

        found = [one._asdict() for one in diagnose(any_engine(), wall_ms(), _progress() if segments else None)]
    except (ImportError, AttributeError) as error:  # Rucio's modules are of two releases, and do not fit together
        if (mixed := release.mixed()) is None:
            raise
        problem = f"{mixed}. Until then nothing else can be checked: {error}"
        found = [{"check": "rucio packages", "problem": problem, "is_note": False}]
    return [{**one, "release": release.installed()} if one["check"] == "rucio" else one for one in found]


def _progress() -> OnProgress:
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
