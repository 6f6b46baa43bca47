"""Keeps local what was changed here before a grant permitted it (R7.25).

`drift.new_grants` lists these changes as withheld, each with a digest of what it would state. One
stays local for as long as its row says the same, so a field that is set anew is published.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from hashlib import blake2b

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, ends_of, fact_of, scope_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.private_values import OF_DRAFTS
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.outgoing.differences import differences
from nsync.rucio_bridge.outgoing.withholding import withheld_for
from nsync.rucio_bridge.status import twins
from nsync.store import withheld
from nsync.store.sql.queries import chunks
from nsync.store.withheld import BEFORE_GRANT, Withheld

_MADE, _REMOVED = withheld.MADE, b"removed"
"""The digests of whole rows, whatever values they have."""


class BeforeGrant:
    """Answers within one transaction. It reads nothing unless a change is listed."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx

    @cached_property
    def has_any(self) -> bool:
        """Tells whether any change is listed."""
        return BEFORE_GRANT in withheld.codes(self._tx.connection)

    def listed(self, facts: Iterable[Fact]) -> dict[Key, Withheld]:
        """Returns the listed changes of `facts` that their rows still have."""
        tx = self._tx
        foreign = {fact for fact in facts if not self._is_own(fact)} if self.has_any else ()
        stored = {(row.fact, row.digest): row for row in withheld.of(tx.connection, foreign) if row.digest}
        if not stored:
            return {}
        changed = {fact for fact, _ in stored}
        rows, shown = tx.rows.read(changed), tx.catalogue.entries(changed)
        for twin in twins.parked_among(tx, [fact for fact in shown if isinstance(fact, Did)]):
            del shown[twin]
        listed = {}
        for fact in changed:
            for statement in differences(fact, rows.get(fact), shown.get(fact), tx.me.name):
                if row := stored.get((fact, _digest(statement, fact in shown))):
                    listed[statement.key] = row
                elif (fact, _MADE) in stored and fact in shown and isinstance(statement.key, Attribute):
                    listed[statement.key] = as_before_grant(statement, True)  # the home has shared the same file
        return listed

    def whole(self, facts: Iterable[Fact]) -> set[Fact]:
        """Returns those of `facts` that were made or removed before the grant."""
        return {row.fact for row in self.listed(facts).values() if row.digest in (_MADE, _REMOVED)}

    def left_out_of(self, statements: Sequence[Statement]) -> Sequence[Statement]:
        """Returns `statements` without the listed changes, and without all that names a DID which
        was made before the grant."""
        if not self.has_any:
            return statements
        facts = {fact_of(statement.key) for statement in statements}
        listed = self.listed(facts.union(*map(ends_of, facts)))
        made, removed = ({row.fact for row in listed.values() if row.digest == digest} for digest in (_MADE, _REMOVED))
        # What is open data only here is a draft for all others, and keeps its document to itself.
        entries = self._tx.catalogue.entries([row.fact for row in listed.values() if row.field == fields.OPENDATA])
        drafts = (did for did, entry in entries.items() if isinstance(entry, DidEntry) and entry.opendata is None)
        local = {*listed, *(Attribute(did, field) for did in drafts for field in OF_DRAFTS)}
        kept = []
        for statement in statements:
            fact = fact_of(statement.key)
            names_made = isinstance(statement, Assert) and not made.isdisjoint((fact, *ends_of(fact)))
            if statement.key not in local and fact not in removed and not names_made:
                kept.append(statement)
        return kept

    def withheld(self, facts: Collection[Fact], rows: Collection[Fact]) -> list[Withheld]:
        """Returns what stays listed of `facts`, with the later links to DIDs that stay local."""
        listed = self.listed(facts)
        made = {row.fact for row in listed.values() if row.digest == _MADE}
        links = [fact for fact in rows if fact not in listed] if made else []
        to_made = [link for link in links if not made.isdisjoint(ends_of(link)[1:]) and ends_of(link)[0] not in made]
        reason = "it contains a DID that was made here before a grant permitted that"
        return [*listed.values(), *(withheld_for(link, BEFORE_GRANT, reason) for link in to_made)]

    def _is_own(self, fact: Fact) -> bool:
        return self._tx.charter.is_home(self._tx.me, scope_of(fact) or "")


def as_before_grant(statement: Statement, is_shown: bool) -> Withheld:
    """Returns the row that lists a change. `is_shown` says whether its fact is in the catalogue."""
    digest = _digest(statement, is_shown)
    done = {_MADE: "made", _REMOVED: "removed"}.get(digest, "changed")
    row = withheld_for(statement.key, BEFORE_GRANT, f"it was {done} here before a grant permitted that")
    return row._replace(digest=digest)


def allow(tx: RucioTransaction, rows: Sequence[Withheld]) -> None:
    """Takes the facts of `rows` off the list, so that the next drain publishes them."""
    for facts in chunks(sorted({row.fact for row in rows})):
        withheld.forget(tx.connection, facts)
        content = (
            link for links in tx.rows.content_of([did for did in facts if isinstance(did, Did)]) for link in links
        )
        outbox.capture_again(tx.connection, {*facts, *content}, tx.me.name)


def allow_made_in(tx: RucioTransaction, scopes: Collection[str]) -> None:
    """Allows the DIDs that were made here in scopes which the operator shares as a whole."""
    if BeforeGrant(tx).has_any:
        made = (row for row in withheld.listing(tx.connection, [BEFORE_GRANT]) if row.digest == _MADE)
        allow(tx, [row for row in made if isinstance(row.fact, Did) and row.fact.scope in scopes])


def _digest(statement: Statement, is_shown: bool) -> bytes:
    key = statement.key
    if not isinstance(key, Attribute) and isinstance(statement, Retract):
        return _REMOVED
    if not isinstance(key, Attribute) and not is_shown:
        return _MADE
    value = statement.value if isinstance(statement, Assert) else None
    return blake2b(ascii((tuple(key), value)).encode(), digest_size=16).digest()
