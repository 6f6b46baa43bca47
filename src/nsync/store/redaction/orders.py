"""Makes the order that removes some old values, and checks one against the logs here (R5.10)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from sqlalchemy import select

from nsync.core.charter.charter import redactions_in
from nsync.core.charter.redactions import WHOLE_OP, Order, Redaction
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import body_hash, decode_header
from nsync.core.namespace import blanks, fields
from nsync.core.namespace.keys import Did, typed_key
from nsync.errors import ConfigError
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs import read
from nsync.store.redaction import fingerprints, old_values
from nsync.store.redaction.old_values import OldValue, StatementAt
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.queries import chunks

_SEGMENT = schema.segment.c


class StoredRedaction(NamedTuple):
    """A redaction, and the row of its segment."""

    redaction: Redaction
    row: Any


def stored(catalogue: Catalogue, redactions: Iterable[Redaction]) -> Iterator[StoredRedaction]:
    """Yields those of `redactions` whose segments are stored here."""
    connection, by_hash = catalogue.connection, {redaction.segment: redaction for redaction in redactions}
    for firsts in chunks(sorted({redaction.first for redaction in by_hash.values()})):
        query = select(schema.segment).where(
            _SEGMENT.branch.in_(catalogue.branches.by_id), is_among(connection, _SEGMENT.first, firsts)
        )
        for row in connection.execute(query.order_by(_SEGMENT.arrival)).all():
            if row.hash in by_hash and by_hash[row.hash].first == row.first:
                yield StoredRedaction(by_hash[row.hash], row)


def statements_in(catalogue: Catalogue, redaction: Redaction, row: Any) -> Iterator[StatementAt]:
    """Yields the statements that a redaction names in the segment of `row`."""
    masks = redaction.masks
    for position, op in catalogue.statements.ops(LogPosition(row.branch, seq) for seq in masks if seq <= row.last):
        for index, key in enumerate(op.values):
            if masks[position.seq] & (1 << index):
                yield StatementAt(position, key)


def values_in(catalogue: Catalogue, orders: Iterable[Order]) -> list[OldValue]:
    """Returns those values of `orders` that are old, and are still in the logs here."""
    named: set[StatementAt] = set()
    for order in orders:
        for redaction, row in stored(catalogue, order.redactions):
            named.update(at for at in statements_in(catalogue, redaction, row) if _is_of(catalogue, order.home, at))
    return [value for value in old_values.of(catalogue, {at.did for at in named}) if value.at in named]


def named_by(catalogue: Catalogue, redactions: Iterable[Redaction]) -> Iterator[StatementAt]:
    """Yields the statements about fields of DIDs that `redactions` name."""
    for redaction, row in stored(catalogue, redactions):
        yield from filter(_is_field, statements_in(catalogue, redaction, row))


def naming(catalogue: Catalogue, redactions: Collection[Redaction], dids: Collection[Did]) -> dict[StatementAt, str]:
    """Returns the statements about `dids` that `redactions` name, each with its field. That is
    empty for a part of a large value."""
    positions = catalogue.statements.ever_about(dids) if redactions else ()
    segments = {catalogue.branches.segment_with(position).hash for position in positions}
    named = named_by(catalogue, [redaction for redaction in redactions if redaction.segment in segments])
    reader = catalogue.statements.reader
    return {at: fingerprints.field_of(at.key, reader.op(at.position).values[at.key]) for at in named if at.did in dids}


def _is_field(at: StatementAt) -> bool:
    return bool(at.key[0] == fields.ATTRIBUTE and at.key[2] == fields.DID)


def _is_of(catalogue: Catalogue, home: str, at: StatementAt) -> bool:
    return _is_field(at) and catalogue.charter.deciding_organisation(at.key) == home


def redactions_of(
    catalogue: Catalogue, values: Collection[OldValue], lost: Collection[Order] = ()
) -> tuple[Redaction, ...]:
    """Returns the redactions that remove `values`, repeat the `lost` orders, and are not in effect
    yet. Each includes the earlier ones of its segment. Raises DamagedSegment."""
    keys_at = defaultdict(set)
    for value in [*values, *values_in(catalogue, lost)]:
        keys_at[value.at.position].add(value.at.key)
    masks_in: dict[tuple[int, Any], dict[int, int]] = {}
    branch, row = -1, None
    for position, op in catalogue.statements.ops(keys_at):
        if row is None or position.branch != branch or position.seq > row.last:
            branch, row = position.branch, catalogue.branches.segment_with(position)
        bits = [1 << index for index, key in enumerate(op.values) if key in keys_at[position]]
        masks_in.setdefault((branch, row), {})[position.seq] = WHOLE_OP if len(bits) == len(op.values) else sum(bits)
    # If a lost order was carried out here, its values are gone, and `_earlier` names them.
    for _, row in stored(catalogue, [redaction for order in lost for redaction in order.redactions]):
        masks_in.setdefault((row.branch, catalogue.branches.segment_with(LogPosition(row.branch, row.first))), {})

    redactions = []
    for (branch, row), masks in masks_in.items():
        header = decode_header(row.header)
        ops = read.signed_ops(catalogue.connection, catalogue.charter, branch, header)
        for earlier in _earlier(catalogue, row.hash, ops):
            masks.update({seq: mask | masks.get(seq, 0) for seq, mask in earlier.masks.items()})
        if masks:
            body = body_hash(blanks.blanked(ops, header.first, masks))
            redactions.append(Redaction.of(row.hash, header.first, masks, body))
    return tuple(
        sorted(redaction for redaction in redactions if not redactions_in(catalogue.charter).covers(redaction))
    )


def _earlier(catalogue: Catalogue, segment: bytes, ops: tuple[bytes, ...]) -> list[Redaction]:
    """Returns the redaction of a segment that is in effect, and the one that its `ops` have."""
    known = redactions_in(catalogue.charter)
    return list(filter(None, (known.in_effect.get(segment), known.approved.get((segment, body_hash(ops))))))


def check(catalogue: Catalogue, order: Order) -> list[OldValue]:
    """Returns the values that an order removes. Raises ConfigError unless the logs here prove that
    they are old values of its home, and that nothing else changes. Raises DamagedSegment."""
    branches = catalogue.branches
    here = [found for found in stored(catalogue, order.redactions) if _is_applied(catalogue, found.row)]
    if len({found.redaction for found in here}) < len(order.redactions):
        raise _refusal("it names a segment that is not applied here. Let the node catch up, and try again")

    named: set[StatementAt] = set()
    for redaction, row in here:
        name = f"{branches.charter.name_of(branches.by_id[row.branch].author)} {row.first}-{row.last}"
        ops = read.signed_ops(catalogue.connection, catalogue.charter, row.branch, decode_header(row.header))
        earlier = _earlier(catalogue, row.hash, ops)
        if not all(map(redaction.includes, earlier)):
            raise _refusal(f"another redaction of {name} came first. {order.home} runs 'nsync did redact' again")
        if body_hash(blanks.blanked(ops, row.first, redaction.masks)) != redaction.body:
            raise _refusal(f"in this node's copy of the log of {name}, it would change more than the old values")
        approved = {at for before in earlier for at in statements_in(catalogue, before, row)}
        named.update(set(statements_in(catalogue, redaction, row)) - approved)

    values = values_in(catalogue, [order])
    if wrong := sorted(named.difference(value.at for value in values), key=lambda at: at.position):
        raise _refusal(
            f"by the logs here, its change of {typed_key(wrong[0].key)} is no old value of {order.home}. If the "
            "correction has not arrived yet, let the node catch up, and try again"
        )
    return values


def _is_applied(catalogue: Catalogue, row: Any) -> bool:
    return bool(row.last <= catalogue.branches.by_id[row.branch].applied)


def _refusal(reason: str) -> ConfigError:
    return ConfigError(f"the redaction is not signed: {reason}")


def is_redacted(catalogue: Catalogue, position: LogPosition, keys: Collection[Any]) -> bool:
    """Tells whether an order has removed the value of an op's statement about one of `keys`."""
    approved = redactions_in(catalogue.charter).approved
    if not approved:
        return False
    values = catalogue.statements.reader.op(position).values
    bits = sum(
        1 << index for index, (key, value) in enumerate(values.items()) if key in keys and blanks.is_blank(key, value)
    )
    segment = catalogue.branches.segment_with(position).hash if bits else None
    return any(one.masks.get(position.seq, 0) & bits for one in approved.values() if one.segment == segment)
