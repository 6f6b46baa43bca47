"""`nsync leave`: ends the part of this instance in the federation."""

from __future__ import annotations

import click

from nsync.cli import library
from nsync.cli.options import examples
from nsync.cli.output import Terminal
from nsync.cli.signing import print_states, signs_charter
from nsync.federation.signing import Signing


@click.command(epilog=examples("nsync leave", "nsync leave --forget"))
@click.option("--forget", is_flag=True, help="First remove everything that this instance has published.")
@signs_charter
def leave(forget: bool, signing: Signing, terminal: Terminal, json_: bool) -> None:
    """Leave the federation with this instance.

    What it has published stays in the Rucios of the others, unless you use --forget. It stays in
    their logs in any case. Nothing changes in this Rucio, except that its changes are no longer
    shared. Let the node run until this command has ended.

    If this is your last instance, your organisation leaves too. It can never come back with the
    same name or scope prefixes, and no heir can take over its data afterwards. If one should, see
    'nsync charter roots --help' first.

    Before the command asks for confirmation, it lists the public data that have no other verified
    copy. At the end it says whether you may switch off the node, and the storage. If the members
    may need another signature from you, run this command again after they have approved.

    Exit codes: 0 done, 1 failed.
    """
    are_data_safe = library.stranded.warn(terminal)
    departure = library.leaving.leave(signing, terminal, forget)
    print_states(departure.signed, json_)
    terminal.note(f"{departure.instance} has left. {departure.next_step}".rstrip())
    if departure.is_needed:
        terminal.note(
            "Do NOT switch off permanently yet: the members that stay are not a majority, and may need another "
            "signature. Keep the root key, rucio.cfg and the database, and run 'nsync leave' again when they have "
            "approved."
        )
    else:
        terminal.note(
            "You may switch off the node now ('systemctl disable --now nsync' for the service). 'nsync bridge remove"
            " --tables' removes the rest of nsync."
        )
    if are_data_safe:
        terminal.note("All public data on your storage have a verified copy elsewhere.")
    else:
        terminal.note(
            "KEEP THE STORAGE, unless you accept a loss: not all its public data are known to have a verified copy "
            "elsewhere. At a member that stays, 'nsync copies --fewer-than 1' lists the data without such a copy."
        )
