"""Stores the local replicas that were found bad, until they are intact again.

Each has a state, which is stored in the column `standing`:

FOUND ──┬── too many ──► POSTPONED ──consent──┐
        ├─────────────────────────────────────┴─► DECLARED: Rucio fetches the file
        └──► UNREPAIRED: `repair` or `declare_bad` is against it; no row of Rucio has changed
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, delete, insert, select, text, tuple_

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.preservation.verify import local_copies, progress
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external, names_of
from nsync.rucio_bridge.capture import stale
from nsync.store import restores, schema, withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import KeyedSql, are_among
from nsync.store.sql.queries import chunks, using_indexes

FOUND, UNREPAIRED, DECLARED = "found", "unrepaired", "declared"
POSTPONED = "held"  # the stored value, which has nothing to do with hold states

_WITHDRAWN = "it is withdrawn, so do not put it back; 'nsync did withdrawn' shows how to delete what is left"

_TABLE = schema.bad_copy
_KEY = (_TABLE.c.rse_id, _TABLE.c.scope, _TABLE.c.name)


class BadCopy(NamedTuple):
    """Describes a local replica that was found missing, damaged or unreadable."""

    rse_id: str
    did: Did
    finding: str
    text: str
    """What the storage has answered, without the name of the RSE."""
    checked_ms: int
    since_ms: int
    """Since when each check has found it bad."""
    state: str = FOUND
    why: str = "the verification has not repaired it yet; run 'nsync verify'"
    """From where it is repaired, or why it is not and which command to run."""
    also_bad: tuple[tuple[str, str], ...] = ()
    """The instance and RSE of the replicas of others that were found bad too."""


class BadInDataset(NamedTuple):
    """Counts the bad files of a dataset at an RSE."""

    files: int = 0
    undeclared: int = 0
    unreadable: int = 0
    first: Sequence[BadCopy] = ()


def of(connection: Connection, rse_id: str, files: Collection[Did]) -> dict[Did, BadCopy]:
    """Returns those of these files that are bad at an RSE."""
    queries = (select(_TABLE).where(_among(connection, rse_id, some)) for some in chunks(files))
    return {copy.did: copy for query in queries for copy in map(_bad_copy, connection.execute(query))}


def page(connection: Connection, after: Optional[BadCopy], most: int) -> list[BadCopy]:
    """Returns the next bad replicas, by RSE and name."""
    later = [] if after is None else [tuple_(*_KEY) > tuple_(after.rse_id, *names_of(after.did))]  # type: ignore[arg-type]
    return list(map(_bad_copy, connection.execute(select(_TABLE).where(*later).order_by(*_KEY).limit(most))))


def in_states(connection: Connection, states: Sequence[str], most: int) -> list[BadCopy]:
    """Returns up to `most` bad replicas that have one of these states."""
    query = select(_TABLE).where(_TABLE.c.standing.in_(states)).limit(most)
    return sorted(map(_bad_copy, connection.execute(query)))


def in_dataset(tx: RucioTransaction, rse_id: str, did: Did, most: int) -> BadInDataset:
    """Counts the bad files of a public dataset at an RSE, and names up to `most`. Those that others
    must know of come first: the undeclared ones, and those that are bad elsewhere too."""
    if tx.connection.execute(select(_TABLE.c.name).where(_TABLE.c.rse_id == rse_id).limit(1)).first() is None:
        return BadInDataset()
    # The DID itself is among the files, since it can be a PUBLIC file.
    source = f"""
        (SELECT child_scope, child_name FROM contents WHERE scope = :scope AND name = :name
         UNION ALL SELECT CAST(:scope AS VARCHAR), CAST(:name AS VARCHAR)) k
        CROSS JOIN nsync_bad_copy b WHERE b.rse_id = :rse AND b.scope = k.child_scope AND b.name = k.child_name
        AND {local_copies.is_shared_sql("b")}
        """
    scope, name = names_of(did)
    values = {"scope": scope, "name": name, "rse": rse_id, "declared": DECLARED, "most": most}
    is_unreadable = f"CASE WHEN b.finding = '{checks.UNREADABLE}' THEN 1 END"
    counts = f"SELECT count(*), count(nullif(b.standing, :declared)), count({is_unreadable}) FROM {source}"
    first = f"SELECT b.* FROM {source} ORDER BY b.standing = :declared, b.also_bad = '[]', b.scope, b.name LIMIT :most"
    with using_indexes(tx.connection):
        bad, undeclared, unreadable = tx.connection.execute(text(counts), values).one()
        named = list(map(_bad_copy, tx.connection.execute(text(first), values))) if bad else []
    return BadInDataset(bad, undeclared, unreadable, named)


def datasets_of(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, set[Did]]:
    """Returns for each file the datasets that contain it and are verified. A file that is verified
    under its own name is among its datasets."""
    children_of = tx.rows.ancestors_of(files)
    verified = progress.verified_among(tx.connection, {*files, *children_of})
    datasets = {file: {file} & verified for file in files}
    for parent in verified & children_of.keys():
        for file in children_of[parent] & datasets.keys():
            datasets[file].add(parent)
    return datasets


def needed_among(tx: RucioTransaction, files: Collection[Did]) -> set[Did]:
    """Returns the files that a collection contains, or that are verified under their own names. A
    curator has accepted the loss of any other, by detaching it."""
    attached = set[Did]().union(*tx.rows.ancestors_of(files).values())
    return attached.intersection(files) | progress.verified_among(tx.connection, files)


def with_undeclared(connection: Connection) -> set[tuple[Did, str]]:
    """Returns each dataset with an undeclared bad file, and each such file that is open data, with
    the id of its RSE."""
    sql = KeyedSql.of(connection)
    collation = ' COLLATE "default"' if sql.is_postgresql else ""  # that of Rucio's index
    parents = sql.join("contents", "c", f"c.child_scope = b.scope{collation} AND c.child_name = b.name{collation}")
    query = f"""
        SELECT c.scope, c.name, b.rse_id FROM nsync_bad_copy b {parents} WHERE b.standing <> '{DECLARED}'
        UNION SELECT CAST(d.scope AS text), CAST(d.name AS text), b.rse_id FROM nsync_bad_copy b
        JOIN {OPEN.name} d ON d.scope = b.scope AND d.name = b.name WHERE b.standing <> '{DECLARED}'
        """
    if query_cache.is_known_empty(connection, _TABLE):
        return set()
    return {(Did(external(scope), name), rse_id) for scope, name, rse_id in connection.execute(text(query))}


def barred(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, str]:
    """Returns the files that neither Rucio nor a person should put back, each with the reason."""
    taken_back = {*withdrawn.among(tx.connection, files), *withdrawals.covering(tx.catalogue, files)}
    unknown = files if files and tx.may_be_restored else ()
    return {**dict.fromkeys(unknown, restores.WHY_WAIT), **dict.fromkeys(taken_back, _WITHDRAWN)}


def with_present_advice(tx: RucioTransaction, stored: Sequence[BadCopy]) -> list[BadCopy]:
    """Replaces the stored advice to repair a file that is `barred` by now."""
    reasons = barred(tx, {copy.did for copy in stored if copy.state == UNREPAIRED})
    return [copy._replace(why=reasons.get(copy.did, copy.why)) if copy.state == UNREPAIRED else copy for copy in stored]


def note_found(tx: RucioTransaction, bad: BadCopy) -> None:
    """Stores what another command than `verify` has found. The node then signs it."""
    if not of(tx.connection, bad.rse_id, [bad.did]):
        store(tx, bad.rse_id, [bad])
        stale.mark_counts(tx, datasets_of(tx, [bad.did])[bad.did])


def store(tx: RucioTransaction, rse_id: str, bad: Sequence[BadCopy], ended: Collection[Did] = ()) -> None:
    """Stores what is known of files at one RSE, and forgets those that are not bad any more. The
    results of their datasets are then to be signed again."""
    files = {*ended, *(copy.did for copy in bad)}
    for some in chunks(files):
        tx.connection.execute(delete(_TABLE).where(_among(tx.connection, rse_id, some)))
    if bad:
        tx.connection.execute(insert(_TABLE), list(map(_row, bad)))
    if files:
        progress.mark_changed(tx.connection, rse_id, set().union(*datasets_of(tx, files).values()))


def _among(connection: Connection, rse_id: str, files: Collection[Did]) -> ColumnElement[bool]:
    return are_among(connection, _KEY, [(rse_id, *names_of(did)) for did in files])


def _row(copy: BadCopy) -> dict[str, Any]:
    scope, name = names_of(copy.did)
    return {
        "rse_id": copy.rse_id,
        "scope": scope,
        "name": name,
        "finding": copy.finding,
        "standing": copy.state,
        "text": copy.text,
        "why": copy.why,
        "also_bad": json.dumps(copy.also_bad),
        "checked_ms": copy.checked_ms,
        "since_ms": copy.since_ms,
    }


def _bad_copy(row: Row[Any]) -> BadCopy:
    also_bad = tuple((instance, rse) for instance, rse in json.loads(row.also_bad))
    did = Did(external(row.scope), row.name)
    return BadCopy(
        row.rse_id, did, row.finding, row.text, row.checked_ms, row.since_ms, row.standing, row.why, also_bad
    )
