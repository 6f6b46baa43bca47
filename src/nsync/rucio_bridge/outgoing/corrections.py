"""Withdraws the files that an import has corrected (R7.10, ADR 45).

An import signs nothing. In its own transaction, it changes the list of withdrawn DIDs and leaves a
row in the outbox. The drain then states the withdrawal in the changeset that detaches the file, so
no holder takes a correction for a loss, whenever a process ends.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy import select

from nsync.common.withdrawal_reasons import REPLACED_IN, is_correction
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, names_of
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.capture.captured_tables import CORRECTED
from nsync.store import schema, withdrawn
from nsync.store.catalogue import withdrawals

FileRecords = Mapping[Did, Did]
"""Files, each with the record that was corrected."""


# ---- in an import


def withdraw_corrected(tx: RucioTransaction, replaced: FileRecords, now_ms: int) -> None:
    """Withdraws those replaced files that were shared, unless they are `still_in_use`."""
    files = replaced.keys() - withdrawn.among(tx.connection, replaced) - still_in_use(tx, replaced).keys()
    shared = {file: replaced[file] for file, about in tx.catalogue.about(files).items() if about.claims}
    for file in sorted(shared):
        withdrawn.add(tx.connection, file, now_ms)
    _capture(tx, shared)


def still_in_use(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, set[Did]]:
    """Returns those of `files` that are in own shared collections or open data, each with these. A
    withdrawal would take the file from them too."""
    # A file counts as its own parent, since it can be open data itself.
    content = {**tx.rows.ancestors_of(files), **{file: {file} for file in files}}
    own = {did for did in content if tx.charter.is_home(tx.me, did.scope)}
    open_data = {did for did, state in tx.rows.read_states(own).items() if state.opendata is not None}
    shown = tx.catalogue.entries(own.difference(files))
    used_by: dict[Did, set[Did]] = {}
    for parent in own:
        if parent in open_data or parent in shown:
            for file in content[parent].intersection(files):
                used_by.setdefault(file, set()).add(parent)
    return used_by


def undo_corrections(tx: RucioTransaction, listed: FileRecords) -> None:
    """Shares files again that a correction has withdrawn, and that a later one has brought back.
    What the operator has withdrawn stays so."""
    corrected = corrected_among(tx, withdrawn.among(tx.connection, listed))
    for file in sorted(corrected):
        withdrawn.remove(tx.connection, file)
    if corrected:
        _capture(tx, {file: listed[file] for file in corrected})


def corrected_among(tx: RucioTransaction, files: set[Did]) -> set[Did]:
    """Returns those of some withdrawn files that only a correction has withdrawn."""
    if not files:
        return set()
    stated, box = withdrawals.of(tx.catalogue, files), schema.outbox.c
    waiting = files_in(tx.connection.execute(select(box.kind, box.a, box.b, box.c, box.d).where(box.kind == CORRECTED)))
    corrected = {file for file, withdrawal in stated.items() if is_correction(withdrawal.reason)}
    # A correction that no drain has stated yet is known only by its row in the outbox.
    return corrected | files.intersection(waiting).difference(stated)


def _capture(tx: RucioTransaction, files: FileRecords) -> None:
    rows = [(CORRECTED, *names_of(file), *names_of(record)) for file, record in sorted(files.items())]
    outbox.put_in_outbox(tx.connection, rows)
    outbox.capture_again(tx.connection, {*files, *tx.rows.links_of(files)}, tx.me.name)


# ---- in a drain


def files_in(outbox_rows: Iterable[Sequence[Any]]) -> dict[Did, Did]:
    """Returns the files that these rows name as corrected, each with its record."""
    return {
        Did(external(scope), name): Did(external(record_scope), record_name)
        for kind, scope, name, record_scope, record_name in outbox_rows
        if kind == CORRECTED
    }


def statements(tx: RucioTransaction, files: FileRecords) -> list[Statement]:
    """Returns what makes the logs agree with the list of withdrawn DIDs about these files."""
    listed, stated = withdrawn.among(tx.connection, files), withdrawals.of(tx.catalogue, files)
    changes: list[Statement] = [Retract(withdrawals.key(file)) for file in sorted(stated.keys() - listed)]
    for file in sorted(listed - stated.keys()):
        reason = f"{REPLACED_IN}{files[file]}"[: withdrawals.REASON_CHARS_MAX]
        changes.append(withdrawals.statement(file, reason, is_finished=True))
    return changes
