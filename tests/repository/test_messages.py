"""Tests that the phrases of nsync stand in the table of messages, and not in assertions."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import messages

ROOT = Path(__file__).parents[2]
SOURCE, TESTS = ROOT / "src/nsync", ROOT / "tests"

EXEMPT = (
    "tests/integration/cli/test_mistakes.py",  # the table of messages for the command line
    "tests/repository/",  # these compare the words of documents
)

NOT_MESSAGES = {
    # Codes: a kind of difference, and two names of checks in `nsync doctor`.
    *("row too much", "users of other instances", "ok      who may publish"),
    # Commands.
    *("alembic upgrade head", "docker compose down --volumes", "run: docker compose kill cms-nsync", "for did in "),
    # Texts of Rucio, PostgreSQL and FTS.
    *("Checksum validation failed", "does not exist", "SOURCE No such file", "overwrite is not enabled"),
    # Texts of the tests' own helpers.
    *("has lost a file at atlas", "ended with code 1", "no space left", "a /nsync/v1/hello: OSError: no space left"),
}
"""Texts that look like phrases of nsync, but are codes, data, or texts of other programs."""

_COMMAND_OR_SQL = re.compile(r"\b(?:nsync|rucio|pip)(?: [a-z-]+){1,3}|\b(?:SELECT|WHERE|IS NOT NULL)\b.*", re.DOTALL)
_THREE_WORDS = re.compile(r"(?<![\w./=-])(?=([A-Za-z]+)[,:;.]? ([A-Za-z]+)[,:;.]? ([A-Za-z]+)(?![\w/=-]))")
_USE_OF_A_ROW = re.compile(r"\b(?:messages|phrases)\.([A-Z][A-Z0-9_]*)")

Phrase = tuple[str, str, str]


def phrases_in(text: str) -> set[Phrase]:
    """Returns each three consecutive words of `text`, except those of commands and of SQL."""
    return set(_THREE_WORDS.findall(_COMMAND_OR_SQL.sub("", text)))


def strings_in(tree: ast.AST) -> Iterator[ast.Constant]:
    """Yields the strings below `tree`, and the fixed parts of f-strings, but no docstrings."""
    docstrings = set()
    for node in ast.walk(tree):  # it visits a statement before its value
        if isinstance(node, ast.Expr):
            docstrings.add(node.value)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node


def compared_strings(tree: ast.AST) -> set[ast.Constant]:
    """Returns the strings in assertions, in other comparisons, and in `match=`."""
    strings = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Assert):
            strings.update(strings_in(node.test))
        elif isinstance(node, ast.Compare) or (isinstance(node, ast.keyword) and node.arg == "match"):
            strings.update(strings_in(node))
    return strings


def compared_phrases(code: str, of_nsync: set[Phrase]) -> list[str]:
    """Returns the strings that `code` compares and that have a phrase of nsync."""
    tree = ast.parse(code)
    compared = compared_strings(tree)
    suspects = {string.value for string in compared if phrases_in(string.value) & of_nsync}
    if not suspects:
        return []
    # A text that also stands outside the comparisons is the test's own input, or names a case.
    own_texts = "\n".join(string.value for string in strings_in(tree) if string not in compared)
    return sorted(text for text in suspects - NOT_MESSAGES if text not in own_texts)


def test_no_assertion_has_a_phrase_of_nsync() -> None:
    """If this fails, compare a code. If there is none, add a row to tests/support/messages.py."""
    of_nsync: set[Phrase] = set()
    for path in SOURCE.rglob("*.py"):
        for string in strings_in(ast.parse(path.read_text(encoding="utf-8"))):
            of_nsync |= phrases_in(string.value)

    offenders = {}
    for path in TESTS.rglob("*.py"):
        name = str(path.relative_to(ROOT))
        if not name.startswith(EXEMPT) and (texts := compared_phrases(path.read_text(encoding="utf-8"), of_nsync)):
            offenders[name] = texts
    assert offenders == {}


def test_each_row_of_the_table_is_used_and_has_a_text_of_its_own() -> None:
    rows = {name: text for name, text in vars(messages).items() if name.isupper()}
    used = set()
    for path in TESTS.rglob("*.py"):
        used.update(_USE_OF_A_ROW.findall(path.read_text(encoding="utf-8")))
    assert rows.keys() - used == set()
    assert len(set(rows.values())) == len(rows)


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ('assert "node is not running" in said', True),
        ('assert said.startswith(f"{name}: the node is not")', True),
        ('wait_until(lambda: "is not running" in said())', True),
        ('pytest.raises(ConfigError, match="is not running")', True),
        ('assert code == "node-down", "the node is not running"', False),
        ('assert "nsync key rotate" in said', False),
        ('assert "Rucio has other words" in said', False),
        ('fail("is not running"); assert "is not running" in said', False),
    ],
)
def test_each_form_of_a_comparison_is_found(code: str, is_found: bool) -> None:
    of_nsync = phrases_in("the node is not running; run 'nsync key rotate'")
    assert bool(compared_phrases(code, of_nsync)) == is_found
