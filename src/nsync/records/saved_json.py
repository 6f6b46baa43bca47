"""Reads JSON files as people save them: in any encoding of JSON, and with one value or several."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

from nsync.common import files

_SPACE = re.compile(r"\s*")


class UnreadableFile(ValueError):
    """Says why a file cannot be read."""


def values_in(path: Path, accepted: str = "only JSON") -> list[Any]:
    """Returns the values in a file. Raises UnreadableFile, which names the `accepted` forms."""
    with _reading(accepted):
        return list(_values(files.read_text(path), splits_lists=False))


def items_in(path: Path, accepted: str) -> Iterator[Any]:
    """Yields the same, but in place of a list its items, each as soon as it is read."""
    with _reading(accepted):
        yield from _values(files.read_text(path), splits_lists=True)


@contextmanager
def _reading(accepted: str) -> Iterator[None]:
    try:
        yield
    except files.UnreadableText as error:
        raise UnreadableFile(f"it {error.problem}") from error
    except json.JSONDecodeError as error:
        problem = f"it is not valid JSON in line {error.lineno}, column {error.colno}: {error.msg}"
        if not error.doc.lstrip().startswith(("{", "[")):
            problem = f"it is not JSON; convert YAML, CFF or XML first. nsync reads {accepted}"
        raise UnreadableFile(problem) from error
    except RecursionError as error:
        raise UnreadableFile("it is nested too deeply") from error
    except ValueError as error:
        raise UnreadableFile(str(error)) from error


def _values(text: str, splits_lists: bool) -> Iterator[Any]:
    decoder, at = json.JSONDecoder(object_pairs_hook=_object, parse_constant=_no_number), 0
    while (at := _after_space(text, at)) < len(text):
        if splits_lists and text[at] == "[":
            at = yield from _items(decoder, text, _after_space(text, at + 1))
        else:
            value, at = decoder.raw_decode(text, at)
            yield value


def _items(decoder: json.JSONDecoder, text: str, at: int) -> Generator[Any, None, int]:
    """Yields the items of a list from its first one on. Returns the position after its end."""
    has_more = not text.startswith("]", at)
    while has_more:
        value, at = decoder.raw_decode(text, at)
        yield value
        at = _after_space(text, at)
        if has_more := text.startswith(",", at):
            at = _after_space(text, at + 1)
        elif not text.startswith("]", at):
            raise json.JSONDecodeError("Expecting ',' delimiter", text, at)
    return at + 1


def _after_space(text: str, at: int) -> int:
    return _SPACE.match(text, at).end()  # type: ignore[union-attr]


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(pairs)
    if len(values) < len(pairs) and any(values[key] != value for key, value in pairs):
        key, _ = Counter(key for key, _ in pairs).most_common(1)[0]
        raise UnreadableFile(f"the key {key!r} occurs twice in one object; keep one")
    return values


def _no_number(literal: str) -> NoReturn:
    raise UnreadableFile(f"{literal} is not a JSON value; write null, or put it in quotation marks")
