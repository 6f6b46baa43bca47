"""Reads the shapes on the page of JSON outputs, and compares lines of
`tests.compatibility.observed.json_lines` with them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from tests.support.documentation import ROOT

PAGE = ROOT / "docs/reference/json.md"

_ALIASES = {"charter put-out": "charter expel"}
_ANY = "any"
"""Stands for the type of a value whose parts the page does not list."""
_LINE = re.compile(r"json (?:nsync )?(?P<command>.*?): (?P<path>\S+)(?: is (?P<kind>\w+))?")


def shapes(page: str) -> dict[str, list[str]]:
    """Returns the shapes of each command on a page, with the words in capitals replaced."""
    found: dict[str, list[str]] = defaultdict(list)
    for command, shape in re.findall(r"`nsync ([a-z ]+)` prints:\n\n((?: {4}.*\n)+)", page):
        found[command].append(shape)
    for commands, cell in re.findall(r"^\| (`.*?`) \| (.*) \|$", page, re.MULTILINE):
        for command in re.findall(r"`(.*?)`", commands):
            found[command] += re.findall(r"`([\[{].*?|[A-Z]+)`", cell)
    words = dict(re.findall(r"^ {4}([A-Z]+) +(.*(?:\n {5,}.*)*)", page, re.MULTILINE))
    return {command: [_expanded(one, words) for one in its] for command, its in found.items()}


def undocumented(lines: Iterable[str], page: str | None = None) -> list[str]:
    """Returns those lines about JSON whose key or type the page does not have. What `query --show`
    prints is Rucio's."""
    known = {
        command: [pair for shape in its for pair in _paths(re.findall(r"\w+|[^\s,:]", shape), "")]
        for command, its in shapes(page or PAGE.read_text(encoding="utf-8")).items()
    }
    wrong = []
    for line in lines:
        if (seen := _LINE.fullmatch(line)) and "--show" not in seen["command"]:
            paths = known.get(_ALIASES.get(seen["command"], seen["command"]), [])
            if not any(_covers(*one, seen["path"].rstrip("."), seen["kind"]) for one in paths):
                wrong.append(line)
    return sorted(wrong)


def _expanded(shape: str, words: dict[str, str]) -> str:
    """Replaces each word in capitals. Right after a brace, it stands for its keys only."""
    shape = re.sub(r"(?<=\{)[A-Z]+", lambda word: words[word[0]][1:-1], shape)
    return re.sub(r"[A-Z]+", lambda word: words[word[0]], shape)


def _paths(tokens: list[str], path: str) -> Iterator[tuple[str, str]]:
    """Takes one value off the beginning of `tokens`, and yields the path and type of each part."""
    first = tokens.pop(0) if tokens and tokens[0] in "{[#?…" else ""
    yield path, {"{": "object", "[": "array", "#": "number", "?": "boolean", "…": _ANY, "": "string"}[first]
    if first == "[":
        yield from _paths(tokens, f"{path}[]")
        assert tokens.pop(0) == "]", path
    while first == "{" and (key := tokens.pop(0)) != "}":
        yield from [(f"{path}.*", _ANY)] if key == "…" else _paths(tokens, f"{path}.{key}")


def _covers(documented: str, its_kind: str, path: str, kind: str | None) -> bool:
    pattern = re.escape(documented).replace(r"\*", r"[^.\[]+")
    if its_kind == _ANY:
        return re.match(pattern, path) is not None
    return re.fullmatch(pattern, path) is not None and kind in (None, its_kind)
