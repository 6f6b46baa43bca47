"""`nsync charter`: shows who is in the federation, signs elsewhere, and puts an organisation out
(docs/operator/members.md).

What needs Rucio is imported when a command runs. `charter sign` needs none, for a machine that has
root keys and no network.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from nsync.cli.federation.signing import (
    JSON,
    YES,
    Signing,
    known_here,
    print_states,
    read_export,
    save,
    show,
    sign,
    signs,
    write_export,
)
from nsync.cli.inputs import forms, names
from nsync.cli.output import FILE, as_json, fail, settings_in_force
from nsync.core.charter import amendments
from nsync.core.charter.charter import Charter, Instance, Place
from nsync.signing import SigningKey


@click.group()
def charter() -> None:
    """Show who is in the federation, and sign with root keys that lie elsewhere. Exit codes: 0
    done, 1 failed, 2 wrong usage."""


@charter.command()
@click.argument("path", type=FILE)
def keygen(path: Path) -> None:
    """Create a root key in the file PATH (mode 600), and print its public half.

    Do this on a machine without a network. Then use the public half as --root of other commands.
    """
    key = SigningKey.generate()
    key.save(path)
    click.echo(key.public.hex())


@charter.command("sign")
@click.argument("path", metavar="FILE", type=FILE)
@click.option("--root", "roots", type=FILE, required=True, multiple=True, help="The file of a root key.")
@YES
def sign_file(path: Path, roots: Sequence[Path], yes: bool) -> None:
    """Sign what another command has exported to FILE.

    Shows it as a whole, and asks. This needs no Rucio and no network.
    """
    known, made = read_export(path)
    show(known, made)
    if not yes:
        click.confirm("Sign this?", abort=True)
    for root in roots:
        made = [one.with_signature(SigningKey.load(root)) for one in made]
    write_export(path, known, made)
    click.echo(f"{path} is signed; run the command that exported it again, with --import")


@charter.command("put-out")
@click.argument("organisation", type=forms.NAME)
@signs
@JSON
def put_out(organisation: str, signing: Signing, json_: bool) -> None:
    """Propose that ORGANISATION leaves the federation.

    More than half of the members must approve, with 'nsync approve ORGANISATION'. The data of
    ORGANISATION that is here now stays.
    """
    settings = settings_in_force()
    from nsync.admin.reports.branch_ends import applied_ends
    from nsync.rucio_bridge.host.engine import get_engine

    engine = get_engine()
    with engine.connect() as connection:
        ends = applied_ends(connection, settings.charter)
    known = known_here(engine)
    if (unknown := names.no_member(known.charter(), organisation)) is not None:
        fail(unknown)
    made = [amendments.charter_with(known, [amendments.leaving(known, organisation, ends)])]
    print_states(save(engine, sign(known, made, signing, settings.root_key)), made, json_)


@charter.command("show")
@JSON
def show_charter(json_: bool) -> None:
    """Show the members, their instances and keys, and what waits for signatures."""
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.store import documents

    engine = get_engine()
    known = known_here(engine)
    with engine.connect() as connection:
        current = documents.newest(connection)
    if json_:
        proposals = [{"document": one.document.plain(), "missing": list(one.missing)} for one in known.proposals]
        as_json({**_content(current), "proposals": proposals})
        return
    click.echo(f"federation {current.name!r}, version {current.version}, id {current.federation.hex()}")
    for one in current.organisations:
        left = ", has left" if one.has_left else ""
        click.echo(f"{one.name}: scopes {', '.join(one.scopes)}; DOIs {', '.join(one.dois) or 'none'}{left}")
        for member in one.instances:
            click.echo(f"  {member.name} at {member.url}{f', Rucio at {member.rucio}' if member.rucio else ''}")
            for key in member.keys:
                click.echo(f"    {key.key.hex()} {'signs' if key.ends is None else 'closed at ' + _up_to(key.ends)}")
    for proposal in known.proposals:
        click.echo(f"{amendments.title(proposal.document)} waits for signatures: {'; '.join(proposal.missing)}")


def _up_to(ends: Sequence[Place]) -> str:
    return ", ".join(f"{end.seq}:{end.hash.hex()}" for end in ends) or "its beginning"


def _content(current: Charter) -> dict[str, Any]:
    return {
        "name": current.name,
        "version": current.version,
        "federation": current.federation.hex(),
        "organisations": [
            {
                "name": one.name,
                "roots": sorted(root.hex() for root in one.roots),
                "threshold": one.threshold,
                "scopes": list(one.scopes),
                "dois": list(one.dois),
                "has_left": one.has_left,
                "instances": [_instance(member) for member in one.instances],
            }
            for one in current.organisations
        ],
    }


def _instance(one: Instance) -> dict[str, Any]:
    keys = [
        {
            "key": key.key.hex(),
            "author": key.author.hex(),
            "ends": None if key.ends is None else amendments.ends_json(key.ends),
        }
        for key in one.keys
    ]
    return {"name": one.name, "url": one.url, "tls": [pin.hex() for pin in one.tls], "rucio": one.rucio, "keys": keys}
