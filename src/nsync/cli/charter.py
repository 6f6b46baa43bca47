"""`nsync charter`: shows who is in the federation, signs offline, and expels an organisation
(docs/operator/members.md).

`keygen` and `sign` need no Rucio, for a machine that has root keys and no network.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from pathlib import Path
from typing import Any

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import FILE, Terminal, as_json
from nsync.cli.signing import print_states, signs_charter
from nsync.core.charter import amendments
from nsync.core.charter.charter import Charter, Instance, Organisation, Place
from nsync.core.charter.known_documents import KnownDocuments
from nsync.federation.signing import Signing, sign_file
from nsync.signing import SigningKey


@click.group(epilog=examples("nsync charter show"))
def charter() -> None:
    """Show who is in the federation, sign with offline root keys, and expel a member.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """


@charter.command(epilog=examples("nsync charter keygen root.key"))
@click.argument("path", type=FILE)
def keygen(path: Path) -> None:
    """Create a root key in the file PATH (mode 600), and print its public key.

    Do this on a machine without a network. Then give the public key as --root to other commands.
    """
    key = SigningKey.generate()
    key.save(path)
    click.echo(key.public.hex())


@charter.command(epilog=examples("nsync charter sign manifest.json --root root.key"))
@click.argument("path", metavar="FILE", type=FILE)
@click.option("--root", "roots", type=FILE, required=True, multiple=True, help="The file of a private root key.")
@yes_option()
def sign(path: Path, roots: Sequence[Path], yes: bool) -> None:
    """Sign what another command has exported to FILE.

    Shows it as a whole, and asks. This needs no Rucio and no network.
    """
    sign_file(path, roots, Terminal(yes))
    click.echo(f"{path} is signed; run the command that exported it again, with --import")


@charter.command(epilog=examples("nsync charter expel dune"))
@click.argument("organisation", type=param_types.NAME)
@signs_charter
def expel(organisation: str, signing: Signing, terminal: Terminal, json_: bool) -> None:
    """Propose to expel ORGANISATION from the federation.

    More than half of the members must approve, with 'nsync approve ORGANISATION'. The data of
    ORGANISATION that are here now stay. 'put-out' is another name of this command.
    """
    print_states(library.approval.expel(organisation, signing, terminal), json_)


put_out = copy(expel)
put_out.name, put_out.hidden = "put-out", True  # its name in release 0.2.0
charter.add_command(put_out)


@charter.command("show", epilog=examples("nsync charter show"))
@json_option()
def show_charter(json_: bool) -> None:
    """Show the members, their instances and keys, and what waits for signatures."""
    current, known = library.stored.in_effect()
    waiting = [proposal for proposal in known.proposals if known.is_of_own_line(proposal.document)]
    if json_:
        proposals = [{"document": proposal.document.plain(), "missing": list(proposal.missing)} for proposal in waiting]
        as_json({**_content(current, known), "anchor": known.charter_chain()[-1].hex(), "proposals": proposals})
        return
    click.echo(f"federation {current.name!r}, version {current.version}, id {current.federation.hex()}")
    for organisation in current.organisations:
        if known.member(organisation.name) is None:
            click.echo(f"{organisation.name}: admitted only on another line of the charter; its keys do not count here")
        else:
            _print_member(organisation)
    for proposal in waiting:
        click.echo(f"{amendments.title(proposal.document)} waits for signatures: {'; '.join(proposal.missing)}")


def _print_member(member: Organisation) -> None:
    left = ", has left" if member.has_left else ""
    click.echo(f"{member.name}: scopes {', '.join(member.scopes)}; DOIs {', '.join(member.dois) or 'none'}{left}")
    for instance in member.instances:
        click.echo(f"  {instance.name} at {instance.url}{f', Rucio at {instance.rucio}' if instance.rucio else ''}")
        for key in instance.keys:
            click.echo(f"    {key.key.hex()} {'signs' if key.ends is None else _revoked(key.ends)}")


def _revoked(ends: Sequence[Place]) -> str:
    positions = ", ".join(end.text() for end in ends)
    return f"revoked, valid up to {positions}" if ends else "revoked, and nothing that it signed is valid"


def _content(current: Charter, known: KnownDocuments) -> dict[str, Any]:
    return {
        "name": current.name,
        "version": current.version,
        "federation": current.federation.hex(),
        "organisations": [
            {
                "name": organisation.name,
                "roots": sorted(root.hex() for root in organisation.roots),
                "threshold": organisation.threshold,
                "scopes": list(organisation.scopes),
                "dois": list(organisation.dois),
                "has_left": organisation.has_left,
                "on_other_line": known.member(organisation.name) is None,
                "instances": [_instance(member) for member in organisation.instances],
            }
            for organisation in current.organisations
        ],
    }


def _instance(instance: Instance) -> dict[str, Any]:
    keys = [
        {
            "key": key.key.hex(),
            "author": key.author.hex(),
            "ends": None if key.ends is None else amendments.ends_json(key.ends),
        }
        for key in instance.keys
    ]
    return {
        "name": instance.name,
        "url": instance.url,
        "tls": [pin.hex() for pin in instance.tls],
        "rucio": instance.rucio,
        "keys": keys,
    }
