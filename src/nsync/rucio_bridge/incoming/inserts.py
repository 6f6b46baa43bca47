"""Adds rows for new DIDs, attachments and replicas: one statement writes a part of a changeset.

The database copies what Rucio copies from a DID into its attachments and replicas: types, sizes and
checksums. So a row whose DID is missing is not written, and the caller learns which one. The other
rows are written by then, but not counted, so the caller must roll back, as `Attempt` does.

It also does what Rucio does beside such rows: it raises the counters of RSEs, marks the collections
that get an archive, and notes the collections whose rules the judge must evaluate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, Optional, Union

from rucio.common.types import InternalAccount
from rucio.core.rse_counter import increase
from rucio.db.sqla.constants import DIDAvailability, DIDReEvaluation, ReplicaState
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Constituent, Did, Replica
from nsync.rucio_access.tables import archives, returned
from nsync.rucio_access.tables.lookup import external, internal, names_of
from nsync.rucio_access.tables.metadata import COLUMNS, FLAGS, bound_column, column_value, columns_of
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, REPLICAS, RSE_ID, foreign_state
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_access.tables.staging import Stage
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql, as_letter, has_row, same

_OF_FILES = ("bytes", "adler32", "md5", "guid", "events")
"""The columns that an attachment copies from a file."""
EDGE = ("scope", "name", "child_scope", "child_name")
AT_REPLICA = f"t.scope = s.scope AND t.name = s.name AND {RSE_ID.replace('c.rse_id', 't.rse_id')} = s.rse_id"
"""Finds the replica `t` of a bound row. The id of its RSE is compared as text, so that no index on
it alone is used. Otherwise PostgreSQL would read all replicas of an RSE for each row."""
RSE_AND_SIZE = f"{RSE_ID.replace('c.rse_id', 'replicas.rse_id')}, replicas.bytes"
_LETTERS = {state.name: state.value for state in ReplicaState}
_FOREIGN_LETTERS = {state: _LETTERS[foreign_state(state)] for state in _LETTERS}
"""The letter in Rucio's column for each state of a foreign replica. BAD is written as
TEMPORARY_UNAVAILABLE, since the necromancer here would act on a BAD replica of another member."""


class Inserts:
    """Adds rows within one transaction."""

    def __init__(self, session: Session, stage: Stage, is_new: bool, is_imported: bool = False) -> None:
        """Prepares the writing.

        - `stage` gets the names of the new collections, and of those with new content. The caller
          passes them on to the judge at the end, by `CollectionWriter.recount`.
        - `is_new`: collections get Rucio's flag of that name, so local subscriptions match them.
        - `is_imported`: files get that flag too, as those of users do. Each new replica counts one
          lock that no rule has, so that the reaper never deletes the bytes at the import's source.
        """
        self.session = session
        self.stage = stage
        self.is_new = is_new
        self.is_imported = is_imported
        self.written: Counter[str] = Counter()
        """How many rows were added, by what they are."""

    # ---- DIDs

    def dids(self, new: Mapping[Did, DidEntry], owner: Callable[[str, str], InternalAccount]) -> None:
        """Adds rows for new DIDs. `owner` gives the account for a scope and an origin. A collection
        is open at first, and is closed when its content is here."""
        if not new:
            return
        sources = {(did.scope, entry.origin) for did, entry in new.items()}
        accounts = {(scope, origin): str(owner(scope, origin).internal) for scope, origin in sources}
        used_columns = sorted({name for entry in new.values() for name, _ in entry.meta if name in COLUMNS})
        rows = [_did_row(did, entry, accounts[did.scope, entry.origin], used_columns) for did, entry in new.items()]
        statement = _new_dids(tuple(used_columns), self.is_new, self.is_imported)
        self.written["dids"] += statement.run(self.session.connection(), rows)
        self.stage.new_collections.update(
            names_of(did) for did, entry in new.items() if entry.identity.type != keys.FILE
        )

    # ---- attachments

    def attach(self, edges: Collection[Attachment]) -> Optional[Attachment]:
        """Adds missing attachments as Rucio does: with the size and checksums of a file, but not of
        a collection. Rucio's judge evaluates the rules of each parent once, unless this
        transaction has added the parent, which then can have no rule yet.

        Returns an attachment one of whose ends is missing, if there is one. Then roll back.
        """
        if not edges:
            return None
        connection, rows = self.session.connection(), edge_rows(edges)
        new_collections = self.stage.new_collections
        bound = [
            (scope, name, child_scope, child_name, (scope, name) in new_collections)
            for scope, name, child_scope, child_name in rows
        ]
        added = _ATTACH.rows(connection, bound)
        if len(added) < len(rows):  # the others were attached already, or lack a DID
            for scope, name, child_scope, child_name in _EDGE_WITHOUT_DID.rows(connection, rows):
                return Attachment(Did(external(scope), name), Did(external(child_scope), child_name))
        self.written["attachments"] += len(added)
        self.stage.reevaluated.update((scope, name, DIDReEvaluation.ATTACH.value) for scope, name, _ in set(added))
        archives.mark(self.session, {(scope, name) for scope, name, is_archive in added if is_archive})
        return None

    def constituents(self, new: Collection[Constituent]) -> None:
        """Adds constituents whose ends are all here."""
        archives.add(self.session, edge_rows(new))

    # ---- replicas

    def replicas(
        self, desired: Mapping[Replica, ReplicaEntry], rses: Mapping[tuple[str, str], LocalRse], mine: bool = False
    ) -> Optional[Replica]:
        """Adds replicas with their paths and states, without tombstones, and counts them (R7.4).
        Existing rows get the new path and state.

        `rses`: the RSEs by instance and name. `mine`: these are this instance's own replicas, which
        peers have sent back after a backup was restored. Existing rows then stay as they are. The
        new ones have lost their rules, and are remembered so that `nsync status` lists them.

        Returns a replica whose DID is missing, if there is one. Then roll back.
        """
        if not desired:
            return None
        connection = self.session.connection()
        rows = _replica_rows(desired, rses, _LETTERS if mine else _FOREIGN_LETTERS)
        added = _ADD_REPLICAS.rows(connection, rows, locks=1 if self.is_imported else 0)
        if len(added) < len(rows):  # the others exist already, or lack their DID
            files = [(scope, name) for scope, name, *_ in rows]
            for scope, name in _REPLICA_WITHOUT_DID.rows(connection, files):
                return next(replica for replica in desired if replica.did == Did(external(scope), name))
            if not mine:
                _UPDATE_REPLICAS.run(connection, rows)

        self.written["replicas"] += len(added)
        if mine:
            returned.remember(self.session, [(scope, name, rse_id) for rse_id, _, scope, name in added])
        for rse_id, (count, size) in sums_by_rse(added).items():
            increase(rse_id, count, size, session=self.session)
        return None


def _replica_rows(
    replicas: Mapping[Replica, ReplicaEntry], rses: Mapping[tuple[str, str], LocalRse], letters: Mapping[str, str]
) -> list[tuple[Any, ...]]:
    """Returns the values of _REPLICA_COLUMNS for each replica. `letters` translates the states."""
    rows = []
    for (_, scope, name, instance, rse), entry in replicas.items():
        local = rses[instance, rse]
        path = None if local.deterministic else entry.path
        rows.append((internal(scope), name, local.id, path, letters[entry.state]))
    return rows


def sums_by_rse(replicas: Sequence[Any]) -> dict[str, tuple[int, int]]:
    """Returns the files and bytes of rows that begin with the id of an RSE and a size."""
    sizes: dict[str, list[int]] = {}
    for row in replicas:
        sizes.setdefault(row[0], []).append(row[1] or 0)
    return {rse_id: (len(at_rse), sum(at_rse)) for rse_id, at_rse in sizes.items()}


def _did_row(did: Did, entry: DidEntry, account: str, used: Sequence[str]) -> tuple[Any, ...]:
    """Returns the bound row of a new DID for `_new_dids`, with the metadata columns `used`."""
    kind, size, adler32, md5 = entry.identity
    row = (
        internal(did.scope),
        did.name,
        account,
        kind,
        adler32.hex() if adler32 is not None else None,
        md5.hex() if md5 is not None else None,
        size,
        entry.monotonic,
        entry.hidden,
        entry.obsolete,
    )
    if not used:
        return row
    values = columns_of(entry)
    return (*row, *(values[name] for name in used))


def edge_rows(edges: Collection[Union[Attachment, Constituent]]) -> list[tuple[Any, ...]]:
    """Returns the names of both ends of each link, as Rucio's columns have them."""
    return [(internal(scope), name, internal(child_scope), child) for _, scope, name, child_scope, child in edges]


@lru_cache(maxsize=64)
def _new_dids(used: tuple[str, ...], is_new: bool, is_imported: bool) -> BoundQuery:
    """Returns the statement that adds DIDs with values in the metadata columns `used`."""
    true_for_collections = f"CASE WHEN NOT s.did_type = '{keys.FILE}' THEN TRUE END"
    if not is_new:
        new_to_subscriptions = "NULL"  # they ignore such DIDs
    elif is_imported:
        new_to_subscriptions = "TRUE"
    else:
        new_to_subscriptions = true_for_collections

    def spell(sql: KeyedSql) -> str:
        values = {
            **{name: f"s.{name}" for name in ("scope", "name", "account", "bytes", "adler32", "md5", *FLAGS)},
            "transient": "FALSE",
            **{name: column_value(sql, name) for name in used},
            "did_type": as_letter(DIDS.c.did_type, "s.did_type"),
            "is_open": true_for_collections,
            "availability": f"'{DIDAvailability.AVAILABLE.value}'",
            "is_new": new_to_subscriptions,
            "suppressed": "FALSE",
            "purge_replicas": "TRUE",
            "created_at": ":now",
            "updated_at": ":now",
        }
        return f"INSERT INTO {DIDS.name} ({', '.join(values)}) SELECT {', '.join(values.values())} FROM {sql.rows}"

    text_columns = ("scope", "name", "account", "did_type", "adler32", "md5")
    return BoundQuery((*text_columns, *map(bound_column, ("bytes", *FLAGS, *used))), spell)


_AT_DID, _AT_CHILD = same("d", "scope", "name"), "d.scope = s.child_scope AND d.name = s.child_name"
_ATTACH = BoundQuery(
    (*EDGE, "has_new_parent boolean"),
    lambda sql: (
        f"""
    INSERT INTO {CONTENTS.name} (
        {", ".join((*EDGE, *_OF_FILES))}, did_type, child_type, rule_evaluation, created_at, updated_at
    )
    SELECT s.scope, s.name, s.child_scope, s.child_name,
        {", ".join(f"CASE WHEN d.did_type = 'F' THEN d.{name} END" for name in _OF_FILES)},
        {as_letter(CONTENTS.c.did_type, "p.did_type")}, {as_letter(CONTENTS.c.child_type, "d.did_type")},
        CASE WHEN NOT s.has_new_parent THEN TRUE END, :now, :now
    FROM {sql.rows} {sql.join(DIDS.name, "p", same("p", "scope", "name"))} {sql.join(DIDS.name, "d", _AT_CHILD)}
    WHERE NOT {has_row(CONTENTS.name, "c", same("c", *EDGE))}
    RETURNING scope, name, (
        SELECT a.is_archive AND a.did_type = 'F' FROM {DIDS.name} a
        WHERE a.scope = {CONTENTS.name}.child_scope AND a.name = {CONTENTS.name}.child_name
    )
    """
    ),
)
"""Adds the attachments that are missing. Returns for each its parent, and whether the child is an
archive."""
_EDGE_WITHOUT_DID = BoundQuery(
    EDGE,
    lambda sql: (
        f"SELECT s.* FROM {sql.rows}"
        f" WHERE NOT {has_row(DIDS.name, 'd', _AT_DID)} OR NOT {has_row(DIDS.name, 'd', _AT_CHILD)} LIMIT 1"
    ),
)

_REPLICA_COLUMNS = ("scope", "name", "rse_id", "path", "state")
_STATE = as_letter(REPLICAS.c.state, "s.state")
_ADD_REPLICAS = BoundQuery(
    _REPLICA_COLUMNS,
    lambda sql: (
        f"""
    INSERT INTO {REPLICAS.name} ({", ".join(_REPLICA_COLUMNS)}, bytes, adler32, md5, lock_cnt, created_at, updated_at)
    SELECT s.scope, s.name, {sql.uuid("s.rse_id")}, s.path, {_STATE}, d.bytes, d.adler32, d.md5, :locks, :now, :now
    FROM {sql.rows} {sql.join(DIDS.name, "d", _AT_DID)}
    WHERE NOT {has_row(REPLICAS.name, "t", AT_REPLICA)}
    RETURNING {RSE_AND_SIZE}, scope, name
    """
    ),
)
_REPLICA_WITHOUT_DID = BoundQuery(
    ("scope", "name"), lambda sql: f"SELECT s.* FROM {sql.rows} WHERE NOT {has_row(DIDS.name, 'd', _AT_DID)} LIMIT 1"
)
_UPDATE_REPLICAS = BoundQuery(
    _REPLICA_COLUMNS,
    lambda sql: sql.update(
        REPLICAS.name,
        f"path = s.path, state = {_STATE}, tombstone = NULL, updated_at = :now",
        f"{AT_REPLICA} AND (t.path {'IS DISTINCT FROM' if sql.is_postgresql else 'IS NOT'} s.path"
        " OR CAST(t.state AS text) <> s.state OR t.tombstone IS NOT NULL)",
    ),
)
"""Updates the paths and states of replicas that exist already. No tombstone stays: only their own
instance deletes them."""
