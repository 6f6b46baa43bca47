"""Follows the suspensions of a source: before a round, beside it, and within each of its writes.

It compares the source's list with the rows here, so it needs nothing that the import remembers.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator, Set
from contextlib import closing, contextmanager, suppress

from sqlalchemy.exc import DBAPIError

from nsync.core.namespace.fields import FILE, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.errors import NsyncError
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import LocalScopes, UnfitData
from nsync.importing.remote.connection import SourceConnection, SourceError
from nsync.importing.remote.plan import FAILURES_MAX, ListedStates
from nsync.importing.remote.report import RoundReport
from nsync.importing.remote.tables import SourceDid
from nsync.importing.writer.desired_state import can_be_stored
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import CHANGED, ImportedDid, ImportOutcome
from nsync.store.sql.transactions import StaleSnapshot

LOOK_S = 30.0
"""How often a long round asks for suspensions."""


class Suspensions:
    """Follows them for one round."""

    def __init__(
        self,
        calls: RucioCalls,
        importer: Importer,
        scopes: LocalScopes,
        rows: Collection[SourceDid],
        imported: Collection[Did],
        report: RoundReport,
    ) -> None:
        self._calls, self._importer, self._scopes, self._report = calls, importer, scopes, report
        self._earlier_scopes = {(row.source_scope, row.did.scope) for row in rows}
        self._origins = {row.did: row.at_source for row in rows if row.did in imported and row.did_type != FILE}
        self._listed: dict[Did, Did] = {}
        """The DIDs that the source lists as SUSPENDED, by each name that they can have here."""
        self.written: set[Did] = set()
        self.in_suspended: Set[Did] = frozenset()
        """The items that lie in SUSPENDED data, so that nothing may show them again."""
        self.lock = threading.RLock()
        """Held while states are written, so that no older reading undoes a suspension."""

    def follow(self, calls: RucioCalls, listed: ListedStates) -> None:
        """Suspends what the source lists as SUSPENDED, and confirms."""
        suspended = [did for did, states in listed.items() if SUSPENDED in states]
        copies = self._own_copies({did.scope for did in suspended})
        names = ((here, did) for did in suspended if did.scope not in copies for here in self._names_here(did))
        with self.lock:
            self._listed = {here: did for here, did in names if can_be_stored(here)}
            with self._importer.database.reading() as tx:
                rows = tx.rows.read_states([did for did in self._listed if tx.charter.is_home(tx.me, did.scope)])
            if confirmed := self._confirmed(calls, [did for did, row in rows.items() if row.opendata != SUSPENDED]):
                self._write(confirmed)

    def follow_parents(self, dids: Set[Did]) -> None:
        """Suspends the PUBLIC ones among these items, which lie in SUSPENDED data."""
        self.in_suspended = dids
        with self.lock:
            for outcome in self._importer.suspend(sorted(dids)):
                if outcome.result == CHANGED:
                    self._report.add(outcome)

    def among(self, item: ImportedDid) -> list[Did]:
        """Returns the parts of an item that must be written as SUSPENDED. Raises SourceError and
        UnfitData."""
        if not self._listed:
            return []
        files = (Did(file.scope, file.name) for file in item.files)
        listed = {did for did in files if did in self._listed}
        if item.did in self._listed and (item.opendata is None or item.opendata.state != SUSPENDED):
            listed.add(item.did)
        return [did for did in listed if self._is_suspended(self._calls, did)]

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Goes on following them on a connection of its own, since one answer can take minutes."""
        main = self._calls.connection
        with closing(SourceConnection(main.url, main.login, main.limits._replace(parallel=1))) as connection:
            calls = RucioCalls(connection, self._calls.times)
            watching = threading.Thread(target=self._watch, args=(calls,), daemon=True)
            watching.start()
            try:
                yield
            finally:
                connection.stopped.set()
            watching.join()

    def _watch(self, calls: RucioCalls) -> None:
        stopped = calls.connection.stopped
        while not stopped.wait(LOOK_S):
            try:
                self.follow(calls, calls.open_data(SUSPENDED))
            except (NsyncError, DBAPIError, StaleSnapshot) as error:
                if not stopped.is_set():
                    self._report.warn(f"the check for new suspensions at the source has failed: {error}")
                    self._report.is_unfinished = True

    def _own_copies(self, scopes: set[str]) -> set[str]:
        """Returns the scopes in which the source only repeats the suspensions here, which would
        then never end. If it does not tell, each suspension counts."""
        with suppress(SourceError):
            return set(filter(self._scopes.is_own_copy, scopes))
        return set()

    def _names_here(self, did: Did) -> set[Did]:
        """Leaves out the name of a collection that was imported from another scope."""
        earlier = {here for at_source, here in self._earlier_scopes if at_source == did.scope}
        names = {Did(scope, did.name) for scope in earlier | {self._scopes.proposed(did.scope)}}
        return {here for here in names if self._origins.get(here, did) == did}

    def _confirmed(self, calls: RucioCalls, dids: list[Did]) -> set[Did]:
        confirmed, failures = set(), 0
        for did in sorted(dids):
            try:
                if self._is_suspended(calls, did):
                    confirmed.add(did)
                failures = 0
            except (SourceError, UnfitData) as error:
                self._report.fail(did, f"the source lists it as SUSPENDED, but does not confirm that: {error}")
                if (failures := failures + 1) > FAILURES_MAX:
                    break
        return confirmed

    def _is_suspended(self, calls: RucioCalls, did: Did) -> bool:
        """The list has the open data of all VOs, so only the entry tells."""
        entry = calls.entry(self._listed[did])
        return entry is not None and entry.state == SUSPENDED

    def _write(self, dids: set[Did]) -> None:
        trusted = self._importer.trusted(dids, self._scopes.is_selected_here)
        for did in self._importer.follow_suspensions(trusted):
            if did not in self.written:  # a dry run finds it each time
                self._report.add(ImportOutcome(did, CHANGED, changes=(f"set to {SUSPENDED}",)))
            self.written.add(did)
        for did in sorted(dids - trusted):
            if self._scopes.is_selected_here(did.scope):
                self._report.warn(
                    f"{did} is SUSPENDED at the source, but stays as it is here, since it is not from this source"
                )
