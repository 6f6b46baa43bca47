"""Corrects the documents, DOIs, keys and columns of items whose content cannot follow the source.

It changes only DIDs that an item has written before. Their content, replicas and states stay.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.importing.writer.desired_state import AT, MADE, Values, metadata_values, open_data_values
from nsync.importing.writer.items import ImportedValues, OpenDataValues
from nsync.importing.writer.parts import ImportCase, ImportedPart, remembered
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.importing.writer.writing import ImportWriter
from nsync.records.file_lists import ADDED, INDICES, object_in, objects_in
from nsync.rucio_access.tables.private_values import parsed_document

OUTDATED = "outdated"
"""The code of the note that a document stays, although the source has taken back a part of it."""

_NAMES = (fields.DOI, fields.RECORD)
_FILE_LISTS = ("files", "_files", INDICES)
_OF_FILE = ("uri", "key", "filename", "type", "size", "checksum", "availability")
"""The keys by which an entry in one of these lists names a file, and describes its content."""


def write(writer: ImportWriter, corrections: Sequence[ImportedValues], reports: Mapping[Did, ItemReport]) -> None:
    """Writes the corrections of different DIDs. `reports` has those of their items."""
    cases, desired = [], []
    staying: dict[tuple[Did, int], ImportedPart] = {}
    for correction, case in zip(corrections, writer.parts.read([ImportCase(values.did) for values in corrections])):
        report = reports[correction.item]
        if (part := case.parts.get(report.id)) is None or not part.is_listed:
            continue
        asked, unasked = _asked(correction, case, part.values, report)
        # The merge sees only the keys that are corrected, so it neither closes nor publishes.
        case.parts[report.id] = part._replace(values=_without(part.values, *unasked))
        staying[case.did, report.id] = part._replace(values={key: part.values[key] for key in unasked})
        cases.append(case)
        desired.append({report.id: asked})
    writer.reports.update((report.id, report) for report in reports.values())
    writer.leave_out_taken(cases, desired)
    results = [writer.merge(case, by_item) for case, by_item in zip(cases, desired)]
    writer.write_values(cases, results)
    changed_parts = {}
    for case, result in zip(cases, results):
        for item, stated in result.stated.items():
            if stated != case.parts[item].values:
                part = staying[case.did, item]
                changed_parts[case.did, item] = part._replace(values={**part.values, **stated})
    writer.parts.write(changed_parts)
    writer.close()


def _asked(given: ImportedValues, case: ImportCase, written: Values, report: ItemReport) -> tuple[Values, list[str]]:
    """Returns the values that a correction asks for, and the `written` keys that it leaves."""
    assert case.row is not None, "it has a part"
    asked = metadata_values(case.did, case.row.identity.type, given.metadata, report)
    left = {MADE, fields.CLOSED, fields.OPENDATA, *(_NAMES if given.keeps_references else ())}
    if given.opendata is None or fields.OPENDATA not in case.values:  # these come with the first state
        left.update((fields.OPENDATA_META, *_NAMES))
    else:
        # The part has only a hash of the earlier document, so the row stands for it.
        earlier, document = parsed_document(case.row.opendata_meta) or {}, given.opendata.document
        if isinstance(document, Mapping) and given.do_files_wait:
            document = (_with_earlier_references if given.keeps_references else _without_new_files)(document, earlier)
        try:
            asked |= open_data_values(OpenDataValues(None, document), report)
        except ItemRefused as refusal:
            left.add(fields.OPENDATA_META)
            if not set(_leaves(earlier)) <= set(_leaves(document)):
                _, why = refusal.args
                report.note(OUTDATED, why)
        if document != given.opendata.document and _would_adopt(asked, case, written):
            left.add(fields.OPENDATA_META)
        if not given.keeps_references:
            asked |= open_data_values(given.opendata._replace(document=None), report)
    if given.only_removes:
        asked = {key: value for key, value in asked.items() if written.get(key) == remembered(key, value)}
    return _without(asked, *left), [key for key in written if key in left or key.startswith(AT)]


def _would_adopt(asked: Values, case: ImportCase, written: Values) -> bool:
    """Tells whether the asked document equals one that was edited here. If it owes that to the
    references of the row, the source has not agreed, and the edit must not become the item's."""
    key = fields.OPENDATA_META
    in_row = case.values.get(key)
    return asked.get(key) == in_row and remembered(key, in_row) != written.get(key)


def _without_new_files(document: Mapping[str, Any], earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a document that names no file which the `earlier` one does not name."""
    corrected = _without(document, ADDED)
    for key in _FILE_LISTS:
        known = {None, *map(_address, objects_in(earlier, key))}
        if isinstance(entries := document.get(key), list):
            corrected[key] = [entry for entry in entries if _address(entry) in known]
    if added := object_in(earlier, ADDED) if ADDED in document else None:
        known_paths, paths = object_in(added, "paths"), object_in(object_in(document, ADDED), "paths")
        staying = {name: path for name, path in paths.items() if name in known_paths}
        corrected[ADDED] = {**_without(added, "paths"), **({"paths": staying} if staying else {})}
    return corrected


def _with_earlier_references(document: Mapping[str, Any], earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a document with the DOI, the files and the true names of the `earlier` one. Only what
    else it says about one of these files is new."""
    corrected = _with_keys_of(earlier, document, ("doi", ADDED, *_FILE_LISTS))
    for key in earlier.keys() & _FILE_LISTS:
        now = {_address(entry): entry for entry in objects_in(document, key) if _address(entry)}
        if entries := objects_in(earlier, key):
            corrected[key] = [_with_keys_of(entry, now.get(_address(entry), entry), _OF_FILE) for entry in entries]
    return corrected


def _with_keys_of(source: Mapping[str, Any], values: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {**_without(values, *keys), **{key: source[key] for key in keys if key in source}}


def _address(entry: Any) -> Any:
    address = entry.get("uri", entry.get("key")) if isinstance(entry, Mapping) else None
    return address if isinstance(address, str) else None


def _leaves(document: Any) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yields each plain value of a document, with the keys that lead to it."""
    pending: list[tuple[tuple[str, ...], Any]] = [((), document)]
    while pending:
        path, value = pending.pop()
        if isinstance(value, Mapping):
            pending += [((*path, key), inner) for key, inner in value.items()]
        elif isinstance(value, list):
            pending += [(path, inner) for inner in value]
        else:
            yield path, value


def _without(values: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key not in keys}
