"""Stores how the import of each other Rucio goes. Times are those of this host."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, bindparam, delete, insert, select, update

from nsync.common.wording import age, counted
from nsync.core.namespace.keys import Did
from nsync.store import schema
from nsync.store.peers.running_nodes import NodeRecord

_SOURCE, _DID = schema.source.c, schema.source_did.c
_AMOUNTS = ("holds", "waiting", "approved", "removed")


class Amount(NamedTuple):
    """Counts imported things. A file counts once for each dataset that contains it."""

    collections: int = 0
    files: int = 0
    replicas: int = 0

    def __str__(self) -> str:
        return ", ".join(counted(count, noun[:-1]) for noun, count in zip(self._fields, self))

    def is_within(self, other: Amount) -> bool:
        """Tells whether no number is greater than that of `other`."""
        return all(mine <= limit for mine, limit in zip(self, other))


def total(amounts: Iterable[Amount]) -> Amount:
    """Adds up amounts."""
    return Amount(*map(sum, zip(*amounts)))


class SourceRecord(NamedTuple):
    """Describes one source. A *pass* reads all that is selected there once."""

    name: str
    url: str
    choice: str
    """The options that select and name its data, as JSON."""
    every_s: Optional[int] = None
    """The pause between two rounds; None if it is not followed."""
    process: str = ""
    """Names the process that imports it; empty if that has ended in order."""
    seen_ms: int = 0
    pass_ms: Optional[int] = None
    """When the pass began that is not finished."""
    as_of_ms: Optional[int] = None
    """When the oldest data were read, as of the last pass."""
    problem: str = ""
    """Why the last round has failed."""
    is_rechosen: bool = False
    """Tells whether any removal needs consent, as after a new choice or a restore of the source."""
    removed_ms: int = 0
    """Since when `removed` is counted."""
    holds: Amount = Amount()
    """Counts what is here of this source. The name is that of the stored column."""
    waiting: Amount = Amount()
    """Counts the removals that wait for consent."""
    approved: Amount = Amount()
    removed: Amount = Amount()
    """Counts what was lately removed without consent."""

    def runs(self, now_ms: int) -> bool:
        """Tells whether a process imports this source now."""
        return bool(self.process) and NodeRecord(self.process, self.seen_ms).runs(now_ms)

    def age_s(self, now_ms: int) -> Optional[int]:
        """Returns how old the oldest data may be; None if not all were read yet."""
        return None if self.as_of_ms is None else max(0, now_ms - self.as_of_ms) // 1000

    def said_age(self, now_ms: int) -> str:
        """Says how old its data are."""
        age_s = self.age_s(now_ms)
        return "its data are not all read yet" if age_s is None else f"its data are up to {age(age_s)} old"

    def said(self, now_ms: int) -> str:
        """Says what is here, how old that is, and whether it is followed."""
        doing = ("being read" if self.every_s is None else "followed") if self.runs(now_ms) else "not followed"
        return f"{self.holds}; {self.said_age(now_ms)}; {doing}"

    def as_json(self, now_ms: int) -> dict[str, Any]:
        """Returns what the commands print of it with --json."""
        return {
            "name": self.name,
            "url": self.url,
            "age_s": self.age_s(now_ms),
            "runs": self.runs(now_ms),
            "every_s": self.every_s,
            **self.holds._asdict(),
            "problem": self.problem or None,
            "needs_consent": self.waiting._asdict() if self.waits else None,
        }

    @property
    def waits(self) -> bool:
        """Tells whether removals wait for consent."""
        return not self.waiting.is_within(self.approved)


class SourceDid(NamedTuple):
    """Describes a DID as it was last read. Its row is written before the DID is."""

    did: Did
    """Its name here."""
    source_scope: str
    did_type: str
    state: Optional[str] = None
    """Its open-data state at the source."""
    stamp: str = ""
    """The digest of all that the listings of the source say about it."""
    children: tuple[Did, ...] = ()
    """The content of a container, by the names at the source."""
    files: int = 0
    replicas: int = 0
    read_ms: int = 0
    problem: str = ""
    """Why the last attempt has failed."""

    @property
    def at_source(self) -> Did:
        """Returns its name at the source."""
        return Did(self.source_scope, self.did.name)


def listing(connection: Connection) -> list[SourceRecord]:
    """Returns all sources, by name."""
    return list(map(_record, connection.execute(select(schema.source).order_by(_SOURCE.name)).mappings()))


def find(connection: Connection, name: str, locks: bool = False) -> Optional[SourceRecord]:
    """Returns the source of this name. `locks` keeps others from it until the transaction ends."""
    query = select(schema.source).where(_SOURCE.name == name)
    return next(map(_record, connection.execute(query.with_for_update() if locks else query).mappings().all()), None)


def _record(row: Any) -> SourceRecord:
    return SourceRecord(**{**row, **{key: Amount(*json.loads(row[key])) for key in _AMOUNTS}})


def put(connection: Connection, record: SourceRecord) -> None:
    """Stores a source, in place of the one with its name."""
    values = _columns(record._asdict())
    if not connection.execute(update(schema.source).where(_SOURCE.name == record.name).values(values)).rowcount:
        connection.execute(insert(schema.source).values(values))


def change(connection: Connection, name: str, **values: Any) -> None:
    """Sets some fields of a source."""
    connection.execute(update(schema.source).where(_SOURCE.name == name).values(_columns(values)))


def forget(connection: Connection, name: str) -> None:
    """Deletes a source. The rows of its DIDs stay, since a later import needs them."""
    connection.execute(delete(schema.source).where(_SOURCE.name == name))


def _columns(values: dict[str, Any]) -> dict[str, Any]:
    return {key: json.dumps(value) if key in _AMOUNTS else value for key, value in values.items()}


_VALUES = [name for name in SourceDid._fields if name != "did"]


def dids_of(connection: Connection, source: str) -> list[SourceDid]:
    """Returns the DIDs of a source."""
    query = select(_DID.scope, _DID.name, *(_DID[name] for name in _VALUES)).where(_DID.source == source)
    dids = []
    for scope, name, *values in connection.execute(query):
        stored = SourceDid(Did(scope, name), *values)  # its children are still JSON
        children = tuple(Did(*child) for child in json.loads(str(stored.children)))
        dids.append(stored._replace(children=children))
    return dids


def put_dids(connection: Connection, source: str, dids: Collection[SourceDid]) -> None:
    """Stores DIDs of a source, in place of those with their names."""
    drop_dids(connection, source, [source_did.did for source_did in dids])
    rows = [
        {
            **{name: getattr(source_did, name) for name in _VALUES},
            "source": source,
            "scope": source_did.did.scope,
            "name": source_did.did.name,
            "children": json.dumps([(child.scope, child.name) for child in source_did.children]),
        }
        for source_did in dids
    ]
    if rows:
        connection.execute(insert(schema.source_did), rows)


def drop_dids(connection: Connection, source: str, dids: Collection[Did]) -> None:
    """Deletes the rows of these DIDs."""
    is_it = (_DID.source == source) & (_DID.scope == bindparam("s")) & (_DID.name == bindparam("n"))
    if dids:
        connection.execute(delete(schema.source_did).where(is_it), [{"s": did.scope, "n": did.name} for did in dids])
