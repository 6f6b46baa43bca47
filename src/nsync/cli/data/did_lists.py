"""`nsync did list` and `nsync did withheld`: list what has arrived here, and what cannot leave."""

from __future__ import annotations

from typing import Optional

import click

from nsync import exit_codes
from nsync.admin.reports import did_list
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import public_settings, stream_json, warn
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.store import withheld
from nsync.store.comparisons import INCOMPLETE
from nsync.store.sql.transactions import reading

STATES = {"public": PUBLIC, "suspended": SUSPENDED}

_as_json = json_option()


@click.command("list")
@click.option("--home", type=forms.NAME, help="Only the scopes of this organisation.")
@click.option("--scope", type=forms.NAME, help="Only this scope.")
@click.option("--state", type=click.Choice(("public", "suspended")), help="Only open data in this state.")
@click.option("--here", type=click.Choice(did_list.HERE), help="Only what is here in this way.")
@click.option("--all", "all_", is_flag=True, help="Also files, and data that are shared and not open.")
@_as_json
def list_(
    home: Optional[str], scope: Optional[str], state: Optional[str], here: Optional[str], all_: bool, json_: bool
) -> None:
    """List open data: whom they come from, and whether this Rucio has them.

    "complete": the same files and shared metadata as at their home, and each file can be read.
    "incomplete": not so, for the cause that follows; 'nsync did status SCOPE:NAME' says more.
    "not compared": nobody knows yet. "parked": this Rucio cannot take them; 'nsync conflict show
    SCOPE:NAME' says why. "hidden": 'nsync did hide' took them out of this Rucio. Data that have not
    arrived yet are not listed. Exit codes: 0 done, 1 failed.
    """
    settings = public_settings()
    from nsync.rucio_bridge.completeness.verdicts import CurrentVerdicts
    from nsync.rucio_bridge.database import RucioDatabase
    from nsync.rucio_bridge.host.engine import get_engine

    wanted, database = (
        did_list.DidFilter(home, scope, STATES.get(state or ""), here, all_),
        RucioDatabase(get_engine(), settings.charter, settings.me),
    )
    with database.reading() as tx:
        warn(None if home is None else names.no_member(settings.charter, home))
        warn(None if scope is None else names.no_scope(tx.connection, settings.charter, scope))
        verdicts: did_list.Verdicts = CurrentVerdicts(tx) if database.is_known(tx) else lambda _: {}
        found = did_list.dids(tx.connection, settings.charter, wanted, verdicts)
        if json_:
            stream_json(
                {"instance": settings.me.name}, "dids", ({**one._asdict(), "did": str(one.did)} for one in found)
            )
            return
        for one in found:
            cause = f" ({one.cause})" if one.here == INCOMPLETE else ""
            state = (one.opendata or "shared").lower()
            click.echo(f"{one.did}  {one.type.lower()}  {state}  {one.origin}  {one.here}{cause}")


@click.command("withheld")
@_as_json
def withheld_(json_: bool) -> None:
    """List what this Rucio holds for shared data and cannot share: the DID, the field, the reason,
    and what to do.

    It stays in this Rucio as it is, and others keep what was shared before. Private keys and drafts
    are not listed. Exit codes: 0 nothing is withheld, 1 failed, 4 something is.
    """
    settings = public_settings()
    from nsync.rucio_bridge.host.engine import get_engine

    with reading(get_engine()) as connection:
        found, has_any = withheld.listing(connection), bool(withheld.codes(connection))
        if json_:
            stream_json({"instance": settings.me.name}, "withheld", (one.as_json() for one in found))
        elif not has_any:
            click.echo("nothing is withheld")
        else:
            for one in found:
                click.echo(f"{one}\n  to do: {one.fix}")
    if has_any:
        raise SystemExit(exit_codes.ATTENTION)
