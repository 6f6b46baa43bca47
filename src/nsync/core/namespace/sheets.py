"""Encodes and decodes sheets. A sheet contains the ops about many new files in columns.

Experiments publish files by the thousand, and these files differ only in a few values. A sheet says
once what is equal for all of them: the scope, the collections and archives that contain them, and
the RSEs where they are. The rest is compressed column by column, before the segment is signed.

A sheet stands for one op for each file, in the order of the names. Each of these ops has its own
number in the log, as if it had been written alone (`ops.decode_ops`). So a sheet is only a shorter
way to write ops, and no rule of the catalogue knows sheets.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, lru_cache
from hashlib import md5
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import check_text, require
from nsync.core.namespace.keys import SCOPE_CHARS_MAX, Did, Rse, Wire, check_key
from nsync.errors import RejectedSegment

SHEET_KIND = 5
FILES_MAX = 4096
"""How many files a sheet may have: as many as a segment may have ops."""
LINKS_MAX = 16
"""How many collections and archives may contain the files of a sheet, and at how many RSEs they
may be."""
SHEET_BYTES_MAX = 1 << 19
"""How many bytes a sheet may have. Checksums and GUIDs cannot be compressed, and take 36 bytes
a file."""
COLUMN_BYTES_MAX = 1 << 10
"""How many bytes the columns may have for each file, so that a small sheet does not become
large in memory."""

NAME_CHARS_MAX = 375
"""How long the names of files may be. Every database can index them, in any alphabet. No Rucio
accepts longer ones."""

SIZE = "bytes"
_LEVEL = 3
"""The compression level: the default of zstd."""


class _Zstd(threading.local):
    """Caches the contexts of zstd for each thread. To make them costs more than a small sheet."""

    def __init__(self) -> None:
        import zstandard

        self.compress = zstandard.ZstdCompressor(level=_LEVEL).compress
        self.decompress = zstandard.ZstdDecompressor().decompress


_zstd = cache(_Zstd)
"""Returns these contexts. The library is loaded only when a sheet is met."""


class SheetParent(NamedTuple):
    """Names a collection or an archive that contains all files of a sheet. `kind` is
    fields.ATTACHMENT or fields.CONSTITUENT."""

    kind: int
    scope: str
    name: str

    @property
    def did(self) -> Did:
        """Returns the key of the collection or archive."""
        return Did(self.scope, self.name)


class Location(NamedTuple):
    """Names an RSE where all files of a sheet are."""

    instance: str
    rse: str
    paths: Optional[Sequence[str]]
    """The path of each file; None if all paths follow from the names (`hashed_paths`)."""

    @property
    def key(self) -> Rse:
        """Returns the key of the RSE."""
        return Rse(self.instance, self.rse)


class Sheet(NamedTuple):
    """What is stated about the files `names`, which are sorted."""

    scope: str
    parents: Sequence[SheetParent]
    """The protocol's specification calls them `holders`."""
    locations: Sequence[Location]
    """The protocol's specification calls them `places`."""
    same: Mapping[str, Any]
    """The fields that have one value for all files."""
    names: Sequence[str]
    columns: Mapping[str, Sequence[Any]]
    """The other fields, each with a value for every file."""

    def statements(self, index: int) -> dict[Wire, Any]:
        """Returns what the op of one file states: the value of each wire key. This op is never
        written, so its size has no limit, but it has at most 48 statements."""
        scope, name = self.scope, self.names[index]
        values = {**self.same, **{field: column[index] for field, column in self.columns.items()}}
        stated: dict[Wire, Any] = {
            (fields.DID, scope, name): (fields.FILE, *(values.pop(field, None) for field in fields.FILE_IDENTITY))
        }
        for parent in self.parents:
            stated[(*parent, scope, name)] = True
        (hashed,) = hashed_paths(scope, [name])
        for location in self.locations:
            path = hashed if location.paths is None else location.paths[index]
            stated[fields.REPLICA, scope, name, location.instance, location.rse] = path
        for field in sorted(values):
            stated[fields.ATTRIBUTE, field, fields.DID, scope, name] = values[field]
        return stated

    def only(self, indexes: Sequence[int]) -> Sheet:
        """Returns the sheet of some of the files."""
        locations = []
        for location in self.locations:
            paths = None if location.paths is None else tuple(location.paths[index] for index in indexes)
            locations.append(location._replace(paths=paths))
        columns: dict[str, Sequence[Any]] = {field: (value,) for field, value in self.same.items()}
        for field, column in self.columns.items():
            columns[field] = tuple(column[index] for index in indexes)
        return make_sheet(self.scope, self.parents, locations, [self.names[index] for index in indexes], columns)


def make_sheet(
    scope: str,
    parents: Sequence[SheetParent],
    locations: Sequence[Location],
    names: Sequence[str],
    columns: Mapping[str, Sequence[Any]],
) -> Sheet:
    """Returns a sheet. Of `columns`, a field that has only one value is `same`, and one without
    values is left out."""
    same = {field: column[0] for field, column in columns.items() if _is_uniform(column)}
    varying = {field: tuple(column) for field, column in columns.items() if field not in same}
    stated = {field: value for field, value in same.items() if value is not None}
    return Sheet(scope, tuple(parents), tuple(locations), stated, tuple(names), varying)


def _is_uniform(column: Sequence[Any]) -> bool:
    """Tells whether a column has one value for all files."""
    return bool(column) and column[0] == column[-1] and column.count(column[0]) == len(column)


def hashed_paths(scope: str, names: Iterable[str]) -> list[str]:
    """Returns the paths of files by the algorithm that Rucio uses unless an RSE has another one."""
    folder = scope.replace(".", "/") if scope.startswith(("user", "group")) else scope
    return [
        f"{folder}/{md5(f'{scope}:{name}'.encode(), usedforsecurity=False).digest()[:2].hex('/')}/{name}"
        for name in names
    ]


def extremes(column: Sequence[Any]) -> tuple[Any, Any]:
    """Returns the least and the greatest number of a column, or its shortest and longest string."""
    if not isinstance(column[0], (str, bytes)):
        return min(column), max(column)
    lengths = set(map(len, column))
    least, most = min(lengths), max(lengths)
    return next(value for value in column if len(value) == least), next(value for value in column if len(value) == most)


def encode_sheet(sheet: Sheet) -> bytes:
    """Returns the bytes of `sheet`. Raises RejectedSegment if no peer would accept it."""
    varying = tuple(sorted(sheet.columns))
    paths = (location.paths for location in sheet.locations if location.paths is not None)
    columns = codec.pack((sheet.names, *(sheet.columns[field] for field in varying), *paths))
    head = (
        SHEET_KIND,
        len(sheet.names),
        sheet.scope,
        tuple(map(tuple, sheet.parents)),
        tuple((location.instance, location.rse, location.paths is None) for location in sheet.locations),
        tuple(sorted(sheet.same.items())),
        varying,
    )
    op = (*head, _zstd().compress(columns))
    check_sheet(op)
    raw = codec.pack(op)
    require(len(raw) <= SHEET_BYTES_MAX, len(raw), f"the size of a sheet: at most {SHEET_BYTES_MAX} bytes")
    return raw


def read_sheet(op: Wire) -> Sheet:
    """Returns the sheet that the array `op` encodes. `check_sheet` has accepted it before."""
    _, _, scope, parents, locations, same, varying, body = op
    names, *columns = _read_columns(body)
    paths = iter(columns[len(varying) :])
    return Sheet(
        scope,
        tuple(SheetParent._make(parent) for parent in parents),
        tuple(Location(instance, rse, None if follows else next(paths)) for instance, rse, follows in locations),
        dict(same),
        names,
        dict(zip(varying, columns)),
    )


@lru_cache(maxsize=2)
def _read_columns(body: bytes) -> Any:
    """Returns the columns of a sheet: the names, the values of each varying field, and the paths at
    each RSE that has its own. The last ones are cached, since one change reads them many times."""
    return codec.load(_zstd().decompress(body))


def _checked_columns(body: bytes, count: int, width: int) -> Any:
    """Returns the columns of a body that nobody has checked yet. Raises RejectedSegment."""
    import zstandard

    most = count * COLUMN_BYTES_MAX
    try:
        size = zstandard.get_frame_parameters(body).content_size
        require(size <= most, size, f"the size of the columns of {count} files: at most {most} bytes")
        raw = _zstd().decompress(body, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise RejectedSegment(f"the body of a sheet is no zstd frame: {error}") from error
    columns = codec.unpack(raw, "the body of a sheet", max(count, width), width + 1)
    good = type(columns) is tuple and len(columns) == width
    good = good and all(type(column) is tuple and len(column) == count for column in columns)
    if not good:
        raise RejectedSegment(f"the body of a sheet does not hold {width} columns for {count} files")
    return columns


# ---- checks


def check_sheet(op: Wire) -> None:
    """Raises RejectedSegment unless the array `op` is a sheet, and nothing in it can harm a
    reader."""
    require(
        len(op) == 8 and type(op[1]) is int and 0 < op[1] <= FILES_MAX, op[:2], f"a sheet of 1 to {FILES_MAX} files"
    )
    _, file_count, scope, parents, locations, same, varying, body = op
    # The body comes last, since the other parts say which columns it must have.
    check_text(scope, "scope", SCOPE_CHARS_MAX)
    _check_links(parents, locations)
    for field, value in _arrays(same, (str, None), len(_CHECKS)):
        _check_values(field, (value,))
    require(type(body) is bytes, body, "a byte string with columns")
    _check_field_names([field for field, _ in same], varying)

    with_own_paths = [rse for _, rse, is_hashed in locations if not is_hashed]
    names, *columns = _checked_columns(body, file_count, 1 + len(varying) + len(with_own_paths))
    _check_names(scope, names, parents)
    for field, column in zip(varying, columns):
        _check_values(field, column)
    for paths in columns[len(varying) :]:
        _check_texts(paths, "path", fields.PATH_CHARS_MAX)


def _check_links(parents: Any, locations: Any) -> None:
    """Checks the collections, archives and RSEs of a sheet."""
    for kind, scope, name in _arrays(parents, (int, str, str), LINKS_MAX):
        require(kind in (fields.ATTACHMENT, fields.CONSTITUENT), kind, "a kind of holder")
        check_key((fields.DID, scope, name))
    for instance, rse, _ in _arrays(locations, (str, str, bool), LINKS_MAX):
        check_key((fields.RSE, instance, rse))


def _check_field_names(same: Sequence[str], varying: Any) -> None:
    """Checks the names of the varying fields, given those that are the same for all files."""
    are_known = type(varying) is tuple and all(type(field) is str and field in _CHECKS for field in varying)
    are_stated_once = are_known and list(varying) == sorted(set(varying).difference(same))
    require(are_stated_once, varying, "a sorted array of fields that all files can have, each stated once")
    require(SIZE in (*same, *varying), varying, "the fields of files: they have a size")


def _check_names(scope: str, names: Sequence[Any], parents: Sequence[tuple[int, str, str]]) -> None:
    """Checks that the names of the files are sorted texts, and that no file is its own parent."""
    _check_texts(names, "name", NAME_CHARS_MAX)
    require(all(map(str.__lt__, names, names[1:])), names[:2], "sorted names")
    has_own_parent = any(parent_scope == scope and name in names for _, parent_scope, name in parents)
    require(not has_own_parent, parents, "holders of other files")


def _arrays(items: Any, kinds: tuple[Optional[type], ...], most: int) -> tuple[Any, ...]:
    """Returns `items`, which must be at most `most` sorted arrays with values of these types; None
    stands for any type. A last value that is no text belongs to the others as a value to its key,
    and does not count for the order."""
    what = f"a sorted array of at most {most} arrays"
    require(type(items) is tuple and len(items) <= most, items, what)
    for item in items:
        require(_has_types(item, kinds), items, what)
    key_length = len(kinds) if kinds[-1] is str else len(kinds) - 1
    keys = [item[:key_length] for item in items]
    require(keys == sorted(set(keys)), items, what)
    return items  # type: ignore[no-any-return]


def _has_types(item: Any, kinds: tuple[Optional[type], ...]) -> bool:
    if type(item) is not tuple or len(item) != len(kinds):
        return False
    return all(kind is None or type(value) is kind for kind, value in zip(kinds, item))


def _check_values(field: str, column: Sequence[Any]) -> None:
    """Checks the values of one field. For numbers and byte strings, their extremes are enough, and
    for true and false their type."""
    check = _CHECKS.get(field)
    kind, *other_kinds = set(map(type, column))
    if check is None or other_kinds:
        raise RejectedSegment(f"{fields.show(field)} is no field that all files of a sheet can have")
    samples: Iterable[Any]
    if kind is str:
        samples = set(column)
    elif kind in (int, bytes):
        samples = extremes(column)
    else:
        samples = column[:1]
    for value in samples:
        check(value)


def _check_texts(column: Sequence[Any], what: str, chars_max: int) -> None:
    """Does what `check_text` does for each value. A column of printable texts is accepted as a
    whole, which is faster."""
    kinds = set(map(type, column))
    plain = kinds == {str} and all(0 < length <= chars_max for length in set(map(len, column)))
    if not plain or not "".join(column).isprintable():
        for value in column:
            check_text(value, what, chars_max)


_CHECKS = {**fields.FILE_IDENTITY, **fields.METADATA}
"""All fields that a sheet can have, with the checks of their values."""
