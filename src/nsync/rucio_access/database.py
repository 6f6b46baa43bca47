"""Begins transactions on the database that Rucio and nsync share.

Each step is one transaction: the logs, the catalogue and Rucio's rows change together. Nothing is
cached in memory between two transactions, so the process may end at any moment.

Each transaction that writes gives way to Rucio (`store.sql.lock_waits`): it fails if a lock is not
free within a moment. So its caller runs it by `retry_conflicts`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cached_property
from typing import NamedTuple, Optional, TypeVar

from sqlalchemy import Engine, select
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.orm import Session, sessionmaker

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.keys import Attachment, Did, Fact, Key, did_of
from nsync.errors import ConfigError
from nsync.rucio_access.host import late, release, rows_release, schema_version
from nsync.rucio_access.tables import doubtful_values, private_values, scope_names
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.doubtful_values import Doubts, KeyNotes
from nsync.rucio_access.tables.private_values import PrivateKeys
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_access.tables.visibility import Audience, Visibility
from nsync.store import restores, schema
from nsync.store.backlog import StoredBacklog
from nsync.store.backlog import load as load_backlog
from nsync.store.inheritance import AnyLink, Inheritance
from nsync.store.peer_log import require_charter
from nsync.store.sql import lock_waits, query_cache
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.long_keys import key_column, key_in
from nsync.store.sql.own_connection import OwnConnection
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import begin_writing, reading
from nsync.store.transaction import Transaction

LOG = logging.getLogger(__name__)

AnyKey = TypeVar("AnyKey", bound=Key)

_BEGIN_UNLOCKED = "SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_custom_plan; SET LOCAL work_mem = '32MB'"
"""Begins a transaction that writes Rucio's rows without the write lock."""
_WAIT_FOR_IMPORTS = "SET LOCAL lock_timeout = 0; LOCK TABLE nsync_imported IN SHARE ROW EXCLUSIVE MODE"


class OverwriteGuard(NamedTuple):
    """What a transaction needs in order to overwrite no unpublished change
    (`Publisher.without_overwriting`)."""

    has_triggers: bool
    examined: Mapping[Fact, Optional[Entry]]
    """Rows as a drain has just read them. All that can be published of them is published."""
    is_last_try: bool = False
    """Whether a batch that meets an unpublished change is parked."""


class RucioTransaction(Transaction):
    """Reads and writes the logs, the catalogue and Rucio's rows, within one transaction."""

    def __init__(self, session: Session, charter: Charter, me: Instance) -> None:
        super().__init__(session.connection(), charter)
        self.session = session
        self.me = me
        self.rows = Rows(session, me.name, self.shared_records)
        """Reads Rucio's rows as catalogue entries."""
        self._private: Optional[PrivateKeys] = None
        self._doubts: Optional[Doubts] = None
        self.has_snapshot = True
        """Whether Rucio's rows stay as they were when the transaction began."""
        self.overwrite_guard: Optional[OverwriteGuard] = None
        self.only_suspends = False
        """Whether Rucio's schema is unknown, so that all changes but suspensions are parked."""
        self.is_dry_run = False
        """Whether it shows what its snapshot would publish, and so waits for nobody."""
        self.note_read_dids: Callable[[int], None] = lambda _: None
        """Hears how many further DIDs a drain has read, to show progress."""

    @cached_property
    def backlog(self) -> StoredBacklog:
        """Returns what the node has still to apply. While it applies, it sets this itself."""
        return load_backlog(self.connection)

    @cached_property
    def may_be_restored(self) -> bool:
        """Tells whether the database may lack withdrawals until its node has caught up (R7.30)."""
        return restores.must_wait(self.connection, self.me)

    @property
    def is_applying_own_log(self) -> bool:
        """Tells whether the present changeset is one that this instance has signed."""
        return self.applying is not None and self.charter.name_of(self.applying) == self.me.name

    @property
    def inheritance(self) -> Inheritance:
        """Returns what decides which links pass an open-data state on."""
        return Inheritance(self, self.me)

    def visibility(self, audience: Audience) -> Visibility:
        """Returns what decides which DIDs an audience sees."""
        if audience is Audience.READER:
            return Visibility(self.session, audience, self.passing_for_readers, self.absent_for_readers)
        return Visibility(self.session, audience, self.inheritance.passing)

    def passing_for_readers(self, links: Collection[AnyLink]) -> set[AnyLink]:
        """Returns the links that pass a state on (R5.9), without those whose removal is parked, or
        that the rest of a lagging log may take back (R7.21). None of `links` may be absent."""
        passing = self.inheritance.passing(links, are_foreign_shown=True)
        passing -= self._parked_rows(passing)
        return passing - self.backlog.new_links(self.catalogue, passing) if passing else passing

    def absent_for_readers(self, links: Collection[AnyLink]) -> set[AnyLink]:
        """Returns the links that do not exist for readers, although they have rows (R9.4)."""
        return self.hidden_among(links) | set(links).intersection(self.late_among(links))

    def hidden_among(self, links: Collection[AnyLink]) -> set[AnyLink]:
        """Returns the links that the catalogue hides. In a collection of another member, these are
        all that it does not show. In an own one, they have a conflict or have left the namespace:
        the other rows there are the home's will, also before they are signed."""
        inheritance = self.inheritance
        foreign = {link for link in links if inheritance.has_other_home(did_of(link).scope)}
        hidden = foreign.difference(self.catalogue.entries(foreign)) if foreign else set()
        own = set(links) - foreign
        hidden |= own.intersection(self.catalogue.tables.attachment_conflicts(set(map(did_of, own))))
        if leftovers := self._parked_rows(own):
            # If the child has left too, the link tells readers that a part is not public.
            shared = self.catalogue.entries({link.child for link in leftovers})
            hidden.update(link for link in leftovers if link.child in shared)
        return hidden

    def _parked_rows(self, links: set[AnyLink]) -> set[AnyLink]:
        """Returns the links whose rows stay, or wait for their removal."""
        parked: set[AnyLink] = set()
        if links and self._has_parked:
            row = schema.parked.c
            for keys in chunks(list(map(key_column, links))):
                query = select(row.key, row.whole).where(is_among(self.connection, row.key, keys), row.had_row)
                parked |= links.intersection(map(key_in, self.connection.execute(query)))
        return parked

    @cached_property
    def _has_parked(self) -> bool:
        return self.connection.execute(select(schema.parked.c.key).limit(1)).first() is not None

    def late_among(self, facts: Collection[Fact]) -> set[Attachment]:
        """Returns the attachments that users have made to reopened open data, and that wait for the
        next close (R6.5).

        A link that the catalogue shows is not late. Its dates may say so: nsync dates the row for a
        grantee's accepted file when it writes it, which is after the home's close. But a DID that
        users have erased and made again has only the name of the one that is shown.
        """
        links = [fact for fact in facts if isinstance(fact, Attachment)]
        reopened = self.rows.reopened({link.parent for link in links})
        recent = self.rows.attached_since_close([link for link in links if link.parent in reopened])
        shown = recent.intersection(self.catalogue.entries(recent)) if recent else recent
        if not shown:
            return recent
        return (recent - shown) | self.rows.made_again_since_close(shown, but_by=proxy_accounts(self.charter))

    def signed_here(self, keys: Collection[AnyKey]) -> set[AnyKey]:
        """Returns the keys for which an Assert stands that this database has signed from its rows.
        What has come back from the own log is not among them."""
        if not keys:
            return set()
        last = self.catalogue.statements.last_statements(self.me, keys)
        asserted = [key for key in keys if key in last and not last[key].retract]
        reader, slots = SlotReader(self.catalogue.rulings), self.catalogue.slots(asserted)
        return {key for key in asserted if last[key] in reader.standing(key, slots.get(key, ()))}

    def forged(self, keys: Collection[AnyKey]) -> set[AnyKey]:
        """Returns the keys that this database has never signed, and that another has stated in the
        name of this instance, in a part of its log that a revocation has made void (R5.1)."""
        me = self.charter.by_name(self.me.name)
        if me is None or not keys:
            return set()
        statements, void = self.catalogue.statements, set()
        for key in me.keys:
            if key.ends is not None:
                valid_until = self.branches.counted_until(key.author)
                newest = statements.newest_on({branch.id for branch in self.branches.of(key.author)}, keys)
                void |= {stated for stated, slot in newest.items() if slot.dot.seq > valid_until[slot.dot.branch]}
        return {key for key in keys if key in void}.difference(statements.last_statements(me, void))

    def may_write_in(self, scope: Optional[str]) -> bool:
        """Tells whether this instance may state more than its replicas in a scope."""
        if scope is None:
            return False
        return self.charter.is_home(self.me, scope) or scope in self.catalogue.rulings.granted_scopes(self.me, scope)

    def shared_records(self, dids: Collection[Did]) -> dict[Did, int]:
        """Returns the shared record ids of `dids` while this Rucio cannot tell its own (R7.11)."""
        if release.keeps_record_ids() and not rows_release.is_marked(self.connection):
            return {}
        entries = self.catalogue.entries(dids)
        record_ids = {}
        for did in dids:
            entry = entries.get(did)
            if isinstance(entry, DidEntry) and entry.record is not None:
                record_ids[did] = entry.record
        return record_ids

    @property
    def private(self) -> PrivateKeys:
        """Returns the keys of metadata that never leave this Rucio."""
        if self._private is None:
            self._private = private_values.stored(self.connection)
        return self._private

    @property
    def doubts(self) -> Doubts:
        """Returns what tells the values that wait for the operator's decision (R7.28)."""
        if self._doubts is None:
            self._doubts = doubtful_values.stored(self.connection, self.private)
        return self._doubts

    def store_key_notes(self, notes: KeyNotes) -> None:
        """Stores new notes, by which `doubts` judges from now on."""
        doubtful_values.write_notes(self.connection, notes)
        self._doubts = Doubts(self.private, notes)

    def private_in(self, scope: str) -> PrivateKeys:
        """Returns the keys that no changeset writes in a scope: the private ones, unless another
        organisation is its home (R7.5)."""
        home = self.charter.home(scope) if self.private.patterns else None
        return self.private if home is None or home.name == self.me.organisation else PrivateKeys()

    def may_lack_shared_values(self, scope: str) -> bool:
        """Tells whether other instances may have stated values in a scope that its rows lack, since
        these fields are private here."""
        home = self.charter.home(scope)
        if home is None or not self.private_in(scope).patterns:
            return False
        others = (instance for instance in self.charter.instances if instance.name != self.me.name)
        return any(other.organisation == home.name for other in others) or bool(self.branches.grants_of(home, scope))

    def forget(self) -> None:
        super().forget()
        self.rows, self._private = Rows(self.session, self.me.name, self.shared_records), None
        self._doubts = None


class RucioDatabase:
    """Begins transactions for one instance."""

    def __init__(self, engine: Engine, charter: Charter, me: Instance) -> None:
        self.engine = engine
        self.charter = charter
        self.me = me
        self.writers = OwnConnection(engine)
        """Hands out the connections that write Rucio's rows."""
        self._sessions = sessionmaker(bind=engine)
        self.unknown_schema: Optional[str] = None
        """Why nsync writes no rows into this Rucio, as last logged; None while it does."""

    @contextmanager
    def quick_read(self) -> Iterator[RucioTransaction]:
        """Begins a short transaction that only reads, without a lock and without the scope map.
        It ends with COMMIT, because after a ROLLBACK psycopg drops all prepared statements."""
        with self._in_one_moment() as session, self._transaction(session) as tx:
            yield tx

    @contextmanager
    def writing(self) -> Iterator[RucioTransaction]:
        """Begins a transaction for settings and for nsync's own tables. An error rolls it back."""
        late.load()
        with self._sessions.begin() as session:
            begin_writing(session.connection())
            require_charter(session.connection(), self.charter)
            with self._transaction(session) as tx:
                yield tx

    @contextmanager
    def writing_rucio(self, changes_charter: bool = False, snapshot: bool = True) -> Iterator[RucioTransaction]:
        """Begins a transaction that reads and writes Rucio's rows. An error rolls it back.

        With `snapshot` it sees each transaction of Rucio whole or not at all, as a drain must. But
        it cannot write a row that Rucio has touched since, even only its access time. So whatever
        writes many existing rows runs without one, and locks them.

        `changes_charter`: it may put another charter in effect, so it does not check that this
        process knows the present one.
        """
        late.load()
        with self._in_one_moment() as session:
            begin_writing(session.connection(), snapshot)  # the session's transaction, which it then commits
            if not changes_charter:
                require_charter(session.connection(), self.charter)
            with scope_names.in_effect(session.connection()), self._transaction(session) as tx:
                tx.has_snapshot = snapshot or self.engine.dialect.name == "sqlite"
                yield tx

    @contextmanager
    def writing_known_rucio(self, otherwise: str, snapshot: bool = True) -> Iterator[RucioTransaction]:
        """Begins the same transaction for an operator's command. Raises ConfigError if Rucio's
        schema is unknown; its text begins with `otherwise`."""
        with self.writing_rucio(snapshot=snapshot) as tx:
            self.require_known(tx, otherwise)
            yield tx

    @contextmanager
    def importing(self) -> Iterator[RucioTransaction]:
        """Begins a transaction on PostgreSQL that writes Rucio's rows as its users do, without the
        write lock. It waits for other imports, and then sees one snapshot. An error rolls it back.
        """
        late.load()
        with self._in_one_moment() as session:
            session.connection().exec_driver_sql(f"{_BEGIN_UNLOCKED}; {_WAIT_FOR_IMPORTS}; {lock_waits.limit()}")
            with self._transaction(session) as tx:
                self.require_known(tx, "nothing was imported")
                yield tx

    @contextmanager
    def previewing(self, otherwise: str) -> Iterator[RucioTransaction]:
        """Begins a transaction that may write rows but no log, and is always rolled back. Only on
        SQLite does it take the write lock. Raises ConfigError as `writing_known_rucio` does."""
        late.load()
        with self._in_one_moment() as session:
            connection = session.connection()
            if connection.dialect.name == "postgresql":
                connection.exec_driver_sql(f"{_BEGIN_UNLOCKED}; {lock_waits.limit()}")
            else:
                begin_writing(connection)
            require_charter(connection, self.charter)
            with scope_names.in_effect(connection), self._transaction(session) as tx:
                self.require_known(tx, otherwise)
                yield tx
            session.rollback()

    @contextmanager
    def reading(self, caches: bool = False) -> Iterator[RucioTransaction]:
        """Begins a transaction that sees one moment of the whole database and delays no writer.
        Nothing that it writes stays. With `caches` it asks no question twice (`query_cache`).
        Raises ConfigError if a query fails because Rucio's schema is unknown."""
        with self._naming_unknown_schema(), reading(self.engine) as connection:
            if caches:
                query_cache.allow(connection)
            session = self._sessions(bind=connection)
            with scope_names.in_effect(connection), session, self._transaction(session) as tx:
                yield tx

    @contextmanager
    def _naming_unknown_schema(self) -> Iterator[None]:
        try:
            yield
        except ProgrammingError:
            with self.quick_read() as tx:
                self.require_known(tx, "this cannot be done now")
            raise

    def require_known(self, tx: Transaction, otherwise: str) -> None:
        """Raises ConfigError if Rucio's schema is unknown; its text begins with `otherwise`."""
        if not self.is_known(tx):
            raise ConfigError(f"{otherwise}: {self.unknown_schema}")

    def is_known(self, tx: Transaction) -> bool:
        """Tells whether this Rucio has the schema that nsync is made for."""
        reason = schema_version.unknown_schema(tx.connection)
        if reason is not None and reason != self.unknown_schema:
            LOG.error("%s", reason)
        self.unknown_schema = reason
        return reason is None

    def takes_suspensions(self, tx: RucioTransaction) -> bool:
        """Tells whether at least suspensions can be published and applied. If nothing else can,
        `tx` is limited to them (R7.7)."""
        tx.only_suspends = not self.is_known(tx)
        return not tx.only_suspends or schema_version.takes_suspensions(tx.connection)

    @contextmanager
    def _in_one_moment(self) -> Iterator[Session]:
        with self.writers.connect() as connection, self._sessions(bind=connection) as session, session.begin():
            yield session

    def _transaction(self, session: Session) -> closing[RucioTransaction]:
        return closing(RucioTransaction(session, self.charter, self.me))
