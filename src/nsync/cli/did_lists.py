"""`nsync did list` and `nsync did withheld`: list what has arrived here, and what cannot leave."""

from __future__ import annotations

from itertools import chain, islice
from typing import Optional

import click

from nsync import exit_codes
from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option
from nsync.cli.output import Terminal, stream_json
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.curation.did_list import HERE, DidFilter
from nsync.store.comparisons import INCOMPLETE

STATES = {"public": PUBLIC, "suspended": SUSPENDED}


@click.command(
    "list",
    short_help="List open data, and whether this Rucio has them.",
    epilog=examples("nsync did list --home atlas", "nsync did list --here incomplete"),
)
@click.option("--home", type=param_types.NAME, help="Only the scopes of this organisation.")
@click.option("--scope", type=param_types.NAME, help="Only this scope.")
@click.option("--doi", type=param_types.NAME, help="Only the record with this DOI, in any form.")
@click.option("--state", type=click.Choice(tuple(STATES)), help="Only open data in this state.")
@click.option("--here", type=click.Choice(HERE), help="Filter by the state in this Rucio.")
@click.option("--all", "all_", is_flag=True, help="Also files, and data that are shared and not open.")
@json_option()
def list_(
    home: Optional[str],
    scope: Optional[str],
    doi: Optional[str],
    state: Optional[str],
    here: Optional[str],
    all_: bool,
    json_: bool,
) -> None:
    """List open data: where they come from, and whether this Rucio has them.

    Data that have not arrived yet are not listed. The state in this Rucio is one of these:

    \b
      complete      the files and shared metadata are as at the home, and readable
      incomplete    they are not; 'nsync did status SCOPE:NAME' has the details
      not compared  nobody knows yet
      parked        this Rucio cannot take it; 'nsync conflict show' says why
      hidden        'nsync did hide' took it out of this Rucio

    Exit codes: 0 done, 1 failed.
    """
    instance = library.listings.instance_name()
    found = library.listings.dids(DidFilter(home, scope, STATES.get(state or ""), here, all_, doi), Terminal())
    if json_:
        stream_json({"instance": instance}, "dids", ({**one._asdict(), "did": str(one.did)} for one in found))
        return
    for one in found:
        cause = f" ({one.cause})" if one.here == INCOMPLETE else ""
        state = SUSPENDED if one.opendata == SUSPENDED else (one.opendata or "shared").lower()
        click.echo(f"{one.did}  {one.type.lower()}  {state}  {one.origin}  {one.here}{cause}")


@click.command(short_help="List what cannot be shared, and why.", epilog=examples("nsync did withheld"))
@json_option()
def withheld(json_: bool) -> None:
    """List what this Rucio holds for shared data and cannot share: the DID, the field, the reason,
    and what to do.

    It stays in this Rucio as it is, and others keep what was shared before. Private metadata and
    drafts are not listed.

    Exit codes: 0 nothing is withheld, 1 failed, 4 something is.
    """
    instance, rest = library.listings.instance_name(), library.listings.withheld_values()
    first = list(islice(rest, 1))
    if json_:
        stream_json({"instance": instance}, "withheld", (one.as_json() for one in chain(first, rest)))
    elif not first:
        click.echo("nothing is withheld")
    else:
        for one in chain(first, rest):
            click.echo(f"{one}\n  to do: {one.fix}")
    if first:
        raise SystemExit(exit_codes.ATTENTION)
