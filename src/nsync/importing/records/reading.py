"""Reads records from files as people and the portal save them.

A file has one record, a list, or one record in each line, in any encoding of JSON. An answer of the
portal's API, with `hits` or `metadata` around the records, is read too.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NoReturn, Optional

from nsync.errors import ConfigError
from nsync.importing.records.pages import Pages, is_later_page
from nsync.records.restrictions import stating_keys
from nsync.records.saved_json import UnreadableFile as UnreadableFile
from nsync.records.saved_json import items_in

SUFFIXES = (".json", ".jsonl")
"""The endings of the files that are read in a folder."""
WRONG_RECORDS_MAX = 1000
"""After how many wrong records in a row a file is given up: it has something else."""
RECORDS_MAX = 250_000
"""How many records a file may have, right or wrong. They are all in memory."""
_ACCEPTED = "records in the JSON of the CERN Open Data portal"


def files_in(paths: Sequence[Path], without: Optional[Path] = None) -> list[Path]:
    """Returns these files, and those in these folders at any depth, each once. Names that begin
    with a dot are left out, and so is the folder `without` if it lies within another. Raises
    ConfigError."""
    by_real_path: dict[Path, Path] = {}
    for path in paths:
        inside = [file for file in walk(path) if file.name.lower().endswith(SUFFIXES)] if path.is_dir() else [path]
        if without is not None and path.resolve() in without.resolve().parents:
            inside = [file for file in inside if without.resolve() not in file.resolve().parents]
        if not inside:
            raise ConfigError(f"{path} has no file that ends with {' or '.join(SUFFIXES)}; name other files one by one")
        for child in inside:
            by_real_path.setdefault(child.resolve(), child)
    return list(by_real_path.values())


def records_in(path: Path, pages: Optional[Pages] = None) -> list[Any]:
    """Returns what a file has in place of records, and notes its answers of a search in `pages`.
    Raises UnreadableFile."""
    records, pages = list[Any](), pages or Pages()
    may_be_empty, wrong_in_a_row = False, 0
    try:
        for value in chain.from_iterable(map(_flattened, items_in(path, _ACCEPTED))):
            first = len(records)
            for record in _unwrapped(value):
                wrong_in_a_row = 0 if isinstance(record, dict) and "recid" in record else wrong_in_a_row + 1
                if wrong_in_a_row > WRONG_RECORDS_MAX:
                    raise UnreadableFile(
                        f"from record number {len(records) - WRONG_RECORDS_MAX + 1} on, more than {WRONG_RECORDS_MAX}"
                        " in a row are no objects with the key 'recid'; remove them"
                    )
                if len(records) == RECORDS_MAX:
                    raise UnreadableFile(f"it has more than {RECORDS_MAX:,} records; divide it into several files")
                records.append(record)
            if _is_answer(value):
                pages.note(path, value, records[first:])
                may_be_empty = is_later_page(value)  # a cursor ends with an empty page
    except RecursionError as error:
        raise UnreadableFile("it is nested too deeply") from error
    if not (records or may_be_empty):
        raise UnreadableFile("it has no record")
    return records


def walk(folder: Path) -> Iterator[Path]:
    """Yields the files in a folder at any depth, without hidden ones. Raises ConfigError."""
    seen = set()
    for parent, folders, names in os.walk(folder, onerror=_unlisted, followlinks=True):
        real_path = os.path.realpath(parent)
        if real_path in seen:  # a link has led here again
            folders.clear()
            continue
        seen.add(real_path)
        folders[:] = sorted(name for name in folders if not name.startswith("."))  # `os.walk` enters only these
        for name in sorted(names):
            if not name.startswith("."):
                yield Path(parent, name)


def _unlisted(error: OSError) -> NoReturn:
    raise ConfigError(f"{error.filename} cannot be listed: {error.strerror}")


def _flattened(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        for item in value:
            yield from _flattened(item)
    else:
        yield value


def _is_answer(value: Any) -> bool:
    return isinstance(value, dict) and "recid" not in value and isinstance(value.get("hits"), (dict, list))


def _unwrapped(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        yield from (record for item in value for record in _unwrapped(item))
    elif _is_answer(value):
        yield from _unwrapped(value["hits"])
    elif isinstance(value, dict) and "recid" not in value and isinstance(value.get("metadata"), dict):
        yield {**value["metadata"], **stating_keys(value)}  # InvenioRDM states the access outside
    else:
        yield value
