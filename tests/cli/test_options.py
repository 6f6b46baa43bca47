"""Tests that the help of each command shows examples that this command accepts."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from nsync.cli.main import GROUPS
from tests.compatibility.declared import commands

TREE = dict(commands())


def examples_of(command: click.Command) -> list[list[str]]:
    """Returns the words of each call of nsync in the examples, without the shell around it."""
    calls = re.findall(r"nsync [^\n)>;|]*", (command.epilog or "").partition(":\n")[2])
    return [shlex.split(call) for call in calls]


def parse(words: list[str]) -> str:
    """Converts all arguments as the command does, without running it. Returns its name."""
    name = max((one for one in TREE if words[: len(one.split())] == one.split()), key=len)
    rest = words[len(name.split()) :]
    assert not isinstance(TREE[name], click.Group), f"{words} names no command"
    if "--help" not in rest:
        with patch.object(click.Path, "convert", lambda _, value, *__: Path(value)):  # its files are made up
            TREE[name].make_context(name, rest)
    return name


@pytest.mark.parametrize("name", [name for name, command in TREE.items() if not command.hidden])
def test_the_help_has_an_example_that_is_accepted(name: str) -> None:
    called = [parse(words) for words in examples_of(TREE[name])]
    assert any(f"{one} ".startswith(f"{name} ") for one in called)


def test_a_wrong_example_would_be_found() -> None:
    with pytest.raises(click.UsageError):
        parse(["nsync", "grant", "add", "cms", "atlas.common", "wirte"])


def test_each_option_is_explained() -> None:
    options = [(name, one) for name, command in TREE.items() for one in command.params if isinstance(one, click.Option)]
    assert [(name, one.name) for name, one in options if not one.help] == []


def test_the_commands_of_users_need_no_server() -> None:
    (for_users,) = (group for heading, group in GROUPS.items() if heading.startswith("For users"))
    assert {row.extra for row in for_users.values()} == {"client"}
