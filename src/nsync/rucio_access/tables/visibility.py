"""Decides who may see a DID, and what it contains for them (R9.4).

    shared    The catalogue shows the DID, and it is not parked. A parked DID may have the name of a
              private one here. Each other DID of this Rucio is private.
    state     A DID that is PUBLIC or SUSPENDED itself is a record. A draft is no record.
    above     Any other DID has the state of the nearest records above it, and of these PUBLIC wins.
              No state passes through a private collection, or against the will of the DID's home
              (`store.inheritance`).
    below     A collection shows what is reached without passing a DID that is hidden. A part that
              does not inherit its state is hidden from readers, unless it is public by other ways.
    absent    For readers, a link does not exist if the catalogue hides it. Nor does an attachment
              to reopened open data, until the next close.

`POLICIES` has all else that differs between those who ask. What becomes shared is another question,
which `drain.sharing` answers. What a grant shows to a guest in addition is in `web.auth.rights`.

Each SQL condition is a look-up for one row. For EXISTS, or through the view `nsync_shared`,
PostgreSQL may read all DIDs. With another collation than theirs, it does not use the indexes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, String, bindparam, case, exists, select, text, type_coerce
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.fields import DATASET, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Attachment, Did, did_of
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.differing_rows import differing
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.scope_names import in_effect, swapped_sql
from nsync.store import schema
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.inheritance import AnyLink, ContentLink, LinkJudge, children_by_parent, reached_from
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.bound_rows import KeyedSql, has_row, same
from nsync.store.sql.queries import chunks, using_indexes
from nsync.store.usable import RucioRows


class Audience(Enum):
    """Who asks."""

    READER = auto()
    GUEST = auto()
    OWN_USER = auto()
    PRESERVATION = auto()
    QUERY_MARKS = auto()
    MIRROR_GRANTS = auto()
    OUTGOING = auto()


class StateSource(Enum):
    """Where the state of a record is read."""

    ROW = auto()
    """Rucio's table of open data."""
    SIGNED = auto()
    """The catalogue, which SQL reads through the search index."""
    BOTH = auto()
    """A suspension in the row counts at once, also while the node is down. A publication counts
    only once it is signed too."""


class Finds(Enum):
    """Which DIDs are found by their names."""

    PUBLIC = auto()
    SHARED = auto()
    ALL = auto()


class AudiencePolicy(NamedTuple):
    """What an audience sees. The last two fields are about the content of a collection."""

    source: StateSource
    finds: Finds
    hides_private: bool
    hides_suspended: bool
    """Also hides the parts that inherit no state, and that their own home has not made public."""


POLICIES = {
    # Anybody, without a login.
    Audience.READER: AudiencePolicy(StateSource.BOTH, Finds.PUBLIC, hides_private=True, hides_suspended=True),
    # A user of another member. SUSPENDED data stay shared, so that member has them too.
    Audience.GUEST: AudiencePolicy(StateSource.BOTH, Finds.SHARED, hides_private=True, hides_suspended=False),
    # A user of this Rucio, which lists all content to its users anyway.
    Audience.OWN_USER: AudiencePolicy(StateSource.BOTH, Finds.SHARED, hides_private=False, hides_suspended=False),
    # Copies, mirrors and verification keep what readers get. They find other shared DIDs too, to
    # tell the operator why these are refused.
    Audience.PRESERVATION: AudiencePolicy(StateSource.BOTH, Finds.SHARED, hides_private=True, hides_suspended=True),
    # The mark SUSPENDED on lines that a user gets anyway. Unlike the pages for readers, queries are
    # answered while the search index is behind.
    Audience.QUERY_MARKS: AudiencePolicy(StateSource.ROW, Finds.ALL, hides_private=False, hides_suspended=False),
    # The search for scopes in which mirrors need a grant. Mirrors act on what is signed. A grant
    # shows nothing, so the search saves a look-up for each collection that it passes.
    Audience.MIRROR_GRANTS: AudiencePolicy(StateSource.SIGNED, Finds.SHARED, hides_private=False, hides_suspended=True),
    # What leaves this Rucio. A SUSPENDED part of a PUBLIC collection leaves too (R7.2).
    Audience.OUTGOING: AudiencePolicy(StateSource.ROW, Finds.ALL, hides_private=False, hides_suspended=False),
}


class Located(NamedTuple):
    """A DID that was found."""

    did: Did
    did_type: str
    """Rucio's letter."""
    state: Optional[str]
    """Its own state as open data, or else that of the records `within`."""
    within: list[Did]
    """The nearest records that give it their state, if it is no record itself."""

    @property
    def is_record(self) -> bool:
        """Tells whether the state is its own."""
        return self.state is not None and not self.within


class Visibility:
    """Answers for one audience, within a transaction in which the map of scopes is in effect.

    The methods that return SQL take `scope` and `name` as columns of Rucio.
    """

    def __init__(
        self,
        session: Session,
        audience: Audience,
        passing: LinkJudge,
        absent_among: Optional[Callable[[Collection[ContentLink]], set[ContentLink]]] = None,
    ) -> None:
        """Without `absent_among`, the audience sees late and hidden links too."""
        self._absent_among = absent_among
        self._session = session
        self._passing = passing
        self._sql = KeyedSql.of(session.connection())
        self.policy = POLICIES[audience]

    # ---- state

    def state(self, catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, Located]:
        """Returns those of `dids` that are shared, each with its own state only.

        It reads the catalogue itself, so it is also right while the search index is behind.
        """
        assert (self.policy.source, self.policy.finds) == (StateSource.BOTH, Finds.SHARED)
        key = ("d.scope", "d.name")
        columns = f"""
            d.scope, d.name, CAST(d.did_type AS TEXT) AS did_type,
            {_row_state_sql(*key)} AS row_state, {is_shared_sql(self._session, *key)} AS is_shared
            """
        rows = look_up(self._session, columns, "dids d", key, [names_of(did) for did in dids])
        shared = {Did(external(row.scope), row.name): row for row in rows if row.is_shared}
        entries = catalogue.outlines([did for did, row in shared.items() if row.row_state == "P"])
        states = {}
        for did, row in shared.items():
            state = open_states.of_letter(row.row_state)
            if state == PUBLIC:
                state = entry.opendata if isinstance(entry := entries.get(did), DidEntry) else None
            states[did] = Located(did, row.did_type, state, [])
        return states

    def state_sql(self, scope: str, name: str, signed: str = "") -> str:
        """Returns the SQL for the state of a record, which is NULL for other DIDs. `signed` is the
        state in the search index, if the query reads that anyway."""
        if not signed:
            common_scope, common_name = as_in_nsync(self._session, scope, name)
            signed = f"(SELECT r.state FROM nsync_record r WHERE r.scope = {common_scope} AND r.name = {common_name})"
        if self.policy.source is StateSource.SIGNED:
            return f"CAST({signed} AS TEXT)"
        if_public = signed if self.policy.source is StateSource.BOTH else f"'{PUBLIC}'"
        row_state = _row_state_sql(scope, name)
        return f"CAST({open_states.state_sql(row_state, if_public)} AS TEXT)"

    # ---- above

    def above(self, scope: str, names: Collection[str]) -> dict[Did, Located]:
        """Returns the DIDs of these names that the audience finds, each with its own state or that
        of the records above it. For private and absent DIDs it sends the same one statement."""
        query = text(self._above_sql()).bindparams(bindparam("names", expanding=True))
        types: dict[Did, str] = {}
        records: dict[Did, str] = {}
        links = []
        for row in self._session.execute(query, {"scope": internal(scope), "names": list(names)}):
            did = Did(external(row.scope), row.name)
            if row.state is not None:
                records[did] = row.state
            if row.child_name is None:
                types[did] = row.did_type
            else:
                links.append(Attachment(did, Did(external(row.child_scope), row.child_name)))
        with_states = self._with_states(types, records, links)
        if self.policy.finds is Finds.PUBLIC:
            return {did: located for did, located in with_states.items() if located.state == PUBLIC}
        return with_states

    def above_each(self, dids: Iterable[Did]) -> dict[Did, Located]:
        """Returns those of `dids` that the audience finds, each with its own state or that of the
        records above it. Unlike `above`, it takes any number of DIDs, of any scopes."""
        by_scope: dict[str, set[str]] = defaultdict(set)
        for did in dids:
            by_scope[did.scope].add(did.name)
        located = {}
        for scope, names in by_scope.items():
            for some in chunks(sorted(names)):
                located.update(self.above(scope, some))
        return located

    def public_among(self, dids: Iterable[Did]) -> set[Did]:
        """Returns those of `dids` that are PUBLIC, or inherit that state."""
        return {did for did, located in self.above_each(dids).items() if located.state == PUBLIC}

    def above_all(
        self, catalogue: Catalogue, dids: Collection[Did], links: Collection[ContentLink]
    ) -> dict[Did, Located]:
        """Does what `above` does for `dids` and for all their ancestors, by `Rows.links_above`.

        Here an archive passes its state on too, since whoever keeps it keeps the files in it.
        Readers find only the files that a collection lists.
        """
        shared = self.state(catalogue, {*dids, *map(did_of, links)})
        types = {did: located.did_type for did, located in shared.items()}
        records = {did: located.state for did, located in shared.items() if located.state is not None}
        return self._with_states(types, records, [link for link in links if link.child in shared])

    def _with_states(
        self, types: Mapping[Did, str], records: Mapping[Did, str], links: Iterable[ContentLink]
    ) -> dict[Did, Located]:
        """Gives each DID in `types` the state of its nearest records."""
        inheriting = self.without_absent([link for link in links if link.child not in records])
        children = children_by_parent(self._passing(inheriting))
        nearest: dict[Did, dict[Did, str]] = defaultdict(dict)
        for record, state in records.items():
            for did in reached_from([record], children):
                nearest[did][record] = state
        return {did: _located(did, did_type, nearest[did]) for did, did_type in types.items()}

    def _above_sql(self) -> str:
        """Spells the query for the DIDs that were asked for, which have no child in it, and for the
        links from there up to the nearest records."""
        is_found = "1 = 1" if self.policy.finds is Finds.ALL else is_shared_sql(self._session, "d.scope", "d.name")
        return f"""
            WITH RECURSIVE above (scope, name, did_type, child_scope, child_name, state) AS (
                SELECT {_as_text("d.scope", "d.name", "d.did_type", "NULL", "NULL")},
                    {self.state_sql("d.scope", "d.name")}
                FROM dids d WHERE d.scope = :scope AND d.name IN :names AND {is_found}
                UNION
                SELECT {_as_text("c.scope", "c.name", "c.did_type", "c.child_scope", "c.child_name")},
                    {self.state_sql("c.scope", "c.name")}
                FROM above a JOIN contents c ON c.child_scope = a.scope AND c.child_name = a.name
                WHERE a.state IS NULL AND {is_shared_sql(self._session, "c.scope", "c.name")}
            ) SELECT * FROM above
            """

    # ---- below

    def below(self, container: Did) -> set[Did]:
        """Returns the datasets that are shown in a container, at any depth. The caller must have
        found the container itself."""
        return {did for did, did_type in self.collections_in(container).items() if did_type == DATASET}

    def collections_in(self, did: Did) -> dict[Did, str]:
        """Returns a DID and the collections that are shown in it at any depth, with their types."""
        rows = self._session.execute(
            text(f"{self.below_sql()} SELECT * FROM below"), {"scope": internal(did.scope), "name": did.name}
        )
        roots, types, links = _read_walk(rows)
        return {shown: types[shown] for shown in reached_from(roots, children_by_parent(self.shown_links(links)))}

    def public_collections(self) -> dict[Did, str]:
        """Returns all PUBLIC records and the collections that inherit their state, with their
        types."""
        assert self.policy.source is not StateSource.BOTH
        roots_sql = _public_rows_sql(self._sql) if self.policy.source is StateSource.ROW else self._signed_public_sql()
        query = f"{self._walk_down_sql(roots_sql, has_many_roots=True)} SELECT * FROM below"
        with using_indexes(self._session.connection()):
            roots, types, links = _read_walk(self._session.execute(text(query)))
        children = children_by_parent(self._passing(links))
        return {did: types[did] for did in reached_from(roots, children)}

    def shown_links(self, links: Collection[AnyLink]) -> set[AnyLink]:
        """Returns the links whose children are shown, if `shows_sql` holds for them."""
        links = self.without_absent(links)
        if not self.policy.hides_suspended:
            return set(links)
        passing = self._passing(links)
        public = self.public_among(link.child for link in links if link not in passing)
        return {link for link in links if link in passing or link.child in public}

    def without_absent(self, links: Collection[AnyLink]) -> list[AnyLink]:
        """Leaves out the links that have rows, but do not exist for the audience."""
        absent = self._absent_among(links) if self._absent_among is not None and links else ()
        return [link for link in links if link not in absent]

    def below_sql(self) -> str:
        """Begins a query with the table `below (scope, name, did_type, parent_scope, parent_name)`.
        It has the DID that `:scope` and `:name` give, and the collections in it at any depth for
        which `shows_sql` holds. It does not ask `shown_links`."""
        return self._walk_down_sql("dids d WHERE d.scope = :scope AND d.name = :name")

    def _signed_public_sql(self) -> str:
        collation = _collate(self._session, "default")
        is_its_row = f"d.scope = coalesce(m.local, r.scope{collation}) AND d.name = r.name{collation}"
        return f"""
            nsync_record r LEFT JOIN nsync_scope_name m ON m.scope = r.scope{collation}
            {self._sql.join("dids", "d", is_its_row)}
            WHERE r.state = '{PUBLIC}' AND NOT {_is_parked_sql("r")}
            """

    def shows_sql(self, scope: str, name: str) -> str:
        """Returns the SQL condition that a DID is shown within a collection that is shown.

        It runs for each file, so only the row is asked for a suspension. A part that is made PUBLIC
        again is therefore listed before that is signed, as Rucio's own list of open data does.
        """
        conditions = []
        if self.policy.hides_private:
            conditions.append(is_shared_sql(self._session, scope, name))
        if self.policy.hides_suspended:
            conditions.append(f"({open_states.is_suspended_sql(_row_state_sql(scope, name))}) IS NOT TRUE")
        return f"({' AND '.join(conditions)})" if conditions else "1 = 1"

    def _walk_down_sql(self, roots: str, has_many_roots: bool = False) -> str:
        """`roots` is a source with the DIDs `d`."""
        is_content = same("c", "scope", "name", of="b")
        content = f"JOIN contents c ON {is_content}"
        if has_many_roots:  # PostgreSQL would then read all attachments, the private ones too
            content = self._sql.join("contents", "c", is_content)
        return f"""
            WITH RECURSIVE below (scope, name, did_type, parent_scope, parent_name) AS (
                SELECT {_as_text("d.scope", "d.name", "d.did_type", "NULL", "NULL")} FROM {roots}
                UNION
                SELECT {_as_text("c.child_scope", "c.child_name", "c.child_type", "c.scope", "c.name")}
                FROM below b {content}
                WHERE b.did_type = 'C' AND {self.shows_sql("c.child_scope", "c.child_name")}
            )"""


def _own_states(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, Optional[str]]:
    """Returns those of `dids` that are shared, each with its own state as mirrors take it."""
    with in_effect(catalogue.connection), Session(bind=catalogue.connection) as session:
        shared = Visibility(session, Audience.PRESERVATION, set).state(catalogue, dids)
    return {did: located.state for did, located in shared.items()}


def _links_to_taken_back(catalogue: Catalogue) -> set[Attachment]:
    """Returns the rows that attach a file with a suspended row, or a withdrawn DID. The latter stay
    at its home (ADR 38)."""
    suspended = text(f"SELECT scope, name FROM {OPEN.name} WHERE {open_states.is_suspended_sql('state')}")
    columns, child = "c.scope, c.name, c.child_scope, c.child_name", ("c.child_scope", "c.child_name")
    with in_effect(catalogue.connection), Session(bind=catalogue.connection) as session:
        withdrawn = set(withdrawals.in_effect(catalogue))
        children = {*map(tuple, session.execute(suspended)), *map(names_of, withdrawn)}
        links = {
            Attachment(Did(external(row.scope), row.name), Did(external(row.child_scope), row.child_name)): row.type
            for row in look_up(session, f"{columns}, CAST(c.child_type AS TEXT) AS type", "contents c", child, children)
        }
    return {link for link, child_type in links.items() if child_type == FILE or link.child in withdrawn}


RUCIO_ROWS = RucioRows(_own_states, _links_to_taken_back, differing)
"""What `store.usable` asks of Rucio. It needs nothing but the catalogue's connection."""


def _read_walk(rows: Iterable[Any]) -> tuple[list[Did], dict[Did, str], list[Attachment]]:
    """Returns the roots in the table `below`, the types of all DIDs, and the links among them."""
    roots, types, links = [], {}, []
    for row in rows:
        did = Did(external(row.scope), row.name)
        types[did] = row.did_type
        if row.parent_name is None:
            roots.append(did)
        else:
            links.append(Attachment(Did(external(row.parent_scope), row.parent_name), did))
    return roots, types, links


def _public_rows_sql(sql: KeyedSql) -> str:
    return f"{OPEN.name} o {sql.join('dids', 'd', same('d', 'scope', 'name', of='o'))} WHERE o.state = 'P'"


def all_public_sql(session: Session) -> str:
    """Begins a query with the table `below (scope, name, did_type)` of all PUBLIC rows and their
    content. It needs no table of nsync, and so takes each link for one that local users have made.
    Run it with `using_indexes`."""
    sql = KeyedSql.of(session.connection())
    return f"""
        WITH RECURSIVE below (scope, name, did_type) AS (
            SELECT {_as_text("d.scope", "d.name", "d.did_type")} FROM {_public_rows_sql(sql)}
            UNION
            SELECT {_as_text("c.child_scope", "c.child_name", "c.child_type")}
            FROM below b {sql.join("contents", "c", same("c", "scope", "name", of="b"))} WHERE b.did_type <> 'F'
        )"""


def _located(did: Did, did_type: str, nearest: Mapping[Did, str]) -> Located:
    """Gives a DID the state of its nearest records. The nearest record of a record is itself."""
    for state in (PUBLIC, SUSPENDED):  # the first one wins
        records = {record for record in nearest if nearest[record] == state}
        if records:
            return Located(did, did_type, state, sorted(records - {did}))
    return Located(did, did_type, None, [])


def _row_state_sql(scope: str, name: str) -> str:
    return f"(SELECT CAST(o.state AS TEXT) FROM {OPEN.name} o WHERE o.scope = {scope} AND o.name = {name})"


def _as_text(*columns: str) -> str:
    """Both parts of a recursive query need the same types, and sites widen some columns."""
    return ", ".join(f"CAST({column} AS TEXT)" for column in columns)


# ---- shared


def is_shared(session: Session, common_scope: Any, name: Any) -> ColumnElement[bool]:
    """Returns the condition that a DID is shared, for Rucio's column `name` in a scope as the
    catalogue names it."""
    did = schema.did.c
    its_type = select(did.type).where(did.name == (name.collate("C") if _collate(session) else name))
    its_type = its_type.where(did.scope == common_scope, ~is_parked(did.scope, did.name))
    return its_type.correlate_except(schema.did).scalar_subquery().is_not(None)


def common_scope_of(scope: Any, swaps: Mapping[str, str]) -> ColumnElement[str]:
    """Returns Rucio's column `scope` as the catalogue names it."""
    local = type_coerce(scope, String)
    return case(dict(swaps), value=local, else_=local) if swaps else local


def is_parked(common_scope: Any, name: Any) -> ColumnElement[bool]:
    """Returns the condition that a DID is parked, for two values or two columns of nsync."""
    return exists().where(schema.parked.c.scope == common_scope, schema.parked.c.name == name)


def is_shared_sql(session: Session, scope: str, name: str) -> str:
    """Returns the same as `is_shared` in SQL, for two columns of Rucio. A withdrawn collection is
    left out although the catalogue still shows it: the rows that link to it stay at its home (ADR
    38)."""
    is_withdrawn = has_row("nsync_withdrawn", "x", f"x.scope = {scope} AND x.name = {name}")
    scope, name = as_in_nsync(session, scope, name)
    is_in_catalogue = f"e.scope = {scope} AND e.name = {name} AND e.type IS NOT NULL"
    return has_row("nsync_did", "e", f"{is_in_catalogue} AND NOT {_is_parked_sql('e')} AND NOT {is_withdrawn}")


def is_withdrawn_sql(connection: Connection, scope: str, name: str) -> str:
    """Returns the condition that a row stays here although its home has withdrawn it, for two
    columns of Rucio. The map of scopes need not be in effect."""
    collation = ' COLLATE "C"' if connection.dialect.name == "postgresql" else ""
    common_scope = f"coalesce((SELECT m.scope FROM nsync_scope_name m WHERE m.local = {scope}), {scope})"
    is_its_row = f"w.scope = {common_scope}{collation} AND w.name = {name}{collation}"
    return has_row("nsync_parked", "w", f"{is_its_row} AND w.code = '{ReasonCode.WITHDRAWN.value}'")


def _is_parked_sql(alias: str) -> str:
    return has_row("nsync_parked", "w", same("w", "scope", "name", of=alias))


def as_in_nsync(session: Session, scope: str, name: str) -> tuple[str, str]:
    """Returns the SQL for two columns of Rucio as the tables of nsync have them."""
    return f"({swapped_sql(scope)}){_collate(session)}", f"({name}){_collate(session)}"


def as_in_rucio(session: Session, scope: str, name: str) -> tuple[str, str]:
    """Does the opposite, for two columns of nsync."""
    return f"({swapped_sql(scope)}){_collate(session, 'default')}", f"({name}){_collate(session, 'default')}"


def _collate(session: Session, collation: str = "C") -> str:
    return f' COLLATE "{collation}"' if session.connection().dialect.name == "postgresql" else ""
