"""Writes catalogue entries into Rucio's rows, in the transaction that also changes the log and the
catalogue (R7.3).

It compares the entries of the facts that changed (`Catalogue.changes`) with the rows, and writes
the differences. It goes in foreign-key order and part by part, so a changeset of a million files
needs no more memory than one part. A second run writes nothing, so whatever waits can simply be
tried again.

All facts of a call appear together or not at all. They are written within a savepoint. At the first
fact that does not fit, the writing ends, and the other parts are only searched for more reasons.
Then all is undone and parked (R7.6). If the operator accepted a batch partially, its facts wait
alone (`parked.waiting_alone`). The others are then written without them, and without what depends
on them by key.

Attachments that left the namespace are detached. `removals` decides what else goes and what stays
(R5.7).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Any, Optional, TypeVar

from rucio.common.exception import RucioException
from rucio.core.message import add_message
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.catalogue.readings import close_key, open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Replica, Rse, ends_of, key_bytes
from nsync.failpoints import failpoint
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.materialise.checks import EntryChecks, is_home
from nsync.rucio_bridge.materialise.collections import CollectionWriter
from nsync.rucio_bridge.materialise.inserts import Inserts
from nsync.rucio_bridge.materialise.prerequisites import Prerequisites
from nsync.rucio_bridge.materialise.removals import Removal
from nsync.rucio_bridge.materialise.sheet_rows import SheetRows
from nsync.rucio_bridge.materialise.staging import Stage
from nsync.rucio_bridge.tables import archives, metadata, opendata
from nsync.rucio_bridge.tables.rows import matches
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.transactions import StaleSnapshot, is_key_violation

LOG = logging.getLogger(__name__)

REASONS_MAX = 1000
"""How many facts of one call get a reason of their own. The others wait with them."""
ALONE_MAX = 100_000
"""How many facts of one call can wait alone. If more do not fit, nothing is written. Each takes
some 500 bytes of memory."""

FACTS = (fields.SCOPE, fields.RSE, fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
"""The lists of changes in the order in which they are written: what others refer to comes first."""
COLLECTIONS, OPENED, GONE = 20, 21, 22
"""Lists of work that waits until all parts were read: collections to close or reopen, open data to
write, DIDs to delete."""

T = TypeVar("T", bound=Fact)


class _Refused(Exception):
    """Says that a fact does not fit, so that all that was written is undone."""


class Materialise:
    """Writes entries within one transaction."""

    def __init__(
        self, tx: RucioTransaction, is_new: bool = False, sees_all: bool = True, is_captured: bool = False
    ) -> None:
        """Prepares to write within `tx`.

        - `is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
          match them
        - `sees_all`: this transaction sees all that is committed, so a row in the way is a reason
          to park
        - `is_captured`: the changes were just read from the rows here, so no row comes back or goes
        """
        self.tx = tx
        self.session, self.catalogue, self.rows, self.charter = tx.session, tx.catalogue, tx.rows, tx.charter
        self.instance = tx.me.name
        self.is_new = is_new
        self.sees_all = sees_all
        self.is_captured = is_captured
        self.checks = EntryChecks(tx)
        self.prerequisites = Prerequisites(tx)
        self._batch, self._now_ms = "", 0
        self._has_parked = False
        self._alone: dict[Fact, str] = {}
        """The facts that wait alone, with their reasons."""
        self._waiting_only: set[Fact] = set()
        """The facts that would fit, but wait for another one."""
        self._absent: set[Fact] = set()
        """The waiting facts that have no row here. What depends on them can have none either."""
        self._begin()

    def _begin(self) -> None:
        """Prepares each try, since all that the last one staged was undone."""
        stage = Stage(self.session)
        self.inserts = Inserts(self.session, stage, self.is_new)
        self.sheet_rows = SheetRows(self.tx, self.inserts, self.checks, self.prerequisites)
        self.collections = CollectionWriter(self.session, stage)
        self.removal = Removal(self.tx, stage)
        self.rows.forget_rses()
        self.catalogue.changes.forget(COLLECTIONS, OPENED, GONE)
        self._reasons: dict[Fact, str] = {}
        self._missing: set[Fact] = set()
        self._has_kept = False
        self._new_count, self._new_reasons = 0, set[str]()

    def run(self, batch: str, now_ms: int) -> bool:
        """Writes what changed (`Catalogue.changes`), or parks it. Tells whether all of it is
        written. Raises StaleSnapshot."""
        self._batch, self._now_ms = batch, now_ms
        self._has_parked = parked.has_any(self.session)
        if self._has_parked:
            self._join_batches()
        while not self._try():
            self._begin()
        if self._new_count:
            LOG.warning(
                "parked %d facts of changeset %s: %s", self._new_count, batch, "; ".join(sorted(self._new_reasons)[:3])
            )
        self.catalogue.changes.clear()
        return not self._reasons and not self._has_kept and not self._alone

    def _try(self) -> bool:
        """Writes or parks everything except what waits alone. Returns False if more of it may wait
        alone than was known."""
        try:
            with self.session.begin_nested():
                self._write()
                if self._reasons:
                    raise _Refused
                self._announce()
        except _Refused:
            if self._take_sheets_apart() or self._leave_out():
                return False
            self._park_all()
        except (DBAPIError, OverflowError, RucioException) as error:
            if not _is_about_the_rows(error):
                raise
            if self._take_sheets_apart():
                return False
            # Only the first line: the others hold values, such as the time.
            why = str(error.orig if isinstance(error, DBAPIError) else error).partition("\n")[0]
            if not self.sees_all and is_key_violation(error):
                raise StaleSnapshot(
                    f"changeset {self._batch} met rows that were committed since it was begun: {why}"
                ) from error
            LOG.exception("changeset %s cannot be written here", self._batch)
            self._reasons = {self._first(): f"Rucio refused the rows: {why[:500]}"}
            self._park_all()
        return True

    def _join_batches(self) -> None:
        """Adds the parked batches that hold something that changed or that a change needs: they are
        tried together.

        A batch that does not fit does not hold up an RSE that does. So the RSE of a replica does
        not count as needed here.
        """
        changes = self.catalogue.changes
        joined: set[str] = set()
        for kind in FACTS:
            for part in changes.parts(kind):
                needed = {need for fact in part for need in ends_of(fact) if not isinstance(need, Rse)}
                for name in parked.batches_with(self.session, part.keys() | needed) - joined:
                    joined.add(name)
                    parked.list_batch(self.session, name, changes)

    # ---- writing

    def _write(self) -> None:
        """Writes in foreign-key order: what others refer to comes first and goes last."""
        for kind in FACTS:
            for part in self.catalogue.changes.parts(kind):
                self._write_part(kind, part)
            if kind == fields.DID:
                self._write_sheets()
                failpoint("rows-dids")
            if kind == fields.CONSTITUENT:
                failpoint("rows-contents")
        failpoint("rows-replicas")
        self._close()
        failpoint("rows-closed")
        self._open_data()
        failpoint("rows-open-data")
        for part in self._listed(GONE):
            dids = [did for did in part if isinstance(did, Did)]
            leaving = self.removal.removable(dids)
            metadata.delete_json(self.session, self.catalogue.about, leaving)
            made_here = {} if self.is_captured else _made_here(self.rows.read_dids(set(dids) - leaving))
            self._keep({**self.removal.dids(leaving), **made_here}, dids)
        failpoint("rows-removed")

    def _write_sheets(self) -> None:
        """Writes the new files that came in sheets."""
        if not self._reasons and not self.is_captured and not self.sheet_rows.add(self.catalogue.changes.sheets):
            raise _Refused
        self.collections.changed(self.sheet_rows.datasets)

    def _take_sheets_apart(self) -> bool:
        """Lets the next try write the files of sheets fact by fact, so that each fact that does not
        fit has its reason. Tells whether there are any."""
        sheets, self.catalogue.changes.sheets = self.catalogue.changes.sheets, []
        self.catalogue.list_facts(sheets)
        return bool(sheets)

    @collector_paused()
    def _write_part(self, kind: int, part: ChangedEntries) -> None:
        if self._alone:
            part = self._without_alone(part)
        private = self.checks.in_private_scopes(part.keys())
        self._refuse({fact: reason for fact, reason in private.items() if part[fact] is not None})
        different = {fact: entry for fact, entry in part.items() if fact not in private} if private else part
        actual: Mapping[Fact, Entry] = {}
        if kind not in _COMPARED_IN_SQL:
            actual = self.rows.read(different.keys())
            different = {fact: entry for fact, entry in different.items() if not matches(entry, actual.get(fact))}
        wanted = {fact: entry for fact, entry in different.items() if entry is not None}
        gone = self._were_here([fact for fact, entry in different.items() if entry is None])
        self._refuse(self.checks.reasons(kind, wanted, actual))
        if kind == fields.ATTACHMENT:
            self.collections.changed({fact.parent for fact in _of(Attachment, different)})
        if self._reasons:
            return
        if self._has_parked:
            parked.release(self.session, part.keys() - set(gone))
        _WRITERS[kind](self, wanted, gone, actual)

    def _were_here(self, gone: list[Fact]) -> list[Fact]:
        """Leaves out what has been waiting all the time. A row with such a name is a different one,
        made by local users."""
        if not self._has_parked or not gone:
            return gone
        never = parked.among(self.session, gone, had_row=(False,))
        return [fact for fact in gone if fact not in never]

    def _prerequisites(
        self, wanted: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        self.prerequisites.create(wanted, actual)
        self._release(gone)

    def _dids(self, wanted: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]) -> None:
        entries = {did: entry for did, entry in wanted.items() if isinstance(did, Did) and isinstance(entry, DidEntry)}
        new = {did: entry for did, entry in entries.items() if did not in actual}
        self.prerequisites.create({did: entry for did, entry in new.items()}, {})
        self.inserts.dids(new, self.prerequisites.owner)
        metadata.write(self.session, wanted, actual)
        changes = self.catalogue.changes
        changes.add((did for did, entry in entries.items() if entry.closed is not None), COLLECTIONS)
        changes.add(opendata.changed(wanted, gone, actual), OPENED)
        changes.add(gone, GONE)

    def _attachments(self, wanted: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]) -> None:
        self.removal.attachments(_of(Attachment, self._leaving(gone)))
        failpoint("rows-detached")
        self._refuse_missing(self.inserts.attach(_of(Attachment, wanted)))

    def _leaving(self, gone: Collection[Fact]) -> list[Fact]:
        """Returns the attachments or constituents whose rows go. A row in an own scope that users
        made here, and have not taken back, stays and is listed, whatever others publish (R5.7). If
        its child is deleted, it goes with the child, as in Rucio."""
        kept = {} if self.is_captured else _made_here(self._own_links(gone))
        self._keep(kept, gone)
        return [link for link in gone if link not in kept]

    def _own_links(self, gone: Collection[Fact]) -> list[Fact]:
        ends: dict[Fact, tuple[Did, Did]] = {link: ends_of(link) for link in gone}  # type: ignore[misc]
        own = {link: child for link, (parent, child) in ends.items() if is_home(self.charter, self.instance, parent)}
        me = self.charter.by_name(self.instance)
        statements = self.catalogue.statements.last_statements(me, own) if own and me is not None else {}
        mine = self.rows.read([link for link in own if link in statements and not statements[link].retract])
        children = {own[link] for link in mine}
        deleted = self.removal.removable(children - self.catalogue.entries(children).keys())
        return [link for link in mine if own[link] not in deleted]

    def _constituents(self, wanted: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]) -> None:
        archives.remove(self.session, _of(Constituent, self._leaving(gone)))
        added = _of(Constituent, wanted)
        here = self.rows.read_dids({end for one in added for end in (one.archive, one.child)})
        self._refuse_missing(next((one for one in added if one.archive not in here or one.child not in here), None))
        if not self._reasons:
            self.inserts.constituents(added)

    def _replicas(self, wanted: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]) -> None:
        self._keep(self.removal.replicas(_of(Replica, gone)), gone)
        own = self.instance if self.is_captured else None
        found: dict[Replica, ReplicaEntry] = {r: e for r, e in wanted.items() if r[3] != own}  # type: ignore[misc]
        rses = {Rse(*place) for place in {replica[3:] for replica in found}}
        if self._has_rses(rses):
            here = {(rse.instance, rse.rse): local for rse in rses if (local := self.rows.rse_of(rse)) is not None}
            for mine in (False, True):
                some = {replica: entry for replica, entry in found.items() if (replica[3] == self.instance) is mine}
                self._refuse_missing(self.inserts.replicas(some, here, mine))

    def _has_rses(self, rses: set[Rse]) -> bool:
        """Tells whether these RSEs are here. Makes those that are missing."""
        missing = {rse for rse in rses if self.rows.rse_of(rse) is None}
        entries = self.catalogue.entries(missing)
        self._refuse(self.checks.reasons(fields.RSE, entries, {}))
        own = {rse for rse in missing if rse.instance == self.instance}
        self._refuse({rse: f"{rse} is not in this Rucio" for rse in missing - entries.keys() - own})
        self._refuse(
            {rse: f"{rse} had replicas that come back, and is not in this Rucio any more; add it again" for rse in own}
        )
        if self._reasons:
            return False
        self.prerequisites.create(entries, {})
        self._release(missing)
        return True

    def _close(self) -> None:
        """Closes and reopens collections, and computes the sizes of closed ones again."""
        for part in self._listed(COLLECTIONS):
            entries = {
                did: entry for did, entry in part.items() if isinstance(did, Did) and isinstance(entry, DidEntry)
            }
            rows = self.rows.read_dids(entries)
            opening = {did for did, entry in entries.items() if not entry.closed and did in rows and rows[did].closed}
            opening -= self._closed_by_me(opening)
            self.collections.set_open(opening, True)
            self.collections.set_open(
                [did for did, entry in entries.items() if entry.closed and did in rows and not rows[did].closed], False
            )
        if not self._reasons:
            self.collections.recount()

    def _closed_by_me(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the DIDs that this instance, as a grantee, closed or published, and whose home
        has not acknowledged it yet (R5.6). Their rows stay closed."""
        me = self.charter.by_name(self.instance)
        assert me is not None, "the configuration names an instance of the charter"
        wanted = [key(did) for did in dids for key in (close_key, open_data_key)]
        return {key.fact for key in self.catalogue.waiting_statements(me, wanted) if isinstance(key, Attribute)}

    def _open_data(self) -> None:
        """Writes open data. All DOIs and record ids that change are released before any is
        written."""
        for part in self._listed(OPENED):
            opendata.release_names(
                self.session, part, self.rows.read(part.keys()), partial(is_home, self.charter, self.instance)
            )
        for part in self._listed(OPENED):
            shown = {fact: entry for fact, entry in part.items() if entry is not None}
            self._refuse(self.checks.taken_names(shown))
            if not self._reasons:
                opendata.write(self.session, shown, self.rows.read(shown.keys()))

    def _announce(self) -> None:
        """Sends one message through hermes, so that listeners learn what others shared. Rucio
        itself sends one for each DID."""
        added, removed = +self.inserts.written, +self.removal.removed
        if added or removed:
            add_message(
                "NSYNC_CHANGESET", {"changeset": self._batch, "added": added, "removed": removed}, session=self.session
            )

    def _listed(self, list_: int) -> Any:
        return self.catalogue.changes.parts(list_) if not self._reasons else ()

    # ---- what does not fit, and what stays

    def _refuse(self, reasons: Mapping[Fact, str]) -> None:
        for fact, reason in reasons.items():
            if len(self._reasons) >= (ALONE_MAX if self._batch.endswith(parked.REST) else REASONS_MAX):
                return
            self._reasons[fact] = reason

    def _refuse_missing(self, fact: Optional[Fact]) -> None:
        """Parks `fact`, which needs something that is not here because it is parked (R7.6)."""
        if fact is not None:
            here = self.rows.read(ends_of(fact))
            missing = next(need for need in ends_of(fact) if need not in here)
            self._missing.add(missing)
            self._waiting_only.add(fact)
            self._refuse({fact: f"waits for {missing}, which is not in this Rucio"})

    def _keep(self, kept: Mapping[Any, str], gone: Collection[Fact]) -> None:
        """Records which of the facts that left the namespace stay here."""
        self._release([fact for fact in gone if fact not in kept])
        if kept:
            self._has_kept = True
            self._park(kept, kept, f"{parked.changeset_name(self._batch)}{parked.LEFT}", kept)

    def _leave_out(self) -> bool:
        """Tells whether all refused facts may wait alone. If so, the next try leaves them out."""
        refused = self._reasons.keys() - self._alone.keys()
        if (
            not self._has_parked
            or not refused
            or len(self._alone) >= ALONE_MAX
            or refused != parked.waiting_alone(self.session, refused)
        ):
            return False
        self.rows.forget_rses()
        entries, actual = self.catalogue.entries(refused), self.rows.read(refused)
        self._alone.update((fact, self._reasons[fact]) for fact in refused)
        self._absent |= {fact for fact in refused if not _is_of(actual.get(fact), entries.get(fact))} | self._missing
        return True

    def _without_alone(self, part: ChangedEntries) -> ChangedEntries:
        """Leaves out the facts that wait alone, and those that depend on them by key. They are
        parked too."""
        reasons = {
            fact: reason
            for fact, entry in part.items()
            if entry is not None and (reason := self._why_alone(fact)) is not None
        }
        if not reasons:
            return part
        actual = self.rows.read(reasons)
        waits = {fact: reason for fact, reason in reasons.items() if fact in self._alone or fact not in actual}
        had_row = {fact for fact in waits if _is_of(actual.get(fact), part[fact])}
        self._release(reasons.keys() - waits.keys())
        self._park_each(waits, had_row)
        return {fact: entry for fact, entry in part.items() if fact not in reasons}

    def _why_alone(self, fact: Fact) -> Optional[str]:
        if fact in self._alone:
            return self._alone[fact]
        end = next((end for end in ends_of(fact) if end in self._absent), None)
        if end is None:
            return None
        self._waiting_only.add(fact)
        return f"waits for {end}, which does not fit here"

    def _park_each(self, reasons: Mapping[Fact, str], had_row: Collection[Fact]) -> None:
        if reasons and parked.park_each(self.session, self._batch, reasons, self._now_ms, had_row, self._waiting_only):
            LOG.warning(
                "%d facts wait alone, since their batch was accepted partially: %s",
                len(reasons),
                "; ".join(sorted(set(reasons.values()))[:3]),
            )

    def _release(self, facts: Collection[Fact]) -> None:
        if self._has_parked:
            parked.release(self.session, facts)

    def _first(self) -> Fact:
        """Returns the fact that stands for all of them."""
        return next(min(part, key=key_bytes) for kind in FACTS for part in self.catalogue.changes.parts(kind) if part)

    def _park_all(self) -> None:
        """Parks what differs from its row, with the reasons. What agrees is released, and what
        waits alone goes on waiting alone."""
        self.rows.forget_rses()
        for kind in FACTS:
            for part in self.catalogue.changes.parts(kind):
                actual, private = self.rows.read(part.keys()), self.checks.in_private_scopes(part.keys())
                shut = {fact for fact in private if part[fact] is not None}
                waits = {
                    fact for fact, entry in part.items() if fact not in private and not matches(entry, actual.get(fact))
                } | shut
                waits |= part.keys() & self._reasons.keys()
                had_row = {fact for fact in waits if _is_of(actual.get(fact), part[fact])}
                self._release(part.keys() - waits)
                alone = parked.waiting_alone(self.session, waits) if self._has_parked else set()
                self._park_each({fact: self._reasons[fact] for fact in alone & self._reasons.keys()}, had_row)
                self._park(waits - alone, self._reasons, self._batch.removesuffix(parked.REST), had_row)

    def _park(
        self, facts: Collection[Fact], reasons: Mapping[Any, str], batch: str, had_row: Collection[Fact] = ()
    ) -> None:
        if facts and parked.park(self.session, batch, facts, reasons, self._now_ms, had_row, self._waiting_only):
            self._new_count += len(facts)
            self._new_reasons.update(reasons.values())


_WRITERS = {
    fields.SCOPE: Materialise._prerequisites,
    fields.RSE: Materialise._prerequisites,
    fields.DID: Materialise._dids,
    fields.ATTACHMENT: Materialise._attachments,
    fields.CONSTITUENT: Materialise._constituents,
    fields.REPLICA: Materialise._replicas,
}
_COMPARED_IN_SQL = (fields.ATTACHMENT, fields.REPLICA)
"""Kinds whose rows are compared while they are written. Nothing of them can be in the way, so
nobody needs to read them before."""


def _made_here(facts: Iterable[T]) -> dict[T, str]:
    """Returns the reason for each row that stays because it was made here."""
    why = (
        "left the shared namespace and stays here, unshared, since it was made here; 'nsync conflict publish' shares it"
        " again"
    )
    return {fact: f"{fact} {why}" for fact in facts}


def _of(kind: type[T], facts: Collection[Fact]) -> list[T]:
    return [fact for fact in facts if isinstance(fact, kind)]


def _is_of(row: Any, entry: Any) -> bool:
    """Tells whether `row` is what `entry` shows, perhaps in another state, and not a different DID
    of the same name."""
    if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
        return row.identity.agrees(entry.identity)
    return row is not None and entry is not None


def _is_about_the_rows(error: Exception) -> bool:
    """Tells whether Rucio refused the rows, so that another try would fail too. Otherwise the
    database failed, and a new try may succeed."""
    if isinstance(error, DBAPIError):
        is_overflow = "integer overflow" in str(error.orig)  # of SQLite's sum() of sizes
        return isinstance(error, (IntegrityError, DataError)) or is_overflow
    return True
