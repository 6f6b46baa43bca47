"""Notices that a source was restored from a backup, which brings back what it has taken back since.

Rucio renews `updated_at` with each change of a row. So a row that is older than it was in an
earlier round, or that is there again after it was erased, has come from a backup. One such row
stands for the whole source, since documents and JSON keys have no time that Rucio would tell. From
then on the import only suspends, until the operator approves.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from hashlib import sha256
from heapq import nlargest
from operator import itemgetter

from sqlalchemy import Connection

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.store.sql import named_values

DIDS, OPEN_DATA = "dids", "dids_opendata"
"""The tables of the source whose rows are watched."""
ROWS_MAX = 100_000
"""Limits the remembered rows of a source, to about 3 MB. A restore loses the newest ones."""


class SourceTimes:
    """Compares what one round reads with the times that earlier rounds have stored, in seconds by
    the clock of the source. `older` names the DIDs that have shown a restore already."""

    def __init__(self, stored: Mapping[str, float], older: str = "") -> None:
        self._stored, self._older_before = stored, older
        self._seen: dict[str, float] = {}
        self._older: set[Did] = set()
        self._lock = threading.Lock()

    def note(self, table: str, did: Did, updated_s: float) -> None:
        """Notes the time of a row."""
        if not updated_s:  # nsync's mark on a row that it has written at the source
            return
        key = _key(table, did)
        with self._lock:
            self._seen[key] = max(updated_s, self._seen.get(key, 0))
            if updated_s < self._stored.get(key, 0):
                self._older.add(did)

    def note_erased(self, did: Did) -> None:
        """Notes that the last row of a DID is outdated. Within its own second, that row could not
        be told from a new one of the same name."""
        key = _key(DIDS, did)
        if key in self._stored and self._stored[key] + 1 < wall_ms() / 1000:
            with self._lock:
                self._seen[key] = max(int(self._stored[key]) + 0.5, self._seen.get(key, 0))

    @property
    def is_restored(self) -> bool:
        """Tells whether the source was restored, and the operator has not approved that."""
        return bool(self._older or self._older_before)

    def older(self) -> str:
        """Names the DIDs that are older than they were; if it has read none, the earlier ones."""
        with self._lock:
            return some_of(sorted(map(str, self._older)), most=20) or self._older_before

    def store_times(self, connection: Connection, source: str) -> None:
        """Adds the times of this round to the stored ones."""
        stored = _stored_times(connection, source)
        with self._lock:
            newer = {key: time_s for key, time_s in self._seen.items() if time_s > stored.get(key, 0)}
        if newer:
            newest = dict(nlargest(ROWS_MAX, (stored | newer).items(), key=itemgetter(1)))
            named_values.write(connection, _name("times", source), json.dumps(newest).encode())

    def store_restore(self, connection: Connection, source: str) -> None:
        """Stores a restore that this round has found. An earlier one may be approved by now."""
        if self._older and not self._older_before:
            named_values.write(connection, _name("restore", source), self.older().encode())


def read(connection: Connection, source: str) -> SourceTimes:
    """Returns what earlier rounds have stored."""
    return SourceTimes(_stored_times(connection, source), unapproved(connection, source))


def unapproved(connection: Connection, source: str) -> str:
    """Names the DIDs that have shown a restore which waits for approval; empty if there is none."""
    return (named_values.read(connection, _name("restore", source)) or b"").decode()


def forget(connection: Connection, source: str) -> None:
    """Lets the next round take the source as it is."""
    for what in ("times", "restore"):
        named_values.write(connection, _name(what, source), b"")


def _stored_times(connection: Connection, source: str) -> dict[str, float]:
    return dict(json.loads(named_values.read(connection, _name("times", source)) or b"{}"))


def _key(table: str, did: Did) -> str:
    return sha256(f"{table} {did}".encode()).hexdigest()[:14]


def _name(what: str, source: str) -> str:
    return f"{what} of {sha256(source.encode()).hexdigest()[:20]}"
