"""`nsync grant`: manages what other instances may do in the scopes of this instance's organisation
(R5.2).

What needs Rucio is imported when a command runs.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, Optional

import click
from rich.console import Console
from rich.table import Table

from nsync import exit_codes
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import add_row, as_json, fail, public_settings, settings_in_force, warn
from nsync.clocks import wall_ms
from nsync.core.charter.permissions import RecordedGrant
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.ops import VERBS, Grant, encode_grant, encode_revoke
from nsync.store.transaction import Transaction

if TYPE_CHECKING:
    from nsync.node.config import Settings
    from nsync.rucio_bridge.bridge import Bridge
    from nsync.rucio_bridge.database import RucioDatabase

JSON = json_option()


@click.group()
def grant() -> None:
    """Let other instances write in your organisation's scopes, and show who may do what.

    A grant takes effect when the other instance has received it. When you revoke it, everything
    stays that the other instance wrote before and that you had seen.
    """


def _open_bridge() -> tuple[Settings, Bridge]:
    settings = settings_in_force()
    from nsync.node.node import bridge_of

    return settings, bridge_of(settings)


def _open_to_read() -> RucioDatabase:
    settings = public_settings()
    from nsync.rucio_bridge.database import RucioDatabase
    from nsync.rucio_bridge.host.engine import get_engine

    return RucioDatabase(get_engine(), settings.charter, settings.me)


@grant.command()
@click.argument("instance", type=forms.NAME)
@click.argument("scope", type=forms.NAME)
@click.argument("what", nargs=-1, required=True, type=click.Choice([*VERB_SETS, *VERBS]))
@click.option("--prefix", type=forms.NAME_PREFIX, default="", help="Only for DIDs whose names begin with this text.")
@click.option(
    "--until", type=forms.FUTURE, help="When the grant ends: YYYY-MM-DD[THH:MM[:SS]], in UTC unless +HH:MM follows."
)
@click.option("--new-scope", is_flag=True, help="SCOPE does not exist yet, and is no slip.")
@JSON
def add(
    instance: str,
    scope: str,
    what: tuple[str, ...],
    prefix: str,
    until: Optional[datetime],
    new_scope: bool,
    json_: bool,
) -> None:
    """Give INSTANCE a right in SCOPE.

    The right is to read, write, publish or remove, or a single verb. Exit codes: 0 done, 1 failed,
    2 wrong usage.
    """
    if prefix.startswith(f"{scope}:"):
        raise click.UsageError(f"--prefix is the beginning of names without their scope: {prefix.partition(':')[2]!r}")
    settings, bridge = _open_bridge()
    charter, me = settings.charter, settings.me
    with bridge.engine.connect() as connection:
        known = names.scopes(connection, charter)
        is_shared = scope in {*settings.shared_scopes, *Transaction(connection, charter).catalogue.names.scopes()}
    home = charter.home(scope)
    if home is None or home.name != me.organisation:
        whose = "delegated to nobody" if home is None else f"{home.name}'s"
        own = [one for one in known if charter.is_home(me, one)]
        fail(f"scope {scope!r} is {whose}; only its home grants there{names.hint(scope, own)}")
    to = names.instance(charter, instance)
    if scope not in known and not new_scope:
        _question_scope(scope, known)
    if scope in known and not is_shared:
        warn(
            f"nothing of {scope} is shared, so the Rucio of {instance} does not have this scope, and its users can use"
            " the grant only as guests here; to share the scope, add it to [nsync] shared_scopes"
        )
    if to.is_closed:
        warn(f"the key of {instance} is closed, so nothing that it writes counts; see 'nsync charter show'")
    verbs = tuple(sorted({verb for word in what for verb in VERB_SETS.get(word, (word,))}))
    end_ms = None if until is None else int(until.timestamp() * 1000)
    (changeset,) = bridge.publish_ops([encode_grant(Grant(instance, scope, prefix, verbs, end_ms))], wall_ms()).applied
    (recorded,) = [
        one
        for one in _recorded_grants(bridge.database, me.organisation)
        if (one.dot.author, one.dot.seq) == (changeset.author, changeset.first)
    ]
    if json_:
        as_json({"grant": recorded.name, "verbs": verbs})
    else:
        where = f"{scope}, names that begin with {prefix}" if prefix else scope
        end = "" if until is None else f", until {until:%Y-%m-%d %H:%M:%S} UTC"
        click.echo(f"grant {recorded.name}: {instance} may {', '.join(verbs)} in {where}{end}")


def _question_scope(scope: str, known: Collection[str]) -> None:
    """Ends the command if a scope that does not exist is probably mistyped, and warns otherwise: a
    grant may come before its scope."""
    from nsync.rucio_bridge.host.naming_rules import name_problem

    if (right := names.slip_of(scope, known)) is not None:
        fail(f"there is no scope {scope!r} here. Did you mean {right!r}? If it is still to be made, add --new-scope")
    if (problem := name_problem("scope", scope)) is not None:
        fail(f"there is no scope {scope!r} here, and there can be none: {problem}")
    warn(f"there is no scope {scope!r} here yet; the grant is for exactly this name{names.hint(scope, known)}")


def _recorded_grants(database: RucioDatabase, organisation: str) -> list[RecordedGrant]:
    """Returns all grants of an organisation."""
    from nsync.rucio_bridge.capture import granted_scopes

    with database.quick_read() as tx:
        return list(granted_scopes.grants_of(tx, organisation))


@grant.command("list")
@JSON
def list_(json_: bool) -> None:
    """List the grants of all organisations. Exit codes: 0 done, 1 failed."""
    database = _open_to_read()
    found = {one.name: _recorded_grants(database, one.name) for one in database.charter.organisations}
    if json_:
        as_json([_grant_json(home, one) for home, its in found.items() for one in its])
        return
    table = Table("by", "grant", "to", "scope", "prefix", "verbs", "until", "")
    for home, its in found.items():
        for one in its:
            row = _grant_json(home, one)
            state = "revoked" if one.revocations else "ended" if one.has_ended(wall_ms()) else ""
            verbs = ", ".join(one.grant.verbs)
            add_row(
                table, home, one.name, one.grant.to, one.grant.scope, one.grant.prefix, verbs, row["until"] or "", state
            )
    Console().print(table)


def _grant_json(home: str, one: RecordedGrant) -> dict[str, Any]:
    end = one.grant.not_after_ms
    until = None if end is None else datetime.fromtimestamp(end / 1000, timezone.utc).isoformat(timespec="seconds")
    return {**one.grant._asdict(), "by": home, "grant": one.name, "until": until, "revoked": bool(one.revocations)}


@grant.command()
@click.argument("grant", type=forms.NAME)
@JSON
def revoke(grant: str, json_: bool) -> None:
    """Revoke GRANT, as 'grant list' names it. Exit codes: 0 done, 1 failed."""
    settings, bridge = _open_bridge()
    organisation = settings.me.organisation
    in_force = {one.name: one for one in _recorded_grants(bridge.database, organisation) if not one.revocations}
    if (given := in_force.get(grant)) is None:
        fail(
            f"{organisation} has made no grant {grant}, or has revoked it; 'nsync grant list' shows all grants. In"
            f" force: {names.choices(grant, in_force)}"
        )
    bridge.publish_ops([encode_revoke(given.revoke)], wall_ms())
    if json_:
        as_json({"revoked": grant})
    else:
        click.echo(
            f"grant {grant} is revoked: what {given.grant.to} has written stays if it is here, and later statements are"
            " void"
        )


@grant.command()
@click.argument("instance", type=forms.NAME)
@click.argument("did", type=forms.NAME)
@click.argument("verb", type=click.Choice(VERBS))
@JSON
def test(instance: str, did: str, verb: str, json_: bool) -> None:
    """Tell whether INSTANCE may do VERB with DID, and why.

    DID is SCOPE:NAME, or SCOPE. Exit codes: 0 yes, 1 failed, 4 no.
    """
    database = _open_to_read()
    who, (scope, _, name) = names.instance(database.charter, instance), did.partition(":")
    with database.quick_read() as tx:
        warn(names.no_scope(tx.connection, database.charter, scope))
        ruling = tx.catalogue.rulings.may(who, scope, name or None, verb, wall_ms())
    if json_:
        as_json({"allowed": ruling.effective, "reason": ruling.reason})
    else:
        click.echo(f"{'yes' if ruling.effective else 'no'}: {ruling.reason}")
    if not ruling.effective:
        raise SystemExit(exit_codes.ATTENTION)
