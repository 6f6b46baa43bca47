"""Reads records from files as people and the portal save them.

A file has one record, a list, or one record in each line, in any encoding of JSON. An answer of the
portal's API, with `hits` or `metadata` around the records, is read too.
"""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn, Optional

from nsync.core.charter.saved_text import decoded
from nsync.errors import ConfigError

SUFFIXES = (".json", ".jsonl")
"""The endings of the files that are read in a folder."""
FILE_BYTES_MAX = 100 << 20
"""How large a file may be. It is read whole, and takes some five times as much memory."""

_SPACE = re.compile(r"\s*")


class UnreadableFile(ValueError):
    """Says why no record of a file can be read."""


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


def records_in(path: Path) -> list[Any]:
    """Returns what a file has in place of records. Raises UnreadableFile."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise UnreadableFile(f"it has more than {FILE_BYTES_MAX >> 20} MiB; split it")
        records = [record for value in _values(decoded(data)) for record in _unwrapped(value)]
    except OSError as error:
        raise UnreadableFile(f"it cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UnreadableFile(f"byte {error.start} is not valid {error.encoding}; save it as UTF-8") from error
    except json.JSONDecodeError as error:
        raise UnreadableFile(
            f"it is not valid JSON in line {error.lineno}, column {error.colno}: {error.msg}"
        ) from error
    except RecursionError as error:
        raise UnreadableFile("it is nested too deeply") from error
    except ValueError as error:
        raise UnreadableFile(str(error)) from error
    if not records:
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


def _values(text: str) -> Iterator[Any]:
    decoder, at = json.JSONDecoder(object_pairs_hook=_object, parse_constant=_no_number), 0
    while (at := _SPACE.match(text, at).end()) < len(text):  # type: ignore[union-attr]
        value, at = decoder.raw_decode(text, at)
        yield value


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(pairs)
    if len(values) < len(pairs) and any(values[key] != value for key, value in pairs):
        key, _ = Counter(key for key, _ in pairs).most_common(1)[0]
        raise UnreadableFile(f"the key {key!r} occurs twice in one object; keep one")
    return values


def _no_number(literal: str) -> NoReturn:
    raise UnreadableFile(f"{literal} is not a JSON value; write null, or put it in quotation marks")


def _unwrapped(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        yield from (record for item in value for record in _unwrapped(item))
    elif isinstance(value, dict) and "recid" not in value and isinstance(value.get("hits"), (dict, list)):
        yield from _unwrapped(value["hits"])
    elif isinstance(value, dict) and "recid" not in value and isinstance(value.get("metadata"), dict):
        yield value["metadata"]
    else:
        yield value
