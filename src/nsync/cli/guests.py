"""`nsync guest`: shows who of other instances works here, and bans them (docs/operator/guests.md).

What needs Rucio is imported when a command runs.
"""

from __future__ import annotations

from datetime import datetime, timezone

import click
from rich.console import Console
from rich.table import Table

from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import add_row, as_json, fail, public_settings, warn

JSON = json_option()


@click.group()
def guest() -> None:
    """List and ban users of other instances who work here.

    Each user is called ACCOUNT@INSTANCE. To ban all users of an instance, run 'rucio account update
    --ban guest-INSTANCE'. Exit codes: 0 done, 1 failed, 2 wrong usage.
    """


@guest.command("list")
@JSON
def list_(json_: bool) -> None:
    """List who has worked here with a token that is still valid, and who is banned."""
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.store.sql.transactions import reading
    from nsync.web import guests

    now = datetime.now(timezone.utc).replace(tzinfo=None)
    with reading(get_engine()) as connection:
        banned, ends = guests.banned(connection), guests.last_tokens(connection)
    until = {name: end.isoformat(timespec="seconds") for name, end in ends.items() if end > now}
    rows = [{"guest": one, "until": until.get(one), "banned": one in banned} for one in sorted({*until, *banned})]
    if json_:
        as_json(rows)
        return
    table = Table("guest", "token until (UTC)", "")
    for row in rows:
        add_row(table, str(row["guest"]), str(row["until"] or ""), "banned" if row["banned"] else "")
    Console().print(table)


@guest.command()
@click.argument("guest", type=forms.NAME)
@JSON
def ban(guest: str, json_: bool) -> None:
    """Refuse all requests of GUEST from now on."""
    _change(guest, True, json_)


@guest.command()
@click.argument("guest", type=forms.NAME)
@JSON
def unban(guest: str, json_: bool) -> None:
    """End the ban of GUEST."""
    _change(guest, False, json_)


def _change(name: str, is_banned: bool, json_: bool) -> None:
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.store.sql.transactions import writing
    from nsync.web import guests

    account, at, instance = name.partition("@")
    if not (account and at and instance):
        fail(f"{name!r} should be ACCOUNT@INSTANCE, as 'nsync guest list' prints it", code=2)
    if is_banned:
        names.instance(public_settings().charter, instance)
    with writing(get_engine()) as connection:
        known = {*guests.banned(connection), *guests.last_tokens(connection)}
        changed = guests.ban(connection, name, is_banned)
    if name not in known:  # a ban can come before the first visit
        warn(f"{name} has not worked here lately{names.hint(name, known)}")
    if json_:
        as_json({"guest": name, "banned": is_banned, "changed": changed})
    else:
        click.echo(f"{name} {'is banned' if is_banned else 'may work here'}{'' if changed else ', as before'}")
