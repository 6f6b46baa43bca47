"""Encodes and decodes sheets. A sheet holds the ops about many new files in columns.

Experiments publish files by the thousand, and these files differ only in a few values. A sheet says
once what is equal for all of them: the scope, the collections and archives that hold them, and the
RSEs where they are. The rest is compressed column by column, before the segment is signed.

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
"""How many collections and archives may hold the files of a sheet, and at how many RSEs they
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
    """Keeps the contexts of zstd for each thread. To make them costs more than a small sheet."""

    def __init__(self) -> None:
        import zstandard

        self.compress = zstandard.ZstdCompressor(level=_LEVEL).compress
        self.decompress = zstandard.ZstdDecompressor().decompress


_zstd = cache(_Zstd)
"""Returns these contexts. The library is loaded only when a sheet is met."""


class SheetParent(NamedTuple):
    """Names a collection or an archive that holds all files of a sheet. `kind` is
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
    """Holds what is stated about the files `names`, which are sorted."""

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
        found = {**self.same, **{field: column[index] for field, column in self.columns.items()}}
        stated: dict[Wire, Any] = {
            (fields.DID, scope, name): (fields.FILE, *(found.pop(field, None) for field in fields.FILE_IDENTITY))
        }
        for parent in self.parents:
            stated[(*parent, scope, name)] = True
        (hashed,) = hashed_paths(scope, [name])
        for location in self.locations:
            path = hashed if location.paths is None else location.paths[index]
            stated[fields.REPLICA, scope, name, location.instance, location.rse] = path
        for field in sorted(found):
            stated[fields.ATTRIBUTE, field, fields.DID, scope, name] = found[field]
        return stated

    def only(self, indexes: Sequence[int]) -> Sheet:
        """Returns the sheet of some of the files."""
        return make_sheet(
            self.scope,
            self.parents,
            [
                location
                if location.paths is None
                else location._replace(paths=tuple(location.paths[i] for i in indexes))
                for location in self.locations
            ],
            [self.names[index] for index in indexes],
            {
                **{field: (value,) for field, value in self.same.items()},
                **{field: tuple(column[index] for index in indexes) for field, column in self.columns.items()},
            },
        )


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
    """Returns the sheet that the array `op` holds. `check_sheet` has accepted it before."""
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
    each RSE that has its own. The last ones are kept, since one change reads them many times."""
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
    _, _, scope, parents, locations, same, varying, body = op
    check_text(scope, "scope", SCOPE_CHARS_MAX)
    for kind, of, name in _arrays(parents, (int, str, str), LINKS_MAX):
        require(kind in (fields.ATTACHMENT, fields.CONSTITUENT), kind, "a kind of holder")
        check_key((fields.DID, of, name))
    for instance, rse, _ in _arrays(locations, (str, str, bool), LINKS_MAX):
        check_key((fields.RSE, instance, rse))
    for field, value in _arrays(same, (str, None), len(_CHECKS)):
        _check_values(field, (value,))
    require(type(body) is bytes, body, "a byte string with columns")
    stated = [field for field, _ in same]
    known = type(varying) is tuple and all(type(field) is str and field in _CHECKS for field in varying)
    once = known and list(varying) == sorted(set(varying).difference(stated))
    require(once, varying, "a sorted array of fields that all files can have, each stated once")
    require(SIZE in (*stated, *varying), varying, "the fields of files: they have a size")
    names, *columns = _checked_columns(body, op[1], 1 + len(varying) + sum(not follows for *_, follows in locations))
    _check_texts(names, "name", NAME_CHARS_MAX)
    require(all(map(str.__lt__, names, names[1:])), names[:2], "sorted names")
    require(not any(of == scope and name in names for _, of, name in parents), parents, "holders of other files")
    for field, column in zip(varying, columns):
        _check_values(field, column)
    for column in columns[len(varying) :]:
        _check_texts(column, "path", fields.PATH_CHARS_MAX)


def _arrays(items: Any, kinds: tuple[Optional[type], ...], most: int) -> tuple[Any, ...]:
    """Returns `items`, which must be sorted arrays with values of these types. The last one does
    not count for the order."""
    good = type(items) is tuple and len(items) <= most
    for item in items if good else ():
        good = good and type(item) is tuple and len(item) == len(kinds)
        good = good and all(kind is None or type(value) is kind for kind, value in zip(kinds, item))
    keys = [item[: None if kinds[-1] is str else -1] for item in items] if good else []
    require(good and keys == sorted(set(keys)), items, f"a sorted array of at most {most} arrays")
    return items  # type: ignore[no-any-return]


def _check_values(field: str, column: Sequence[Any]) -> None:
    """Checks the values of one field. For numbers and byte strings, their extremes are enough, and
    for true and false their type."""
    check, (kind, *others) = _CHECKS.get(field), set(map(type, column))
    if check is None or others:
        raise RejectedSegment(f"{fields.show(field)} is no field that all files of a sheet can have")
    for value in set(column) if kind is str else extremes(column) if kind in (int, bytes) else column[:1]:
        check(value)


def _check_texts(column: Sequence[Any], what: str, chars_max: int) -> None:
    kinds = set(map(type, column))
    plain = kinds == {str} and all(0 < length <= chars_max for length in set(map(len, column)))
    if not plain or not "".join(column).isprintable():
        for value in column:
            check_text(value, what, chars_max)


_CHECKS = {**fields.FILE_IDENTITY, **fields.METADATA}
"""All fields that a sheet can have, with the checks of their values."""
