"""`nsync guest`: lists and bans users of other instances (docs/operator/guests.md)."""

from __future__ import annotations

import click
from rich.console import Console
from rich.table import Table

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option
from nsync.cli.output import Terminal, add_row, as_json, fail
from nsync.common import exit_codes


@click.group(epilog=examples("nsync guest list", "nsync guest ban alice@cms"))
def guest() -> None:
    """List and ban users of other instances who work here.

    Each user is called ACCOUNT@INSTANCE. To ban all users of an instance, run 'rucio account update
    --ban guest-INSTANCE'.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """


@guest.command("list", epilog=examples("nsync guest list"))
@json_option()
def list_(json_: bool) -> None:
    """List the guests who have used a token here that is still valid, and the banned guests."""
    rows = [
        {
            "guest": guest.name,
            "until": guest.until and guest.until.isoformat(timespec="seconds"),
            "banned": guest.is_banned,
        }
        for guest in library.guests.known()
    ]
    if json_:
        as_json(rows)
        return
    table = Table("guest", "token until (UTC)", "")
    for row in rows:
        add_row(table, str(row["guest"]), str(row["until"] or ""), "banned" if row["banned"] else "")
    Console().print(table)


@guest.command(epilog=examples("nsync guest ban alice@cms"))
@click.argument("guest", type=param_types.NAME)
@json_option()
def ban(guest: str, json_: bool) -> None:
    """Refuse all requests of GUEST from now on."""
    _change(guest, True, json_)


@guest.command(epilog=examples("nsync guest unban alice@cms"))
@click.argument("guest", type=param_types.NAME)
@json_option()
def unban(guest: str, json_: bool) -> None:
    """Lift the ban on GUEST."""
    _change(guest, False, json_)


def _change(name: str, is_banned: bool, json_: bool) -> None:
    account, at, instance = name.partition("@")
    if not (account and at and instance):
        fail(f"{name!r} should be ACCOUNT@INSTANCE, as 'nsync guest list' prints it", exit_codes.USAGE)
    changed = library.guests.set_banned(account, instance, is_banned, Terminal())
    if json_:
        as_json({"guest": name, "banned": is_banned, "changed": changed})
    else:
        click.echo(f"{name} {'is banned' if is_banned else 'may work here'}{'' if changed else ', as before'}")
