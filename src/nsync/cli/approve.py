"""`nsync approve`: signs what other organisations ask for: to join, to leave, or to change their
entry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples
from nsync.cli.output import Terminal, as_json
from nsync.cli.signing import print_states, signs_charter
from nsync.core.charter import amendments
from nsync.core.charter.known_documents import KnownDocuments
from nsync.federation.signing import Signing

if TYPE_CHECKING:
    from nsync.federation.proposals import Asked


@click.command(epilog=examples("nsync approve", "nsync approve dune"))
@click.argument("organisations", type=param_types.NAME, nargs=-1)
@click.option(
    "--proposal",
    type=param_types.NAME,
    metavar="ID",
    help="Which one to sign, if several change the same organisation.",
)
@signs_charter
def approve(
    organisations: Sequence[str], proposal: Optional[str], signing: Signing, terminal: Terminal, json_: bool
) -> None:
    """Approve the requests of ORGANISATIONS: to join the federation, to leave it, or to get other
    prefixes or root keys.

    Shows what you sign, and asks. More than half of the members must approve. Without a name, it
    lists the pending requests.

    Exit codes: 0 done, 1 failed.
    """
    if organisations:
        print_states(library.approval.approve(organisations, signing, terminal, proposal), json_)
    elif proposal is not None:
        raise click.UsageError("--proposal needs the name of the organisation; 'nsync approve' lists both")
    else:
        _print_waiting(*library.approval.pending(), json_)


def _print_waiting(known: KnownDocuments, waiting: Sequence[Asked], json_: bool) -> None:
    if json_:
        as_json([{**request.entry, "url": request.url, "proposal": request.proposal} for request in waiting])
        return
    for request in waiting:
        which = f"proposal {request.proposal}" if request.change else f"root keys {', '.join(request.entry['roots'])}"
        click.echo(f"{request}; {which}")
    for proposal in amendments.open_proposals(known):
        click.echo("; ".join(proposal.missing))
    if not waiting:
        click.echo("nobody waits for an approval")
