"""Tests that what differs between Rucio's releases has one place in the source."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import nsync

SOURCE = Path(nsync.__file__).parent
NAMES = re.compile(r"(?<!`)\bdids_opendata|\bOpenData(?:Did|DOI|Meta|Record)\b")
CHANGED_COMMANDS = re.compile(
    r"rucio ((rse|account|did) (attribute|limit|distance|metadata) (set|unset|add|remove)|scope update)"
)


def test_one_module_names_the_tables_of_open_data() -> None:
    naming = {str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.py") if NAMES.search(path.read_text())}
    assert {path for path in naming if not path.startswith("testbed/")} == {
        "rucio_access/host/opendata_tables.py",
        "follower/opendata.py",  # it uses only the public API of nsync
        "importing/remote/restores.py",  # there it is a part of stored keys
    }


def messages_in(source: str) -> list[str]:
    """Returns the strings of a module, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return [value for value in constants if isinstance(value, str)]


def test_one_module_writes_the_commands_that_not_every_rucio_has() -> None:
    """Other modules call `release.set_command` or `release.how_to_give_scope`."""
    writing = set()
    for path in SOURCE.rglob("*.py"):
        source = path.read_text()
        if re.search('rucio[ "]', source) and any(map(CHANGED_COMMANDS.search, messages_in(source))):
            writing.add(str(path.relative_to(SOURCE)))
    assert writing == {"rucio_access/host/release.py"}
