"""Reads the withdrawals that homes have stated in their logs (R7.10, ADR 45).

A withdrawal is a field of a DID that stays in effect after the DID is retracted. No catalogue entry
shows it, so it is read from the statements. The index lists these under one common key too, and by
the size and Adler-32 of their files (R9.9).
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import DidStatements
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, did_of, fact_of, typed_key
from nsync.core.namespace.ops import Assert
from nsync.crdt import Slot
from nsync.records.same_bytes import Content, listed_under, sought_under
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.index import INDEX_COLUMNS, OTHER_END, IndexKey
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import chunks

REASON_CHARS_MAX = 255
"""How long a reason may be. Holders repeat it for each leftover row."""

_ANY_BYTES: Content = ()
"""Stands for the bytes of a collection, and of a DID that no valid statement describes."""


class StatedWithdrawal(NamedTuple):
    """A withdrawal that is in effect."""

    did: Did
    reason: str
    is_finished: bool
    """False while the content of a large collection is still leaving (ADR 38)."""
    instance: str
    """The instance that has stated it."""
    stated_ms: int
    within: Optional[Did] = None
    """The collection as whose content it was withdrawn, and with which it returns."""

    def __str__(self) -> str:
        reason = f" (reason: {self.reason})" if self.reason else ""
        return f"{self.instance} has withdrawn {self.did}{reason}"


def key(did: Did) -> Attribute:
    """Returns the key of the field."""
    return Attribute(did, fields.WITHDRAWN)


def statement(did: Did, reason: str, is_finished: bool, within: Optional[Did] = None) -> Assert:
    """Returns the statement that withdraws a DID. Later versions may add parts to its value."""
    return Assert(key(did), (reason, is_finished, *(() if within is None else within.names)))


def is_reason(text: Any) -> bool:
    """Tells whether `text` is a valid reason, which is safe to print. It may be empty."""
    return isinstance(text, str) and len(text) <= REASON_CHARS_MAX and text.isprintable()


def was_shared(catalogue: Catalogue, did: Did) -> bool:
    """Tells whether a DID is in the shared namespace, or has ever been."""
    return bool(catalogue.about([did])[did].claims)


def note_changed(catalogue: Catalogue, changed_keys: Iterable[Any]) -> None:
    """Indexes the withdrawals among some keys that are being derived, and notes them as changed."""
    dids = _dids_in(changed_keys)
    if not dids:
        return
    catalogue.changes.withdrawals.update(dids)
    catalogue.changed_withdrawals.update(dids)
    dots = {slot.dot for slots in catalogue.slots(list(map(key, dids))).values() for slot in slots}
    rows = [(*_common_key(catalogue), dot.branch, dot.seq) for dot in dots]
    bulk_insert(catalogue.connection, schema.about.name, INDEX_COLUMNS, sorted(rows), skip_known=True)
    _index_bytes(catalogue, [LogPosition(dot.branch, dot.seq) for dot in dots])


def index_missing(catalogue: Catalogue) -> None:
    """Indexes by their bytes the withdrawals that lack these rows."""
    _index_bytes(catalogue, _without_bytes(catalogue))


def _index_bytes(catalogue: Catalogue, positions: Collection[LogPosition]) -> None:
    for some in chunks(positions):
        stated = [(position, did) for position, op in catalogue.statements.ops(some) for did in _dids_in(op.values)]
        about = catalogue.about({did for _, did in stated})
        rows: set[tuple[int, ...]] = set()
        for position, did in stated:
            files = [file for claim in about[did].claims if (file := fields.Identity(*claim.value)).size is not None]
            keys = [key for file in files for key in listed_under(file.size, file.adler32)]
            rows.update((*_bytes_key(catalogue, key), *position) for key in keys or [_ANY_BYTES])
        bulk_insert(catalogue.connection, schema.about.name, INDEX_COLUMNS, sorted(rows), skip_known=True)


def _without_bytes(catalogue: Catalogue) -> list[LogPosition]:
    """Returns the withdrawals that are not indexed by their bytes yet."""
    about = schema.about.c
    nodes = _common_key(catalogue).node, _bytes_key(catalogue, _ANY_BYTES).node
    stated, indexed = (select(about.branch, about.seq).where(about.node == node) for node in nodes)
    return [LogPosition(*row) for row in catalogue.connection.execute(stated.except_(indexed))]


def with_bytes_like(catalogue: Catalogue, contents: Iterable[Content]) -> set[Did]:
    """Returns the DIDs that may be withdrawn, and may have or hold one of `contents`."""
    keys = {_ANY_BYTES, *(key for size, adler32, _ in contents for key in sought_under(size, adler32))}
    positions = catalogue.statements.at([_bytes_key(catalogue, key) for key in keys])
    ops = catalogue.statements.ops(positions.union(_without_bytes(catalogue)))
    return _dids_in(wire_key for _, op in ops for wire_key in op.values)


def has_any(catalogue: Catalogue) -> bool:
    """Tells whether any member has ever stated a withdrawal."""
    return catalogue.statements.has_any_at(_common_key(catalogue))


def ever_stated(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` whose withdrawal a log may state. It reads only the index."""
    by_key = {catalogue.statements.hashes.about(key(did)): did for did in dids}
    return {by_key[index_key] for index_key in catalogue.statements.with_ops(by_key)}


def in_effect(catalogue: Catalogue, scope: Optional[str] = None) -> dict[Did, StatedWithdrawal]:
    """Returns the withdrawals of all members, or those in one scope."""
    ops = catalogue.statements.ops(catalogue.statements.at([_common_key(catalogue)]))
    dids = _dids_in(wire_key for _, op in ops for wire_key in op.values)
    return of(catalogue, [did for did in dids if scope in (None, did.scope)])


def of(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, StatedWithdrawal]:
    """Returns the withdrawals that name one of `dids`."""
    slots = catalogue.slots(list(map(key, dids))) if dids else {}
    withdrawals = (_read(catalogue, did, slots.get(key(did), ())) for did in dids)
    return {withdrawal.did: withdrawal for withdrawal in withdrawals if withdrawal is not None}


def covering(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, StatedWithdrawal]:
    """Returns those of `dids` that are withdrawn, or have left with a withdrawn collection.

    Only the last collection of a DID counts. So a file that stayed in other open data after a
    withdrawal, and was lost there later, is a loss.
    """
    if not dids or not has_any(catalogue):
        return {}
    ancestry = _walk_up(catalogue, dids)
    shown = catalogue.outlines(ancestry.dids) if ancestry.withdrawals else {}
    covered = _pass_down(ancestry, shown)
    return {did: covered[did] for did in dids if did in covered}


class _Ancestry(NamedTuple):
    """Some DIDs with their ancestors, up to the nearest ones that are withdrawn."""

    dids: set[Did]
    children: dict[Did, list[Did]]
    """For each ancestor, those of `dids` whose last parent it is."""
    withdrawals: dict[Did, StatedWithdrawal]
    """The withdrawals that name one of `dids`."""


def _walk_up(catalogue: Catalogue, dids: Collection[Did]) -> _Ancestry:
    """Follows the last parents of `dids`, level by level, and stops at each withdrawn DID."""
    ancestry = _Ancestry(set(dids), {}, {})
    level = set(dids)
    while level:
        for did, about in catalogue.about(level).items():
            if withdrawal := _read(catalogue, did, about.slots.get(key(did), ())):
                ancestry.withdrawals[did] = withdrawal
                continue
            for parent in _last_parents(catalogue, did, about):
                ancestry.children.setdefault(parent, []).append(did)
        level = ancestry.children.keys() - ancestry.dids
        ancestry.dids.update(level)
    return ancestry


def _pass_down(ancestry: _Ancestry, shown: Container[Fact]) -> dict[Did, StatedWithdrawal]:
    """Gives each DID the withdrawal of its parent, unless it has stayed shared. While a withdrawal
    is not finished, a child that is shown may still be leaving."""
    covered = dict(ancestry.withdrawals)
    pending = sorted(covered)
    while pending:
        parent = pending.pop()
        for child in ancestry.children.get(parent, ()):
            has_stayed = child in shown and covered[parent].is_finished
            if child not in covered and not has_stayed:
                covered[child] = covered[parent]
                pending.append(child)
    return covered


def _last_parents(catalogue: Catalogue, did: Did, about: DidStatements) -> list[Did]:
    """Returns the collections or archives of the same home whose links to `did` changed last."""
    home = catalogue.charter.home
    stamps = {
        did_of(link): max(slot.stamp for slot in slots)
        for link, slots in about.slots.items()
        if isinstance(link, (Attachment, Constituent)) and home(did_of(link).scope) == home(did.scope)
    }
    newest = max(stamps.values(), default=None)
    return [parent for parent, stamp in stamps.items() if stamp == newest]


def _read(catalogue: Catalogue, did: Did, slots: Sequence[Slot]) -> Optional[StatedWithdrawal]:
    """Reads the field. It is not checked on arrival, and a value of another form has no effect."""
    slot = SlotReader(catalogue.rulings).value(key(did), slots)
    if slot is None or type(slot.value) is not tuple or len(slot.value) < 2:
        return None
    reason, is_finished, *more = slot.value
    if type(reason) is not str or type(is_finished) is not bool:
        return None
    instance = catalogue.charter.name_of(slot.dot.author)
    within = Did(*more[:2]) if list(map(type, more[:2])) == [str, str] else None
    return StatedWithdrawal(did, reason if is_reason(reason) else "?", is_finished, instance, slot.stamp.ms, within)


def _dids_in(wire_keys: Iterable[Any]) -> set[Did]:
    named = (wire for wire in wire_keys if wire[0] == fields.ATTRIBUTE and wire[1] == fields.WITHDRAWN)
    return {fact for wire in named if isinstance(fact := fact_of(typed_key(wire)), Did)}


def _common_key(catalogue: Catalogue) -> IndexKey:
    return IndexKey(catalogue.statements.hashes.node(fields.WITHDRAWN.encode(), OTHER_END), 0)


def _bytes_key(catalogue: Catalogue, content: Content) -> IndexKey:
    hashes = catalogue.statements.hashes
    return IndexKey(hashes.node(b"withdrawn bytes", OTHER_END), hashes.node(codec.pack(content)))
