"""Finds the packed files whose rows agree with what is shown of them (R7.1).

Both come as sheets, so most files are compared column by column. But a sheet never changes. atlas
publishes a new version of a record, and its files are now in a second dataset. Only such *further*
links and replicas are looked up one by one. A new attachment is no reason to compare the rest of
its file fact by fact, so it is returned, to be published.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, Optional

from nsync.core.catalogue.entries import AttachmentEntry, ConstituentEntry, Entry, ReplicaEntry
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact, Replica, anchor_of, did_of, typed_key
from nsync.core.namespace.ops import Assert
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import Sheet, hashed_paths
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.outgoing.bulk_values import BulkValues
from nsync.rucio_bridge.outgoing.withholding import refusal
from nsync.rucio_bridge.status.run_files import parked_or_withheld
from nsync.store.catalogue.packed_files import PackedColumns

_LINK_ENTRIES: Mapping[int, Entry] = {fields.ATTACHMENT: AttachmentEntry(), fields.CONSTITUENT: ConstituentEntry()}


def find_unchanged(
    tx: RucioTransaction,
    rows: Sequence[Sheet],
    positions: Mapping[str, LogPosition],
    values: BulkValues,
    unusable: Collection[Replica],
    sharing_parents: set[Did],
) -> tuple[set[str], list[Attachment]]:
    """Returns the files in `rows` of which the catalogue shows the same, apart from the replicas of
    other instances and from new attachments to `sharing_parents`. Also returns these attachments.

    `rows` are sheets of one scope that were made from Rucio's rows, and `positions` says where in
    the log each file was published. `values` has their JSON keys. The `unusable` replicas are in no
    sheet, and must not be shown.
    """
    shown = tx.catalogue.packed.columns(rows[0].scope, positions)
    equal: set[str] = set()
    further: dict[Fact, Optional[Entry]] = {replica: None for replica in unusable if replica.did.name in positions}
    for in_rows, in_logs in _pairs(rows, shown, tx.me.name):
        further.update(_further(in_rows, in_logs))
        equal.update(_equal_files(in_rows, in_logs))
    equal.difference_update(*values.changed_keys(shown).values())

    entries = tx.catalogue.tables.entries(further)
    differing = {fact for fact, entry in further.items() if entries.get(fact) != entry}
    new_links = _plain_links(tx, differing, sharing_parents)
    # Only the drain can end what waits or is withheld, and must say why a link is hidden.
    left_to_the_drain = differing.difference(new_links) | parked_or_withheld(tx, further)
    equal -= {did_of(anchor_of(fact)).name for fact in left_to_the_drain}
    return equal, [link for link in new_links if link.child.name in equal]


def _plain_links(tx: RucioTransaction, unshown: Collection[Fact], sharing_parents: set[Did]) -> list[Attachment]:
    """Returns the attachments among `unshown` that peers will show as soon as they are stated."""
    links = [link for link in unshown if isinstance(link, Attachment) and link.parent in sharing_parents]
    samples = {link.parent: link for link in links}
    own = {parent for parent in samples if tx.charter.is_home(tx.me, parent.scope)}
    fit = {parent for parent in own if refusal(Assert(samples[parent], True)) is None}
    hidden = tx.catalogue.tables.attachment_conflicts(fit)
    return [link for link in links if link.parent in fit and link not in hidden]


def _pairs(rows: Sequence[Sheet], shown: PackedColumns, instance: str) -> Iterator[tuple[Sheet, Sheet]]:
    """Yields pairs of sheets about the same files: one from `rows`, and one with what is `shown`,
    without JSON keys and the replicas of other instances."""
    place_of = {name: (number, index) for number, sheet in enumerate(rows) for index, name in enumerate(sheet.names)}
    for whole in shown.sheets():
        own_locations = tuple(location for location in whole.locations if location.instance == instance)
        sheet = whole._replace(locations=own_locations, same=_no_json(whole.same), columns=_no_json(whole.columns))
        index_pairs: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for shown_index, name in enumerate(sheet.names):
            number, row_index = place_of[name]
            index_pairs[number].append((row_index, shown_index))
        for number, indexes in index_pairs.items():
            if rows[number].names == sheet.names:  # the rows are grouped as they were when they were published
                yield rows[number], sheet
            else:
                row_indexes, shown_indexes = zip(*indexes)
                yield rows[number].only(row_indexes), sheet.only(shown_indexes)


def _no_json(by_field: Mapping[str, Any]) -> dict[str, Any]:
    return {field: value for field, value in by_field.items() if not field.startswith(fields.JSON_PREFIX)}


def _further(rows: Sheet, shown: Sheet) -> Iterator[tuple[Any, Entry]]:
    """Yields the links and replicas that only `rows` has, each with its entry."""
    for parent in set(rows.parents).difference(shown.parents):
        links = (typed_key((*parent, rows.scope, name)) for name in rows.names)
        yield from zip(links, repeat(_LINK_ENTRIES[parent.kind]))
    shown_rses = {location.key for location in shown.locations}
    for location in rows.locations:
        if location.key not in shown_rses:
            paths = location.paths or hashed_paths(rows.scope, rows.names)
            yield from zip(RunTopic(rows.scope, rse=location.key).facts(rows.names), map(ReplicaEntry, paths))


def _equal_files(rows: Sheet, shown: Sheet) -> Sequence[str]:
    """Returns the files of which two sheets say the same, apart from what is further in `rows`."""
    shown_rses = {location.key for location in shown.locations}
    rows = rows._replace(
        parents=tuple(parent for parent in rows.parents if parent in shown.parents),
        locations=tuple(location for location in rows.locations if location.key in shown_rses),
    )
    if rows == shown:
        return rows.names
    return [name for index, name in enumerate(rows.names) if rows.statements(index) == shown.statements(index)]
