"""Answers what both sides of a run ask about its files."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from nsync.core.namespace.keys import Did, Fact, key_of
from nsync.core.namespace.runs import RunTopic
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.lookup import external, internal
from nsync.store import withdrawn, withheld
from nsync.store.bound_rows import BoundQuery


def facts_of(topic: RunTopic, names: Sequence[str]) -> list[Fact]:
    """Returns the facts that a run about these files changes."""
    if topic.rse is None:
        return [Did(topic.scope, name) for name in names]
    return list(map(key_of, topic.keys(names)))  # type: ignore[arg-type]  # replicas are facts


def special(tx: RucioTransaction, topic: RunTopic, names: Sequence[str]) -> set[str]:
    """Returns the files that must go fact by fact: those that are parked, withheld or withdrawn, or
    whose replica at the RSE of `topic` is."""
    has_parked, withholds = parked.has_any(tx.session), bool(withheld.codes(tx.connection))
    if not (has_parked or withholds or withdrawn.has_any(tx.connection)):
        return set()
    dids = [Did(topic.scope, name) for name in names]
    facts = dids if topic.rse is None else [*dids, *facts_of(topic, names)]
    found = {*withdrawn.among(tx.connection, dids), *parked.among(tx.session, facts if has_parked else ())}
    found.update(one.fact for one in withheld.of(tx.connection, facts if withholds else ()))
    return {str(fact[2]) for fact in found}


def holders(tx: RucioTransaction, scope: str, names: Collection[str]) -> set[Did]:
    """Returns the datasets and archives that hold these files in this Rucio."""
    rows = _HOLDERS.rows(tx.connection, [(name,) for name in names], scope=internal(scope))
    return {Did(external(of), name) for of, name in rows}


_OF_CHILD = "c.child_scope = :scope AND c.child_name = s.name"
_HOLDERS = BoundQuery(
    ("name",),
    lambda sql: " UNION ".join(
        f"SELECT c.scope, c.name FROM {sql.rows} {sql.join(table, 'c', _OF_CHILD)}"
        for table in ("contents", "archive_contents")
    ),
)
