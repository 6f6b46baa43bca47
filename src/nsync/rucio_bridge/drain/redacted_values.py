"""Withholds the redacted values that rows here have kept, when their DIDs or keys are shared again
(R5.10)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property

from nsync.core.catalogue.entries import Entry
from nsync.core.charter.charter import redactions_in
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, did_of
from nsync.core.namespace.ops import Assert, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.drain.withholding import withheld_for
from nsync.store import withheld
from nsync.store.redaction import fingerprints
from nsync.store.redaction.fingerprints import ByDid
from nsync.store.withheld import REDACTED, Withheld


class RedactedValues:
    """Answers within one transaction. It reads nothing unless the charter has a redaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx

    @cached_property
    def _stored(self) -> ByDid:
        return fingerprints.stored(self._tx.connection) if redactions_in(self._tx.charter).approved else {}

    def among(self, statements: Iterable[Statement]) -> dict[Key, Withheld]:
        """Returns the keys of those `statements` that have such a value."""
        found: dict[Key, Withheld] = {}
        for statement in statements if self._stored else ():
            key = statement.key
            if isinstance(statement, Assert) and isinstance(key, Attribute) and key.fact in self._stored:
                did = did_of(key.fact)
                if self._stored[did] & fingerprints.of_fields(did, {key.field: statement.value}).keys():
                    found[key] = withheld_for(key, REDACTED, "this value was redacted in the logs")
        return found

    def forget_corrected(self, rows: Mapping[Fact, Entry]) -> None:
        """Forgets the values that `rows` no longer have. Who sets one again means to publish it."""
        dids = [did_of(fact) for fact in rows if fact in self._stored]
        staying = {did: self._stored[did] & self._tx.fingerprints_in(did, rows[did]).keys() for did in dids}
        fingerprints.store(self._tx.connection, {did: its for did, its in staying.items() if its != self._stored[did]})


def release(tx: RucioTransaction, did: Did) -> list[Withheld]:
    """Lets the next drain publish the redacted values of a DID that are withheld. Returns them."""
    if rows := [row for row in withheld.of(tx.connection, [did]) if row.code == REDACTED]:
        fingerprints.store(tx.connection, {did: set()})
        outbox.capture_again(tx.connection, [did], tx.me.name)
    return rows
