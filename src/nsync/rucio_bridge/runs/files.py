"""Answers what both sides of a run ask about its files."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.runs import RunTopic
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.lookup import external, internal
from nsync.store import withdrawn, withheld
from nsync.store.sql.bound_rows import BoundQuery


def special(tx: RucioTransaction, topic: RunTopic, names: Sequence[str]) -> set[str]:
    """Returns the files that must go fact by fact: those that are parked, withheld or withdrawn, or
    whose replica at the RSE of `topic` is."""
    has_parked, withholds = parked.has_any(tx.session), bool(withheld.codes(tx.connection))
    if not (has_parked or withholds or withdrawn.has_any(tx.connection)):
        return set()
    dids = [Did(topic.scope, name) for name in names]
    facts = dids if topic.rse is None else [*dids, *topic.facts(names)]
    found = {*withdrawn.among(tx.connection, dids), *parked.among(tx.session, facts if has_parked else ())}
    found.update(withheld_value.fact for withheld_value in withheld.of(tx.connection, facts if withholds else ()))
    return {did_of(fact).name for fact in found}


def holders(tx: RucioTransaction, topic: RunTopic, names: Collection[str]) -> set[Did]:
    """Returns the datasets and archives that hold these files in this Rucio. For replicas, it adds
    the files that can be read through them."""
    query = _HOLDERS if topic.rse is None else _HOLDERS_AND_CONTENT
    rows = query.rows(tx.connection, [(name,) for name in names], scope=internal(topic.scope))
    return {Did(external(scope), name) for scope, name in rows}


def _ends(*links: tuple[str, str, str]) -> BoundQuery:
    """Returns the query for the other ends of links. Each is given by its table, and by how the
    columns of this end and of the other one begin."""
    return BoundQuery(
        ("name",),
        lambda sql: " UNION ".join(
            f"SELECT c.{other}scope, c.{other}name FROM {sql.rows}"
            f" {sql.join(table, 'c', f'c.{end}scope = :scope AND c.{end}name = s.name')}"
            for table, end, other in links
        ),
    )


_UP = (("contents", "child_", ""), ("archive_contents", "child_", ""))
_HOLDERS, _HOLDERS_AND_CONTENT = _ends(*_UP), _ends(*_UP, ("archive_contents", "", "child_"))
