"""Finds the true names of the files in a listing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Located
from nsync.store.records.documents import published_documents
from nsync.web.public.view import PublicView

_CHILD = ("c.child_scope", "c.child_name")


def true_names(view: PublicView, located: Located, files: Sequence[Did]) -> dict[Did, list[str]]:
    """Returns the true names of the files that have any. In a container, each begins with the name
    of its dataset, since two datasets can have the same path."""
    by_record = _by_record(view, located, [file for file in files if may_have_true_name(file.name)])
    paths: dict[Did, list[str]] = {}
    for record, document in published_documents(view.catalogue, sorted(by_record)):
        names = TrueNames(document)
        folder = f"{record.name}/" if located.did_type == fields.CONTAINER else ""
        for file in by_record[record]:
            if (path := names.of(file.name)) != file.name:
                paths.setdefault(file, []).append(folder + path)
    return paths


def _by_record(view: PublicView, located: Located, files: list[Did]) -> dict[Did, list[Did]]:
    """Groups files by the records whose documents may have their true names."""
    if not files:
        return {}
    if located.did_type == fields.DATASET:
        return {located.did: files}
    if located.did_type == fields.FILE:
        return dict.fromkeys(located.within[:1], files)
    datasets, by_dataset = view.datasets_in(located.did), defaultdict(list)
    columns = f"c.scope, c.name, {', '.join(_CHILD)}"
    for row in look_up(view.session, columns, "contents c", _CHILD, list(map(names_of, files))):
        if (dataset := Did(external(row.scope), row.name)) in datasets:
            by_dataset[dataset].append(Did(external(row.child_scope), row.child_name))
    return by_dataset
