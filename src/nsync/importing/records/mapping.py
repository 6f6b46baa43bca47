"""Turns a record into a dataset with its files (docs/operator/importing_records.md has the rules).

What Rucio cannot take as it is, is changed by a rule and noted. What no rule covers refuses the
record, since a dataset must have all its files.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import normal_json, written
from nsync.core.namespace.keys import Did
from nsync.core.namespace.large_values import DOCUMENT_BYTES_MAX
from nsync.importing.records.entries import BadRecord, FileEntry, check_keys, read_entry
from nsync.importing.records.locations import Locations
from nsync.importing.writer.desired_state import shared_document
from nsync.importing.writer.items import ImportedDid, ImportedFile, OpenDataValues
from nsync.importing.writer.prefixes import is_twin
from nsync.records import doi
from nsync.records.file_lists import ADDED, INDICES, contradict, has_indexes, index_files, objects_in, whole_number
from nsync.records.relations import IMPORTED
from nsync.records.true_names import (
    MARK_CHARS,
    SLASH,
    TrueNames,
    common_folder,
    is_plain,
    mark_of,
    may_have_true_name,
    name_for,
)
from nsync.rucio_access.host.naming_rules import is_valid, name_problem

RULES = {
    "renamed": "have a name that Rucio refuses, and were renamed",
    "short-checksum": "have an adler32 without its leading zeros, or a misspelt name for it",
    "no-checksum": "have neither adler32 nor md5, so they cannot be verified",
    "on-demand": "are available only on demand, so their replicas are on tape, and readers cannot fetch them",
    "corrected": "were shared with another size or checksum, and have a new name at the same address",
    "unusable-name": "are named after their URL, since their given name is not a path, or is that of another file",
    "respelt": "have an address that is listed with other slashes, or with %3B for ';'",
    "no-files": "have no files, and are empty datasets",
    "index-files": "have index files, but the files listed in them are not imported",
    "no-record-id": "have a recid that is not a number, so they got no record id",
    "no-doi": "have a doi that Rucio does not accept (it takes 10.NNNN/ and then letters, digits and -._;()/:),"
    " so it appears only in their document",
    "large-document": "are too large for a document, so it omits their list of files",
    "no-true-names": "have more renamed files than their document can list, so readers do not get the original names",
    "new-folder": "got files outside their base folder, so the paths that readers see now begin at a higher folder",
    "suspended": (
        "stay SUSPENDED; --republish lifts a suspension that an import has made, and 'rucio opendata did update"
        " --state public' any other"
    ),
}
"""What each rule does."""
OF_FILES = ("renamed", "short-checksum", "no-checksum", "on-demand", "corrected", "unusable-name", "respelt")
"""The rules that are about files. The others are about records."""

RECORD_ID_MAX = (1 << 31) - 1
"""The greatest number that Rucio's column for record ids can store."""

_UNSTORABLE = "it has a value which a document cannot store"
_RECID = re.compile("[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_CORRECTED = re.compile(r"[0-9]+-[0-9a-f]*\.")
"""Matches the size and the checksum with which `corrected_name` begins."""
_DOI = re.compile(r"10\.\d{4,9}/[-._;()/:A-Za-z0-9]+", re.ASCII)
"""The form that Rucio accepts."""


class MappedRecord(NamedTuple):
    """Holds a record as the importer takes it."""

    item: ImportedDid
    applied: dict[str, list[str]]
    """The rules that were applied, each with the files or values that it concerned."""


def recid_of(record: Any) -> str:
    """Returns the identifier of a record, a number without leading zeros. Raises BadRecord."""
    if not isinstance(record, dict):
        raise BadRecord(f"{fields.show(record)} is not a record, which is an object with the key 'recid'")
    if (recid := record.get("recid")) is None:
        raise BadRecord("it has no 'recid', after which its dataset is named")
    if (number := whole_number(recid)) is not None:
        recid = str(number)
    if not isinstance(recid, str) or not _RECID.fullmatch(recid.strip()):
        raise BadRecord(f"its recid {fields.show(recid)} should be a number, or letters, digits and '-'")
    return recid.strip()


def mapped(
    record: Mapping[str, Any],
    scope: str,
    locations: Locations,
    state: Optional[str],
    indexed: Optional[Iterable[Any]] = None,
    earlier: Any = None,
    find_corrected: Callable[[Mapping[str, ImportedFile]], Iterable[str]] = lambda files: (),
    measured: Callable[[Any], Any] = lambda entry: entry,
) -> MappedRecord:
    """Returns the dataset of a record, with this open-data state. Raises BadRecord.

    `indexed` has the entries of its indexes, if they are expanded, and `earlier` the document of
    its last import. `find_corrected` returns the paths whose names stand for other content.
    `measured` adds to an entry of its `files` what the record does not state.
    """
    recid = recid_of(record)
    _check_form(record)
    record = _with_earlier_indexes(record, earlier)
    applied: dict[str, list[str]] = {}

    imported = {str(entry.get("uri")) for entry in objects_in(earlier, "files")}
    entries = [read_entry(measured(entry), locations, imported) for entry in record.get("files") or ()]
    entries += [_in_index(read_entry(entry, locations)) for entry in indexed or ()]
    files = _files(entries, scope, applied)
    if not files:
        applied["no-files"] = []
    if indexed is None and has_indexes(record):
        applied["index-files"] = [index["uri"] for index in index_files(record)]

    # Corrected files are renamed first, since the document maps the final names to true names.
    earlier_names = TrueNames(earlier)
    replaced = _rename_corrected(files, earlier_names, set(find_corrected(files)), applied)
    folder = _base_folder(files, earlier_names.folder, applied)
    by_path = _true_names(entries, folder, applied)
    true_names = {file.name: by_path[path] for path, file in files.items()}
    document = _document(record, true_names, folder, indexed is not None, applied)
    try:
        shared_document(document)
    except ValueError as error:
        raise BadRecord(f"{_UNSTORABLE}: {error}") from error

    values = OpenDataValues(state, document, _doi(record, applied), _record_id(recid, applied))
    item = ImportedDid(did_of(scope, recid), fields.DATASET, tuple(files.values()), opendata=values, replaced=replaced)
    return MappedRecord(item, applied)


def plain_document(record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the document of a record without true names. Raises BadRecord for a wrong form."""
    _check_form(record)
    indices = [_without(index, "files") for index in objects_in(record, INDICES)]
    return {**_without(record, ADDED), **({INDICES: indices} if indices else {})}


def _check_form(record: Mapping[str, Any]) -> None:
    """Raises BadRecord for a mistyped key, and for files that are not in a list."""
    check_keys("it ", record, "files", "doi")
    for key in ("files", INDICES):
        if not isinstance(record.get(key) or [], list):
            raise BadRecord(f"its {key!r} should be a list of objects with 'uri', 'size' and 'checksum'")


def _with_earlier_indexes(record: Mapping[str, Any], earlier: Any) -> Mapping[str, Any]:
    """Adds the index files of the last import to a record from the portal's API. The API leaves
    them out, and readers must not lose them."""
    if objects_in(record, INDICES) and not index_files(record) and index_files(earlier):
        return {**record, "files": [*(record.get("files") or ()), *index_files(earlier)]}
    return record


def _base_folder(paths: Collection[str], earlier_folder: Optional[str], applied: dict[str, list[str]]) -> str:
    """Returns the folder below which true names begin. That of the last import stays while it
    contains all files, so that true names do not change when other files go."""
    folder = common_folder(paths)
    if earlier_folder is None:
        return folder
    if not paths or folder.startswith(earlier_folder):
        return earlier_folder
    applied["new-folder"] = [f"/{earlier_folder} as /{folder}"]
    return folder


def did_of(scope: str, recid: str) -> Did:
    """Returns the dataset of a record."""
    return Did(scope, IMPORTED + recid)


def _in_index(entry: FileEntry) -> FileEntry:
    """Drops the name of an entry of an index if it only repeats the end of the address, as the
    portal's indexes do. So the folders in the address stay in the true name."""
    return entry._replace(name=None) if entry.path.rpartition("/")[2] == entry.name else entry


def _files(entries: Iterable[FileEntry], scope: str, applied: dict[str, list[str]]) -> dict[str, ImportedFile]:
    """Returns the files by their paths. One that lies at several servers has several replicas."""
    files: dict[str, ImportedFile] = {}
    first_entries: dict[str, FileEntry] = {}
    for entry in entries:
        first = first_entries.setdefault(entry.path, entry)
        content = (entry.bytes, entry.adler32, entry.md5)
        if (same := files.get(entry.path)) is None:
            name = file_name(entry.path)
            if entry.name not in (None, entry.path) and not may_have_true_name(name):
                name = file_name(entry.path, f"{mark_of(entry.path)}.")  # else no reader looks for its true name
            files[entry.path] = ImportedFile(scope, name, *content, (entry.replica,))
            if name != entry.path.replace("/", SLASH):
                applied.setdefault("renamed", []).append(f"{entry.path} as {name}")
        elif (same.bytes, same.adler32, same.md5) != content or contradict(first.other_checksum, entry.other_checksum):
            raise BadRecord(f"it lists {same.name} twice, with different sizes or checksums")
        elif entry.replica not in same.replicas:
            if not _is_same_file(first, entry):
                raise BadRecord(
                    f"it lists {same.name} at two servers, and no checksum shows that they have the same file; give"
                    " both the same checksum, or name both folders with --storage"
                )
            files[entry.path] = same._replace(replicas=(*same.replicas, entry.replica))
        for code in entry.rules:
            applied.setdefault(code, []).append(entry.path)
    return files


def _is_same_file(one: FileEntry, other: FileEntry) -> bool:
    """Tells whether two entries that agree in path, size and checksums may be one file. Those that
    an older release has joined stay so."""
    if one.adler32 or one.md5 or is_twin(one.replica.rse, other.replica.rse):
        return True
    if one.other_checksum is not None and one.other_checksum == other.other_checksum:
        return True
    return one.was_imported and other.was_imported


def _true_names(entries: Sequence[FileEntry], folder: str, applied: dict[str, list[str]]) -> dict[str, str]:
    """Returns the true name of the file at each path: the one that it states, or else its path
    below the base folder."""
    by_address = {entry.path: entry.path.removeprefix(folder) for entry in entries}
    stated: dict[str, str] = {}
    for entry in entries:
        if entry.name is not None and _is_path(entry.name):
            stated.setdefault(entry.path, entry.name)
    names = {**by_address, **stated}
    uses = Counter(names.values())
    names.update((path, by_address[path]) for path, name in stated.items() if uses[name] > 1)
    for entry in entries:
        if entry.name not in (None, names[entry.path]):
            applied.setdefault("unusable-name", []).append(f"{fields.show(entry.name)} as {names[entry.path]}")
    return names


def _is_path(name: str) -> bool:
    """Tells whether a name stays in the folder into which a reader saves it."""
    return fields.is_text(name, fields.PATH_CHARS_MAX) and {"", ".", ".."}.isdisjoint(name.split("/"))


def _rename_corrected(
    files: dict[str, ImportedFile], before: TrueNames, corrected: Collection[str], applied: dict[str, list[str]]
) -> frozenset[Did]:
    """Renames the files that are corrected now, or were before. Returns the DIDs that the last
    import had at these paths, if they are others."""
    old_names = _corrected_before(files, before.stored.keys() - {file.name for file in files.values()})
    replaced = set()
    for path in sorted(files.keys() & {*corrected, *old_names}):
        file = files[path]
        old_name, new_name = old_names.get(path, file.name), corrected_name(path, file)
        if path in corrected or old_name == new_name:
            files[path] = file._replace(name=new_name)
            applied.setdefault("corrected", []).append(f"{path} as {new_name}")
        if files[path].name != old_name:
            replaced.add(Did(file.scope, old_name))
    return frozenset(replaced)


def _corrected_before(paths: Iterable[str], names: Iterable[str]) -> dict[str, str]:
    """Returns for the paths of corrected files which of these names they had. It goes by the names
    alone, since a true name need not be a path at the server."""
    # After its size and checksum, such a name has the path itself, or begins with the path's mark.
    by_rest, by_mark = {}, {}
    for name in names:
        if match := _CORRECTED.match(name):
            prefix, rest = match.group(), name[match.end() :]
            by_rest[rest] = by_mark[rest[:MARK_CHARS]] = (prefix, name)
    if not by_rest:
        return {}
    old_names = {}
    for path in paths:
        candidates = (by_rest.get(path.replace("/", SLASH)), by_mark.get(mark_of(path)))
        for prefix, name in filter(None, candidates):
            if file_name(path, prefix) == name:
                old_names[path] = name
    return old_names


def _document(
    record: Mapping[str, Any],
    names: Mapping[str, str],
    folder: str,
    is_expanded: bool,
    applied: dict[str, list[str]],
) -> Mapping[str, Any]:
    """Returns the record, with what else it takes to know the true `names` of its files.

    If that is too large for a document, its list of files is dropped, and then its true names.
    Raises BadRecord if even the rest is.
    """
    document = _without(record, ADDED)
    if indices := objects_in(record, INDICES):
        document[INDICES] = [_without(index, "files") for index in indices]
    if is_expanded:
        document[ADDED] = {"expanded": True}
    whole = _with_true_names(document, names, folder)
    if _json_bytes(whole) <= DOCUMENT_BYTES_MAX:
        return whole

    applied["large-document"] = []
    document = _without(document, "files", "_files")
    if indexes := index_files(record):
        document["files"] = indexes
    without_files = _with_true_names(document, names, folder)
    if _json_bytes(without_files) <= DOCUMENT_BYTES_MAX:
        return without_files

    applied["no-true-names"] = []
    without_names = {**without_files, ADDED: _without(without_files.get(ADDED, {}), "paths")}
    if _json_bytes(without_names) > DOCUMENT_BYTES_MAX:
        raise BadRecord(
            f"it has more than {DOCUMENT_BYTES_MAX >> 20} MiB without its files, which a document cannot store"
        )
    return without_names


def _with_true_names(document: dict[str, Any], names: Mapping[str, str], folder: str) -> dict[str, Any]:
    """Adds what a reader could not derive. So most documents are just their records."""
    added = {**document.get(ADDED, {}), "folder": folder}
    derived = TrueNames({**document, ADDED: added})
    if stored := {name: path for name, path in names.items() if derived.of(name) != path}:
        added["paths"] = stored
    is_needed = len(added) > 1 or (names and TrueNames(document).folder != folder)
    return {**document, ADDED: added} if is_needed else document


def _without(values: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key not in keys}


def _json_bytes(value: Any) -> int:
    """Returns the size that the node measures."""
    try:
        return len(normal_json(written(value)).encode(errors="surrogatepass"))
    except (ValueError, RecursionError) as error:
        raise BadRecord(f"{_UNSTORABLE}: {error}") from error


def _doi(record: Mapping[str, Any], applied: dict[str, list[str]]) -> Optional[str]:
    if not (stated := str(record.get("doi") or "").strip()):
        return None
    if (parsed := doi.parse(stated)) is None or not _DOI.fullmatch(parsed):
        applied["no-doi"] = [stated]
        return None
    return parsed


def _record_id(recid: str, applied: dict[str, list[str]]) -> Optional[int]:
    if recid.isdigit() and int(recid) <= RECORD_ID_MAX:
        return int(recid)
    applied["no-record-id"] = [recid]
    return None


# ---- the name of a file: after its path, and after its content if that was corrected


def file_name(path: str, prefix: str = "") -> str:
    """Returns the name of the DID for a path, by the schema of this Rucio."""
    return name_for(path, prefix, _is_allowed)


def corrected_name(path: str, file: ImportedFile) -> str:
    """Returns the name for a path whose first name stands for other content. It has no counter, so
    a restored database chooses the same."""
    return file_name(path, f"{file.bytes}-{file.adler32 or file.md5 or ''}.")


def _is_allowed(name: str) -> bool:
    return (is_plain(name) or is_valid("name", name)) and name_problem("name", name) is None
