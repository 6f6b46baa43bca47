"""Tests that the pages on problem codes, the Python API and the JSON outputs leave nothing out.

tests/compatibility/test_surface.py also compares what commands print now with the page.
"""

from __future__ import annotations

import re

import pytest

import nsync
from nsync import client, daemon
from tests.compatibility import declared
from tests.support import json_page
from tests.support.documentation import ROOT


def test_the_page_on_python_has_each_public_name_and_method() -> None:
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    written = {"daemon" if "## nsync.daemon" in page else "", *re.findall(r"`(\w+)[`(]", page)}
    methods = [name for kind in (nsync.Namespace, client.NsyncClient) for name in vars(kind) if name[0] != "_"]
    assert {*nsync.__all__, *client.__all__, *daemon.__all__, *methods} - written == set()


def test_the_page_on_json_has_each_command_that_prints_some() -> None:
    commands = {
        name.removeprefix("nsync ")
        for name, command in declared.commands()
        if not command.hidden and any("--json" in one.opts for one in command.params)
    }
    shapes = json_page.shapes(json_page.PAGE.read_text(encoding="utf-8"))
    assert {name for name, its in shapes.items() if its and not name.startswith("GET ")} == commands


def test_the_page_on_json_has_each_released_key_with_its_type() -> None:
    lines = [line for path in ROOT.glob("tests/compatibility/surfaces/*.txt") for line in path.read_text().splitlines()]
    assert sum(line.startswith("json ") for line in lines) > 500
    assert json_page.undocumented(lines) == []


@pytest.mark.parametrize(
    "line",
    [
        "json nsync status: .logs.cms.later",
        "json nsync status: .logs.cms.stored is string",
        "json nsync status: .stored",
        "json nsync peer list: . is object",
        "json nsync later: . is object",
    ],
)
def test_what_the_page_on_json_lacks_is_found(line: str) -> None:
    assert json_page.undocumented([line]) == [line]
