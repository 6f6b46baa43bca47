"""Lets programs read the shared namespace, follow its changes and publish in it.

Namespace.open("sqlite:///here.db", charter, key)    in a database of its own
Namespace.found("directory", …)                      the same, as the first member of a federation
Namespace.join("directory", invitation, …)           the same, as a later member
Namespace.of_rucio()                                 beside a Rucio, to read
Namespace.of_sidecar(url)                            from another host, to read
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional, TypeVar, Union, overload

from sqlalchemy import URL, Engine
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from nsync.common.clocks import in_thread, wall_ms
from nsync.common.files import with_home
from nsync.common.net import EgressProxy
from nsync.core.catalogue.entries import Conflict, DidEntry, RseEntry
from nsync.core.catalogue.explain import Explanation
from nsync.core.catalogue.opendata import unique_name
from nsync.core.charter.charter import Charter, organisation_of
from nsync.core.namespace import fields
from nsync.core.namespace.fields import JSON_PREFIX
from nsync.core.namespace.keys import Attribute, Did, Key, Rse
from nsync.core.namespace.large_values import large_field
from nsync.core.namespace.ops import Grant
from nsync.errors import ConfigError, NoEffectWarning, RejectedSegment, TransportError
from nsync.library import arguments, clock_guard, duties, guards, limits, reading
from nsync.library.arguments import Name
from nsync.library.changes import ChangeStream
from nsync.library.content import ContentPage, Listing, pages
from nsync.library.database import LibraryDatabase
from nsync.library.publishing import Publication
from nsync.library.reading import DidDetails, FileReplica
from nsync.library.statements import Said, attach, container, dataset, detach, file, grant
from nsync.library.usable_changes import UsableStream
from nsync.records.doi import keys as doi_keys
from nsync.signing import SigningKey, verify
from nsync.store import backlog, feed, migrations, restating, schema
from nsync.store.catalogue import archives, withdrawals
from nsync.store.feed import FeedCursor
from nsync.store.logs import progress
from nsync.store.logs.progress import Progress
from nsync.store.peer_log import PeerLog
from nsync.store.peers import peer_table, running_nodes
from nsync.store.sql import transactions
from nsync.store.sql.stand_alone import open_store
from nsync.store.transaction import Transaction
from nsync.store.usable import RucioRows, Usability

if TYPE_CHECKING:  # these load aiohttp
    from nsync.federation.instance_files import InstanceFiles
    from nsync.library.gossiping import Gossiping
    from nsync.library.joining import Applicant

__all__ = ["Namespace", "attach", "container", "dataset", "detach", "file", "grant"]

PULL_BYTES = 8 << 20
"""How many bytes one step of `pull` copies at most."""

T = TypeVar("T")


class Namespace:
    """Reads the shared namespace from one database, and publishes in it. Any thread may use it. Get
    it from `open`, `found`, `join`, `of_rucio` or `of_sidecar`. `with` or `async with` closes
    it."""

    def __init__(self, log: PeerLog, key: Optional[SigningKey] = None, moment: Optional[Transaction] = None) -> None:
        self.log = log
        """The logs in this database, as peers read and extend them."""
        self._database = LibraryDatabase(log, key, moment)
        self._files: Optional[InstanceFiles] = None
        self._proxy = EgressProxy()
        self._rucio_rows: Optional[RucioRows] = None
        self._opened = ExitStack()

    @classmethod
    def open(cls, url: str, charter: Charter, key: Optional[SigningKey] = None) -> Namespace:
        """Opens a database of its own. Creates the nsync tables if they are missing, and upgrades
        those of an older release.

        `url` is `sqlite:///FILE`, `sqlite://` for memory, or `postgresql+psycopg://…`. `key` is the
        key of the instance that publishes here. Raises ConfigError, also for a key on the
        database of a Rucio that has nsync installed. The database of another federation than
        that of `charter` can only be read.
        """
        if not isinstance(charter, Charter) or not isinstance(key, (SigningKey, type(None))):
            raise TypeError("open() needs a Charter, and to publish a SigningKey, such as SigningKey.load(path)")
        with ExitStack() as stack:
            opened = cls(PeerLog(_engine(url, stack, signs=key is not None), charter, verify), key)
            opened._database.upgrade()
            opened._opened = stack.pop_all()
        return opened

    @classmethod
    def found(
        cls,
        directory: Union[str, Path],
        *,
        name: str,
        url: str,
        scopes: Sequence[str],
        dois: Sequence[str] = (),
        federation: Optional[str] = None,
        database: Optional[str] = None,
        own_tls: bool = True,
        proxy: Optional[str] = None,
    ) -> Namespace:
        """Founds a federation, as the home of the prefixes `scopes` and `dois`. Called again, it
        only opens the database. Others come in by `invite`.

        `federation` is its name, by default "opendata". The other arguments are those of `join`.
        Raises ConfigError.
        """
        from nsync.library import joining

        me = joining.Applicant(name, url, scopes, dois, own_tls)
        return cls._of_member(directory, database, me, proxy, partial(joining.found, federation=federation))

    @classmethod
    def join(
        cls,
        directory: Union[str, Path],
        invitation: str,
        *,
        name: str,
        url: str,
        scopes: Sequence[str],
        dois: Sequence[str] = (),
        database: Optional[str] = None,
        own_tls: bool = True,
        proxy: Optional[str] = None,
        wait: float = math.inf,
    ) -> Namespace:
        """Joins the federation of an invitation, as the home of the prefixes `scopes` and `dois`.
        Called again, it only opens the database; with another `url`, it tells that to the inviter.

        `directory` may begin with `~`. It gets the keys, and the database unless `database` is the
        URL of another one. Peers will call `url`; without `own_tls`, a web server ends TLS there.
        `proxy` is the URL of a web proxy for calls to peers. Raises ConfigError, and TransportError
        if the members have not approved within `wait` seconds, or the inviter does not take the
        request within 30 s. A silent member can add 30 s to that.
        """
        from nsync.library import joining

        enter = joining.joining_by(invitation, wait)
        return cls._of_member(directory, database, joining.Applicant(name, url, scopes, dois, own_tls), proxy, enter)

    @classmethod
    async def join_async(
        cls,
        directory: Union[str, Path],
        invitation: str,
        *,
        name: str,
        url: str,
        scopes: Sequence[str],
        dois: Sequence[str] = (),
        database: Optional[str] = None,
        own_tls: bool = True,
        proxy: Optional[str] = None,
        wait: float = math.inf,
    ) -> Namespace:
        """Does the same as `join` without blocking the caller's event loop. After a cancellation,
        the request stays with the members, and the same call goes on."""
        from nsync.library import joining

        stopped: Future[None] = Future()
        enter = joining.joining_by(invitation, wait, stopped)
        me = joining.Applicant(name, url, scopes, dois, own_tls)
        work = partial(cls._of_member, directory, database, me, proxy, enter)
        return await in_thread(work, stop=partial(stopped.set_result, None), discard=cls.close)

    @classmethod
    def _of_member(
        cls,
        directory: Union[str, Path],
        database: Optional[str],
        me: Applicant,
        proxy: Optional[str],
        enter: Callable[[Engine, InstanceFiles, Applicant, EgressProxy], Charter],
    ) -> Namespace:
        from nsync.library import member_files

        for argument, text in (("name", me.name), ("url", me.url)):
            if not isinstance(text, str):
                raise TypeError(f"{argument}={text!r} is not a string")
        if isinstance(me.scopes, str) or isinstance(me.dois, str):
            raise TypeError("scopes and dois are lists of prefixes, such as ['ska.']")
        files = member_files.files_in(with_home(Path(directory), "nsync.key").resolve())
        with ExitStack() as stack:
            engine = _engine(
                database or URL.create("sqlite", database=str(files.directory / "nsync.db")), stack, signs=True
            )
            with guards.public_errors(engine):
                charter = enter(engine, files, me, EgressProxy(proxy))
            opened = cls(PeerLog(engine, charter, verify), SigningKey.load(files.key))
            opened._database.upgrade()
            opened._database.adopt_documents(organisation_of(me.name))
            opened._files, opened._proxy, opened._opened = files, EgressProxy(proxy), stack.pop_all()
        return opened

    @classmethod
    def of_rucio(cls, live: bool = False) -> Namespace:
        """Opens the namespace beside the Rucio of rucio.cfg, to read one snapshot of it. With
        `live`, each call sees what its node has applied since. Raises ConfigError."""
        from nsync.instance import config
        from nsync.rucio_access.host.engine import get_engine
        from nsync.rucio_access.tables.visibility import RUCIO_ROWS

        settings, engine = config.read_public(), get_engine()
        with guards.public_errors(engine), ExitStack() as stack:
            moment = None if live else Transaction(stack.enter_context(transactions.reading(engine)), settings.charter)
            opened = cls(PeerLog(engine, settings.charter, verify), moment=moment)
            opened._database.rucio_instance = settings.me.name
            opened._rucio_rows = RUCIO_ROWS
            opened.cursor()  # the first read takes the snapshot
            opened._opened = stack.pop_all()
        return opened

    @classmethod
    def of_sidecar(cls, url: str) -> Namespace:
        """Opens the database of a sidecar, to read. Each call sees what its node has applied since.

        `url` begins with `postgresql://`, and its role needs only SELECT. The sidecar must
        have `[nsync] followed = true`. Raises ConfigError, and TransportError.
        """
        with ExitStack() as stack:
            engine = open_store(re.sub("^postgres(ql)?:", "postgresql+psycopg:", url))
            stack.callback(engine.dispose)
            with guards.public_errors(engine), transactions.reading(engine) as connection:
                instance, charter = guards.followed_instance(connection)
            opened = cls(PeerLog(engine, charter, verify))
            opened._database.rucio_instance = instance
            opened._opened = stack.pop_all()
        return opened

    def snapshot(self) -> Namespace:
        """Returns the namespace as it is now, to read. It keeps a transaction open, so close it
        soon. A namespace in memory answers nothing else until then."""
        engine = self.log.engine
        with self._database.guard(writes=False), ExitStack() as stack:
            moment = self._database.transaction_on(stack.enter_context(transactions.reading(engine)))
            opened = Namespace(PeerLog(engine, moment.charter, verify), moment=moment)
            opened._database.rucio_instance = self._database.rucio_instance
            opened._database.reader_instance = self.instance
            opened._rucio_rows = self._rucio_rows
            opened.cursor()  # the first read takes the snapshot
            opened._opened = stack.pop_all()
        return opened

    def close(self) -> None:
        """Ends the gossip and each wait for changes, and closes the database."""
        self._database.notice_fork()
        # A snapshot whose connection is lost cannot be rolled back, and need not be.
        with suppress(SQLAlchemyError), self._opened:
            try:
                if self._database.gossip is not None:
                    self._database.gossip.__exit__(None, None, None)  # its last exchange needs the database
            finally:
                self._database.closed.set()

    def __enter__(self) -> Namespace:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Namespace:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._database.notice_fork()
        try:
            if self._database.gossip is not None:
                await self._database.gossip.__aexit__(None, None, None)
        finally:
            self.close()

    @property
    def instance(self) -> Optional[str]:
        """Returns the name of this instance; None if it was opened without a key."""
        return self._database.instance

    # ---- publish and exchange

    def publish(self, *said: Said, strict: bool = True) -> str:
        """Signs the statements in `said`, and in the lists and streams among them, as one
        changeset. Returns its name. Every instance applies a changeset as a whole, or not at all.

        Each statement sees those before it. It is safe to repeat a call: it lifts no suspension.

        If a statement has no effect, or would wait, it raises NoEffect and publishes nothing. With
        `strict=False` it leaves out the former, signs the latter, and issues a NoEffectWarning.
        What only waits for the home, or at the peers for a wrong stamp, always just warns. Also
        raises ConfigError, RejectedSegment if no peer would accept a statement, and ValueError if
        the call is too large for a changeset.

        Without any statement it signs nothing, and returns "".
        """
        me, key = self._database.signer()
        packed = limits.packed(said, me.name)  # before the lock, since a stream may read the namespace
        if not packed:
            return ""
        if (reason := self._database.why_not_signing(self._proxy)) is not None:
            raise ConfigError(f"nothing is published: {reason}")
        with self._database.writing() as tx:
            me, key = self._database.signer()  # again, by the charter that is in effect now
            publication = Publication(tx, me, wall_ms())
            name = publication.run(packed, key.sign, strict)
            why_peers_wait = clock_guard.why_peers_wait(tx, me)
        self._database.wake_gossip()
        if why_peers_wait is not None:
            reasons = [f"all of it: it waits at the peers, since {why_peers_wait}"]
            warnings.warn(NoEffectWarning(f"{name} is published", reasons, 1, waiting=reasons), stacklevel=2)
        if (told := publication.without_effect).count:
            warnings.warn(told.as_warning(f"{name} is published"), stacklevel=2)
        return name

    def pull(self, other: Namespace) -> int:
        """Copies the segments that `other` has and this database lacks. Returns how many changesets
        were applied.

        Every segment is verified, and none is copied twice. Raises RejectedSegment.
        """
        self._database.lag_watch.announced = other.log.heads()
        applied = self._apply()
        while lacking := self.log.unknown(other.log.heads()):
            self._database.lag_watch.announced = lacking
            have = {author: self.log.locator(author) for author in {head.author for head in lacking}}
            frames = [segment.frame for segment in other.log.segments_after(have, PULL_BYTES)]
            receipt = self.log.receive(frames, "another store")
            if receipt.invalid:
                raise RejectedSegment("; ".join(text for _, text in receipt.invalid))
            applied += (now := self._apply())
            if not receipt.stored and not now:
                break
        return applied

    def _apply(self) -> int:
        return sum(iter(self._database.apply_some, 0))

    def gossip(
        self,
        listen: Optional[str] = None,
        *,
        interval: float = 5.0,
        tls_cert: Union[str, Path, None] = None,
        tls_key: Union[str, Path, None] = None,
    ) -> Gossiping:
        """Returns a context, for `with` or `async with`, in which this serves its peers, exchanges
        with them, and does the duties of a home.

        It listens at its URL in the charter, or at `listen`, "HOST:PORT". New changesets are sent
        at once; about every `interval` seconds it also asks for what it has missed. After `found`
        or `join`, the certificate in the directory is used. Raises ConfigError.
        """
        from nsync.library.gossiping import Gossiping, GossipOptions
        from nsync.transport.http import tls

        me, _ = self._database.signer()
        if not isinstance(interval, (int, float)) or not 0 < interval < math.inf:
            raise ValueError(f"interval={interval!r} is not a positive number of seconds")
        if tls_cert is None and self._files is not None and me.tls:
            tls_cert, tls_key = self._files.directory / "tls.pem", self._files.directory / "tls.key"
        context = tls.listener_context(me, Path(tls_cert) if tls_cert else None, Path(tls_key) if tls_key else None)
        return Gossiping(self._database, GossipOptions(listen, interval, context, self._proxy))

    def invite(self) -> str:
        """Returns an invitation for `join` and `nsync join`, which is valid for seven days. Those
        who use it appear in `proposals`, if this namespace gossips. Raises ConfigError."""
        from nsync.federation import founding

        if self._files is None:
            raise ConfigError(
                "only a namespace of Namespace.found or join can invite; beside a Rucio, run 'nsync invite'"
            )
        me, _ = self._database.signer()
        with self._database.writing() as tx:
            return str(founding.invite(tx.connection, me))

    def proposals(self) -> dict[str, str]:
        """Returns the changes of the charter that wait for approval: for each id, a text with all
        that it changes. An id names one document, so it changes when the charter does."""
        from nsync.library import votes

        with self._database.reading() as tx:
            return votes.open_proposals(tx)

    def approve(self, proposal: str) -> None:
        """Signs one of the `proposals` with the root key. The gossip sends it. A redaction is first
        checked against the logs here. Raises ConfigError."""
        from nsync.library import votes

        if self._files is None:
            raise ConfigError(
                "only a namespace of Namespace.found or join can approve; beside a Rucio, run 'nsync approve'"
            )
        me, _ = self._database.signer()
        self._database.require_original(self._proxy)
        with self._database.writing() as tx:
            votes.approve(tx, self._files, me.name, proposal)
        self._database.wake_gossip()

    def rotate_key(self, **gossip: Any) -> None:
        """Replaces the key of a member, as is needed after a restore. All that the old
        one has signed stays valid, so every peer is asked first, by `self.gossip(**gossip)`.

        If a wrong clock has stamped a change far ahead, the new key states it and all later ones
        again, so that the peers need not wait. For that, no peer has to answer.

        Raises TransportError if a peer does not answer, and ConfigError, also during a gossip.
        """
        from nsync.library import key_rotation, member_files
        from nsync.transport import clone_check

        if self._files is None or self._database.gossip is not None:
            raise ConfigError(
                "only a namespace of Namespace.found or join can rotate its key, and not while it gossips"
            )
        try:
            errors = self._ask_peers(gossip)
        except ConfigError:
            if (me := self._database.with_revoked_key()) is None:
                raise
            # The backup is older than a rotation. Its key is lost, unless this is a copy.
            clone_check.require_original(self.log.engine, me.keys[-1].key, self._proxy)
            with self._database.writing() as tx:
                key_rotation.add_key(tx, self._files, me)
            self.log.charter, self._database.key = tx.charter, member_files.newest_key(tx.charter, self._files)
            self._database.clone_check = None
            errors = self._ask_peers(gossip)
        if (reason := self._database.clock_problem) is not None:
            raise ConfigError(f"the key was not rotated: {reason}")
        with self._database.writing() as tx:
            me, _ = self._database.signer()
            if (way := restating.plan(tx, me, wall_ms())) is not None:
                key_rotation.go_back(tx, self._files, me, way)
            elif errors:
                raise TransportError(
                    f"the key was not rotated, since a peer may have more that it signed: {'; '.join(errors)}"
                )
            else:
                key_rotation.list_new_key(tx, self._files, me)
        self.log.charter, self._database.key = tx.charter, member_files.newest_key(tx.charter, self._files)

    def _ask_peers(self, gossip: Mapping[str, Any]) -> list[str]:
        self._database.require_original(self._proxy)
        with self.gossip(**gossip) as running:
            errors = [report.error for report in running.sync() if report.error]
        self._database.signer()  # they may have told that the key is revoked
        return errors

    def problems(self) -> list[str]:
        """Returns what this instance must correct, by its logs and by what its peers have reported
        last."""
        with self._database.reading() as tx:
            return duties.problems(self._database, tx)

    # ---- follow changes

    def changes(self, since: Optional[str] = None, wait: float = 0) -> ChangeStream:
        """Yields each change after the cursor `since`, and ends when none has come for `wait`
        seconds. Without a cursor, the first change has all that is shown.

        Use it with `for` or `async for`. It also waits that long for a database that fails, and
        then raises TransportError.
        """
        self._check_wait(wait)
        with self._database.guard(writes=False):
            return ChangeStream(self._database, None if since is None else FeedCursor.read(since), wait)

    def usable_changes(
        self, since: Optional[str] = None, wait: float = 0, *, with_content: bool = True
    ) -> ChangeStream:
        """Does the same as `changes`, but a DID comes with its entry only if it is `usable`, and
        otherwise with None. It comes again when that may have changed, also through an ancestor,
        its content, or the end of catching up.

        While a restored database has less than it had at `since`, it counts as failing.
        """
        self._check_wait(wait)
        with self._database.guard(writes=False):
            return UsableStream(self._database, since, wait, self._rucio_rows, with_content)

    def _check_wait(self, wait: float) -> None:
        if isinstance(wait, bool) or not isinstance(wait, (int, float)) or not wait >= 0:
            raise ValueError(f"wait={wait!r} is not a number of seconds; math.inf waits until the namespace is closed")
        if wait and self._database.moment is not None:
            raise ValueError("wait: a snapshot never changes; open it with Namespace.of_rucio(live=True)")

    def cursor(self) -> str:
        """Returns the cursor after all changes so far."""
        with self._database.reading() as tx:
            return str(feed.newest(tx.connection))

    # ---- read

    def usable(self, dids: Iterable[Name], *, with_content: bool = True) -> set[Did]:
        """Returns those of `dids` that may be copied or passed on now, as mirrors decide it.

        Such a DID is PUBLIC, or inherits that by the will of its home and through nothing
        SUSPENDED. What has arrived during catching up does not count yet. The same must hold for
        each collection in it, and for each file of another home, and no file in it may be
        SUSPENDED. To list a record without copying it, give `with_content=False`.
        """
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            return Usability(tx, self._rucio_rows).usable(asked, with_content)

    def __getitem__(self, did: Name) -> DidEntry:
        """Returns what the namespace shows of a DID. Raises KeyError if it shows nothing."""
        with self._database.reading() as tx:
            return _shown(tx, did)[1]

    @overload
    def get(self, did: Name) -> Optional[DidEntry]: ...

    @overload
    def get(self, did: Name, default: T) -> Union[DidEntry, T]: ...

    def get(self, did: Name, default: Optional[T] = None) -> Union[DidEntry, T, None]:
        """Returns the `DidEntry` of a DID, or `default` if the namespace does not show it."""
        ((_, entry),) = reading.entries(self._database.read, [[arguments.did(did)]])
        return default if entry is None else entry

    def __contains__(self, did: Name) -> bool:
        return self.get(did) is not None

    def __iter__(self) -> Iterator[Did]:
        return chain.from_iterable(reading.names(self._database.read, None, "*", arguments.did_types("all")))

    def dids(
        self,
        scope: Optional[str] = None,
        opendata: Optional[str] = None,
        name: str = "*",
        did_type: str = "",
        after: Optional[Name] = None,
    ) -> Iterator[tuple[Did, DidEntry]]:
        """Reads the DIDs of one scope or of all scopes, each with its entry, sorted by scope and
        name.

        In `name`, `*` stands for any text. `did_type` is "file", "dataset", "container",
        "collection" or "all". `opendata` is the state "PUBLIC" or "SUSPENDED". With `after`, the
        list begins after that DID.
        """
        types, name = arguments.did_types(did_type), arguments.text(name, "name")
        scope = None if scope is None else arguments.scope_name(scope)
        state = None if opendata is None else arguments.choice(opendata, "opendata", (fields.PUBLIC, fields.SUSPENDED))
        start = None if after is None else arguments.did(after, "after")
        names = reading.names(self._database.read, scope, name, types, state, start)
        found = reading.shown(self._database.read, names)
        return (
            (did, entry) for did, entry in found if entry.identity.type in types and state in (None, entry.opendata)
        )

    def content(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads what is directly in a collection or an archive. Raises KeyError."""
        return chain.from_iterable(self._pages(did, files=False))

    def files(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads each file in a collection once, at any depth; of a file, itself. Raises
        KeyError."""
        return chain.from_iterable(self._pages(did, files=True))

    def _pages(self, did: Name, files: bool) -> Iterator[ContentPage]:
        with self._database.reading() as tx:
            root, entry = _shown(tx, did)
            if files and entry.identity.type == fields.FILE:
                return iter([[(root, entry)]])
            listing = Listing(tx.catalogue, root, files)
            return pages(self._database, listing, listing.next_page(tx.catalogue))

    def parents(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads the collections and archives that hold a DID directly. Raises KeyError."""
        with self._database.reading() as tx:
            child, _ = _shown(tx, did)
            found = sorted(reading.parents(tx.catalogue, [child]))
        return reading.shown(self._database.read, [found])

    def replicas(self, did: Name) -> Iterator[FileReplica]:
        """Reads the replicas of all `files` of a DID, in any state. Raises KeyError."""
        found = self._pages(did, files=True)
        return (replica for page in found for replica in self._replicas([name for name, _ in page]))

    def _replicas(self, files: Sequence[Did]) -> list[FileReplica]:
        with self._database.reading() as tx:
            return reading.replicas(tx.catalogue, files)

    def details(self, dids: Iterable[Name]) -> dict[Did, DidDetails]:
        """Returns the entry, parents and replicas of many DIDs, with a few queries. A DID that is
        not shown is left out."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            return reading.details(tx.catalogue, asked)

    def withdrawn(self, dids: Iterable[Name]) -> set[Did]:
        """Returns those of `dids` that their home has withdrawn, alone or with their collection."""
        return set(self.withdrawn_with(dids))

    def withdrawn_with(self, dids: Iterable[Name]) -> dict[Did, Did]:
        """Returns the same DIDs as `withdrawn`, each with the DID that its withdrawal names."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            return {did: withdrawal.did for did, withdrawal in withdrawals.covering(tx.catalogue, asked).items()}

    def archives_of(self, dids: Iterable[Name]) -> dict[Did, set[Did]]:
        """Returns those of `dids` that are or were in archives, each with these at any depth. A
        copy of such an archive has the bytes even of a withdrawn file."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            return archives.ever_around(tx.catalogue, asked)

    def urls(self, did: Name) -> list[str]:
        """Returns the addresses at which a file can be read from disk now, as curl and ROOT take
        them. Raises KeyError."""
        with self._database.reading() as tx:
            wanted, entry = _shown(tx, did)
            if entry.identity.type != fields.FILE:
                raise ValueError(f"did={str(wanted)!r} is not a file; ask for each of its files()")
            return reading.urls(tx.catalogue, wanted)

    def rses(self) -> dict[Rse, RseEntry]:
        """Returns the RSEs that the instances share."""
        with self._database.reading() as tx:
            return reading.rses(tx.catalogue)

    def home(self, scope: str) -> Optional[str]:
        """Returns the name of the organisation that owns a scope; None if no member does."""
        with self._database.reading() as tx:
            organisation = tx.charter.home(arguments.scope_name(scope))
        return None if organisation is None else organisation.name

    def scopes(self) -> list[str]:
        """Returns the scopes that have a DID."""
        with self._database.reading() as tx:
            return list(tx.catalogue.names.scopes(schema.did.c.type.is_not(None)))

    def grants(self) -> list[Grant]:
        """Returns the grants of all homes that are not revoked."""
        with self._database.reading() as tx:
            given = (given for instance in tx.charter.instances for given in tx.catalogue.rulings.grants_to(instance))
            return sorted({recorded.grant for recorded in given if not recorded.revocations}, key=str)

    def by_doi(self, doi: str) -> Did:
        """Returns the DID that has a DOI, which may be written as a URL. Raises KeyError."""
        exact, *without_full_stop = doi_keys(arguments.text(doi, "doi"))
        try:
            return self._by_name(fields.DOI, exact)
        except KeyError:
            if not without_full_stop:
                raise
            return self._by_name(fields.DOI, without_full_stop[0])

    def by_record_id(self, record_id: int) -> Did:
        """Returns the DID that has this number in the open-data portal. Raises KeyError."""
        return self._by_name(fields.RECORD, arguments.number(record_id, "record_id"))

    def _by_name(self, field: str, value: Union[str, int]) -> Did:
        wanted = unique_name(field, value)
        with self._database.reading() as tx:
            claimants = list(tx.catalogue.claimants([wanted]))
        for did, entry in reading.shown(self._database.read, [claimants]):
            if (shown := getattr(entry, field)) is not None and unique_name(field, shown) == wanted:
                return did
        raise KeyError(f"the namespace shows no DID with the {field} {value}")

    def in_rucio(self, did: Name) -> Optional[Did]:
        """Returns the name that a shown DID has in this Rucio, which may give its scope another
        one. Returns None if it is not shown, parked or hidden here. Raises ConfigError without a
        Rucio."""
        if self._database.rucio_instance is None:
            raise ConfigError("only a namespace of Namespace.of_rucio has a Rucio")
        with self._database.reading() as tx:
            return reading.in_rucio(tx.catalogue, arguments.did(did))

    def explain(self, did: Name, field: Optional[str] = None) -> Explanation:
        """Explains why the namespace shows what it shows of a DID, or of one of its fields or
        metadata keys."""
        wanted = arguments.did(did)
        with self._database.reading() as tx:
            found = tx.catalogue.explain(wanted if field is None else Attribute(wanted, field))
            if field is None or found.lines:
                return found
            for stated_as in (JSON_PREFIX + field, large_field(field), large_field(JSON_PREFIX + field)):
                as_json_key = tx.catalogue.explain(Attribute(wanted, stated_as))
                if as_json_key.lines:
                    return as_json_key
            return found

    def conflicts(self) -> list[tuple[Key, Conflict]]:
        """Returns the statements that a rule has overruled, each with what resolves the
        conflict."""
        with self._database.reading() as tx:
            return progress.conflicts(tx.connection)

    def progress(self) -> Progress:
        """Returns how much this database has of all that this instance and its peers have."""
        with self._database.reading() as tx:
            theirs = progress.believed_heads(peer_table.load(tx.connection), self.log.charter)
            return progress.progress(tx.connection, tx.branches, theirs)

    def applied_ops(self) -> dict[str, int]:
        """Returns how many ops of each log are applied, by the log's id. A number falls only if the
        database is restored, so a program that remembers them can tell that it shows the past."""
        with self._database.reading() as tx:
            return {author.hex(): seq for author, seq in backlog.applied_seqs(tx.catalogue.branches).items()}

    def is_catching_up(self) -> bool:
        """Tells whether this database is working through a backlog. It may then show data that
        their home has taken back since. `usable` allows for that."""
        with self._database.reading() as tx:
            return bool(backlog.load(tx.connection).lagging(tx.catalogue.branches))

    def has_running_node(self) -> bool:
        """Tells whether a node keeps this database up to date, as at a sidecar. One on another
        host counts until it has been silent for a minute."""
        with self._database.reading() as tx:
            return running_nodes.any_works(tx.connection, wall_ms())


def _engine(url: Union[str, URL], stack: ExitStack, signs: bool) -> Engine:
    """Opens a database without a Rucio until the end of `stack`, with current tables."""
    engine = open_store(url)
    stack.callback(engine.dispose)
    try:
        if signs:
            with engine.connect() as connection:
                guards.refuse_bridge(connection, in_any_schema=migrations.current(connection) is None)
        migrations.upgrade_stand_alone(engine)
    except DBAPIError as error:
        raise ConfigError(
            f"the nsync tables in {engine.url} cannot be made or upgraded: {error.orig}; nothing was changed."
            " Open the database once with the right to create tables"
        ) from error
    return engine


def _shown(tx: Transaction, name: Name) -> tuple[Did, DidEntry]:
    did = arguments.did(name)
    entry = tx.catalogue.entries([did]).get(did)
    if not isinstance(entry, DidEntry):
        raise KeyError(f"the namespace shows no {did}")
    return did, entry
