"""`nsync init`, `nsync invite` and `nsync join`: found a federation, and let others join it."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

import click
from click.core import ParameterSource

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option
from nsync.cli.output import FILE, Terminal, as_json
from nsync.cli.signing import print_states, signs_charter
from nsync.core.charter.invitation import Invitation
from nsync.federation.signing import Signing
from nsync.rucio_access.host.sidecar import is_sidecar

if TYPE_CHECKING:
    from nsync.federation.membership import Joined
    from nsync.federation.setup_options import SiteOptions

_OPTION = re.compile(r"--[a-z]{2,}(=.*)?")
"""Matches an argument that is an option, although perhaps a mistyped one."""


class _JoinCommand(click.Command):
    """Takes the pieces of an invitation as one argument. A shell splits it where a mail has wrapped
    it, and a piece may begin with a hyphen."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [parameter for parameter in self.get_params(ctx) if isinstance(parameter, click.Option)]
        has_value = {flag: not option.is_flag for option in options for flag in (*option.opts, *option.secondary_opts)}
        first = 0  # the index of the first piece, after the options that come before it
        while first < len(args) and args[first].startswith("-"):
            first += 2 if has_value.get(args[first]) else 1
        pieces = list(
            takewhile(lambda argument: argument not in has_value and not _OPTION.fullmatch(argument), args[first:])
        )
        if pieces:
            args = [*args[:first], " ".join(pieces), *args[first + len(pieces) :]]
        return super().parse_args(ctx, args)


def _describes_site(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options that describe an instance."""
    for option in (
        click.option("--service", is_flag=True, help="Afterwards start the node as a systemd service."),
        click.option("--serve", is_flag=True, help="Afterwards run the node here, as 'nsync serve' does."),
        click.option(
            "--dir",
            "directory",
            type=click.Path(file_okay=False, path_type=Path),
            help="Where the keys are stored. Default: the directory nsync beside rucio.cfg.",
        ),
        click.option(
            "--mirrors",
            type=param_types.NAME,
            metavar="all|none|NAMES",
            help="Who may offer copies of your PUBLIC data: all, none, or a comma-separated list of members. Default:"
            " unchanged. For a new instance the command asks; with --yes, nobody may.",
        ),
        click.option(
            "--public/--no-public",
            default=None,
            help="Let people without an account search and list all PUBLIC data at your Rucio server. Default:"
            " unchanged. For a new instance the command asks; with --yes, it stays off.",
        ),
        click.option(
            "--guests/--no-guests",
            default=None,
            help="Let the users of all other members work at your Rucio server. Default: unchanged. For a new instance"
            " the command asks; with --yes, it stays off.",
        ),
        click.option("--readers-key", type=FILE, help="The key of --readers-certificate, in PEM and with mode 600."),
        click.option(
            "--readers-certificate",
            type=FILE,
            help="The PEM certificate for --readers. Without it, your reverse proxy must terminate TLS.",
        ),
        click.option(
            "--readers-listen",
            type=param_types.ADDRESS,
            help="Where to listen for readers. Default: the port of --readers; behind a proxy 127.0.0.1:8441.",
        ),
        click.option(
            "--readers",
            type=param_types.URL,
            help="Let a sidecar answer people without an account at this address: https://HOST[:PORT].",
        ),
        click.option(
            "--rucio",
            type=param_types.URL,
            help="The address of your Rucio server, for readers and users of other instances.",
        ),
        click.option(
            "--certificate",
            type=FILE,
            help="A PEM certificate that peers shall accept (a pin): the proxy's, if no trusted CA has signed it, or "
            "the node's next one.",
        ),
        click.option(
            "--proxy",
            "by_proxy",
            is_flag=True,
            help="A reverse proxy answers at --url and terminates TLS. Without --certificate, all pins are removed.",
        ),
        click.option(
            "--listen",
            type=param_types.ADDRESS,
            help="Where the node listens. Default: the port of --url, on all interfaces for https.",
        ),
        click.option(
            "--name",
            type=param_types.NEW_INSTANCE,
            help="The name of this instance. Default: the first scope, without its dot.",
        ),
        click.option(
            "--doi", "dois", multiple=True, type=param_types.DOI_PREFIX, help="A prefix of your DOIs; may be repeated."
        ),
        click.option(
            "--scope",
            "scopes",
            multiple=True,
            type=param_types.SCOPE_PREFIX,
            help="A prefix of your scopes; may be repeated.",
        ),
        click.option("--url", type=param_types.URL, help="Where other instances reach your node: https://HOST[:PORT]."),
        click.option(
            "--sidecar",
            type=param_types.DATABASE,
            help="Create a sidecar, which needs no Rucio server, in this empty database:"
            " postgresql://USER:PASSWORD@HOST/NAME. 'nsync import' fills it.",
        ),
    ):
        command = option(command)
    return command


@click.command(
    epilog=examples(
        "nsync init --url https://nsync.ska.example.org --scope ska. --serve",
        "nsync init --scope skao. --doi 10.1234/",
        "nsync init --public --rucio https://rucio.ska.example.org",
        "nsync init --mirrors all",
        "nsync init --sidecar postgresql://nsync@localhost/sidecar --url https://nsync.ska.example.org --scope ska.",
    )
)
@_describes_site
@click.option(
    "--federation",
    type=param_types.TITLE,
    default="opendata",
    show_default=True,
    help="The name of the new federation.",
)
@click.option(
    "--remove-doi",
    "removed_dois",
    type=param_types.NAME,
    multiple=True,
    help="A prefix of DOIs to give up; may be repeated.",
)
@click.option(
    "--remove-pin",
    "removed_pins",
    type=param_types.NAME,
    metavar="PIN",
    multiple=True,
    help="A TLS pin that peers shall no longer accept, as 'nsync charter show' lists it; may be repeated.",
)
@signs_charter
def init(
    federation: str,
    removed_dois: tuple[str, ...],
    serve: bool,
    service: bool,
    signing: Signing,
    terminal: Terminal,
    json_: bool,
    **described: Any,
) -> None:
    """Create a federation, with this Rucio as its first instance.

    The command creates the keys and the TLS certificate unless they exist, the section [nsync] of
    rucio.cfg, and the nsync tables and triggers. It first shows what other members will see, and
    asks for confirmation. To join an existing federation, use 'nsync join'. Where nsync cannot run
    beside your Rucio, add --sidecar.

    Run it again to change the address, to pin a renewed certificate, or to add prefixes with
    --scope and --doi. More than half of the members must approve a change of prefixes.

    Exit codes: 0 done or proposed, 1 failed.
    """
    is_named = click.get_current_context().get_parameter_source("federation") is not ParameterSource.DEFAULT
    given = _site(terminal, **described)
    member = library.membership.found(given, signing, terminal, federation if is_named else None, removed_dois)
    _finish(member, serve, service, terminal, json_)


@click.command(epilog=examples("nsync invite"))
@json_option()
def invite(json_: bool) -> None:
    """Print the command with which other organisations join the federation.

    It is valid for seven days, and several organisations can use it. Anyone who has it can ask to
    join. You decide with 'nsync approve'.

    Exit codes: 0 done, 1 failed.
    """
    invitation = library.membership.invite()
    if json_:
        as_json({"invitation": str(invitation)})
    else:
        click.echo(f"nsync join '{invitation}' --url https://YOUR-HOST --scope YOUR-PREFIX.")


@click.command(
    cls=_JoinCommand,
    epilog=examples("nsync join 'INVITATION' --url https://nsync.dune.example.org --scope dune."),
)
@click.argument("invitation", type=param_types.NAME)
@_describes_site
@signs_charter
def join(
    invitation: str, serve: bool, service: bool, signing: Signing, terminal: Terminal, json_: bool, **described: Any
) -> None:
    """Join the federation that INVITATION names, with this Rucio.

    The command sets up this Rucio as 'nsync init' does, sends a request to the member who invited
    you, and waits until enough members have approved. You can interrupt it, and run it again to
    resume. Paste INVITATION as you received it, even if it is wrapped or quoted.

    Exit codes: 0 done, 1 failed.
    """
    invited = Invitation.read(invitation)
    given = _site(terminal, **described)  # after the invitation is read, since this may make a sidecar
    member = library.membership.join(invited, given, signing, terminal)
    _finish(member, serve, service, terminal, json_)


def _site(terminal: Terminal, sidecar: Optional[str], **described: Any) -> SiteOptions:
    """Returns the options of this instance. Makes its sidecar first: the library needs a Rucio."""
    if sidecar is not None:
        from nsync.federation.sidecar import make

        make(sidecar, terminal)
    readers = [described.pop(f"readers{end}") for end in ("", "_listen", "_certificate", "_key")]
    return library.setup_options.SiteOptions(**described, readers=library.setup_options.ReadersOptions(*readers))


def _finish(member: Joined, serve: bool, service: bool, terminal: Terminal, json_: bool) -> None:
    """Prints the result. Then starts the node here, or as a service, or says how to start it."""
    if member.signed:
        print_states(member.signed, json_)
    if not json_:
        alone = "as its only member; invite others with 'nsync invite', or join another federation with 'nsync join'"
        with_whom = f"with {', '.join(member.others)}" if member.others else alone
        terminal.note(f"{member.instance} is in the federation {member.federation!r}, {with_whom}")
        if member.is_heir:
            terminal.note("when the node runs, retire each old instance with 'nsync charter retire INSTANCE'")
        elif is_sidecar():
            terminal.note("fill this sidecar with 'nsync import rucio URL' or 'nsync import records'")
    if member.new_keys:
        terminal.note(
            f"keep a copy of the new keys, off this machine or container: {' '.join(map(str, member.new_keys))}"
        )
    if serve:
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, "-m", "nsync", "serve"])  # noqa: S606 - this program
    if service:
        library.instance_setup.start_service(member.files, terminal)
    else:
        terminal.note("next, check what would be published, since that cannot be erased: 'nsync serve --dry-run'")
        terminal.note(f"then start the node, unless it is running: {library.instance_setup.how_to_start(member.files)}")
