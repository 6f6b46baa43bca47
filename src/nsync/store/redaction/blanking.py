"""Carries out the redactions of the charter in the stored logs and the catalogue (R5.10).

Segments that arrive later are blanked before they are stored (`core.log.segment.decode_frame`).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, bindparam, update

from nsync.core.charter.charter import Charter, redactions_in
from nsync.core.charter.redactions import Redaction
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import Segment, body_hash, decode_header, header_hash
from nsync.core.namespace import blanks, codec, fields, large_values
from nsync.core.namespace.keys import Attribute, Did, typed_key
from nsync.errors import DamagedSegment, some_of
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs import damage, read
from nsync.store.logs.append import SEGMENT_COLUMNS, rows_of
from nsync.store.logs.branches import Branches
from nsync.store.records import index as record_index
from nsync.store.redaction import fingerprints, orders, stated_values
from nsync.store.redaction.fingerprints import Fingerprints
from nsync.store.redaction.old_values import StatementAt
from nsync.store.sql import named_values
from nsync.store.update.deriver import Deriver

LOG = logging.getLogger(__name__)

_NAME = "redactions"
_OP, _SEGMENT = schema.op.c, schema.segment.c
_SET_OP = update(schema.op).where(_OP.branch == bindparam("at_branch"), _OP.seq == bindparam("at_seq"))


class Progress(NamedTuple):
    """The redactions that this database has worked on, by their ids."""

    done: Collection[bytes] = ()
    failed: Collection[bytes] = ()
    """Those that do not fit the segments here."""


def progress(connection: Connection) -> Progress:
    """Returns what `carry_out` has recorded."""
    value = named_values.read(connection, _NAME)
    return Progress() if value is None else Progress(*map(set, codec.load(value)))


def is_due(connection: Connection, charter: Optional[Charter]) -> bool:
    """Tells whether `charter` has redactions that were never tried, as after an upgrade."""
    if charter is None or not redactions_in(charter).in_effect:
        return False
    done, failed = progress(connection)
    return any(one.id not in done and one.id not in failed for one in redactions_in(charter).in_effect.values())


def reported(connection: Connection, branches: Branches) -> str:
    """Returns what peers are told: the digest of the redactions if all are carried out; otherwise
    nothing. A damaged segment may still have a value."""
    redactions = redactions_in(branches.charter)
    if not redactions.in_effect or any(branch.damaged is not None for branch in branches.by_id.values()):
        return ""
    done = progress(connection).done
    return redactions.digest.hex() if all(one.id in done for one in redactions.in_effect.values()) else ""


def carry_out(catalogue: Catalogue) -> None:
    """Removes the values that the charter names, and stores their fingerprints. Where one was still
    shown, because its correction has not arrived, the DID comes to `catalogue.changes`."""
    connection, redactions = catalogue.connection, redactions_in(catalogue.charter).in_effect.values()
    before = progress(connection)
    if not redactions and not any(before):
        return
    failed, still_shown = set(), set[str]()
    removed_values = _RemovedValues(catalogue)
    for redaction, row in orders.stored(catalogue, [one for one in redactions if one.id not in before.done]):
        try:
            segment = _blanked(catalogue, redaction, row)
        except DamagedSegment as error:
            damage.record(connection, error)  # a peer sends it again, and then it is blanked
            catalogue.branches.forget()
            continue
        if body_hash(segment.ops) != redaction.body:
            LOG.error("%s is not redacted: the redaction request in the charter does not fit its log entries", segment)
            failed.add(redaction.id)
            continue
        if values := _values_in(catalogue, redaction, row):
            removed_values.add(values)
            dids = {at.did for at in values}
            shown = catalogue.entries(dids)
            _replace(catalogue, row.branch, segment, values)
            still_shown.update(str(did) for did, entry in catalogue.entries(dids).items() if entry != shown.get(did))
    if still_shown:  # as after a restore
        LOG.warning("redacted values become {} in %s; check their metadata", some_of(sorted(still_shown)))
    done = {redaction.id for redaction in redactions} - failed
    if done.difference(before.done):
        record_index.drop_deleted_words(connection)
    named_values.write(connection, _NAME, codec.pack((sorted(done), sorted(failed))))


def _blanked(catalogue: Catalogue, redaction: Redaction, row: Any) -> Segment:
    """Returns a stored segment without the values. Raises DamagedSegment."""
    if header_hash(row.header) != row.hash:
        author = catalogue.branches.by_id[row.branch].author
        raise DamagedSegment(author, row.branch, row.first, row.last, read.WRONG_HEADER)
    header = decode_header(row.header)
    ops = read.signed_ops(catalogue.connection, catalogue.charter, row.branch, header)
    return Segment(header, row.header, row.signature, blanks.blanked(ops, header.first, redaction.masks))


def _values_in(catalogue: Catalogue, redaction: Redaction, row: Any) -> dict[StatementAt, Any]:
    """Returns the values that a redaction has still to remove."""
    reader = catalogue.statements.reader
    named = {at: reader.op(at.position).values[at.key] for at in orders.statements_in(catalogue, redaction, row)}
    return {at: value for at, value in named.items() if value is not None and blanks.blank(at.key, value) != value}


class _RemovedValues:
    """Stores the fingerprints of values before they are blanked."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._large_documents: dict[Did, dict[LogPosition, Optional[Collection[bytes]]]] = {}
        """The fingerprints of their keys. The parts of one document can lie in several segments, so
        all documents of a DID are read before the first part goes."""

    def add(self, values: Mapping[StatementAt, Any]) -> None:
        by_statement = {}
        for at, value in values.items():
            if at.key[1].startswith(large_values.DOCUMENT_FIELD) and at.did not in self._large_documents:
                self._large_documents[at.did] = self._keys_of_documents(at.did)
            if field := fingerprints.field_of(at.key, value):
                author = self._catalogue.branches.by_id[at.position.branch].author
                statement = fingerprints.statement_id(field, author, at.position.seq)
                by_statement[at.did, statement] = self._fingerprints(at, field, value)
        fingerprints.add_removed(self._catalogue.connection, by_statement)

    def _fingerprints(self, at: StatementAt, field: str, value: Any) -> Fingerprints:
        if isinstance(value, str):
            return Fingerprints.of_text(Attribute(at.did, field), value)
        of_keys = self._large_documents[at.did].get(at.position) if field == fields.OPENDATA_META else ()
        return Fingerprints(fingerprints.of(at.key, value), of_keys)

    def _keys_of_documents(self, did: Did) -> dict[LogPosition, Optional[Collection[bytes]]]:
        key = Attribute(did, fields.OPENDATA_META)
        return {
            LogPosition(slot.dot.branch, slot.dot.seq): Fingerprints.of_text(key, slot.value).of_keys
            for slot in stated_values.with_large_values(self._catalogue, key)
            if not slot.retract
        }


def _replace(catalogue: Catalogue, branch: int, segment: Segment, removed: Collection[StatementAt]) -> None:
    """Stores the blanked ops, and derives again what the `removed` values have had an effect on."""
    connection, statements = catalogue.connection, catalogue.statements
    slots = statements.slots({typed_key(at.key) for at in removed})
    in_slots = {(key, slot.dot.branch, slot.dot.seq) for key, its_slots in slots.items() for slot in its_slots}
    in_use = [at for at in removed if (at.key, *at.position) in in_slots]
    # The entry of a packed file follows from the ops. Only a stored one can be seen to change.
    catalogue.expand_runs()
    catalogue.packed.unpack(statements.packed_ops({at.did for at in in_use}))

    row, op_rows = rows_of(branch, segment)
    seqs = {at.position.seq for at in removed}
    changed = [{"at_branch": branch, "at_seq": seq, "raw": raw} for _, seq, _, _, raw in op_rows if seq in seqs]
    connection.execute(_SET_OP, changed)
    at_segment = (_SEGMENT.branch == branch, _SEGMENT.first == segment.header.first)
    connection.execute(update(schema.segment).where(*at_segment).values(size=row[SEGMENT_COLUMNS.index("size")]))
    statements.reader.forget()

    deriver = Deriver(catalogue)
    deriver.changed_keys.update(at.key for at in in_use)
    deriver.run()
