"""Finds why other instances do not see the copies of a mirror, and who can change that."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, some_of
from nsync.preservation.mirrors import targets
from nsync.preservation.mirrors.plan import FILES
from nsync.preservation.mirrors.tables import Mirror, MirrorProblem
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.storage import offers

_ENDS = text(f"SELECT scope, min(name), max(name) FROM {FILES} f GROUP BY scope")
"""Finds the first and last file of each scope. If a prefix covers both, it covers all between."""


def problems(
    tx: RucioTransaction, mirror: Mirror, dids: Iterable[Did], shared_expression: str, now_ms: int
) -> list[MirrorProblem]:
    """Returns what hides the copies of these datasets. It reads the names of their files.
    `shared_expression` is `[nsync] rse_expression`."""
    return [*_ungranted(tx, dids, now_ms), *_unshared(tx, mirror, shared_expression)]


def _ungranted(tx: RucioTransaction, dids: Iterable[Did], now_ms: int) -> Iterator[MirrorProblem]:
    """Yields a problem for each home that does not let this instance state replicas of the
    files."""
    me = tx.me
    for home_name, scopes in sorted(_scopes_without_grant(tx, dids, now_ms).items()):
        home = tx.charter.organisation(home_name)
        if home is not None and home.has_left:
            fix = (
                f"nobody can change that, since {home_name} has left the federation. The copies still serve readers"
                " here"
            )
        else:
            fix = (
                f"only {home_name} can change that. Ask its operator to add {me.organisation} to '[nsync] mirrors', or"
                f" to run 'nsync grant add {me.name} {min(scopes)} replica'"
            )
        yield MirrorProblem(
            "no-grant",
            f"others do not see or count the copies here of {some_of(sorted(scopes))}: {home_name} has given "
            f"{me.name} no replica grant there",
            fix,
            is_note=True,
        )


def _scopes_without_grant(tx: RucioTransaction, dids: Iterable[Did], now_ms: int) -> dict[str, set[str]]:
    """Returns by their home the scopes in which these datasets have files that no grant covers."""
    by_home = defaultdict(set)
    for did in dids:
        for rucio_scope, first, last in tx.connection.execute(_ENDS, {"scope": internal(did.scope), "name": did.name}):
            scope = external(rucio_scope)
            if all(tx.catalogue.rulings.may(tx.me, scope, name, "replica", now_ms).effective for name in (first, last)):
                continue
            if (home := tx.charter.home(scope)) is not None:
                by_home[home.name].add(scope)
    return by_home


def _unshared(tx: RucioTransaction, mirror: Mirror, expression: str) -> Iterator[MirrorProblem]:
    """Yields a problem for each RSE of the mirror that this instance does not offer to others."""
    try:
        rses, shared_ids = targets.rses(tx, mirror.rse_expression), shared_rses.selected(tx.session, expression)
    except ConfigError:  # a refused rule tells of the one expression, and `nsync doctor` of the other
        return
    offer_of = offers.stored(tx.connection)
    for rse in rses:
        unseen = f"others do not see or count the copies at {rse.name}"
        if rse.id not in shared_ids:
            why = f"'[nsync] rse_expression = {expression}' does not select it"
            fix = f"share it with '{shared_rses.how_to_share(rse.name, expression)}'"
            yield MirrorProblem("unshared-rse", f"{unseen}: {why}", fix, is_note=True)
        elif rse.id in offer_of and (reason := offer_of[rse.id].reason) is not None:
            yield MirrorProblem("unshared-rse", f"{unseen}: {reason}", "see 'nsync doctor'", is_note=True)
