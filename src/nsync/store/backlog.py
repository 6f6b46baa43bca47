"""Stores what a node has still to apply before it shows new data to readers (R7.21).

A log that is applied only in part may publish what its rest takes back. So while the log of an
instance lags, nothing becomes public in the scopes in which that instance writes. Whoever applies
changesets maintains this record (`store.lag_watch`); other writers and all readers read it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple, Optional

from sqlalchemy import Connection, delete

from nsync.core.log.heads import Head
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attribute, Did, did_of, fact_of
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.inheritance import AnyLink
from nsync.store.logs.branches import Branches
from nsync.store.sql import named_values

_NAME = "backlog"


class Lag(NamedTuple):
    """The part of one log that was known and not applied when the node noticed it."""

    applied: int
    target: int


class StoredBacklog(NamedTuple):
    """The logs that lag, and the scopes in which PUBLIC states wait."""

    lags: Mapping[bytes, Lag] = {}
    """By their authors."""
    waiting_scopes: frozenset[str] = frozenset()
    began_ms: int = 0
    """Since when this node has been working on it."""
    began_ops: int = 0
    """How many ops of all logs were applied then."""

    @property
    def is_empty(self) -> bool:
        """Tells whether nothing lags or waits."""
        return not self.lags and not self.waiting_scopes

    @property
    def targets(self) -> list[Head]:
        """Returns the heads for which the node waits, without their hashes. The peer that has
        announced them may have failed since."""
        return [Head(author, lag.target, b"") for author, lag in self.lags.items()]

    def lagging(self, branches: Branches) -> dict[bytes, Lag]:
        """Returns the unfinished logs that have not reached their targets."""
        applied = applied_seqs(branches) if self.lags else {}
        short = {author: lag for author, lag in self.lags.items() if applied.get(author, 0) < lag.target}
        return {author: lag for author, lag in short.items() if not branches.is_finished(author)}

    def blocked_scopes(self, catalogue: Catalogue, scopes: Iterable[str]) -> set[str]:
        """Returns those of `scopes` in which the author of a lagging log may take data back."""
        lagging = self.lagging(catalogue.branches)
        if not lagging:
            return set()
        asked, charter, blocked = set(scopes), catalogue.charter, set[str]()
        for instance in filter(None, map(charter.by_author, lagging)):
            granted = catalogue.rulings.granted_scopes(instance)
            blocked.update(scope for scope in asked if scope in granted or charter.is_home(instance, scope))
        return blocked

    def free_scopes(self, catalogue: Catalogue) -> frozenset[str]:
        """Returns the scopes with postponed states that no lagging log blocks any more."""
        scopes = self.waiting_scopes
        return scopes - self.blocked_scopes(catalogue, scopes) if scopes else scopes

    def new_states(self, catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
        """Returns those of `dids` whose open-data state a lagging log has stated since it lags."""
        lagging = self.lagging(catalogue.branches)
        stated = catalogue.slots([Attribute(did, fields.OPENDATA) for did in dids]) if lagging else {}
        dots = ((key, slot.dot) for key, slots in stated.items() for slot in slots)
        return {did_of(fact_of(key)) for key, dot in dots if _is_new(lagging, dot.author, dot.seq)}

    def grown(self, catalogue: Catalogue, collections: Collection[Did]) -> set[Did]:
        """Returns those of `collections` whose content a lagging log has changed."""
        lagging = self.lagging(catalogue.branches)
        if not lagging or not collections:
            return set()
        grown = set()
        for did, positions in catalogue.statements.last_links_to(collections).items():
            dots = map(catalogue.branches.dot, positions)
            if any(_is_new(lagging, dot.author, dot.seq) for dot in dots):
                grown.add(did)
        return grown

    def has_changed(self, catalogue: Catalogue, did: Did) -> bool:
        """Tells whether a lagging log has stated a value of a DID since it lags."""
        lagging = self.lagging(catalogue.branches)
        abouts = catalogue.about([did]).values() if lagging else ()
        by_key = (pair for about in abouts for pair in about.slots.items())
        dots = (slot.dot for key, slots in by_key if fact_of(key) == did for slot in slots)
        return any(_is_new(lagging, dot.author, dot.seq) for dot in dots)

    def new_links(self, catalogue: Catalogue, links: Collection[AnyLink]) -> set[AnyLink]:
        """Returns those of `links` that only lagging logs have stated, since they lag."""
        if not self.lags:
            return set()
        grown, lagging = self.grown(catalogue, set(map(did_of, links))), self.lagging(catalogue.branches)
        in_grown = [link for link in links if did_of(link) in grown]
        slots = catalogue.slots(in_grown) if in_grown else {}
        new = set()
        for link in in_grown:
            dots = [slot.dot for slot in slots.get(link, ()) if not slot.retract]
            if dots and all(_is_new(lagging, dot.author, dot.seq) for dot in dots):
                new.add(link)
        return new

    def seconds_left(self, applied_ops: int, known_ops: int, now_ms: int) -> Optional[int]:
        """Estimates by the speed so far; None if there is none yet."""
        done = applied_ops - self.began_ops
        if not self.lags or done <= 0 or now_ms <= self.began_ms:
            return None
        return round((now_ms - self.began_ms) / 1000 * (known_ops - applied_ops) / done)


def _is_new(lagging: Mapping[bytes, Lag], author: bytes, seq: int) -> bool:
    return author in lagging and seq > lagging[author].applied


def applied_seqs(branches: Branches) -> dict[bytes, int]:
    """Returns how far the longest branch of each log is applied."""
    applied: dict[bytes, int] = {}
    for branch in branches.by_id.values():
        applied[branch.author] = max(applied.get(branch.author, 0), branch.applied)
    return applied


def load(connection: Connection) -> StoredBacklog:
    """Returns the stored backlog; an empty one if there is none."""
    stored = named_values.read(connection, _NAME)
    if stored is None:
        return StoredBacklog()
    lags, scopes, began_ms, began_ops = codec.load(stored)
    return StoredBacklog({author: Lag(*lag) for author, *lag in lags}, frozenset(scopes), began_ms, began_ops)


def save(connection: Connection, backlog: StoredBacklog) -> None:
    """Replaces the stored backlog. Call it under the write lock."""
    as_it_would_load = StoredBacklog() if backlog.is_empty else backlog  # an empty one has no row
    if load(connection) == as_it_would_load:
        return
    if backlog.is_empty:
        connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _NAME))
        return
    lags = [(author, *lag) for author, lag in sorted(backlog.lags.items())]
    values = (lags, sorted(backlog.waiting_scopes), backlog.began_ms, backlog.began_ops)
    named_values.write(connection, _NAME, codec.pack(values))
