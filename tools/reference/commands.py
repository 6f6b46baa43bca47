"""Describes each command from its click definition."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import click

from nsync.cli.main import GROUPS, cli
from tools.reference.markdown import Row, Tables, fenced, inline, paragraphs, table

COMMON_COMMANDS_MIN = 4
"""An option that so many commands have with the same meaning is described once, at the top."""

_USUAL_EXIT_CODES = re.compile(r"Exit codes: 0 done, 1 failed( \(the message [^)]*\))?(, 2 wrong usage)?\.")


def visible(group: click.Group = cli, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yields each command with its name after `nsync`. A group precedes its subcommands."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is None or command.hidden:
            continue
        yield prefix + name, command
        if isinstance(command, click.Group):
            yield from visible(command, f"{prefix}{name} ")


def anchor(name: str) -> str:
    return "#nsync-" + name.replace(" ", "-")


def exit_codes_of(command: click.Command) -> list[int]:
    """Returns the exit codes that the help of a command names."""
    text = (command.help or "").partition("Exit codes")[2]
    return [int(code) for code in re.findall(r"[:,;]\s+(\d+)\s", text)]


def has_json(command: click.Command) -> bool:
    return any("--json" in parameter.opts for parameter in command.params)


def reference() -> str:
    blocks = paragraphs(cli.help or "")
    for heading, group in GROUPS.items():
        blocks.append(f"**{heading}:** " + ", ".join(f"[`{name}`]({anchor(name)})" for name in group))
    uses = Counter(row for _, command in visible() for row in _option_rows(command))
    common = [row for row, count in uses.items() if count >= COMMON_COMMANDS_MIN]
    blocks += ["## Common options", table(["option", "meaning"], common)]
    tables = Tables("option", "meaning")
    for name, command in visible():
        blocks += _section(name, command, common, tables)
    return "\n\n".join(blocks)


def _section(name: str, command: click.Command, common: list[Row], tables: Tables) -> Iterator[str]:
    yield f"### nsync {name}" if " " in name else f"## nsync {name}"
    is_group = isinstance(command, click.Group)  # its usage and examples are those of its commands
    if not is_group:
        yield fenced(f"Usage: nsync {name} {_usage(command)}".rstrip())
    for paragraph in paragraphs(command.help or ""):
        if not _USUAL_EXIT_CODES.fullmatch(paragraph):  # the introduction has them
            yield paragraph
    rows = _option_rows(command)
    yield from tables.write([row for row in rows if row not in common], f"[`nsync {name}`]({anchor(name)})")
    if spellings := [row[0] for row in rows if row in common]:
        yield f"[Common options](#common-options): {', '.join(spellings)}."
    if command.epilog and not is_group:
        _, _, examples = command.epilog.removeprefix("\b\n").partition("\n")
        if examples.strip() != f"nsync {name}":
            yield fenced(textwrap.dedent(examples), "sh")


def _option_rows(command: click.Command) -> list[Row]:
    return [(_spelling(option), _meaning(option)) for option in _options(command)]


def _options(command: click.Command) -> list[click.Option]:
    return [option for option in command.params if isinstance(option, click.Option) and not option.hidden]


def _usage(command: click.Command) -> str:
    words = ["[OPTIONS]"] if _options(command) else []
    words += [_placeholder(argument) for argument in command.params if isinstance(argument, click.Argument)]
    return " ".join(words)


def _placeholder(argument: click.Argument) -> str:
    if argument.metavar:
        return argument.metavar
    word = argument.human_readable_name
    if isinstance(argument.type, click.Choice):
        word = "{" + "|".join(argument.type.choices) + "}"
    if not argument.required:
        word = f"[{word}]"
    return word if argument.nargs == 1 else f"{word}..."


def _spelling(option: click.Option) -> str:
    value = ""
    if not option.is_flag and not option.count:
        value = " " + (option.metavar or option.type.name.removesuffix(" range").upper())
    return ", ".join(f"`{name}{value}`" for name in [*option.opts, *option.secondary_opts])


def _meaning(option: click.Option) -> str:
    sentences = [inline(option.help or "")]
    if isinstance(option.type, click.Choice):
        sentences.append("One of " + ", ".join(f"`{choice}`" for choice in option.type.choices) + ".")
    if isinstance(option.show_default, str):
        sentences.append(f"Default: {option.show_default}.")
    elif option.show_default and isinstance(option.default, (str, int, float, Path)):
        sentences.append(f"Default: `{option.default}`.")
    if option.required:
        sentences.append("Required.")
    return " ".join(sentences)
