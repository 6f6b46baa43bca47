"""Lists the metadata values that stay private, and lets the node publish them when the operator
decides so (R7.2, R7.28).

A value stays private if its key matches a pattern of `[nsync] private_metadata`, or if it is
doubtful. For example, atlas has the pattern `internal_*`. Before it ends that pattern, its operator
sees each key that would then be published.

Both steps read only the rows of shared scopes and of DIDs that the catalogue shows.
"""

from __future__ import annotations

import glob
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from more_itertools import chunked
from sqlalchemy import text

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import metadata, opendata, private_values
from nsync.rucio_access.tables.doubtful_values import Doubt, Doubts, KeyNotes
from nsync.rucio_access.tables.private_values import PrivateKeys
from nsync.rucio_access.tables.scope_rows import all_scopes
from nsync.rucio_bridge.capture import audit, outbox
from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.outgoing.drain import outbox_is_empty
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.status import doubtful_rows, parked
from nsync.store import withheld
from nsync.store.sql.queries import using_indexes

PART_DIDS = 2000
"""How many DIDs are in memory together, with their documents."""
SAMPLE_CHARS_MAX = 100


class LeavingKey(NamedTuple):
    """Describes a key whose values would be published, with one of them."""

    kind: str
    """`column`, `json` or `document`."""
    key: str
    dids: int
    sample: str
    sample_did: str


class Leaving(NamedTuple):
    """Lists the values that a release would publish."""

    keys: list[LeavingKey]
    is_all: bool
    """False while the node has changes to publish, by which further DIDs may be shared."""
    within: Mapping[str, Collection[str]] = {}
    """The keys that would be released, each with the patterns that name keys within its values."""


_NOTHING = Leaving([], is_all=True)


def leaving_with(tx: RucioTransaction, pattern: str) -> Leaving:
    """Returns the values that only `pattern` keeps from being published, and the doubtful values
    of the keys that it matches."""
    released = PrivateKeys((pattern,))
    ending = [pattern] if pattern in tx.private.patterns else []
    leaving = _leaving(tx, ending, lambda doubt, _: released.has(doubt.key) or pattern in doubt.patterns)
    within = dict(leaving.within)
    for key, missed in tx.doubts.missed().items():
        if released.has(key):
            within[key] = {*within.get(key, ()), *missed.doubt.within}
    return leaving._replace(within=within)


def leaving_with_text(tx: RucioTransaction, text: str) -> Leaving:
    """Returns the values that are doubtful only for a text, or for the paths below a folder."""
    afterwards = Doubts(tx.private, _notes_with(tx, text))
    return _leaving(tx, (), lambda doubt, row: doubt not in afterwards.in_row(row))


def _leaving(tx: RucioTransaction, ending: Sequence[str], is_released: Callable[[Doubt, DidEntry], bool]) -> Leaving:
    """Returns the values that only the `ending` patterns keep private, and the doubtful ones that
    are released."""
    ended, staying = PrivateKeys(tuple(ending)), _others(tx, ending)
    keys: dict[tuple[str, str], LeavingKey] = {}
    within: dict[str, set[str]] = {}
    for rows in _rows(tx, tx.may_write_in):
        with_values = {did: row for did, row in rows.items() if ended.values_in(row) or tx.doubts.in_row(row)}
        entries = tx.catalogue.entries(with_values)
        doubts_of = doubtful_rows.new_in(tx, with_values, entries)
        for did, row in with_values.items():
            entry = entries.get(did)
            doubtful = [doubt for doubt in doubts_of.get(did, ()) if is_released(doubt, row)]
            for doubt in doubtful:
                within.setdefault(doubt.key, set()).update(set(doubt.within).difference(ending))
            leaving = PrivateKeys((*ending, *(glob.escape(doubt.key) for doubt in doubtful)))
            shared = _by_key(leaving, entry) if isinstance(entry, DidEntry) else {}
            for (kind, key), value in _by_key(leaving, row).items():
                is_of_draft = kind == "document" and row.opendata is None
                if not staying.has(key) and not is_of_draft and shared.get((kind, key)) != value:
                    first = keys.get((kind, key)) or LeavingKey(kind, key, 0, value[:SAMPLE_CHARS_MAX], str(did))
                    keys[kind, key] = first._replace(dids=first.dids + 1)
    return Leaving(sorted(keys.values()), outbox_is_empty(tx.session) and not audit.pending(tx.connection), within)


def end_pattern(tx: RucioTransaction, pattern: str, seen: Leaving = _NOTHING) -> None:
    """Lets the node publish the values of `pattern`. Raises RowsInUse.

    It ends the doubts about the key of that name, and about the keys that the operator has `seen`.
    A `*` does not release keys that appear later, and a private field within a value stays a doubt
    unless he has seen its pattern.
    """
    notes, released = tx.doubts.notes, {pattern, *(key.key for key in seen.keys), *seen.within}
    if pattern in tx.private.patterns:
        _end_pattern(tx, pattern)
    allowed = {**notes.allowed, **dict.fromkeys(released, tx.private.patterns)}
    within = {key: sorted({*notes.allowed_within.get(key, ()), *patterns}) for key, patterns in seen.within.items()}
    tx.store_key_notes(notes._replace(allowed=allowed, allowed_within={**notes.allowed_within, **within}))
    _judge_again(tx)


def allow_text(tx: RucioTransaction, text: str) -> None:
    """Lets a text, or the paths below a folder, pass under every key from now on."""
    tx.store_key_notes(_notes_with(tx, text))
    _judge_again(tx)


def _notes_with(tx: RucioTransaction, text: str) -> KeyNotes:
    return tx.doubts.notes._replace(allowed_texts=sorted({*tx.doubts.notes.allowed_texts, text}))


def _judge_again(tx: RucioTransaction) -> None:
    waiting = (row.fact for row in withheld.listing(tx.connection, [withheld.DOUBTFUL]))
    for facts in chunked(waiting, PART_DIDS):
        outbox.capture_again(tx.connection, facts, tx.me.name)


def _end_pattern(tx: RucioTransaction, pattern: str) -> None:
    """Ends the effect of a private pattern, and lets an audit publish its values."""
    # Else the audit would take the values that the rows lack for removed, and retract them.
    for rows in _rows(tx, tx.may_lack_shared_values):
        if lacking := _with_values_of_others(tx, rows, pattern):
            row_locks.lock_facts(tx, lacking)
            actual: dict[Fact, Entry] = tx.rows.read(lacking)
            desired = _with_values_of_others(tx, tx.rows.read_dids([did for did in rows if did in lacking]), pattern)
            metadata.write(tx.session, desired, actual)
            opendata.write(tx.session, desired, actual)
    private_values.end_pattern(tx.connection, pattern)
    audit.request(tx.connection, "a pattern of [nsync] private_metadata was allowed")


def _with_values_of_others(tx: RucioTransaction, rows: Mapping[Did, DidEntry], pattern: str) -> dict[Fact, Entry]:
    """Returns the rows that lack values which other instances have stated under `pattern`, each
    with these values."""
    released, staying = PrivateKeys((pattern,)), _others(tx, [pattern])
    all_rows: dict[Fact, Entry] = dict(rows.items())
    as_shared = StatementMaker(tx, ()).without_private(all_rows, tx.catalogue.entries(rows))
    filled: dict[Fact, Entry] = {}
    for did, row in rows.items():
        if isinstance(shared := as_shared.get(did), DidEntry):
            target = released.with_local_values(row, staying.with_values_of(shared, None))
            if target != row and metadata.metadata_problem(target) is None:
                filled[did] = target
    namesakes = parked.among(tx.session, filled, had_row=(False,))  # their rows are other DIDs
    return {did: row for did, row in filled.items() if did not in namesakes}


def _others(tx: RucioTransaction, patterns: Collection[str]) -> PrivateKeys:
    return PrivateKeys(tuple(other for other in tx.private.patterns if other not in patterns))


def _rows(tx: RucioTransaction, is_wanted: Callable[[str], bool]) -> Iterator[dict[Did, DidEntry]]:
    """Yields the rows of the shared DIDs in the wanted scopes, in parts."""
    for scope in all_scopes(tx.catalogue, tx.me):
        if not is_wanted(scope.scope):
            continue
        query = text(f"SELECT d.name FROM {scope.source('dids', 'd')}").execution_options(stream_results=True)
        with using_indexes(tx.connection), tx.connection.execute(query, scope.values) as names:
            for part in names.scalars().partitions(PART_DIDS):
                yield tx.rows.read_dids([Did(scope.scope, name) for name in part])


def _by_key(private: PrivateKeys, entry: DidEntry) -> dict[tuple[str, str], str]:
    """Returns the private values of an entry as JSON texts, by their kind and key."""
    values = {("document", key): _text(value) for key, value in private.in_document(entry.opendata_meta).items()}
    for field, value in entry.meta:
        if private.has_field(field):
            key = field.removeprefix(fields.JSON_PREFIX)
            values.update({("column", key): _text(value)} if key == field else {("json", key): value})
    return values


def _text(value: Any) -> str:
    return json.dumps(value.hex() if isinstance(value, bytes) else value, ensure_ascii=False)
