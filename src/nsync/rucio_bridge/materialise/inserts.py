"""Adds rows for new DIDs, attachments and replicas: a part of a changeset is staged, and one
statement writes it.

The database copies what Rucio copies from a DID into its attachments and replicas: types, sizes and
checksums. So a row whose DID is missing is not written, and the caller learns which one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Optional, Union

from rucio.common.types import InternalAccount
from rucio.core.rse_counter import increase
from rucio.db.sqla.constants import DIDAvailability, DIDReEvaluation, ReplicaState
from sqlalchemy import (
    DateTime,
    Select,
    Table,
    and_,
    case,
    false,
    func,
    insert,
    literal,
    null,
    or_,
    select,
    true,
    update,
)
from sqlalchemy.orm import Session, aliased

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Constituent, Did, Replica
from nsync.rucio_bridge import returned
from nsync.rucio_bridge.materialise.staging import (
    EDGES,
    NEW_DIDS,
    REEVALUATED,
    STAGED_REPLICAS,
    Stage,
    as_column_value,
    count_known,
    drop_known,
    same_key,
)
from nsync.rucio_bridge.tables import archives
from nsync.rucio_bridge.tables.lookup import external, internal, utc_now
from nsync.rucio_bridge.tables.metadata import COLUMNS, FLAGS, columns_of
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS, REPLICAS, LocalRse, foreign_state
from nsync.store.sql.queries import using_indexes

_OF_FILES = ("bytes", "adler32", "md5", "guid", "events")
"""Holds the columns that an attachment copies from a file."""
_OF_REPLICAS = ("bytes", "adler32", "md5")
_EDGE = ("scope", "name", "child_scope", "child_name")
_REPLICA = ("scope", "name", "rse_id")
_LETTERS = {state.name: state.value for state in ReplicaState}
_FOREIGN_LETTERS = {state: _LETTERS[foreign_state(state)] for state in _LETTERS}


class Inserts:
    """Adds rows within one transaction."""

    def __init__(self, session: Session, stage: Stage, is_new: bool, is_imported: bool = False) -> None:
        """`is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
        match them. `is_imported`: files are new too, as those of users are, and each new replica
        counts one lock (`importing.rows.writing`)."""
        self.session = session
        self.stage = stage
        self.is_new = is_new
        self.is_imported = is_imported
        self.written: Counter[str] = Counter()
        """Says how many rows were added, by what they are."""

    # ---- DIDs

    def dids(self, new: Mapping[Did, DidEntry], owner: Callable[[str, str], InternalAccount]) -> None:
        """Adds rows for new DIDs. `owner` gives the account for a scope and an origin. A collection
        is open at first, and is closed when its content is here."""
        if not new:
            return
        owners = {of: str(owner(*of).internal) for of in {(did.scope, entry.origin) for did, entry in new.items()}}
        used = sorted({name for entry in new.values() for name, _ in entry.meta if name in COLUMNS})
        rows = [_did_row(did, entry, owners[did.scope, entry.origin], used) for did, entry in new.items()]
        self.stage.put(NEW_DIDS, rows, (*_DID_COLUMNS, *used))
        s, now = NEW_DIDS.c, _now()
        is_file = s.did_type == keys.FILE
        values: dict[str, Any] = {
            **{name: s[name] for name in ("scope", "name", "account", "bytes", "adler32", "md5", *FLAGS)},
            **{name: as_column_value(DIDS.c[name], s[name]) for name in used},
            "transient": func.coalesce(s.transient, false()),
            "did_type": as_column_value(DIDS.c.did_type, s.did_type),
            "is_open": case((is_file, null()), else_=true()),
            "availability": literal(DIDAvailability.AVAILABLE, DIDS.c.availability.type),
            # Subscriptions ignore DIDs with NULL.
            "is_new": case((is_file, true() if self.is_imported else null()), else_=true()) if self.is_new else null(),
            "suppressed": false(),
            "purge_replicas": true(),
            "created_at": now,
            "updated_at": now,
        }
        self.written["dids"] += self._insert(DIDS, values, select(NEW_DIDS))

    # ---- attachments

    def attach(self, edges: Collection[Attachment]) -> Optional[Attachment]:
        """Adds missing attachments as Rucio does: with the size and checksums of a file, but not of
        a collection. Rucio's judge evaluates the rules of each parent once.

        Returns an attachment one of whose ends is missing, if there is one.
        """
        if not edges:
            return None
        new = self._new(EDGES, CONTENTS, _EDGE, _edge_rows(edges))
        parent, child = aliased(DIDS, name="p"), aliased(DIDS, name="d")
        s, now = EDGES.c, _now()
        is_file = child.c.did_type == keys.FILE
        values = {
            **{name: s[name] for name in _EDGE},
            "did_type": as_column_value(CONTENTS.c.did_type, parent.c.did_type),
            "child_type": as_column_value(CONTENTS.c.child_type, child.c.did_type),
            **{name: case((is_file, child.c[name]), else_=null()) for name in _OF_FILES},
            "rule_evaluation": true(),
            "created_at": now,
            "updated_at": now,
        }
        ends = select(EDGES).join(parent, same_key(parent, EDGES, "scope", "name"))
        ends = ends.join(child, and_(child.c.scope == s.child_scope, child.c.name == s.child_name))
        if new and self._insert(CONTENTS, values, ends) < new:
            found = self._with_missing_did(EDGES, (("scope", "name"), ("child_scope", "child_name")))
            return Attachment(Did(external(found[0]), found[1]), Did(external(found[2]), found[3]))
        if new:
            self.written["attachments"] += new
            with using_indexes(self.session.connection()):
                archives.mark_datasets(self.session, EDGES.name)
            self.stage.gather(REEVALUATED, select(s.scope, s.name, literal(DIDReEvaluation.ATTACH.value)))
        return None

    def constituents(self, new: Collection[Constituent]) -> None:
        """Adds constituents whose ends are all here."""
        if new:
            self.stage.put(EDGES, _edge_rows(new))
            with using_indexes(self.session.connection()):
                archives.add(self.session, EDGES.name)

    # ---- replicas

    def replicas(
        self, wanted: Mapping[Replica, ReplicaEntry], rses: Mapping[tuple[str, str], LocalRse], mine: bool = False
    ) -> Optional[Replica]:
        """Adds replicas with their paths and states, without tombstones, and counts them (R7.4).

        `rses`: the RSEs by instance and name. `mine`: these are this instance's own replicas, which
        came back. Existing rows stay as they are, and the new ones are remembered (`returned`).

        Returns a replica whose DID is missing, if there is one.
        """
        if not wanted:
            return None
        letters = _LETTERS if mine else _FOREIGN_LETTERS
        rows = [
            (internal(scope), name, local.id, None if local.deterministic else entry.path, letters[entry.state])
            for (_, scope, name, instance, rse), entry in wanted.items()
            for local in [rses[instance, rse]]
        ]
        new = self._new(STAGED_REPLICAS, REPLICAS, _REPLICA, rows, (lambda: None) if mine else self._move)
        if not new:
            return None
        s, now = STAGED_REPLICAS.c, _now()
        values = {
            **{
                name: as_column_value(REPLICAS.c[name], s[name])
                for name in ("rse_id", "scope", "name", "path", "state")
            },
            **{name: DIDS.c[name] for name in _OF_REPLICAS},
            "lock_cnt": literal(int(self.is_imported)),
            "tombstone": null(),
            "created_at": now,
            "updated_at": now,
        }
        placed = select(STAGED_REPLICAS).join(DIDS, same_key(DIDS, STAGED_REPLICAS, "scope", "name"))
        if self._insert(REPLICAS, values, placed) < new:
            found = self._with_missing_did(STAGED_REPLICAS, (("scope", "name"),))
            did = Did(external(found.scope), found.name)
            return next(replica for replica in wanted if replica.did == did)
        self.written["replicas"] += new
        if mine:
            returned.remember(self.session)
        with using_indexes(self.session.connection()):
            sums = placed.with_only_columns(s.rse_id, func.count(), func.coalesce(func.sum(DIDS.c.bytes), 0)).group_by(
                s.rse_id
            )
            for rse_id, files, size in self.session.execute(sums).all():
                increase(rse_id, files, int(size), session=self.session)
        return None

    def _move(self) -> None:
        """Updates the paths and states of staged replicas that exist already. No tombstone stays:
        only their own instance deletes them."""
        state = as_column_value(REPLICAS.c.state, STAGED_REPLICAS.c.state)
        moved = REPLICAS.c.path.is_distinct_from(STAGED_REPLICAS.c.path)
        differs = or_(moved, REPLICAS.c.state != state, REPLICAS.c.tombstone.is_not(None))
        values = {"path": STAGED_REPLICAS.c.path, "state": state, "tombstone": null(), "updated_at": _now()}
        self.session.execute(
            update(REPLICAS).where(same_key(REPLICAS, STAGED_REPLICAS, *_REPLICA), differs).values(values)
        )

    # ---- leaves

    def _new(
        self,
        stage: Table,
        table: Table,
        key: Sequence[str],
        rows: Sequence[tuple[Any, ...]],
        others: Callable[[], None] = lambda: None,
    ) -> int:
        """Stages `rows`, and removes those that `table` has already. Returns how many are left.
        Calls `others` before that if there are any of these."""
        self.stage.put(stage, rows)
        with using_indexes(self.session.connection()):
            there = count_known(self.session, table, stage, *key)
            if there:
                others()
                drop_known(self.session, table, stage, *key)
        return len(rows) - there

    def _insert(self, table: Table, values: Mapping[str, Any], source: Select[Any]) -> int:
        with using_indexes(self.session.connection()):
            statement = insert(table).from_select(list(values), source.with_only_columns(*values.values()))
            done = self.session.execute(statement, execution_options={"preserve_rowcount": True})
        return int(done.rowcount)  # type: ignore[attr-defined]

    def _with_missing_did(self, stage: Table, ends: Sequence[tuple[str, str]]) -> Any:
        """Returns a staged row whose DIDs are not all here."""
        there = [
            select(literal(1))
            .where(DIDS.c.scope == stage.c[scope], DIDS.c.name == stage.c[name])
            .correlate(stage)
            .exists()
            for scope, name in ends
        ]
        return self.session.execute(select(stage).where(or_(*(~one for one in there))).limit(1)).one()


_DID_COLUMNS = ("scope", "name", "account", "did_type", "adler32", "md5", "bytes", *FLAGS)


def _did_row(did: Did, entry: DidEntry, account: str, used: Sequence[str]) -> tuple[Any, ...]:
    kind, size, adler32, md5 = entry.identity
    row = (
        internal(did[1]),
        did[2],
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


def _edge_rows(edges: Collection[Union[Attachment, Constituent]]) -> list[tuple[Any, ...]]:
    return [(internal(e[1]), e[2], internal(e[3]), e[4]) for e in edges]


def _now() -> Any:
    return literal(utc_now(), DateTime())
