"""Reads Rucio's rows as catalogue entries, so that rows and catalogue can be compared directly.

`drain` publishes the rows that differ from the catalogue, and `materialise` writes the entries
that differ from the rows. Both use the same comparison (`matches`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Optional, TypeVar

from more_itertools import chunked
from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Row, Select, Table, bindparam, or_, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import (
    AttachmentEntry,
    ConstituentEntry,
    DidEntry,
    Entry,
    ReplicaEntry,
    RseEntry,
    ScopeEntry,
    state_values,
)
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, Scope, did_of
from nsync.rucio_access.host import release
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, OPEN
from nsync.rucio_access.tables import metadata, rse_rows
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.did_rows import AT_DID, STATE_COLUMNS, STATE_SOURCE, DidRows, DidState, SharedRecords
from nsync.rucio_access.tables.lookup import (
    Names,
    Search,
    external,
    internal,
    look_up,
    look_up_all,
    look_up_once,
    names_of,
)
from nsync.rucio_access.tables.metadata import CONTENTS as CONTENTS
from nsync.rucio_access.tables.metadata import DIDS as DIDS
from nsync.rucio_access.tables.paths import PathRule
from nsync.rucio_access.tables.rse_names import FORMER, ORIGIN, SHARED_NAME, rse_name, shared_rse
from nsync.rucio_access.tables.rse_rows import (
    NOT_SHARED,
    SHARED_COLUMNS,
    LocalRse,
    shared_attributes,
)
from nsync.store import schema
from nsync.store.catalogue.sizes import SMALL_BYTES
from nsync.store.inheritance import ContentLink, children_by_parent
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import KEYS_MAX, rows_of
from nsync.store.sql.queries import FEW_ROWS
from nsync.store.sql.watch import BY_KEY

REPLICAS = models.RSEFileAssociation.__table__
RSES = models.RSE.__table__
SCOPES = models.Scope.__table__

Edge = TypeVar("Edge", Attachment, Constituent)
OneKind = TypeVar("OneKind", bound=Fact)

LinkFilter = Callable[[Sequence[ContentLink]], set[ContentLink]]

Excluded = Optional[str]
"""Names a table with the columns `scope` and `name`. The DIDs in it are left out of the collections
and archives that contain them."""


_REOPENED = (
    f"{OPEN.name} o JOIN {DIDS.name} d ON d.scope = o.scope AND d.name = o.name"
    " AND o.state <> 'D' AND d.is_open AND d.closed_at IS NOT NULL"
)
_SINCE_CLOSE = (
    f"{CONTENTS.name} c JOIN {DIDS.name} d ON d.scope = c.scope AND d.name = c.name AND c.created_at > d.closed_at"
)
_NEWER_CHILD = (
    f"{_SINCE_CLOSE} JOIN {DIDS.name} k ON k.scope = c.child_scope AND k.name = c.child_name"
    " AND k.created_at > d.closed_at"
)
_DETACHED = f"{models.DataIdentifierAssociationHistory.__tablename__} c"
_IN_DID = rows_of(f"{CONTENTS.name} c", "c.scope = d.scope AND c.name = d.name")
_PARENT, _CHILD = ("c.scope", "c.name"), ("c.child_scope", "c.child_name")
_EDGE = ", ".join((*_PARENT, *_CHILD))

_SIZES = tuple(
    Search("c.scope, c.name, coalesce(octet_length(CAST(c.meta AS text)), 0)", f"{table.name} c", _PARENT)
    for table in (DOCUMENTS, metadata.DID_META)
)

RSE_ID = "replace(CAST(c.rse_id AS VARCHAR(36)), '-', '')"
_REPLICA_COLUMNS = "c.scope, c.name, c.path, c.state"
# Rucio accepts a replica with another size than its file. It has other bytes, so it is not shared.
_REPLICA = (
    f"{REPLICAS.name} c JOIN {DIDS.name} d "
    f"ON d.scope = c.scope AND d.name = c.name AND d.bytes = c.bytes AND {RSE_ID} = :rse"
)


_ATTRIBUTES = models.RSEAttrAssociation.__table__
_ALL_RSES = select(
    *(RSES.c.id, RSES.c.rse, RSES.c.deterministic, RSES.c.deleted, _ATTRIBUTES.c.key, _ATTRIBUTES.c.value),
    *(RSES.c[name] for name, _ in SHARED_COLUMNS),
).join_from(RSES, _ATTRIBUTES, _ATTRIBUTES.c.rse_id == RSES.c.id, isouter=True)
_SOME_RSES = _ALL_RSES.suffix_with(BY_KEY)
_RSES_BY_ID = _SOME_RSES.where(RSES.c.id.in_(bindparam("ids", expanding=True)))
_OWN_RSE = _SOME_RSES.where(RSES.c.rse == bindparam("name"))
_NAMED = select(_ATTRIBUTES.c.rse_id).where(_ATTRIBUTES.c.key == SHARED_NAME, _ATTRIBUTES.c.value == bindparam("name"))
_FOREIGN_RSE = _SOME_RSES.where(or_(RSES.c.rse == bindparam("local"), RSES.c.id.in_(_NAMED)))
"""Finds a foreign RSE under the name that nsync gives it, or under the operator's."""
_LENT = select(schema.lent.c.rse_id).suffix_with(BY_KEY)


class ForeignReplicaRow(ReplicaEntry):
    """Describes the row of a replica at a foreign RSE, which has the `foreign_state`."""

    __slots__ = ()


def foreign_state(state: str) -> str:
    """Returns the state of the row for a foreign replica.

    Rucio's necromancer takes each BAD replica, at any RSE, and may declare its file lost. No daemon
    acts on TEMPORARY_UNAVAILABLE: minos ends it only for a row of `bad_replicas`, and nsync writes
    none.
    """
    return fields.TEMPORARY_UNAVAILABLE if state == fields.BAD else state


class Rows:
    """Reads the rows of one Rucio database within one transaction."""

    def __init__(self, session: Session, instance: str, shared_records: Optional[SharedRecords] = None) -> None:
        self.session = session
        self.shared_records = shared_records
        self.instance = instance
        self._rses: dict[str, LocalRse] = {}
        self._by_fact: dict[Rse, Optional[LocalRse]] = {}
        self._shared_rse_ids: Optional[set[str]] = None
        self.path_rules: dict[str, PathRule] = {}
        """The rules that have computed paths, by the ids of their RSEs."""

    # ---- RSEs

    def all_rses(self) -> Collection[LocalRse]:
        """Returns all RSEs. To read a thousand of them with their attributes takes longer than a
        drain."""
        self._read_rses(_ALL_RSES)
        return self._rses.values()

    def rses(self, ids: Collection[str]) -> dict[str, LocalRse]:
        """Returns those of `ids` that exist, and perhaps others, by id. The former name of a
        renamed RSE (`rse_names.FORMER`) comes as a deleted RSE."""
        unread = set(ids) - self._rses.keys()
        former = {}
        for rse_id in unread:
            if rse_id.startswith(FORMER):
                name = rse_id.removeprefix(FORMER)
                fact = Rse(self.instance, name)
                former[rse_id] = LocalRse(rse_id, name, fact, deterministic=False, deleted=True, attributes={})
        unread -= former.keys()
        if unread:
            self._read_rses(_RSES_BY_ID, ids=sorted(unread))
        return self._rses | former if former else self._rses

    def _read_rses(self, query: Select[Any], **values: Any) -> None:
        """Caches the RSEs that `query` finds. It returns a row for each attribute of an RSE."""
        rows: dict[str, Any] = {}
        attributes: dict[str, dict[str, Any]] = {}
        for row in self.session.execute(query, values):
            rows[row.id] = row
            attributes.setdefault(row.id, {}).update({} if row.key is None else {row.key: row.value})
        rses = [self._local_rse(row, attributes[rse_id]) for rse_id, row in rows.items()]
        self._rses.update((rse.id, rse) for rse in rses)
        self._by_fact.update((rse.fact, rse) for rse in rses if not rse.deleted)

    def _local_rse(self, row: Any, attributes: Mapping[str, Any]) -> LocalRse:
        name = row.rse
        fact = shared_rse(self.instance, name, attributes.get(ORIGIN), attributes.get(SHARED_NAME))
        return LocalRse(row.id, name, fact, row.deterministic, row.deleted, attributes, rse_rows.shared_columns(row))

    def rse_of(self, fact: Rse) -> Optional[LocalRse]:
        """Returns the RSE of this Rucio that stands for `fact`, or None."""
        if fact not in self._by_fact:
            query = _OWN_RSE if fact.instance == self.instance else _FOREIGN_RSE
            self._read_rses(query, name=fact.rse, local=rse_name(fact))
        return self._by_fact.setdefault(fact, None)

    def reusable_rse(self, fact: Rse) -> Optional[LocalRse]:
        """Returns the RSE that stands for a foreign `fact`, or else a deleted one whose attributes
        say that it did. Rucio never frees the name of a deleted RSE."""
        if (active := self.rse_of(fact)) is not None:
            return active
        deleted = (rse for rse in self._rses.values() if rse.fact == fact)  # `rse_of` has read them too
        return min(deleted, key=lambda rse: rse.name, default=None)

    def forget_rses(self) -> None:
        """Forgets all RSEs that were read: some were added, or others are shared."""
        self._rses, self._by_fact, self._shared_rse_ids, self.path_rules = {}, {}, None, {}

    def path_rule(self, rse: LocalRse) -> PathRule:
        """Returns the rule for the paths at an RSE of this instance."""
        if rse.id not in self.path_rules:
            self.path_rules[rse.id] = PathRule(self.session, rse)
        return self.path_rules[rse.id]

    def shared_rse_ids(self) -> set[str]:
        """Returns the ids of the own RSEs whose replicas are shared (R7.2, `shared_rses`)."""
        if self._shared_rse_ids is None:
            self._shared_rse_ids = set(direct.scalars(self.session.connection(), _LENT))
        return self._shared_rse_ids

    # ---- reading

    def read(self, facts: Collection[Fact]) -> dict[Fact, Entry]:
        """Returns the entries of those of `facts` that have rows."""
        entries: dict[Fact, Entry] = {}
        entries.update(self._scopes(_of(Scope, facts)))
        entries.update(self._dids(_of(Did, facts)))
        entries.update(self._edges(CONTENTS, Attachment, AttachmentEntry(), _of(Attachment, facts)))
        entries.update(self._edges(ARCHIVES, Constituent, ConstituentEntry(), _of(Constituent, facts)))
        entries.update(self._rse_entries(_of(Rse, facts)))
        entries.update(self._replicas(_of(Replica, facts)))
        return entries

    def _scopes(self, facts: Collection[Scope]) -> Iterable[tuple[Fact, Entry]]:
        for (scope,) in self._look_up(
            "s.scope", f"{SCOPES.name} s", ("s.scope",), [(internal(fact.scope),) for fact in facts]
        ):
            yield Scope(external(scope)), ScopeEntry("")

    def read_dids(self, facts: Collection[Did]) -> dict[Did, DidEntry]:
        """Returns the entries of those of `facts` that have rows."""
        return dict(self._dids(facts))

    def read_states(self, dids: Collection[Did], alone: bool = False) -> dict[Did, DidState]:
        """Returns the states of those of `dids` that have rows. Unlike `read`, it decodes no
        metadata and no document. With `alone` it names no other column, which may be missing."""
        reader, search = DidRows(self.session, self.shared_records), Search(STATE_COLUMNS, STATE_SOURCE, AT_DID)
        if len(dids) <= FEW_ROWS and not alone:  # then `read_dids` needs no query of its own
            search = Search(reader.columns, reader.source, AT_DID)
        return reader.states(look_up_once(self.session, (search,), list(map(names_of, dids))))

    def sizes(self, dids: Collection[Did]) -> dict[Did, int]:
        """Returns the bytes of the documents and JSON keys of those `dids` that have many."""
        sizes = Counter[Did]()
        if metadata.supports_json(self.session):
            for scope, name, size in look_up_all(self.session, _SIZES, list(map(names_of, dids))):
                sizes[Did(external(scope), name)] += size
        return {did: size for did, size in sizes.items() if size > SMALL_BYTES}

    def _dids(self, facts: Collection[Did]) -> Iterable[tuple[Did, DidEntry]]:
        if not facts:
            return ()
        reader = DidRows(self.session, self.shared_records)
        rows = look_up_once(self.session, (Search(reader.columns, reader.source, AT_DID),), list(map(names_of, facts)))
        return ((did, entry) for _, did, entry in reader.entries(rows))

    def _edges(
        self, table: Table, kind: type[Edge], entry: Entry, facts: Collection[Edge]
    ) -> Iterable[tuple[Fact, Entry]]:
        names = [(internal(scope), name, internal(child_scope), child) for _, scope, name, child_scope, child in facts]
        for row in look_up_once(self.session, (Search(_EDGE, f"{table.name} c", (*_PARENT, *_CHILD)),), names):
            yield _edge(kind, row), entry

    def _rse_entries(self, facts: Collection[Rse]) -> Iterable[tuple[Fact, Entry]]:
        """Yields the entries of RSEs. An own RSE always has one, which may be NOT_SHARED."""
        for fact in facts:
            local = self.rse_of(fact)
            if fact.instance == self.instance:
                is_shared = local is not None and local.id in self.shared_rse_ids()
                yield fact, rse_rows.own_entry(local, self._protocols(local)) if local and is_shared else NOT_SHARED
            elif local is not None and not local.deterministic:  # else the operator has added it, to be set up
                yield fact, rse_rows.foreign_entry(local, self._protocols(local))

    def _protocols(self, rse: LocalRse) -> Sequence[Row[Any]]:
        return rse_rows.protocol_rows(self.session, [rse.id])[rse.id]

    def _replicas(self, facts: Collection[Replica]) -> Iterable[tuple[Fact, Entry]]:
        """Yields the entries of the replicas that have rows, at foreign and at shared RSEs."""
        files_by_rse: dict[Rse, list[Names]] = {}
        for replica in facts:
            files_by_rse.setdefault(replica.rse, []).append(names_of(replica.did))
        for rse, files in files_by_rse.items():
            local = self.rse_of(rse)
            if local is None:
                continue
            if rse.instance != self.instance:
                yield from self._foreign_replicas(rse, local, files)
            elif local.id in self.shared_rse_ids():
                yield from self._own_replicas(rse, local, files)

    def _foreign_replicas(self, rse: Rse, local: LocalRse, files: list[Names]) -> Iterator[tuple[Fact, Entry]]:
        """Yields the replicas in any state, whatever local users have declared."""
        for row in self._look_up(_REPLICA_COLUMNS, _REPLICA, _PARENT, files, rse=local.id):
            replica = Replica(Did(external(row.scope), row.name), rse)
            yield replica, ForeignReplicaRow((row.path or "").lstrip("/"), ReplicaState(row.state).name)

    def _own_replicas(self, rse: Rse, local: LocalRse, files: list[Names]) -> Iterator[tuple[Fact, Entry]]:
        """Yields the replicas that have a path, and a state that is shared."""
        for row in self._look_up(_REPLICA_COLUMNS, _REPLICA, _PARENT, files, rse=local.id):
            state = ReplicaState(row.state).name
            if state not in fields.STATES:
                continue
            did = Did(external(row.scope), row.name)
            path = self.path_rule(local).path(did.scope, did.name, row.path)
            if path:
                yield Replica(did, rse), ReplicaEntry(path, state)

    def _look_up(
        self, columns: str, source: str, on: Sequence[str], keys: Collection[Names], **values: Any
    ) -> Iterator[Row[Any]]:
        return look_up(self.session, columns, source, on, keys, **values)

    # ---- finding

    def content_of(self, dids: Collection[Did], excluded: Excluded = None) -> Iterator[list[ContentLink]]:
        """Yields in parts the links from collections and archives to their content."""
        rows = look_up_all(self.session, _link_searches(_PARENT, excluded), list(map(names_of, dids)), many=True)
        yield from chunked(map(_link, rows), KEYS_MAX)

    def links_in(self, dids: Collection[Did]) -> list[ContentLink]:
        """Returns the same links at once."""
        return self._links(_PARENT, dids)

    def with_content(self, did: Did) -> set[Did]:
        """Returns `did` with everything that lies in it, at any depth, also in archives."""
        reached, level = {did}, {did}
        while level := {link.child for link in self.links_in(level)} - reached:
            reached |= level
        return reached

    def collections_below(
        self, dids: Collection[Did], through: Callable[[set[Did]], set[Did]], passing: LinkFilter = set
    ) -> set[Did]:
        """Returns those of `dids`, and of the collections in them at any depth, that `through`
        returns. It only follows `passing` links."""
        reached: set[Did] = set()
        frontier, source = set(dids), f"(SELECT * FROM {CONTENTS.name} WHERE child_type <> 'F') c"
        while frontier := through(frontier):
            reached |= frontier
            rows = self._look_up(_EDGE, source, _PARENT, list(map(names_of, frontier)))
            frontier = {link.child for link in passing([_edge(Attachment, row) for row in rows])} - reached
        return reached

    def with_both_types(self, containers: Collection[Did]) -> set[Did]:
        """Returns those of `containers` that hold both datasets and containers."""
        columns = f"d.scope, d.name, (SELECT count(DISTINCT c.child_type) {_IN_DID}) AS types"
        rows = self._look_up(columns, f"{DIDS.name} d", AT_DID, list(map(names_of, containers)))
        return {Did(external(scope), name) for scope, name, types in rows if types > 1}

    def reopened(self, dids: Collection[Did]) -> set[Did]:
        """Returns those of `dids` that are open data, and were reopened after they were closed."""
        rows = look_up_once(self.session, (Search("d.scope, d.name", _REOPENED, AT_DID),), list(map(names_of, dids)))
        return {Did(external(scope), name) for scope, name in rows}

    def attached(self, dids: Collection[Did], since_closed: bool) -> Iterator[Attachment]:
        """Yields what was attached to these collections since they were closed last, or before."""
        source = f"{CONTENTS.name} c JOIN {DIDS.name} d ON d.scope = c.scope AND d.name = c.name AND c.created_at"
        source += " > d.closed_at" if since_closed else " <= d.closed_at"
        rows = self._look_up(_EDGE, source, _PARENT, list(map(names_of, dids)), many=True)
        return (_edge(Attachment, row) for row in rows)

    def attached_since_close(self, links: Collection[Attachment]) -> set[Attachment]:
        """Returns those of `links` whose rows are younger than the last close of their parent."""
        names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
        return {_edge(Attachment, row) for row in self._look_up(_EDGE, _SINCE_CLOSE, (*_PARENT, *_CHILD), names)}

    def made_again_since_close(self, links: Collection[Attachment], but_by: Collection[str]) -> set[Attachment]:
        """Returns those of `links` that were once detached, and whose child is younger than the
        last close of the parent. It leaves out the children of the accounts `but_by`."""
        names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
        rows = self._look_up(f"{_EDGE}, k.account", _NEWER_CHILD, (*_PARENT, *_CHILD), names)
        accounts = {InternalAccount(account).internal for account in but_by}
        newer = {_edge(Attachment, edge) for *edge, account in rows if account not in accounts}
        parents = list({names_of(link.parent) for link in newer})
        detached = self._look_up(_EDGE, _DETACHED, _PARENT, parents, many=True)
        return newer.intersection(_edge(Attachment, row) for row in detached)

    def ancestors_of(self, dids: Collection[Did]) -> dict[Did, set[Did]]:
        """Returns the collections and archives that contain one of `dids`, at any depth, each with
        its direct children on the way to them."""
        return children_by_parent(self.links_above(dids))

    def links_above(self, dids: Collection[Did]) -> set[ContentLink]:
        """Returns the links by which `dids` lie in collections and archives, at any depth."""
        all_links: set[ContentLink] = set()
        seen, frontier = set(dids), set(dids)
        while frontier:
            links = self._links(_CHILD, frontier)
            all_links.update(links)
            frontier = set(map(did_of, links)) - seen
            seen |= frontier
        return all_links

    def links_to(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the attachments and constituents with one of `dids` at either end, and the
        replicas of `dids` at shared RSEs."""
        return self.links_of(dids).union(self._links(_PARENT, dids))

    def links_of(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the attachments and constituents that put `dids` into something, and the replicas
        of `dids` at shared RSEs."""
        to_parents, names = self._links(_CHILD, dids), list(map(names_of, dids))
        replicas = self._look_up(f"c.scope, c.name, {RSE_ID}", f"{REPLICAS.name} c", _PARENT, names)
        located = [
            (Did(external(scope), name), rse_id) for scope, name, rse_id in replicas if rse_id in self.shared_rse_ids()
        ]
        rses = self.rses({rse_id for _, rse_id in located})
        return {*to_parents, *(Replica(did, rses[rse_id].fact) for did, rse_id in located)}

    def _links(self, end: Names, dids: Collection[Did]) -> list[ContentLink]:
        """Returns the links that have one of `dids` in the columns `end`, _PARENT or _CHILD."""
        key_index = 0 if end == _PARENT else len(_PARENT)
        rows = look_up_once(self.session, _link_searches(end, None), list(map(names_of, dids)), key_index)
        return [_link(row) for row in rows]


def matches(entry: Optional[Entry], row: Optional[Entry]) -> bool:
    """Tells whether a row agrees with the catalogue's entry. Rows know no home and no origin, and
    may lack a checksum or have one more."""
    if entry is None or row is None:
        return entry is row
    if isinstance(entry, DidEntry) and isinstance(row, DidEntry):
        return (
            row.identity.agrees(entry.identity)
            and state_values(row) == state_values(entry)
            and not metadata.differences(entry, row)
        )
    if isinstance(entry, RseEntry) and isinstance(row, RseEntry):
        is_same = release.same_protocols(entry.protocols, row.protocols)
        return is_same and shared_attributes(dict(entry.attributes)) == row.attributes
    if isinstance(entry, ReplicaEntry) and isinstance(row, ForeignReplicaRow):
        return (entry.path, foreign_state(entry.state)) == row
    return isinstance(entry, ScopeEntry) or entry == row


def _links_in(table: Table, excluded: Excluded) -> str:
    """Returns the source `c` of the links in `table`."""
    if excluded is None:
        return f"{table.name} c"
    is_excluded = f"SELECT 1 FROM {excluded} n WHERE n.scope = t.child_scope AND n.name = t.child_name"
    return f"(SELECT * FROM {table.name} t WHERE ({is_excluded} LIMIT 1) IS NULL) c"


def _link_searches(end: Names, excluded: Excluded) -> tuple[Search, ...]:
    """Returns the searches for attachments and constituents by one end. The last column is 1 for a
    constituent."""
    tables = enumerate((CONTENTS, ARCHIVES))
    return tuple(Search(f"{_EDGE}, {kind}", _links_in(table, excluded), end) for kind, table in tables)


def _link(row: Sequence[Any]) -> ContentLink:
    """Reads a row that `_link_searches` has found."""
    return _edge(Constituent, row) if row[-1] else _edge(Attachment, row)


def _edge(kind: type[Edge], row: Sequence[str]) -> Edge:
    """Reads a row that begins with the columns _EDGE."""
    scope, name, child_scope, child_name = row[:4]
    return kind(Did(external(scope), name), Did(external(child_scope), child_name))


def _of(kind: type[OneKind], facts: Collection[Fact]) -> list[OneKind]:
    return [fact for fact in facts if isinstance(fact, kind)]
