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
from nsync.web.public.holdings import Files
from nsync.web.public.view import PublicView

ANSWER_S_MAX = 1.0
"""After this time no further record is begun. The client asks for the others again."""


def sums_of(view: PublicView, records: Sequence[Did]) -> dict[str, Any]:
    """Returns the sums of the datasets and files in the first records, and how many records these
    are. Raises DataIdentifierNotFound and CannotTell."""
    ends_s = time.monotonic() + ANSWER_S_MAX
    named_datasets = view.public_datasets(records)
    view.sums.same_as_stored(named_datasets)  # this loads the stored sums of all at once
    shown: dict[Did, Files] = {}
    single_files: set[Did] = set()
    inner_scopes: set[str] = set()
    count = 0
    for record in records:
        located = named_datasets.get(record) or view.locate(record.scope, record.name)
        if located.did_type == fields.FILE:
            single_files.add(record)
            shown[record] = _shown(view, view.sums.of_files([record]).values())
        else:
            datasets = view.datasets_in(record) if located.did_type == fields.CONTAINER else {record: fields.DATASET}
            shown.update((did, _shown(view, files_in(ranges))) for did, ranges in view.sums.of(datasets).items())
        if located.did_type == fields.CONTAINER:
            inner_scopes |= {did.scope for did in view.collections_in(record)} - {record.scope}
        count += 1
        if time.monotonic() >= ends_s:
            break
    first = {did: _coming_first(did, files, did in single_files) for did, files in shown.items()}
    public = view.public_among(set[Did]().union(*first.values()))
    parts = [{**view.named(did), "sums": _sums(view, files, first[did] & public)} for did, files in shown.items()]
    return {"read": count, "parts": parts, "inner_scopes": sorted(map(view.rename, inner_scopes))}


def _shown(view: PublicView, files: Iterable[tuple[Placement, FileSum]]) -> Files:
    return [pair for pair in view.sums.as_readers_see(files) if pair[0].visibility == SHOWN]


def _coming_first(did: Did, files: Files, is_file: bool) -> set[Did]:
    """Returns the datasets, public or not, in which some of these files may count instead."""
    return {other for placement, _ in files for other in placement.datasets if is_file or other < did}


def _sums(view: PublicView, shown: Files, first: set[Did]) -> list[dict[str, Any]]:
    """Adds up the files that count in the same ones of the datasets `first` instead."""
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
