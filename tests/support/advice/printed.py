"""Finds the commands in what nsync has printed, and runs them as an operator who pastes them."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import click

from nsync.cli.main import cli

_PROGRAMS = "nsync|rucio|chmod|for did in"
_QUOTED = re.compile(rf"(?<!\w)'((?:{_PROGRAMS}) .*?)'(?=[\s.,;:)]|$)")
_TO_THE_END = re.compile(rf"(?:: |^ +)((?:{_PROGRAMS}) .*?)(?:\. [A-Z].*)?$", re.MULTILINE)


def subcommand(words):
    """Returns the command of nsync that `words` call, and its arguments."""
    command, rest = cli, list(words[1:])
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), rest.pop(0))
        assert command is not None, f"there is no such command: {words}"
    return command, rest


def require_whole(text):
    """Fails unless a printed nsync command has known options and all required arguments."""
    command, rest = subcommand(shlex.split(text))
    given, extra, _ = command.make_parser(click.Context(command)).parse_args(rest)
    assert not extra, f"{text}: too many arguments"
    for parameter in command.params:
        value = given.get(parameter.name)
        is_given = isinstance(value, (str, tuple, list)) and len(value) > 0
        assert is_given or not parameter.required or "--help" in text, f"{text}: {parameter.name} is missing"


class Printed:
    """Holds a text that the operator of `at` has before him."""

    def __init__(self, at, text):
        self.at, self.text = at, text
        self.commands = [*_QUOTED.findall(text), *_TO_THE_END.findall(text)]

    def __contains__(self, words):
        return words in " ".join(self.text.split())

    def __repr__(self):
        return self.text

    def command(self, beginning, **fill):
        """Returns the shortest printed command that begins so, with its placeholders filled."""
        fitting = [command for command in self.commands if command.startswith(beginning)]
        assert fitting, f"no command begins with {beginning!r} in:\n{self.text}"
        command = min(fitting, key=len)
        for placeholder, value in fill.items():
            command, count = re.subn(rf"\b{placeholder}\b", shlex.quote(str(value)), command)
            assert count, f"{command} has no {placeholder}"
        return command

    def paste(self, beginning, at=None, codes=(0,), **fill):
        """Runs a printed command, and agrees if it asks. Returns what it prints."""
        at, command = at or self.at, self.command(beginning, **fill)
        words = shlex.split(command)
        if words == ["nsync", "serve"]:
            at.serve(words)
            return Printed(at, at.node.said())
        if words[0] == "nsync" and any(parameter.name == "yes" for parameter in subcommand(words)[0].params):
            words.append("--yes")
        done = at.run(words) if words[0] in ("nsync", "rucio") else _in_shell(at, command)
        said = done.stdout + done.stderr
        assert done.returncode in codes, f"{command}: code {done.returncode}\n{said}"
        assert "Traceback" not in said, f"{command}: code {done.returncode}\n{said}"
        print(f"{at.name}$ {command}\n{said}")
        return Printed(at, said)


def _in_shell(at, command):
    environment = at.environment()
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    return subprocess.run(["bash", "-ec", command], env=environment, capture_output=True, text=True)
