"""The command `nsync did redact`."""

from __future__ import annotations

from collections.abc import Sequence
from shlex import quote
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples
from nsync.cli.output import AskingOnStderr, Terminal, as_json
from nsync.cli.signing import print_states, signs_charter, states_json
from nsync.common import exit_codes
from nsync.common.wording import counted, printable, quoted
from nsync.core.namespace.keys import Attribute, Did
from nsync.federation.signing import Signing

if TYPE_CHECKING:
    from nsync.federation.redacting import RedactionReport


@click.command(
    short_help="Remove old values of own DIDs from the logs of all members.",
    epilog=examples(
        "nsync did redact --dry-run atlas.open:run1",
        "nsync did redact atlas.open:run1 --key contact --key opendata_meta",
        "nsync did redact --cancel",
    ),
)
@click.argument("dids", type=param_types.DID_OR_DOI, nargs=-1)
@click.option(
    "--key",
    "keys",
    type=param_types.NAME,
    multiple=True,
    metavar="KEY",
    help="Remove only the old values of this JSON key, or with opendata_meta those of the document. Can be repeated.",
)
@click.option("--with-content", is_flag=True, help="Include your own DIDs that are or were in these collections.")
@click.option("--cancel", is_flag=True, help="Take back your redaction request that waits for votes. Takes no DIDS.")
@click.option("--dry-run", is_flag=True, help="Only list the old values, and sign nothing.")
@signs_charter
def redact(
    dids: tuple[str, ...],
    keys: tuple[str, ...],
    with_content: bool,
    cancel: bool,
    dry_run: bool,
    signing: Signing,
    terminal: Terminal,
    json_: bool,
) -> None:
    """Remove the old open-data documents and JSON values of DIDS (SCOPE:NAME or a DOI) from the
    logs of all members. Once a majority has approved, this cannot be undone.

    First correct or delete the value in your Rucio: a current value is never removed. Of a
    withdrawn or erased DID, all values are old. Names, columns, checksums and reasons stay in the
    logs, and your own rows are not changed.

    The command lists the old values and the space that their redaction needs in the charter, and
    asks. More than half of the members must then agree with 'nsync approve'. 'nsync did status'
    shows who has removed the values.

    Your organisation has one redaction request at a time: a new one replaces the one that waits for
    votes. Late votes can still complete a request that is replaced or cancelled.

    Exit codes: 0 done, 1 failed, 4 a concurrent value (set at an instance that had not received the
    current one) stays in the logs, or a redacted value is current again.
    """
    dialogue = AskingOnStderr(terminal.yes)
    if cancel:
        if dids or keys or with_content:
            raise click.UsageError("--cancel takes back the whole request; leave out DIDS, --key and --with-content")
        _print_cancelled(library.redacting.cancel(dry_run, signing, dialogue), dry_run, json_)
        return
    if not dids:
        raise click.UsageError("Missing argument 'DIDS...'.")

    named = [library.did_report.did_in(did) for did in dids]
    plan, states = library.redacting.redact(named, with_content, keys, dry_run, signing, dialogue)
    if json_:
        listed = {name: value for name, value in plan._asdict().items() if name not in ("order", "unchanged")}
        fields = [field._asdict() for field in plan.fields]
        room = None if plan.room is None else plan.room._asdict()
        as_json({**listed, "fields": fields, "room": room, "signed": states_json(states)})
    elif plan.order is None:
        click.echo("there is no further old value to remove; to remove a current value, correct it in Rucio first")
    elif dry_run:
        click.echo("nothing is signed; run this again without --dry-run")
    else:
        print_states(states, json_=False)
        if not all(state.is_in_effect for state in states):
            click.echo(f"your node notifies the members, and they run: nsync approve {plan.order.home}")
        for field in plan.fields[:1]:
            click.echo(f"to see who has removed the values, run: nsync did status {quote(field.did)}")
    if plan.concurrent or plan.repeated:
        raise SystemExit(exit_codes.ATTENTION)


def _print_cancelled(dropped: Sequence[str], dry_run: bool, json_: bool) -> None:
    if json_:
        as_json({"dropped": dropped})
    elif dry_run:
        click.echo("nothing is signed; run this again without --dry-run")
    else:
        click.echo("the redaction is cancelled; your node notifies the members, and their nodes stop offering it")


def report_json(report: Optional[RedactionReport]) -> Optional[dict[str, Any]]:
    """Returns the field `redaction` of `nsync did status --json`."""
    if report is None:
        return None
    return {**report._asdict(), "instances": {name: state._asdict() for name, state in report.instances.items()}}


def print_report(did: Did, report: Optional[RedactionReport]) -> None:
    """Prints the lines of `nsync did status` about a redaction."""
    if report is None:
        return
    if report.waiting:
        click.echo(f"the redaction of {counted(report.waiting, 'old value')} waits for votes; see 'nsync approve'")
    if report.redacted:
        click.echo(f"the redaction of {counted(report.redacted, 'old value')} is approved:")
        for name, (state, why) in sorted(report.instances.items()):
            click.echo(f"  {name}  {state}: {why}" if why else f"  {name}  {state}")
        click.echo("this covers the logs; if a member still has such a value in its Rucio, its 'nsync status' says so")
    for field in map(quoted, report.repeated):
        click.echo(
            f"the CURRENT value of {field} repeats a redacted one; the owner of the DID must correct it, and run "
            "'nsync did redact' again"
        )
    for field in map(quoted, report.withheld):
        click.echo(
            f"the redacted field {field} still has a withheld value in this Rucio, which may be private; give it a "
            "harmless value in Rucio"
        )
    # Until those are corrected, the further old value may be the correction.
    if remaining := [field for field in report.remaining if field not in (*report.repeated, *report.withheld)]:
        command = library.redacting.command_for([Attribute(did, field) for field in remaining])
        names = ", ".join(map(quoted, remaining))
        click.echo(f"a further old value of {names} STAYS in the logs; the DID's owner runs: {printable(command)}")
    for field in map(quoted, report.concurrent):
        click.echo(
            f"a concurrent value of {field} STAYS in the logs: it was set without knowledge of the current one. The "
            "owner of the DID must set another value, and run 'nsync did redact' again"
        )
    for field in (quoted(field) for field in report.in_rows if field not in report.withheld):
        click.echo(f"this Rucio still has an old value in {field}; change or remove it in Rucio")
    for field in map(quoted, report.imported):
        click.echo(f"an import's source still had an old value in {field}; correct it there, or it comes back")
    if report.is_erased:
        click.echo(f"{printable(str(did))} was erased, but members with a copy still have its old metadata.")
        click.echo(f"To remove that, its owner runs: nsync did withdraw {quote(str(did))}")
    if report.other_fields:
        click.echo(f"no redaction request covers the old values of {', '.join(map(quoted, report.other_fields))}")
