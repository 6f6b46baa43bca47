"""`nsync key`: gives an instance a new key, and revokes the old one."""

from __future__ import annotations

from pathlib import Path
from typing import Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples
from nsync.cli.output import FILE, Terminal
from nsync.cli.signing import print_states, signs
from nsync.common import exit_codes
from nsync.core.charter.charter import Place
from nsync.federation.signing import Signing, is_public_key


@click.group(epilog=examples("nsync key rotate"))
def key() -> None:
    """Give this instance a new key, and revoke the old one."""


@key.command(epilog=examples("nsync key rotate", "nsync key rotate --to new.key", "nsync key rotate --stolen"))
@click.option(
    "--to",
    type=FILE,
    help="Make FILE, from 'nsync charter keygen', the only valid key. No key file is written, so give FILE to the node"
    " yourself. It is safe to repeat.",
)
@click.option(
    "--stolen", is_flag=True, help="The key was stolen: revoke it now, and invalidate what others signed with it."
)
@click.option(
    "--keep",
    type=param_types.POSITION,
    multiple=True,
    help="Keep valid what the old key signed up to the log position SEQ:HASH, which --stolen lists; may be repeated.",
)
@click.option(
    "--drop",
    type=param_types.POSITION,
    multiple=True,
    help="Take the log position SEQ:HASH, from 'nsync charter show', out of the valid ones of a revoked key; may be "
    "repeated.",
)
@signs
def rotate(
    to: Optional[Path],
    stolen: bool,
    keep: tuple[Place, ...],
    drop: tuple[Place, ...],
    signing: Signing,
    terminal: Terminal,
    json_: bool,
) -> None:
    """Create a new key for this instance, and revoke the old one.

    A node uses the new key within seconds after its key file is replaced. The old one is revoked
    when the node signs with the new one, and every peer has received all that the old one signed.
    Until then the old key stays valid, and you must run this command again to revoke it.

    If a wrong clock has dated a change far ahead ('stamp-ahead' in 'nsync status'), the old key is
    revoked at once, beginning with that change. The new key signs that change and all later ones
    again.

    With --stolen, the old key is revoked immediately. The command first shows each branch
    (competing continuation) of the key's log. If you give --keep or --drop without --stolen, no new
    key is created: they correct an earlier revocation.

    Exit codes: 0 done, 1 failed, 3 the old key is not revoked yet.
    """
    rotation = library.key_rotation.rotate(signing, terminal, stolen, keep, drop, to)
    print_states(rotation.signed, json_)
    if rotation.unfinished is not None:
        terminal.note(rotation.unfinished)
        raise SystemExit(exit_codes.UNFINISHED)


@key.command(epilog=examples("nsync key relist KEY"))
@click.argument("public", metavar="KEY", type=param_types.NAME)
@signs
def relist(public: str, signing: Signing, terminal: Terminal, json_: bool) -> None:
    """List a key of your organisation again, as an earlier manifest had it.

    This restores a revocation that a later manifest has omitted. It also keeps a key valid that
    only a replaced root key has listed. And it confirms a key that another instance of your
    organisation has listed, which ends the problem 'listed-elsewhere'. KEY is the public key, as in
    'nsync charter show'.

    Exit codes: 0 done, 1 failed.
    """
    if not is_public_key(public.lower()):
        raise click.UsageError(f"{public!r} is not a public key: 64 hexadecimal digits, as in 'nsync charter show'")
    print_states(library.revocations.relist(bytes.fromhex(public), signing, terminal), json_)
