"""Finds the open data that a lifetime will erase, and the files whose last rule it will end (R9.8).

Rucio indexes lifetimes by their dates alone, and a site has many that are private. So the search
begins at the smaller side: at what expires, or at what is shared. If both are large, only `doctor`
reads all that is shared. `status` then leaves out the rules of private collections, unless they are
those of guests.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from sqlalchemy import Row, bindparam, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Fault, Subject
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import bystanders, erasing, lifetimes, scope_names
from nsync.rucio_access.tables.lookup import external, internal, utc_now
from nsync.rucio_access.tables.visibility import Audience, as_in_rucio, is_shared_sql
from nsync.store import schema
from nsync.store.sql.bound_rows import KeyedSql, has_row, same
from nsync.store.sql.queries import using_indexes

SIZES = (100, 1000, 10_000)
"""The numbers of rows up to which each side is counted in turn. Above the last, a side is large."""
LISTED_MAX = 100
"""Limits the lifetimes that `status` names, the nearest first. `doctor` names all."""

_DID_EXPIRES, _RULE_EXPIRES = "d.expired_at > '1970-01-01'", "r.expires_at > '1970-01-01'"
"""Unlike IS NOT NULL, these let each database use its index."""
_CANNOT_ERASE = "this Rucio cannot erase open data"


class _Sources(NamedTuple):
    """Holds what follows FROM for the DIDs `d` that expire, and for the locks `l` of the rules `r`
    that may."""

    dids: str
    locks: list[str]
    is_all: bool = True
    scopes: Collection[str] = ()
    """The value of the parameter `scopes`, if the sources have it."""


def lifetimes_of_open_data(subject: Subject) -> Iterator[Fault]:
    """Names each DID and each rule whose lifetime will take something from a record."""
    faults, _ = subject.cached(_search)
    listed = faults if subject.is_thorough else faults[:LISTED_MAX]
    yield from listed
    if rest := len(faults) - len(listed):
        yield Fault(f"{rest} later lifetimes concern open data too", "nsync doctor", rest, is_rest=True)


def unexamined_rules(subject: Subject) -> Iterator[Fault]:
    """Finds that the search for lifetimes has left out some rules."""
    _, is_all = subject.cached(_search)
    if not is_all:
        yield Fault(
            "so many rows have a lifetime here that only 'nsync doctor' checks whether an expiring rule on a private "
            "collection protects open data"
        )


def blocked_undertaker(subject: Subject) -> Iterator[Fault]:
    """Names the expired open data on which the undertaker fails, also drafts and withdrawn ones."""
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    with scope_names.in_effect(tx.connection), using_indexes(tx.connection):
        for did, expired_at in list(_blocking_undertaker(tx).items())[:LISTED_MAX]:
            text = (
                f"{_local(did)} expired on {lifetimes.as_date(expired_at)}, and blocks the undertaker, since"
                f" {_CANNOT_ERASE}; other expired DIDs stay too. Take its lifetime away. If it must go, see"
                ' docs/operator/taking_back.md, "Erasing open data"'
            )
            yield Fault(text, lifetimes.keeping_did(_local(did)))


def _blocking_undertaker(tx: RucioTransaction) -> dict[Did, Any]:
    """Returns these DIDs, each with the end of its lifetime."""
    sql, at_did = KeyedSql.of(tx.connection), same("o", "scope", "name", of="d")
    has_expired = f"{_DID_EXPIRES} AND d.expired_at < '{utc_now()}'"
    if not _has_at_most(tx, f"dids d WHERE {has_expired}", SIZES[0]) and _has_at_most(tx, OPEN.name, SIZES[-1]):
        source = f"{OPEN.name} o {sql.join('dids', 'd', at_did)}"
    else:  # the undertaker too reads only the oldest ones
        oldest = f"SELECT * FROM dids d WHERE {has_expired} ORDER BY d.expired_at LIMIT {SIZES[-1]}"
        source = f"({oldest}) d {sql.join(OPEN.name, 'o', at_did)}"
    # The undertaker erases no file, and nothing with a locked rule.
    is_locked = has_row("rules", "r", f"{same('r', 'scope', 'name', of='d')} AND r.locked")
    is_taken = f"{has_expired} AND CAST(d.did_type AS text) <> 'F' AND NOT {is_locked}"
    rows = tx.connection.exec_driver_sql(f"SELECT d.scope, d.name, d.expired_at FROM {source} WHERE {is_taken}")
    expired = {Did(external(scope), name): expired_at for scope, name, expired_at in rows}
    refused = erasing.refused(tx.session, expired)
    return {did: expired_at for did, expired_at in expired.items() if did in refused}


def _search(subject: Subject) -> tuple[list[Fault], bool]:
    """Returns the lifetimes that concern open data, the nearest first, and whether all rules were
    examined."""
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    with scope_names.in_effect(tx.connection), using_indexes(tx.connection):
        expiring = (f"dids d WHERE {_DID_EXPIRES}", f"rules r WHERE {_RULE_EXPIRES}")
        if all(_has_at_most(tx, rows, 0) for rows in expiring):
            return [], True
        sources = _sources(tx, subject.is_thorough)
        dated = sorted([*_expiring_dids(tx, sources), *_expiring_rules(tx, sources)])
    return [fault for _, fault in dated], sources.is_all


def _expiring_dids(tx: RucioTransaction, sources: _Sources) -> Iterator[tuple[str, Fault]]:
    is_shared = is_shared_sql(tx.session, "d.scope", "d.name")
    query = f"SELECT d.scope, d.name, d.account, d.expired_at FROM {sources.dids} AND {is_shared}"
    rows = {Did(external(row.scope), row.name): row for row in _read(tx, query, sources)}
    blocking, unerasable = _blocking_undertaker(tx), erasing.refused(tx.session, rows)
    for did, records in _records_of(tx, rows.keys() - blocking).items():
        date = lifetimes.as_date(rows[did].expired_at)
        within = f", a part of {_named(records)}," if records != {did} else ""
        effect = f"then blocks the undertaker, since {_CANNOT_ERASE}" if did in unerasable else "Rucio then erases it"
        text = f"{_local(did)}{within} expires on {date}, and {effect}; its account is {rows[did].account}"
        yield date, Fault(text, lifetimes.keeping_did(_local(did)))


def _expiring_rules(tx: RucioTransaction, sources: _Sources) -> Iterator[tuple[str, Fault]]:
    stays = lifetimes.is_kept_sql("l")
    is_archive = has_row("archive_contents", "m", same("m", "scope", "name", of="l"))
    did_ends = f"(SELECT x.expired_at FROM dids x WHERE {same('x', 'scope', 'name', of='r')})"
    columns = (
        f"r.id, r.scope, r.name, r.account, r.expires_at, {did_ends} AS did_ends, l.scope AS file_scope, l.name AS file"
    )
    # CASE keeps this order, so that a private lock costs two look-ups.
    is_at_stake = f"""
        CASE WHEN NOT ({is_shared_sql(tx.session, "l.scope", "l.name")} OR {is_archive}) THEN FALSE
        ELSE NOT {lifetimes.is_lasting_sql("r")} AND NOT {stays} END
        """
    rules, files = {}, defaultdict(set)
    for source in sources.locks:
        for row in _read(tx, f"SELECT {columns} FROM {source} AND {is_at_stake}", sources):
            rules[row.id] = row
            files[row.id].add(Did(external(row.file_scope), row.file))
    for rule_id, rule in rules.items():
        if records_of := _records_of(tx, files[rule_id] | bystanders.packed_only_in(tx.session, files[rule_id])):
            yield _of_rule(rule, records_of)


def _of_rule(rule: Row[Any], records_of: dict[Did, set[Did]]) -> tuple[str, Fault]:
    rule_id, did = str(rule.id).replace("-", ""), f"{rule.scope}:{rule.name}"
    date = lifetimes.end_of_rule(rule)
    text = (
        f"the rule {rule_id} of {rule.account} for {did} ends on {date}. It is the last rule of {_named(records_of)},"
        " so the reaper can then delete the files, and with the last file erase"
        f" {_named(set().union(*records_of.values()))}"
    )
    return date, Fault(text, lifetimes.keeping_rule(rule, rule_id, did), len(records_of))


def _records_of(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, set[Did]]:
    """Returns the DIDs that are records or parts of records, each with these. A SUSPENDED one
    counts, since it may come back."""
    located = tx.visibility(Audience.PRESERVATION).above_each(dids)
    return {did: set(found.within or [did]) for did, found in located.items() if found.state is not None}


# ---- where the search begins


def _sources(tx: RucioTransaction, is_thorough: bool) -> _Sources:
    sql = KeyedSql.of(tx.connection)
    rules_of_did = sql.join("rules", "r", same("r", "scope", "name", of="d"))
    locks_of_rule = sql.join("locks", "l", "l.rule_id = r.id")
    by_date = _Sources(
        f"dids d WHERE {_DID_EXPIRES}",
        [
            f"rules r {locks_of_rule} WHERE {_RULE_EXPIRES}",
            f"dids d {rules_of_did} {locks_of_rule} WHERE {_DID_EXPIRES}",
        ],
    )
    for size in SIZES:
        if all(_has_at_most(tx, source, size) for source in (by_date.dids, *by_date.locks)):
            return by_date
        if _has_at_most(tx, "nsync_did", size):
            return _by_catalogue(tx, sql)
    if is_thorough:
        return _by_catalogue(tx, sql)

    # Guests make collections only where they have a grant.
    home = tx.charter.organisation(tx.me.organisation)
    granted = {given.grant.scope for given in tx.catalogue.rulings.past.grants_of(home)} if home else set()
    scopes = granted.union(tx.catalogue.names.scopes(schema.did.c.type.is_not(None)))
    counts = f"(r.account LIKE 'guest-%' OR {is_shared_sql(tx.session, 'r.scope', 'r.name')})"
    dids = f"{by_date.dids} AND d.scope IN :scopes"
    locks = [
        f"{by_date.locks[0]} AND r.scope IN :scopes AND {counts}",
        f"{by_date.locks[1]} AND d.scope IN :scopes AND {counts}",
    ]
    return _Sources(dids, locks, is_all=False, scopes=sorted(map(internal, scopes)))


def _by_catalogue(tx: RucioTransaction, sql: KeyedSql) -> _Sources:
    scope, name = as_in_rucio(tx.session, "n.scope", "n.name")
    dids = sql.join("dids", "d", f"d.scope = {scope} AND d.name = {name}")
    archives = sql.join("archive_contents", "z", f"z.child_scope = {scope} AND z.child_name = {name}")
    rule = sql.join("rules", "r", "r.id = l.rule_id")
    own_locks = sql.join("locks", "l", f"l.scope = {scope} AND l.name = {name}")
    archive_locks = sql.join("locks", "l", same("l", "scope", "name", of="z"))
    return _Sources(
        f"nsync_did n {dids} WHERE {_DID_EXPIRES}",
        [
            f"nsync_did n {locks} {rule} WHERE n.type IS NOT NULL"
            for locks in (own_locks, f"{archives} {archive_locks}")
        ],
    )


def _has_at_most(tx: RucioTransaction, source: str, size: int) -> bool:
    return tx.session.execute(text(f"SELECT 1 FROM {source} LIMIT 1 OFFSET {size}")).first() is None


def _read(tx: RucioTransaction, query: str, sources: _Sources) -> Iterator[Row[Any]]:
    statement = text(query)
    if not sources.is_all:
        statement = statement.bindparams(bindparam("scopes", list(sources.scopes), expanding=True))
    yield from tx.session.execute(statement)


def _local(did: Did) -> str:
    return f"{internal(did.scope)}:{did.name}"


def _named(dids: Collection[Did]) -> str:
    return some_of(sorted(map(_local, dids)), bystanders.NAMED_MAX)
