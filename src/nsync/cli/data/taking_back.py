"""`nsync did withdraw`, `withdrawn`, `kept` and `release`: take own data out of the shared
namespace, and decide about the local copies of what others took out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Optional

import click

from nsync import exit_codes
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import as_json, public_settings, settings_in_force, stream_json
from nsync.clocks import wall_ms
from nsync.core.catalogue.entries import time_of
from nsync.crdt.clock import Stamp
from nsync.store import withdrawn
from nsync.store.sql.transactions import reading, retry_conflicts

if TYPE_CHECKING:
    from nsync.rucio_bridge.keeping.kept_copies import KeptFile, Released
    from nsync.rucio_bridge.operations.withdrawing import Withdrawn

_as_json = json_option()


@click.command()
@click.argument("did", type=forms.DID)
@click.option("--undo", is_flag=True, help="End the withdrawal, so that DID is shared like any other.")
@_as_json
def withdraw(did: str, undo: bool, json_: bool) -> None:
    """Take DID (SCOPE:NAME) of this organisation out of the shared namespace, whoever holds it.

    It stays out until --undo, and nothing changes in this Rucio. What was shared only through it
    leaves too. Members that have a copy, or have attached it, keep their rows and are told. What
    was signed stays in the logs. Exit codes: 0 done, 1 failed.
    """
    named, settings = forms.did_named(did), settings_in_force()
    names.warn_of_dids(settings.charter, named)
    from nsync.node.node import bridge_of
    from nsync.rucio_bridge.operations import withdrawing

    bridge = bridge_of(settings)
    result = (withdrawing.undo if undo else withdrawing.withdraw)(bridge.database, bridge.publisher, named, wall_ms())
    if json_:
        as_json({"did": did, "withdrawn": not undo, **result._asdict(), "open_here": list(map(str, result.open_here))})
    elif undo:
        click.echo(
            f"{did} is shared again" if result.shared else f"{did} is not withdrawn, and nothing PUBLIC holds it"
        )
    else:
        _print_withdrawn(did, result)


def _print_withdrawn(did: str, result: Withdrawn) -> None:
    click.echo(f"{did} is withdrawn; the node tells the peers. 'nsync did withdraw --undo {did}' shares it again")
    if result.holds_shared:
        click.echo("some of its content stays shared: it is in a shared scope, or in other open data")
    if result.open_here:
        holders = ", ".join(map(str, result.open_here))
        click.echo(f"the open-data listing of this Rucio still shows it, through {holders}: suspend that, or detach it")


@click.command("withdrawn")
@_as_json
def withdrawn_(json_: bool) -> None:
    """List the DIDs that 'nsync did withdraw' keeps out of the shared namespace. Exit codes: 0
    done, 1 failed."""
    settings = public_settings()
    from nsync.rucio_bridge.host.engine import get_engine

    with reading(get_engine()) as connection:
        found = list(withdrawn.listing(connection))
    if json_:
        as_json({"instance": settings.me.name, "withdrawn": [{"did": str(did), "since_ms": ms} for did, ms in found]})
    else:
        click.echo("\n".join(f"{did}  since {time_of(Stamp(ms, 0))}" for did, ms in found) or "nothing is withdrawn")


@click.command()
@click.argument("did", type=forms.DID, required=False)
@_as_json
def kept(did: Optional[str], json_: bool) -> None:
    """List the local copies that rules keep although another instance took the files out of their
    collections: all, or those of the file or collection DID.

    A copy stays until the owner ends the rule, or until 'nsync did release'. Exit codes: 0 done, 1
    failed, 4 a listed copy may be the last one in the federation.
    """
    settings = public_settings()
    if did is not None:
        names.warn_of_dids(settings.charter, forms.did_named(did))
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.rucio_bridge.keeping import kept_copies

    last: set[bool] = set()

    def listed(found: Iterable[KeptFile]) -> Iterator[KeptFile]:
        for one in found:
            if did in (None, one.did, one.rule_did, one.taken_from, one.dataset):
                last.add(one.may_be_last)
                yield one

    with reading(get_engine()) as connection:
        found = listed(kept_copies.listing(connection))
        if json_:
            stream_json({"instance": settings.me.name}, "kept", (one._asdict() for one in found))
        else:
            _print_kept(found)
    if not last and not json_:
        click.echo("nothing is kept" if did is None else f"nothing is kept for {did}")
    if any(last):
        raise SystemExit(exit_codes.ATTENTION)


def _print_kept(found: Iterable[KeptFile]) -> None:
    for (rule, account, rule_did, dataset), files in groupby(found, lambda one: one[1:5]):
        click.echo(f"rule {rule} of {account}, made for {rule_did}, keeps in {dataset}:")
        for one in files:
            why = f"taken out of {one.taken_from} by changeset {one.changeset} at {time_of(Stamp(one.since_ms, 0))}"
            warning = "  MAY BE THE LAST COPY" if one.may_be_last else ""
            click.echo(f"  {one.did}  at {', '.join(one.rses) or 'no RSE'}  {why}{warning}")


@click.command()
@click.argument("dids", type=forms.DID, nargs=-1, required=True)
@click.option("--last-copies", is_flag=True, help="Also let go what may be the last copy in the federation.")
@_as_json
def release(dids: tuple[str, ...], last_copies: bool, json_: bool) -> None:
    """Let kept copies go: of the files DIDS, or all that the rules on the collections DIDS keep.

    This concerns the rules of all accounts, also locked ones; a file counts once for each. Rucio's
    judge then removes the locks, and the reaper may delete the files unless another rule protects
    them. Exit codes: 0 done, 1 failed and nothing is released.
    """
    settings = public_settings()
    names.warn_of_dids(settings.charter, *map(forms.did_named, dids))
    from nsync.rucio_bridge.database import RucioDatabase
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.rucio_bridge.keeping import kept_copies

    def transaction() -> Released:
        database = RucioDatabase(get_engine(), settings.charter, settings.me)
        with database.writing_known_rucio("nothing is released") as tx:
            return kept_copies.release(tx.session, dids, last_copies)

    result = retry_conflicts(transaction)
    if json_:
        as_json({"released": result.files, "last_copies": result.last})
    else:
        last = f", {result.last} of them perhaps the last copies" if result.last else ""
        click.echo(f"files released: {result.files}{last}. Rucio's judge removes their locks")
