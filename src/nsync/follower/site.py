"""Holds what the writers of one round share: the transaction, the snapshot of the namespace, and
the knowledge of which rows are the follower's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, cached_property
from typing import Any, NamedTuple, Optional, TypeVar

from more_itertools import chunked
from rucio.common.config import get_config
from rucio.common.exception import RucioException
from rucio.common.types import InternalAccount, InternalScope
from rucio.db.sqla.models import Config, DataIdentifier, DataIdentifierAssociation
from sqlalchemy import Row, Select, literal, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from nsync import Did, DidDetails, DidEntry, Namespace, Rse, foreign
from nsync.follower.choice import Choice
from nsync.follower.state import Code

PAGE_DIDS = 500
"""How many DIDs one query names. Oracle takes at most 1000 values in a list."""
READS_PER_WRITE = 10
"""To read a DID costs about a tenth of writing it."""

ORIGIN, SHARED_NAME = "nsync_origin", "nsync_rse"
"""The attributes that say for which shared RSE an RSE stands. The second is needed only if the
operator has added it under another name."""
FOREIGN = "nsync_foreign"
"""The attribute by which an RSE expression excludes all foreign RSEs."""

PUBLIC_ROUTE = "opendata_public"
"""The name of Rucio's endpoint that needs no login."""

UNTOUCHED = datetime(1970, 1, 1)
"""The `updated_at` that marks a value as nsync's own. Rucio replaces it with each change."""

T = TypeVar("T")
Followed = dict[Did, Optional[DidDetails]]
"""DIDs that have a row here, each with what the namespace shows of it. One that is gone has None.
It keeps its row, but no parents, replicas, document or JSON metadata."""
Note = Callable[[Did, Code, str], None]
"""Lists a DID as a misfit, with a code and a reason."""


class Scopes(NamedTuple):
    """The scopes of the namespace, by what the follower may do in them."""

    own: set[str]
    """Those of this site's organisation. Their DIDs are never changed."""
    owners: dict[str, InternalAccount]
    """The foreign scopes that it has made, each with its account. Not all are still chosen."""
    accounts: set[InternalAccount]
    """All of its accounts in this VO, also those of members that have left."""
    choice: Choice
    own_instances: set[str]
    """The instances of this site's organisation."""

    def is_chosen(self, scope: str) -> bool:
        """Tells whether the DIDs of a scope count as shown. All others count as gone."""
        return scope in self.own or self.choice.has(scope)


@dataclass
class Site:
    """One VO of a Rucio, for the time of a round."""

    session: Session
    vo: str
    namespace: Namespace
    scopes: Scopes
    reads_max: int
    """How many DIDs this round may read for suspensions, and again to check collections."""
    holders: set[Did] = field(default_factory=set)
    """The foreign collections that directly contain a DID of this site, or did so lately."""
    endangered: set[Did] = field(default_factory=set)
    """The local collections for whose sake foreign replicas stay, although no scope is chosen."""
    children_read: int = 0
    """How many it has read to check collections."""
    suspended_count: int = 0
    has_met_withdrawal: bool = False
    """Whether the changes that it has read for suspensions may have a withdrawal."""
    has_met_own: bool = False
    """Whether they may have a DID of this site."""
    rse_ids: dict[Rse, str] = field(default_factory=dict)
    """The foreign RSEs that exist here."""
    created: set[Did] = field(default_factory=set)
    """The collections that this round has made. No rule can be on them yet."""
    added: set[Did] = field(default_factory=set)
    """The DIDs whose rows the present page has added. No other row refers to them yet."""
    resized: set[Did] = field(default_factory=set)
    """The collections whose length, bytes or events may have changed."""
    relisted: set[Did] = field(default_factory=set)
    """The DIDs whose files or addresses have changed."""
    reduced: set[Did] = field(default_factory=set)
    """The collections that have lost content, and the files that have lost an address."""
    _above_own: Optional[set[Did]] = None

    @cached_property
    def has_public_route(self) -> bool:
        """Tells whether Rucio's servers list open data without a login, as far as this host
        shows."""
        if named := server_option(self.session, "api", "endpoints"):
            return PUBLIC_ROUTE in map(str.strip, named.split(","))
        removed = server_option(self.session, "api", "endpoints_remove") or ""
        return PUBLIC_ROUTE not in map(str.strip, removed.split(","))

    def key(self, did: Did) -> dict[str, Any]:
        """Returns the scope and name of a DID, as Rucio's core takes them."""
        return {"scope": InternalScope(did.scope, vo=self.vo), "name": did.name}

    def details(self, dids: Iterable[Did]) -> dict[Did, DidDetails]:
        """Returns what the namespace shows of some DIDs, without all that is not chosen."""
        is_chosen = cache(self.scopes.is_chosen)
        shown = self.namespace.details([did for did in dids if is_chosen(did.scope)])
        return {
            did: details._replace(parents=[parent for parent in details.parents if is_chosen(parent.scope)])
            for did, details in shown.items()
        }

    def is_followed(self, row: Row[Any]) -> bool:
        """Tells whether the follower has made a row of `dids`, and may change it."""
        return row.account in self.scopes.accounts and row.scope.external not in self.scopes.own

    def rows(self, query: Select[Any], scope_column: Any, name_column: Any, dids: Iterable[Did]) -> list[Row[Any]]:
        """Returns the rows of `query` whose two columns name one of `dids` in this VO.

        MySQL also returns names that differ in case. So use the name that a row has, never the one
        that was asked for.
        """
        names_by_scope = defaultdict(list)
        for did in dids:
            # A name that Rucio refuses has no row. In MySQL's latin1 it would fail the whole query.
            if did.name.isascii() or foreign.name_problem("name", did.name, self.vo) is None:
                names_by_scope[did.scope].append(did.name)
        rows: list[Row[Any]] = []
        for scope, all_names in names_by_scope.items():
            # A subquery hides the scope from the planner. A new scope is in no statistics, so the
            # planner would take it for empty, and read all its rows for each page.
            hidden_scope = select(literal(InternalScope(scope, vo=self.vo), scope_column.type)).scalar_subquery()
            in_scope = query.where(scope_column == hidden_scope)
            for names in pages(all_names):
                rows += self.session.execute(in_scope.where(name_column.in_(names)))
        return rows

    def dids_after(self, query: Select[Any], model: Any, after: Optional[Did]) -> Iterator[Did]:
        """Yields the DIDs of the rows in the follower's scopes. Within a scope they come in the
        order of the database."""
        for scope in sorted(self.scopes.owners):
            if after is not None and scope < after.scope:
                continue
            in_scope = query.where(model.scope == InternalScope(scope, vo=self.vo)).order_by(model.name)
            last = after.name if after is not None and scope == after.scope else None
            while True:
                later = in_scope if last is None else in_scope.where(model.name > last)
                rows = self.session.execute(later.limit(PAGE_DIDS + 1)).all()
                yield from map(did_of, rows)
                if len(rows) <= PAGE_DIDS:
                    break
                last = rows[-1].name

    def with_old_rows(self, dids: Iterable[Did]) -> list[Did]:
        """Leaves out the DIDs that were just added, about which no query could find anything."""
        return [did for did in dids if did not in self.added]

    def did_rows(self, dids: Collection[Did]) -> dict[Did, Row[Any]]:
        """Returns the rows of those DIDs that exist here under exactly these names, whoever has
        made them."""
        rows = self.rows(select(DataIdentifier.__table__), DataIdentifier.scope, DataIdentifier.name, dids)
        found = {did_of(row): row for row in rows}
        return {did: found[did] for did in dids if did in found}

    def with_ancestors(self, dids: Iterable[Did]) -> set[Did]:
        """Returns `dids` with all collections that contain them here, at any depth. For a name that
        `did_rows` lacks, MySQL finds those of a name in another case."""
        link = DataIdentifierAssociation
        level = set(dids)
        reached = set(level)
        while level:
            parents = self.rows(select(link.scope, link.name), link.child_scope, link.child_name, level)
            level = set(map(did_of, parents)) - reached
            reached |= level
        return reached

    def above_own(self) -> set[Did]:
        """Returns the `holders` with all collections that contain them."""
        if self._above_own is None:
            self._above_own = self.with_ancestors(self.holders)
        return self._above_own

    def forget_above_own(self) -> None:
        """Lets `above_own` see the links that were added since."""
        self._above_own = None


def server_option(session: Session, section: str, name: str) -> Optional[str]:
    """Reads an option as Rucio does, but past the cache, which `config_get` would also fill."""
    value: Optional[str] = get_config().get(section, name, raw=True, fallback=None)
    if value is None:
        value = session.scalar(select(Config.value).where(Config.section == section, Config.opt == name))
    return value


def is_same_content(row: Row[Any], entry: DidEntry) -> bool:
    """Compares type, size and checksums. Users may write a checksum in capitals, or too short."""
    if row.did_type.name != entry.did_type or (entry.size is not None and row.bytes != entry.size):
        return False
    checksums = ((row.adler32, entry.adler32), (row.md5, entry.md5))
    return all(stored.strip().lower().zfill(len(stated)) == stated for stored, stated in checksums if stored and stated)


def refusal_of(session: Session, write: Callable[[], object]) -> Optional[str]:
    """Calls `write` within a savepoint. If Rucio or its database refuses, nothing of it stays, and
    this returns why. A lost connection ends the round instead."""
    savepoint = session.begin_nested()
    try:
        write()
        session.flush()
    except (RucioException, DBAPIError) as error:
        # This raises if the transaction itself has ended, as after a deadlock in MySQL.
        savepoint.rollback()
        database_error = _database_error_behind(error)
        if database_error is not None and database_error.connection_invalidated:
            raise
        if database_error is None:
            return " ".join(str(error).split())
        return str(database_error.orig).partition("\n")[0]  # PostgreSQL's further lines quote the row
    savepoint.commit()
    return None


def _database_error_behind(error: Optional[BaseException]) -> Optional[DBAPIError]:
    """Rucio's core wraps the errors of the database in its own."""
    while error is not None and not isinstance(error, DBAPIError):
        error = error.__context__
    return error


def did_of(row: Any) -> Did:
    """Returns the DID that a row is about."""
    return Did(row.scope.external, row.name)


def child_of(row: Any) -> Did:
    """Returns the child in a row of `contents` or `archive_contents`."""
    return Did(row.child_scope.external, row.child_name)


def pages(items: Iterable[T]) -> Iterator[list[T]]:
    """Yields `items` in lists that one query can name."""
    return chunked(items, PAGE_DIDS)


def at(model: Any, key: dict[str, Any]) -> list[Any]:
    """Returns the conditions that select the rows of `model` with these values."""
    return [getattr(model, column) == value for column, value in key.items()]
