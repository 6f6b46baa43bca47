"""Lists the copies that are kept for local rules, and releases them when the operator says so."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import groupby
from typing import NamedTuple

from sqlalchemy import Connection, select, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.replica_marks import plain_id
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.visibility import is_withdrawn_sql
from nsync.rucio_bridge.incoming.keeping import containers
from nsync.rucio_bridge.incoming.keeping.containers import KEPT_SCOPE, Keeping
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.storage import readable
from nsync.store import schema
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.bound_rows import has_row

COUNT_MAX = 10_000
"""How many files of one rule are counted for a summary, which must not take longer with a
million."""


class KeptFile(NamedTuple):
    """Describes a file that a rule keeps. DIDs have the names of this Rucio."""

    did: str
    rule: str
    account: str
    rule_did: str
    """The collection that the rule was made for."""
    dataset: str
    """The local dataset that contains the file now."""
    taken_from: str
    changeset: str
    since_ms: int
    rses: tuple[str, ...]
    """Where the rule locks it."""
    may_be_last: bool
    """Tells whether no other member offers a replica that can be read."""
    withdrawn: bool
    """Tells whether its home has withdrawn it. Otherwise it may have been lost there."""


class KeptGroup(NamedTuple):
    """Sums up what one rule keeps: either the withdrawn files, or the others."""

    example: KeptFile
    files: int
    """How many files it keeps, up to COUNT_MAX."""
    last: int
    """How many of these may be the last copies."""
    withdrawal: str = ""
    """Who has withdrawn the example, and why."""
    is_whole_withdrawn: bool = False
    """Tells whether the collection of the rule is withdrawn too."""
    is_of_mirror: bool = False


class LocalHold(NamedTuple):
    """Names the rule or the collection that keeps a withdrawn file locked."""

    file: Did
    local_name: str
    """The DID of the file in this Rucio."""
    rule: str = ""
    parent: str = ""
    is_closed: bool = False


class LockChoice(NamedTuple):
    """Selects locks of one rule."""

    rule_id: str
    where: str = "TRUE"
    """An SQL condition on a lock `k`."""
    values: Mapping[str, str] = {}


def listing(connection: Connection) -> Iterator[KeptFile]:
    """Yields all kept files, rule by rule."""
    for keeping in containers.keepings(connection):
        yield from _files(connection, keeping, "")


def groups(connection: Connection) -> list[KeptGroup]:
    """Sums up the kept files by rule. The example of each is a last copy, if there is one."""
    kept_groups = []
    for keeping in containers.keepings(connection):
        for where in (f"AND NOT {_is_withdrawn(connection)}", f"AND {_is_withdrawn(connection)}"):
            only_last = f"{where} AND {_IS_LAST}"
            files, last = _count(connection, keeping, where), _count(connection, keeping, only_last)
            example = next(_files(connection, keeping, only_last if last else where, "LIMIT 1"), None)
            if example is not None:
                group = KeptGroup(example, files, last)
                kept_groups.append(_with_withdrawal(connection, keeping, group) if example.withdrawn else group)
    return kept_groups


def _with_withdrawal(connection: Connection, keeping: Keeping, group: KeptGroup) -> KeptGroup:
    scope, _, name = group.example.did.partition(":")
    swaps = scope_names.stored_swaps(connection)
    file, whole = Did(swaps.get(scope, scope), name), Did(swaps.get(keeping.scope, keeping.scope), keeping.name)
    reasons = parked.coded_reasons(connection, [file, whole])
    stated = {did: reason.withdrawal for did, reason in reasons.items()}
    of_mirror = select(schema.mirrored.c.mirror).where(schema.mirrored.c.rule_id == group.example.rule)
    return group._replace(
        withdrawal=stated.get(file, ""),
        is_whole_withdrawn=bool(stated.get(whole)),
        is_of_mirror=connection.execute(of_mirror).first() is not None,
    )


def holds_on_withdrawn_files(connection: Connection) -> list[LocalHold]:
    """Returns how other rules lock withdrawn files: each rule on such a file itself, as an upload
    makes it, and each local collection around a locked one. There are at most COUNT_MAX of each
    kind, and none for the files that `groups` counts."""
    collation = ' COLLATE "default"' if connection.dialect.name == "postgresql" else ""
    holds = []
    for row in connection.execute(text(_FILE_RULES.format(collation=collation))):
        holds.append(LocalHold(Did(row.scope, row.name), row.local_name, rule=row.rule))
    for row in connection.execute(text(_LOCKED_LINKS.format(collation=collation))):
        holds.append(LocalHold(Did(row.scope, row.name), row.local_name, parent=row.parent, is_closed=not row.is_open))
    return sorted(holds)


def require_withdrawn(connection: Connection, did: Did) -> None:
    """Raises ConfigError unless the home has withdrawn this DID of this Rucio, and each file that
    its rules keep (R7.26)."""
    is_withdrawn = is_withdrawn_sql(connection, "d.scope", "d.name")
    query = text(f"SELECT 1 FROM dids d WHERE d.scope = :scope AND d.name = :name AND {is_withdrawn}")
    advice = "run 'nsync status' for current advice"
    if connection.execute(query, {"scope": did.scope, "name": did.name}).first() is None:
        raise ConfigError(f"this Rucio holds no {did} that another organisation has withdrawn; {advice}")
    for keeping in containers.keepings(connection):
        if (keeping.scope, keeping.name) != did.names:
            continue
        if _count(connection, keeping, f"AND NOT {_is_withdrawn(connection)}"):
            raise ConfigError(f"a rule on {did} keeps files that are not withdrawn; {advice}")


def changesets_of_files(connection: Connection) -> set[str]:
    """Returns the changesets that have taken out the files that rules still keep."""
    return set(connection.execute(_CHANGESETS).scalars())


def _is_withdrawn(connection: Connection) -> str:
    return is_withdrawn_sql(connection, "c.child_scope", "c.child_name")


def _stands_for_all(did: str, keeping: Keeping) -> bool:
    """Tells whether `did` names the collection of a rule or one that nsync made for it, and no
    file."""
    return did in (f"{keeping.scope}:{keeping.name}", *(f"{KEPT_SCOPE}:{name}" for name in keeping.names))


def locks_of(session: Session, dids: Collection[str], only_withdrawn: bool = False) -> list[LockChoice]:
    """Returns the locks that `release` would end."""
    choices = []
    for keeping in containers.keepings(session.connection()):
        rules = session.scalars(_RULE_IDS, {"container": keeping.container}).all()
        for did in dids:
            scope, _, name = did.partition(":")
            where = _IS_KEPT if _stands_for_all(did, keeping) else f"k.scope = :scope AND k.name = :name AND {_IS_KEPT}"
            if only_withdrawn:
                where += f" AND {is_withdrawn_sql(session.connection(), 'k.scope', 'k.name')}"
            values = {"dataset": keeping.dataset, "scope": scope, "name": name}
            choices += [LockChoice(rule_id, where, values) for rule_id in rules]
    return choices


def release(session: Session, dids: Collection[str], only_withdrawn: bool = False) -> int:
    """Lets Rucio's judge unlock kept files: those among `dids`, and all that the rules of these
    collections keep. Returns how many. Call it only behind the guard of R7.18. Raises ConfigError
    if a DID stands for none; the transaction must then be rolled back."""
    keepings = containers.keepings(session.connection())
    total = 0
    for did in dids:
        files = sum(_release_from(session, keeping, did, only_withdrawn) for keeping in keepings)
        if not files:
            raise ConfigError(
                f"{'no withdrawn file' if only_withdrawn else 'nothing'} is kept for {did}, and nothing is unlocked;"
                " 'nsync did kept' lists the kept files, and 'nsync status' the other rules on withdrawn files"
            )
        total += files
    return total


def _release_from(session: Session, keeping: Keeping, did: str, only_withdrawn: bool) -> int:
    """Releases the files that `did` stands for in one container. Returns how many."""
    scope, _, name = did.partition(":")
    is_all = _stands_for_all(did, keeping)
    where = "" if is_all else "AND c.child_scope = :scope AND c.child_name = :name"
    if only_withdrawn:
        where += f" AND {_is_withdrawn(session.connection())}"
    values = {"dataset": keeping.dataset, "container": keeping.container, "scope": scope, "name": name}
    count: int = session.execute(text(f"SELECT count(*) {_KEPT} {where}"), values).scalar_one()
    if not count:
        return 0
    if is_all and not only_withdrawn:
        containers.end(session, keeping)
        return count
    if not only_withdrawn and containers.is_taken_over(session, keeping):
        raise ConfigError(
            f"nothing is unlocked: {did} is in {KEPT_SCOPE}:{keeping.dataset}, which has a rule or a parent of its own"
            f" that would lose the file. Unlock all of {keeping.scope}:{keeping.name}, or remove that rule or parent"
        )
    session.execute(text(f"{_DETACH} {where}"), values)
    containers.evaluate(session, KEPT_SCOPE, keeping.dataset)
    containers.end_if_unused(session, keeping)
    return count


def _values(connection: Connection, keeping: Keeping) -> dict[str, str]:
    return {"dataset": keeping.dataset, "container": keeping.container, "rses": " ".join(readable.noted(connection))}


def _count(connection: Connection, keeping: Keeping, where: str) -> int:
    query = text(f"SELECT count(*) FROM (SELECT 1 {_KEPT} {where} LIMIT {COUNT_MAX}) found")
    return int(connection.execute(query, _values(connection, keeping)).scalar_one())


def _files(connection: Connection, keeping: Keeping, where: str, limit: str = "") -> Iterator[KeptFile]:
    """Yields the kept files of one container that meet the SQL condition `where`."""
    sql = _FILES.format(where=where, limit=limit, is_withdrawn=_is_withdrawn(connection))
    query = text(sql).execution_options(stream_results=not limit)
    origin, dataset = f"{keeping.scope}:{keeping.name}", f"{KEPT_SCOPE}:{keeping.dataset}"
    with connection.execute(query, _values(connection, keeping)) as rows:
        # There is a row for each lock of a file, and they differ only in the last column, the RSE.
        for file, its_rows in groupby(rows, lambda row: row[:-1]):
            did, rule, account, taken_from, changeset, since_ms, is_last, is_withdrawn = file
            rses = tuple(row.rse for row in its_rows if row.rse is not None)
            yield KeptFile(
                did,
                rule,
                account,
                origin,
                dataset,
                taken_from,
                changeset,
                since_ms,
                rses,
                bool(is_last),
                bool(is_withdrawn),
            )


_ITS_RULES = f"rules u WHERE u.scope = '{KEPT_SCOPE}' AND u.name = :container"
_RULE_IDS = text(f"SELECT {plain_id('u.id')} FROM {_ITS_RULES}")
_KEPT = f"FROM contents c WHERE c.scope = '{KEPT_SCOPE}' AND c.name = :dataset AND EXISTS (SELECT 1 FROM {_ITS_RULES})"
_IS_LAST = f"""
    (SELECT 1 FROM replicas r JOIN rse_attr_map a ON a.rse_id = r.rse_id AND a.key = '{ORIGIN}'
     WHERE r.scope = c.child_scope AND r.name = c.child_name AND CAST(r.state AS VARCHAR(1)) = 'A'
     AND :rses LIKE '%' || {plain_id("r.rse_id")} || '%' LIMIT 1) IS NULL
    """
_IS_KEPT = has_row(
    "contents",
    "c",
    f"c.scope = '{KEPT_SCOPE}' AND c.name = :dataset AND c.child_scope = k.scope AND c.child_name = k.name",
)
_FILES = f"""
    SELECT f.scope || ':' || f.name, replace(CAST(u.id AS VARCHAR(36)), '-', ''), u.account,
        coalesce(w.from_scope || ':' || w.from_name, ''), coalesce(w.changeset, ''), coalesce(w.since_ms, 0),
        f.is_last, f.is_withdrawn, s.rse
    FROM (
        SELECT c.child_scope AS scope, c.child_name AS name, {_IS_LAST} AS is_last, {{is_withdrawn}} AS is_withdrawn
        {_KEPT} {{where}}
        ORDER BY c.child_scope, c.child_name {{limit}}
    ) f
    JOIN rules u ON u.scope = '{KEPT_SCOPE}' AND u.name = :container
    LEFT JOIN nsync_kept_file w ON w.scope = f.scope AND w.name = f.name
    LEFT JOIN locks k ON k.scope = f.scope AND k.name = f.name AND k.rule_id = u.id
    LEFT JOIN rses s ON s.id = k.rse_id
    ORDER BY f.scope, f.name, u.id, s.rse
    """
_IS_IN_KEEPING = has_row(
    "contents",
    "c",
    f"c.child_scope = f.scope AND c.child_name = f.name AND c.scope = '{KEPT_SCOPE}'"
    " AND c.name IN (SELECT container || '.files' FROM nsync_keeping)",
)
_WITHDRAWN_FILES = f"""
    w.scope, w.name, f.scope || ':' || f.name AS local_name
    FROM nsync_parked w LEFT JOIN nsync_scope_name m ON m.scope = w.scope{{collation}}
    JOIN dids f ON f.scope = coalesce(m.local{{collation}}, w.scope{{collation}}) AND f.name = w.name{{collation}}
    AND w.code = '{ReasonCode.WITHDRAWN.value}' AND CAST(f.did_type AS VARCHAR(1)) = 'F' AND NOT {_IS_IN_KEEPING}
    """
_FILE_RULES = f"""
    SELECT {plain_id("u.id")} AS rule, {_WITHDRAWN_FILES}
    JOIN rules u ON u.scope = f.scope AND u.name = f.name LIMIT {COUNT_MAX}
    """
_LOCKED_LINKS = f"""
    SELECT p.scope || ':' || p.name AS parent, p.is_open, {_WITHDRAWN_FILES}
    JOIN contents l ON l.child_scope = f.scope AND l.child_name = f.name
    JOIN dids p ON p.scope = l.scope AND p.name = l.name
    WHERE {has_row("locks", "k", "k.scope = f.scope AND k.name = f.name")} LIMIT {COUNT_MAX}
    """
_CHANGESETS = text(
    f"""
    SELECT DISTINCT w.changeset FROM nsync_keeping g
    JOIN contents c ON c.scope = '{KEPT_SCOPE}' AND c.name = g.container || '.files'
    JOIN nsync_kept_file w ON w.scope = c.child_scope AND w.name = c.child_name
    """
)
_DETACH = f"DELETE FROM contents AS c WHERE c.scope = '{KEPT_SCOPE}' AND c.name = :dataset"
