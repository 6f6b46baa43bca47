"""Lets programs read the shared namespace, follow its changes and publish in it.

Namespace.open("sqlite:///here.db", charter, key)    in a database of its own
Namespace.found("directory", …)                      the same, as the first member of a federation
Namespace.join("directory", invitation, …)           the same, as a later member
Namespace.of_rucio()                                 beside a Rucio, to read
Namespace.of_sidecar(url)                            from another host, to read
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional, TypeVar, Union, overload

from nsync.common.clocks import in_thread, wall_ms
from nsync.core.catalogue.entries import DidEntry, RseEntry
from nsync.core.charter.charter import Charter, Organisation
from nsync.core.namespace import fields
from nsync.core.namespace.names import Did, Key, Rse, public_did, public_key
from nsync.core.namespace.ops import Grant
from nsync.errors import ConfigError
from nsync.library import (
    arguments,
    changes,
    content,
    duties,
    identifiers,
    opening,
    publishing,
    pulling,
    reading,
    usable_changes,
)
from nsync.library.arguments import Name
from nsync.library.changes import ChangeStream
from nsync.library.conflicts import Conflict, Explanation, public_explanation, with_values
from nsync.library.database import LibraryDatabase
from nsync.library.reading import DidDetails, FileReplica, with_public_dids
from nsync.library.statements import Said, attach, container, dataset, detach, file, grant
from nsync.signing import SigningKey
from nsync.store import backlog, feed
from nsync.store.catalogue import archives, withdrawals
from nsync.store.logs import progress
from nsync.store.logs.progress import Progress
from nsync.store.peer_log import PeerLog
from nsync.store.peers import peer_table, running_nodes
from nsync.store.transaction import Transaction
from nsync.store.usable import Usability

if TYPE_CHECKING:  # it loads aiohttp, as do the other modules that the methods import
    from nsync.library.gossiping import Gossiping

__all__ = ["Namespace", "attach", "container", "dataset", "detach", "file", "grant"]

T = TypeVar("T")


class Namespace:
    """Reads the shared namespace from one database, and publishes in it. Any thread may use it. Get
    it from `open`, `found`, `join`, `of_rucio` or `of_sidecar`. `with` or `async with` closes
    it."""

    def __init__(self, log: PeerLog, key: Optional[SigningKey] = None, moment: Optional[Transaction] = None) -> None:
        self.log = log
        """The logs in this database, as peers read and extend them."""
        self._database = LibraryDatabase(log, key, moment)

    @classmethod
    def _on(cls, database: LibraryDatabase) -> Namespace:
        """Returns the namespace of a database that is open already."""
        namespace = cls(database.log)  # by the constructor, which a subclass may extend
        namespace._database = database
        database.guard_log()
        return namespace

    @classmethod
    def open(cls, url: str, charter: Charter, key: Optional[SigningKey] = None) -> Namespace:
        """Opens a database of its own. Creates the nsync tables if they are missing, and upgrades
        those of an older release.

        `url` is `sqlite:///FILE`, `sqlite://` for memory, or `postgresql+psycopg://…`. `key` is the
        key of the instance that publishes here. Raises ConfigError, also for a key on the
        database of a Rucio that has nsync installed. The database of another federation than
        that of `charter` can only be read.
        """
        return cls._on(opening.stand_alone(url, charter, key))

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
        enter = partial(joining.found, federation=federation)
        return cls._on(joining.open_member(directory, database, me, proxy, enter))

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

        me = joining.Applicant(name, url, scopes, dois, own_tls)
        enter = joining.joining_by(invitation, wait)
        return cls._on(joining.open_member(directory, database, me, proxy, enter))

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

        me = joining.Applicant(name, url, scopes, dois, own_tls)
        stopped: Future[None] = Future()
        enter = joining.joining_by(invitation, wait, stopped)
        work = partial(joining.open_member, directory, database, me, proxy, enter)
        return cls._on(await in_thread(work, stop=partial(stopped.set_result, None), discard=LibraryDatabase.close))

    @classmethod
    def of_rucio(cls, live: bool = False) -> Namespace:
        """Opens the namespace beside the Rucio of rucio.cfg, to read one snapshot of it. With
        `live`, each call sees what its node has applied since. Raises ConfigError."""
        from nsync.instance import config  # these load Rucio, which the library itself does not need
        from nsync.rucio_access.host.engine import get_engine
        from nsync.rucio_access.tables.visibility import RUCIO_ROWS

        settings = config.read_public()
        return cls._on(opening.of_rucio(get_engine(), settings.charter, settings.me.name, RUCIO_ROWS, live))

    @classmethod
    def of_sidecar(cls, url: str) -> Namespace:
        """Opens the database of a sidecar, to read. Each call sees what its node has applied since.

        `url` begins with `postgresql://`, and its role needs only SELECT. The sidecar must
        have `[nsync] followed = true`. Raises ConfigError, and TransportError.
        """
        return cls._on(opening.of_sidecar(url))

    def snapshot(self) -> Namespace:
        """Returns the namespace as it is now, to read. It keeps a transaction open, so close it
        soon. A namespace in memory answers nothing else until then."""
        return Namespace._on(opening.snapshot_of(self._database))

    def close(self) -> None:
        """Ends the gossip and each wait for changes, and closes the database."""
        self._database.close()

    def __repr__(self) -> str:
        state = ", closed" if self._database.process.closed.is_set() else ""
        database = self.log.engine.url.set(query={})  # a URL hides its password, but not one in its query
        return f"<Namespace of {self.log.charter.name!r}, instance={self.instance!r}, database='{database}'{state}>"

    def __enter__(self) -> Namespace:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Namespace:
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._database.end_gossip_async()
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
        What only waits for the home, or at the peers for a wrong timestamp, always just warns. Also
        raises ConfigError, RejectedSegment if no peer would accept a statement, and ValueError if
        the call is too large for a changeset.

        Without any statement it signs nothing, and returns "".
        """
        return publishing.publish(self._database, said, strict)

    def pull(self, other: Namespace) -> int:
        """Copies the segments that `other` has and this database lacks. Returns how many changesets
        were applied.

        Every segment is verified, and none is copied twice. Raises RejectedSegment.
        """
        return pulling.pull(self._database, other.log)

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
        from nsync.library import gossiping

        return gossiping.prepare(self._database, listen, interval, tls_cert, tls_key)

    def invite(self) -> str:
        """Returns an invitation for `join` and `nsync join`, which is valid for seven days. Those
        who use it appear in `proposals`, if this namespace gossips. Raises ConfigError."""
        from nsync.library import votes

        return votes.invite(self._database)

    def proposals(self) -> dict[str, str]:
        """Returns the changes of the charter that wait for approval: for each id, a text with all
        that it changes. An id names one proposed charter or manifest, so it changes when the
        charter does."""
        from nsync.library import votes

        with self._database.reading() as tx:
            return votes.open_proposals(tx)

    def approve(self, proposal: str) -> None:
        """Signs one of the `proposals` with the root key. The gossip sends it. A redaction is first
        checked against the logs here. Raises ConfigError."""
        from nsync.library import votes

        votes.approve(self._database, proposal)

    def rotate_key(self, **gossip: Any) -> None:
        """Replaces the key of a member, as is needed after a restore. All that the old
        one has signed stays valid, so every peer is asked first, by `self.gossip(**gossip)`.

        If a wrong clock has dated a change far ahead, the new key signs it and all later ones
        again, so that the peers need not wait. For that, no peer has to answer.

        Raises TransportError if a peer does not answer, and ConfigError, also during a gossip.
        """
        from nsync.library import key_rotation

        key_rotation.rotate(self._database, partial(self.gossip, **gossip))

    def problems(self) -> list[str]:
        """Returns what this instance must correct, by its logs and by what its peers have reported
        last."""
        with self._database.reading() as tx:
            return duties.problems(self._database, tx)

    # ---- follow changes

    def changes(self, since: Optional[str] = None, wait: float = 0) -> ChangeStream:
        """Yields each change after the cursor `since`, and ends when none has come for `wait`
        seconds. Without a cursor, the first change has all that is in the catalogue.

        Use it with `for` or `async for`. It also waits that long for a database that fails, and
        then raises TransportError.
        """
        return changes.stream(self._database, since, wait)

    def usable_changes(
        self, since: Optional[str] = None, wait: float = 0, *, with_content: bool = True
    ) -> ChangeStream:
        """Does the same as `changes`, but a DID comes with its entry only if it is `usable`, and
        otherwise with None. It comes again when that may have changed, also through an ancestor,
        its content, or the end of catching up.

        A restored database counts as failing while it has less than it had at `since`, or would
        offer everything. Until it has caught up, only DIDs with None come; the others come later.
        """
        return usable_changes.stream(self._database, since, wait, with_content)

    def cursor(self) -> str:
        """Returns the cursor after all changes so far."""
        with self._database.reading() as tx:
            return str(feed.newest(tx.connection))

    # ---- read

    def usable(self, dids: Iterable[Name], *, with_content: bool = True) -> set[Did]:
        """Returns those of `dids` that may be copied or passed on now, as mirrors decide it.

        Such a DID is PUBLIC itself, or inherits that with the consent of its home and through
        nothing SUSPENDED. What has arrived during catching up does not count yet. The same must
        hold for each collection in it, and for each file of another home, and no file in it may be
        SUSPENDED. To list a record without copying it, give `with_content=False`.

        Raises TransportError until a restored database has caught up.
        """
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            self._database.require_not_restored(tx)
            return set(map(public_did, Usability(tx, self._database.rucio_rows).usable(asked, with_content)))

    def __getitem__(self, did: Name) -> DidEntry:
        """Returns what the namespace shows of a DID. Raises KeyError if it shows nothing."""
        with self._database.reading() as tx:
            return reading.require_shown(tx.catalogue, did)[1]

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
        pages = reading.names(self._database.read, None, "*", arguments.did_types("all"))
        return map(public_did, chain.from_iterable(pages))

    def keys(self) -> Iterator[Did]:
        """Reads all DIDs, as iteration does."""
        return iter(self)

    def items(self) -> Iterator[tuple[Did, DidEntry]]:
        """Reads all DIDs, each with its entry, as `dids` does without arguments."""
        return self.dids()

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
        return with_public_dids(reading.matching(self._database.read, scope, name, types, state, start))

    def content(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads what is directly in a collection or an archive. Raises KeyError."""
        return with_public_dids(chain.from_iterable(content.pages(self._database, did, files=False)))

    def files(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads each file in a collection once, at any depth; of a file, itself. Raises
        KeyError."""
        return with_public_dids(chain.from_iterable(content.pages(self._database, did, files=True)))

    def parents(self, did: Name) -> Iterator[tuple[Did, DidEntry]]:
        """Reads the collections and archives that contain a DID directly. Raises KeyError."""
        with self._database.reading() as tx:
            child, _ = reading.require_shown(tx.catalogue, did)
            found = sorted(reading.parents(tx.catalogue, [child]))
        return with_public_dids(reading.shown(self._database.read, [found]))

    def replicas(self, did: Name) -> Iterator[FileReplica]:
        """Reads the replicas of all `files` of a DID, in any state. Raises KeyError."""
        return content.replicas(self._database, did)

    def details(self, dids: Iterable[Name]) -> dict[Did, DidDetails]:
        """Returns the entry, parents and replicas of many DIDs, with a few queries. A DID that is
        not in the catalogue is left out."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            return dict(with_public_dids(reading.details(tx.catalogue, asked).items()))

    def withdrawn(self, dids: Iterable[Name]) -> set[Did]:
        """Returns those of `dids` that their home has withdrawn, alone or with their collection."""
        return set(self.withdrawn_with(dids))

    def withdrawn_with(self, dids: Iterable[Name]) -> dict[Did, Did]:
        """Returns the same DIDs as `withdrawn`, each with the DID that its withdrawal names."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            covering = withdrawals.covering(tx.catalogue, asked)
        return {public_did(did): public_did(withdrawal.did) for did, withdrawal in covering.items()}

    def archives_of(self, dids: Iterable[Name]) -> dict[Did, set[Did]]:
        """Returns those of `dids` that are or were in archives, each with these at any depth. A
        copy of such an archive has the bytes even of a withdrawn file."""
        asked = arguments.dids(dids)
        with self._database.reading() as tx:
            found = archives.ever_around(tx.catalogue, asked)
        return {public_did(did): set(map(public_did, around)) for did, around in found.items()}

    def urls(self, did: Name) -> list[str]:
        """Returns the addresses at which a file can be read from disk now, as curl and ROOT take
        them. Raises KeyError."""
        with self._database.reading() as tx:
            wanted, entry = reading.require_shown(tx.catalogue, did)
            if entry.identity.type != fields.FILE:
                raise ValueError(f"did={str(wanted)!r} is not a file; ask for each of its files()")
            return reading.urls(tx.catalogue, wanted)

    def rses(self) -> dict[Rse, RseEntry]:
        """Returns the RSEs that the instances share."""
        with self._database.reading() as tx:
            return {public_key(rse): entry for rse, entry in reading.rses(tx.catalogue).items()}

    def members(self) -> dict[str, Organisation]:
        """Returns the members of the federation by their names, without those that have left."""
        with self._database.reading() as tx:
            return {member.name: member for member in tx.charter.organisations if not member.has_left}

    def home(self, scope: str) -> Optional[str]:
        """Returns the name of the organisation that owns a scope; None if no member does."""
        with self._database.reading() as tx:
            organisation = tx.charter.home(arguments.scope_name(scope))
        return None if organisation is None else organisation.name

    def scopes(self) -> list[str]:
        """Returns the scopes that have a DID."""
        with self._database.reading() as tx:
            return reading.scopes(tx.catalogue)

    def grants(self) -> list[Grant]:
        """Returns the grants of all homes that are not revoked."""
        with self._database.reading() as tx:
            return reading.grants(tx)

    def by_doi(self, doi: str) -> Did:
        """Returns the DID that has a DOI, which may be written as a URL. Raises KeyError."""
        return public_did(identifiers.by_doi(self._database.read, arguments.text(doi, "doi")))

    def by_record_id(self, record_id: int) -> Did:
        """Returns the DID that has this number in the open-data portal. Raises KeyError."""
        return public_did(identifiers.by_record_id(self._database.read, arguments.number(record_id, "record_id")))

    def in_rucio(self, did: Name) -> Optional[Did]:
        """Returns the name that a shared DID has in this Rucio, which may give its scope another
        one. Returns None if it is not in the catalogue, or is parked or hidden here. Raises
        ConfigError without a Rucio."""
        if self._database.rucio_instance is None:
            raise ConfigError("only a namespace of Namespace.of_rucio has a Rucio")
        with self._database.reading() as tx:
            local = reading.in_rucio(tx.catalogue, arguments.did(did))
        return None if local is None else public_did(local)

    def explain(self, did: Name, field: Optional[str] = None) -> Explanation:
        """Explains why the namespace shows what it shows of a DID, or of one of its fields or
        metadata keys."""
        wanted = arguments.did(did)
        with self._database.reading() as tx:
            return public_explanation(tx.catalogue, reading.explain(tx.catalogue, wanted, field))

    def conflicts(self) -> list[tuple[Key, Conflict]]:
        """Returns the statements that a rule has overruled, each with what resolves the
        conflict."""
        with self._database.reading() as tx:
            return with_values(tx.catalogue, progress.conflicts(tx.connection))

    def progress(self) -> Progress:
        """Returns how much this database has of all that this instance and its peers have."""
        with self._database.reading() as tx:
            theirs = progress.believed_heads(peer_table.load(tx.connection), self.log.charter)
            return progress.progress(tx.connection, tx.branches, theirs)

    def applied_ops(self) -> dict[str, int]:
        """Returns how many entries of each log are applied, by the log's id. A number falls only if
        the database is restored, so a program that remembers them can tell that it shows the
        past."""
        with self._database.reading() as tx:
            return {author.hex(): seq for author, seq in backlog.applied_seqs(tx.catalogue.branches).items()}

    def is_catching_up(self) -> bool:
        """Tells whether this database is working through a backlog, or has yet to after a restore.
        It may then show data that their home has taken back since. `usable` allows for that."""
        with self._database.reading() as tx:
            return bool(backlog.load(tx.connection).lagging(tx.catalogue.branches)) or self._database.is_restored(tx)

    def has_running_node(self) -> bool:
        """Tells whether a node keeps this database up to date, as at a sidecar. One on another
        host counts until it has been silent for a minute."""
        with self._database.reading() as tx:
            return running_nodes.any_works(tx.connection, wall_ms())
