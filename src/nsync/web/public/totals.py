"""Gives the stored sums of records so that a client can add them up, and count each file once.

A file can be in several datasets, and these can be asked for in different requests. So each sum
names the datasets in which its files count instead, if the client has any of them: those that come
first by name. It names only datasets that readers see.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.sums import SHOWN, FileSum, Placement, files_in
from nsync.web.public.view import PublicView

ANSWER_S_MAX = 1.0
"""After this time no further record is begun. The client asks for the others again."""


def sums_of(view: PublicView, records: Sequence[Did]) -> dict[str, Any]:
    """Returns the sums of the datasets and files in the first records, and how many records these
    are. Raises DataIdentifierNotFound and CannotTell."""
    ends_s = time.monotonic() + ANSWER_S_MAX
    sums: dict[Did, list[dict[str, Any]]] = {}
    inner_scopes: set[str] = set()
    count = 0
    for record in records:
        located = view.locate(record.scope, record.name)
        if located.did_type == fields.FILE:
            sums[record] = _sums(view, record, view.sums.of_files([record]).values(), is_file=True)
        else:
            datasets = view.datasets_in(record) if located.did_type == fields.CONTAINER else {record: fields.DATASET}
            for dataset, ranges in view.sums.of(datasets).items():
                sums[dataset] = _sums(view, dataset, files_in(ranges), is_file=False)
        if located.did_type == fields.CONTAINER:
            inner_scopes |= {did.scope for did in view.collections_in(record)} - {record.scope}
        count += 1
        if time.monotonic() >= ends_s:
            break
    parts = [{**view.named(did), "sums": its_sums} for did, its_sums in sums.items()]
    return {"read": count, "parts": parts, "inner_scopes": sorted(map(view.rename, inner_scopes))}


def _sums(
    view: PublicView, did: Did, files: Iterable[tuple[Placement, FileSum]], is_file: bool
) -> list[dict[str, Any]]:
    """Adds up the files that count in the same public datasets instead."""
    shown = [pair for pair in view.sums.as_readers_see(files) if pair[0].visibility == SHOWN]
    others = {other for placement, _ in shown for other in placement.datasets}
    first = view.public_among({other for other in others if is_file or other < did})
    amounts: dict[tuple[Did, ...], list[FileSum]] = defaultdict(list)
    for placement, amount in shown:
        amounts[tuple(sorted(first.intersection(placement.datasets)))].append(amount)
    return [
        {
            "files": sum(amount.files for amount in amounts[instead]),
            "bytes": sum(amount.bytes for amount in amounts[instead]),
            "instead": [view.named(other) for other in instead],
        }
        for instead in sorted(amounts)
    ]
