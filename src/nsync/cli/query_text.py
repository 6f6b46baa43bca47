"""Prints what `nsync query` has found, for people.

In a pipe, each line begins with its DID, and two spaces separate its cells. In a terminal, a record
has its title above it, sizes have units, and its facets are shown. Any instance may have written
the values, so none of them can control the terminal, and none is trusted to have its usual type.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple, Optional

import click

from nsync.client.reader import did_of, why_unreadable
from nsync.common.wording import printable, size
from nsync.core.namespace.fields import NUMBER_MAX, SUSPENDED
from nsync.records.facets import FACETS
from nsync.records.relations import newest_version
from nsync.records.true_names import paths_of

_Line = dict[str, Any]
_Cells = tuple[str, ...]

REPEATED_CHARS_MAX = 60
"""How long a path may be that is repeated for each value below it. There can be 400 000."""

_OF_KEYS = ("json_metadata", "metadata", "document")
"""Names the values whose keys are shown as those of the DID, as a filter takes them."""
_IN_ORDER: dict[str, Callable[[Any], Any]] = {
    "replicas": lambda replicas: sorted(replicas, key=itemgetter("rse", "pfn")),
    "pfns": lambda pfns: dict(sorted(pfns.items(), key=lambda pair: (pair[1]["rse"], pair[0]))),
    "rses": lambda rses: {rse: sorted(pfns) if isinstance(pfns, list) else pfns for rse, pfns in sorted(rses.items())},
    "states": lambda states: dict(sorted(states.items())),
}
"""Sorts each value that lists replicas. The public routes have the first, and Rucio the others."""


def with_sorted_replicas(line: _Line) -> _Line:
    """Returns a line with its replicas in the order of their RSEs and addresses. Rucio lists them
    at random. What has not the usual form stays as it is."""
    ordered = dict(line)
    for key, in_order in _IN_ORDER.items():
        with suppress(AttributeError, LookupError, TypeError):
            if line[key]:
                ordered[key] = in_order(line[key])
    return ordered


def print_dids(lines: Iterable[_Line], show: Optional[str]) -> None:
    """Prints the lines about each DID. What several instances say alike is printed once."""
    is_terminal = sys.stdout.isatty()
    for did, its_lines in groupby(lines, did_of):
        rows = _merged_rows(its_lines, show, is_terminal)
        if show == "metadata":  # by key only, so that the elements of a list keep their order
            rows.sort(key=attrgetter("meaning.key"))
        elif show == "replicas":
            rows.sort(key=attrgetter("cells"))
        for row in rows:
            cells = (*row.cells, ", ".join(sorted(row.instances)))
            _print(did, cells, is_terminal, has_title=show not in ("metadata", "replicas"))


class _PrintedRow(NamedTuple):
    meaning: object
    """What is equal if two instances mean the same (`_rows`)."""
    cells: _Cells
    instances: set[str]
    """The instances that have answered with it."""


def _merged_rows(lines: Iterable[_Line], show: Optional[str], is_terminal: bool) -> list[_PrintedRow]:
    """Returns the rows of one DID. Of those that mean the same, the first one stays."""
    by_meaning: dict[object, _PrintedRow] = {}
    for line in lines:
        for meaning, cells in _rows(line, show, is_terminal):
            row = by_meaning.setdefault(meaning, _PrintedRow(meaning, cells, set()))
            row.instances.update(line.get("instances", ()))
    return list(by_meaning.values())


def print_counts(counts: _Line) -> None:
    """Prints the number of hits, and a line for each value of a facet as `--facet` takes it."""
    hits, more = counts["hits"], "+" if counts["capped"] else ""
    if counts["capped"]:
        click.echo(f"at least {hits} records; only that many were counted, so values can be missing")
    else:
        click.echo("1 record" if hits == 1 else f"{hits} records")
    for facet in counts["facets"]:
        for value in facet["values"]:
            click.echo(printable(f"{value['hits']:>{len(str(hits))}}{more}  {facet['name']}={value['value']}"))
        if facet["more_values"]:
            click.echo(printable(f"rarer values of {facet['name']} that are not listed: {facet['more_values']}"))


def _rows(line: _Line, show: Optional[str], is_terminal: bool) -> Iterator[tuple[object, _Cells]]:
    """Yields the rows for one line of an answer, each as its meaning and its cells. Rows of several
    instances that have the same meaning are printed once."""
    if show == "metadata":
        values = {key: value for key, value in line.items() if key not in ("scope", "name", "instances", *_OF_KEYS)}
        for some in (values, *map(line.get, _OF_KEYS)):
            for assignment in _assignments("", some or {}):
                yield assignment, (f"{assignment.key} = {assignment.value}",)
    elif show == "replicas":
        state = SUSPENDED if line.get("state") == SUSPENDED else ""
        replicas = _replicas(line)
        for pfn, rse in replicas.items():  # each instance has its own name for the RSE
            yield (pfn, state), (rse, pfn, state)
        if not replicas:
            yield None, (why_unreadable(line), state)
    else:  # only a file without replicas has a home, for the advice above
        cells = _summary({**line, "home": None} if show == "files" else line, is_terminal)
        yield cells, cells


def _replicas(line: _Line) -> dict[str, str]:
    """Returns the RSE of each address. The public routes have a list, and Rucio has an object."""
    with suppress(AttributeError, LookupError, TypeError):
        replicas = line.get("replicas") or [{**at, "pfn": pfn} for pfn, at in line.get("pfns", {}).items()]
        return {str(replica["pfn"]): str(replica["rse"]) for replica in replicas}
    return {"": "its replicas cannot be read"}


def _summary(line: _Line, is_terminal: bool) -> _Cells:
    """Returns the cells about a DID, with "" for what it lacks. The last one is its title."""
    record_id = line.get("record_id")
    cells = (
        line.get("did_type") or line.get("type"),
        _size_cell(line.get("bytes"), is_terminal),
        "has parts" if line.get("has_parts") else _length_cell(line.get("length")),
        _completeness_cell(line),
        line.get("state"),
        _version_cell(line),
        line.get("home") and f"home {line['home']}",
        line.get("doi") and f"doi:{line['doi']}",
        "" if record_id is None else f"record {record_id}",
        _facet_values(line) if is_terminal else "",
        _guess_cell(line),
        ", ".join(path for path in paths_of(line) if path != line.get("name")),
        line.get("title"),
    )
    return tuple(str(cell or "") for cell in cells)


def print_close(hits: Iterable[_Line]) -> None:
    """Prints close hits on stderr, where no program takes them for an answer."""
    for hit in hits:
        marks = [SUSPENDED] if hit["state"] == SUSPENDED else []
        marks += filter(None, (_completeness_cell(hit), _version_cell(hit)))
        click.echo(printable("  ".join(["", did_of(hit), *marks, _guess_cell(hit), hit["title"] or ""])), err=True)


def _completeness_cell(line: _Line) -> str:
    """Only the hit of a search has the key, and None if the server had no time to count it."""
    if line.get("is_incomplete", False) is None and line.get("state") != SUSPENDED:
        return "unchecked"
    return "incomplete" if line.get("is_incomplete") else ""


def _version_cell(line: _Line) -> str:
    newest = newest_version(line)
    return newest and f"superseded by {newest}"


def _guess_cell(line: _Line) -> str:
    if not isinstance(lacks := line.get("lacks"), list):
        return ""
    return f"(without {', '.join(map(str, lacks))})" if lacks else "(spelt differently)"


def _size_cell(byte_count: Any, is_terminal: bool) -> str:
    if not byte_count:
        return ""
    if is_terminal and isinstance(byte_count, int) and 0 <= byte_count <= NUMBER_MAX:
        return size(byte_count)
    return f"{byte_count} bytes"


def _length_cell(file_count: Any) -> str:
    if not file_count:
        return ""
    return "1 file" if file_count == 1 else f"{file_count} files"


def _facet_values(line: _Line) -> str:
    with suppress(LookupError, TypeError, AttributeError):  # a line may lack facets, or have malformed ones
        return ", ".join(value for facet in FACETS for value in line["facets"].get(facet, ()))
    return ""


class _Assignment(NamedTuple):
    key: str
    value: str


def _assignments(path: str, value: Any) -> Iterator[_Assignment]:
    """Yields each value with its key, with dots in the keys of inner ones. A list has a line
    for each element. Below a long path, the values are one line of JSON."""
    if isinstance(value, (dict, list)) and len(path) > REPEATED_CHARS_MAX:
        yield _Assignment(path, json.dumps(value, ensure_ascii=False))
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _assignments(f"{path}.{key}" if path else key, inner)
    elif isinstance(value, list):
        for inner in value:
            is_plain = not isinstance(inner, (dict, list))
            yield from _assignments(path, inner if is_plain else json.dumps(inner, ensure_ascii=False))
    elif value is not None:
        yield _Assignment(path, " ".join(str(value).split()))


def _print(did: str, cells: _Cells, is_terminal: bool, has_title: bool) -> None:
    """Prints one row. Its last cell names the instances, and with `has_title` the one before is the
    title. In a terminal, the title and the DID then get lines of their own."""
    texts = [printable(cell) for cell in (did, *cells)]
    if is_terminal:
        texts = [click.style(text, fg="red", bold=True) if text == SUSPENDED else text for text in texts]
        if has_title and texts[-2]:
            click.secho(texts.pop(-2), bold=True)
            click.echo(f"    {texts.pop(0)}\n    ", nl=False)
    click.echo("  ".join(filter(None, texts)))
