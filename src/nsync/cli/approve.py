"""`nsync approve`: signs what other organisations ask for: to join, to leave, to change their
entry, or to redact old values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples
from nsync.cli.output import Terminal, as_json
from nsync.cli.signing import print_states, signs_charter
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.requests import Request
from nsync.federation.signing import Signing


@click.command(epilog=examples("nsync approve", "nsync approve dune"))
@click.argument("organisations", type=param_types.NAME, nargs=-1)
@click.option(
    "--proposal",
    type=param_types.NAME,
    metavar="ID",
    help="Sign exactly the request with this id. Needed if a name fits several requests, or if the request"
    " makes further changes.",
)
@signs_charter
def approve(
    organisations: Sequence[str],
    proposal: Optional[str],
    signing: Signing,
    terminal: Terminal,
    json_: bool,
) -> None:
    """Approve the requests of ORGANISATIONS: to join the federation, to leave it, to get other
    prefixes or root keys, or to redact old values.

    Shows what you sign, and asks. More than half of the members must approve. Without a name, it
    lists the pending requests, each with its id and all that it changes.

    A redaction is signed only if the logs here prove that it removes nothing but old values of the
    organisation that asks. If that organisation has other requests too, they are signed first,
    unless you give --proposal.

    Exit codes: 0 done, 1 failed.
    """
    if organisations:
        print_states(library.approval.approve(organisations, signing, terminal, proposal), json_)
    elif proposal is not None:
        raise click.UsageError("--proposal needs the name of the organisation; 'nsync approve' lists both")
    else:
        _print_waiting(*library.approval.pending(), json_)


def _print_waiting(known: KnownDocuments, waiting: Sequence[Request], json_: bool) -> None:
    if json_:
        as_json([{**entry, **_content(request)} for request in waiting for entry in request.entries.values()])
        return
    missing = {proposal.document.hash: "; ".join(proposal.missing) for proposal in known.proposals}
    for request in waiting:
        click.echo(request.text())
        if request.document.hash in missing:
            click.echo(f"  {missing[request.document.hash]}")
    if not waiting:
        click.echo("nobody waits for an approval")


def _content(request: Request) -> dict[str, Any]:
    return {"url": request.url, "proposal": request.id, "changes": request.description, "obstacle": request.obstacle}
