"""Tests that the page on JSON outputs leaves nothing out.

tests/compatibility/test_surface.py also compares what commands print now with the page.
"""

from __future__ import annotations

import json
import re

import pytest
from tools.reference import commands

from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.documentation import ROOT


def test_the_page_on_json_has_each_command_that_prints_some() -> None:
    printing = {name for name, command in commands.visible() if commands.has_json(command)}
    documented = {name for name in json_page.sections() if name.islower()}
    assert documented == printing, "each command with --json needs a heading or a row in docs/reference/json.md"


def test_each_example_fits_its_fields() -> None:
    lines: list[str] = []
    for name, section in json_page.sections().items():
        for example in re.findall(r"```json\n(.*?)```", section, re.DOTALL):
            lines += json_lines(name, json.loads(example))
    assert json_page.undocumented(lines) == []
    assert len(lines) > 10


def test_the_page_on_json_has_each_released_key_with_its_type() -> None:
    lines = (ROOT / "tests/compatibility/surface.txt").read_text().splitlines()
    assert sum(line.startswith("json ") for line in lines) > 500
    assert json_page.undocumented(lines) == []


@pytest.mark.parametrize(
    "line",
    [
        "json nsync status: .logs.cms.later",
        "json nsync status: .logs.cms.stored is string",
        "json nsync status: .stored",
        "json nsync peer list: . is object",
        "json nsync did hide: .released",
        "json nsync later: . is object",
    ],
)
def test_what_the_page_on_json_lacks_is_found(line: str) -> None:
    assert json_page.undocumented([line]) == [f"add a field to docs/reference/json.md for {line}"]
