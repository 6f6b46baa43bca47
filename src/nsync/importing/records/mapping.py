"""Turns a record into a dataset with its files (docs/operator/importing_records.md has the rules).

What Rucio cannot take as it is, is changed by a rule and noted. What no rule covers refuses the
record, since a dataset must have all its files.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.core.namespace.large_values import DOCUMENT_BYTES_MAX
from nsync.importing.records.places import Places
from nsync.importing.writer.items import ImportedDid, ImportedFile, OpenDataValues
from nsync.records import addresses, doi
from nsync.rucio_bridge.host.naming_rules import is_valid, name_problem
from nsync.wording import meant

RULES = {
    "renamed": "have a name that Rucio refuses, and got another one",
    "short-checksum": "have an adler32 without its leading zeros, or a misspelt name for it",
    "no-checksum": "have neither adler32 nor md5, so only their size can be checked",
    "no-files": "have no files, and are empty datasets",
    "index-files": "have index files, and the files that these list are not imported",
    "no-record-id": "have a recid that is no number, so they got no record id",
    "no-doi": "have a doi that is no DOI, so it stands only in their document",
    "large-document": "are too large for a document, which is without their list of files",
}
"""What each rule does."""
OF_FILES = ("renamed", "short-checksum", "no-checksum")
"""The rules that are about files. The others are about records."""

SLASH = "--"
RECORD_ID_MAX = (1 << 31) - 1
"""The greatest number that Rucio's column for record ids holds."""
NAME_CHARS_MAX = 250
"""The width of Rucio's own schema."""

_DIGITS = {"adler32": 8, "md5": 32}
_MISSPELT = {"alder32": "adler32"}
_OTHER_KINDS = re.compile("(sha|blake|crc|xxh)[a-z0-9_-]*")
"""Matches the checksums that exist, and that Rucio cannot hold."""
_SLIP = 0.85
"""From which likeness (difflib) a key is taken for a mistyped one."""
_SECRETS = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)
_RECID = re.compile("[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_DOI = re.compile(r"10\.\d{4,9}/[-._;()/:A-Za-z0-9]+", re.ASCII)
"""The form that Rucio accepts."""


class BadRecord(ValueError):
    """Says why a record is not imported."""


class MappedRecord(NamedTuple):
    """Holds a record as the importer takes it."""

    item: ImportedDid
    applied: dict[str, list[str]]
    """The rules that were applied, each with the files or values that it concerned."""


def recid_of(record: Any) -> str:
    """Returns the identifier of a record, a number without leading zeros. Raises BadRecord."""
    if not isinstance(record, dict):
        raise BadRecord(f"{fields.show(record)} is no record, which is an object with the key 'recid'")
    if (found := record.get("recid")) is None:
        raise BadRecord("it has no 'recid', after which its dataset is named")
    if (number := _whole(found)) is not None:
        found = str(number)
    if not isinstance(found, str) or not _RECID.fullmatch(found.strip()):
        raise BadRecord(f"its recid {fields.show(found)} should be a number, or letters, digits and '-'")
    return found.strip()


def mapped(record: Mapping[str, Any], scope: str, where: Places, state: Optional[str]) -> MappedRecord:
    """Returns the dataset of a record, with this open-data state. Raises BadRecord."""
    recid, applied = recid_of(record), dict[str, list[str]]()
    _check_keys("it ", record, "files", "doi")
    listed = record.get("files") or []
    if not isinstance(listed, list):
        raise BadRecord("its 'files' should be a list of objects with 'uri', 'size' and 'checksum'")
    files: dict[str, ImportedFile] = {}
    for file in (_file(listed_file, scope, where, applied) for listed_file in listed):
        same = files.setdefault(file.name, file)
        if (same.bytes, same.adler32, same.md5) != (file.bytes, file.adler32, file.md5):
            raise BadRecord(f"it lists {file.name} twice, with different sizes or checksums")
        files[file.name] = same._replace(replicas=tuple(dict.fromkeys(same.replicas + file.replicas)))
    if not files:
        applied["no-files"] = []
    if indexes := [listed_file["uri"] for listed_file in listed if str(listed_file.get("type")).startswith("index.")]:
        applied["index-files"] = indexes
    values = OpenDataValues(state, _document(record, applied), _doi(record, applied), _record_id(recid, applied))
    item = ImportedDid(Did(scope, f"record-{recid}"), fields.DATASET, tuple(files.values()), opendata=values)
    return MappedRecord(item, applied)


def file_name(path: str) -> str:
    """Returns the name of the DID for a path: the path with SLASH for each slash. Rucio's client
    makes no folders for a name, and some schemas refuse slashes.

    If Rucio refuses that name, or another path could have it too, a hash of the path stands before
    as much of its end as fits.
    """
    name = path.replace("/", SLASH)
    if not re.search("[-/]{2}", path) and _is_taken(name):
        return name
    mark = sha256(path.encode()).hexdigest()[:16]
    return f"{mark}.{re.sub('[^A-Za-z0-9._-]', '_', name)[len(mark) + 1 - NAME_CHARS_MAX :]}"


def _check_keys(who: str, values: Mapping[str, Any], *wanted: str) -> None:
    """Raises BadRecord if a key is missing, and another one looks like it."""
    for key in (key for key in wanted if key not in values):
        if (typed := meant(key, values, _SLIP)) is not None:
            raise BadRecord(f"{who}has the key {typed!r} and not {key!r}; correct that, or add {key!r} as null")


def _is_taken(name: str) -> bool:
    is_plain = re.fullmatch("[A-Za-z0-9][A-Za-z0-9._/-]*", name) is not None or is_valid("name", name)
    return is_plain and name_problem("name", name) is None


def _file(listed: Any, scope: str, where: Places, applied: dict[str, list[str]]) -> ImportedFile:
    if not isinstance(listed, dict) or not isinstance(uri := listed.get("uri"), str):
        raise BadRecord(f"its file {fields.show(listed)} has no 'uri'")
    try:
        address = addresses.parse(uri)
        if not address.path or address.path.endswith("/"):
            raise ValueError("is a folder")
        if (size := _whole(listed.get("size"))) is None or size > fields.BYTES_MAX:
            raise ValueError(f"has the size {fields.show(listed.get('size'))}; write its bytes as a whole number")
        _check_keys("", listed, "checksum")
        checksums, rule = _checksums(listed.get("checksum"))
        replica = where.replica(address)
    except ValueError as error:
        raise BadRecord(f"its file {fields.show(_SECRETS.sub('…', uri))} {error}") from error
    name = file_name(address.path)
    renamed = "" if name == address.path.replace("/", SLASH) else "renamed"
    for code in filter(None, (rule, renamed)):
        applied.setdefault(code, []).append(f"{address.path} as {name}" if code == "renamed" else address.path)
    return ImportedFile(scope, name, size, checksums.get("adler32"), checksums.get("md5"), (replica,))


def _checksums(listed: Any) -> tuple[dict[str, str], str]:
    """Returns the checksum by Rucio's name for it, and the rule that was applied."""
    if listed in (None, ""):
        return {}, "no-checksum"
    written, colon, digits = (part.strip().lower() for part in str(listed).partition(":"))
    if not colon or not isinstance(listed, str):
        raise ValueError(f"has the checksum {fields.show(listed)}; write its kind before it, as adler32:0a1b2c3d")
    if _OTHER_KINDS.fullmatch(written):
        return {}, "no-checksum"
    if (kind := _MISSPELT.get(written, written)) not in _DIGITS:
        raise ValueError(f"has a checksum of the unknown kind {fields.show(written)}; Rucio holds adler32 and md5")
    if not re.fullmatch(f"[0-9a-f]{{{1 if kind == 'adler32' else 32},{_DIGITS[kind]}}}", digits):
        raise ValueError(f"has the checksum {fields.show(listed)}; {kind} has {_DIGITS[kind]} hexadecimal digits")
    is_corrected = len(digits) < _DIGITS[kind] or kind != written
    return {kind: digits.zfill(_DIGITS[kind])}, "short-checksum" if is_corrected else ""


def _whole(value: Any) -> Optional[int]:
    """Reads a whole number that is not negative, also from a text or as 12.0."""
    if isinstance(value, str) and re.fullmatch("[0-9]{1,20}", value.strip()):
        return int(value)
    is_whole = type(value) is int or (type(value) is float and value.is_integer() and value < 1 << 53)
    return int(value) if is_whole and value >= 0 else None


def _document(record: Mapping[str, Any], applied: dict[str, list[str]]) -> Mapping[str, Any]:
    if _json_bytes(record) <= DOCUMENT_BYTES_MAX:
        return record
    applied["large-document"] = []
    if _json_bytes(rest := {key: value for key, value in record.items() if key != "files"}) > DOCUMENT_BYTES_MAX:
        raise BadRecord(f"it has more than {DOCUMENT_BYTES_MAX >> 20} MiB without its files, which no document holds")
    return rest


def _json_bytes(value: Any) -> int:
    try:
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
        if re.search(r"(?<!\\)(?:\\\\)*\\u0000", text):
            raise ValueError(r"\u0000")
        return len(text.encode())
    except ValueError as error:
        raise BadRecord(
            r"it has \u0000, half a surrogate pair or an infinite number, which no document holds"
        ) from error


def _doi(record: Mapping[str, Any], applied: dict[str, list[str]]) -> Optional[str]:
    if not (written := str(record.get("doi") or "").strip()):
        return None
    if (found := doi.parse(written)) is None or not _DOI.fullmatch(found):
        applied["no-doi"] = [written]
        return None
    return found


def _record_id(recid: str, applied: dict[str, list[str]]) -> Optional[int]:
    if recid.isdigit() and int(recid) <= RECORD_ID_MAX:
        return int(recid)
    applied["no-record-id"] = [recid]
    return None
