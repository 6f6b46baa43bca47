"""Prints answers, errors and logs in the same way for all commands."""

from __future__ import annotations

import configparser
import json
import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Optional

import click
from rich.console import Console
from rich.table import Table
from rich.text import Text

from nsync.common import exit_codes
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue

FILE = click.Path(dir_okay=False, path_type=Path)
REFUSALS_MAX = 100
"""How many refusals an import prints. More would hide all else."""


def more_refusals(count: int) -> str:
    """Returns the line that stands for those of `count` refusals that were not printed."""
    return f"... and {count - REFUSALS_MAX:,} more are refused; --json lists all"


def as_json(value: Any) -> None:
    """Prints `value` as JSON on stdout."""
    click.echo(json.dumps(value, indent=2, default=str))


def stream_json(value: Mapping[str, Any], name: str, rows: Iterable[Any]) -> None:
    """Prints `value` as JSON on stdout, after any number of `rows` under `name`, each on a line of
    its own. What the rows change in `value` is printed too."""
    click.echo("{", nl=False)
    _stream_list(name, rows)
    click.echo(f", {json.dumps(value, default=str)[1:]}")


def stream_lists(value: Mapping[str, Any], lists: Mapping[str, Iterable[Any]]) -> None:
    """Prints `value` as JSON on stdout, and then `lists` of any length within the same object."""
    click.echo(json.dumps(value, default=str)[:-1], nl=False)
    for name, rows in lists.items():
        click.echo(",")
        _stream_list(name, rows)
    click.echo("}")


def _stream_list(name: str, rows: Iterable[Any]) -> None:
    click.echo(f"{json.dumps(name)}: [", nl=False)
    for count, row in enumerate(rows):
        click.echo(f"{',' if count else ''}\n{json.dumps(row, default=str)}", nl=False)
    click.echo("\n]", nl=False)


def add_row(table: Table, *cells: str, style: Optional[str] = None) -> None:
    """Adds a row to `table` that shows texts unchanged. Text from peers must not be read as
    markup. What is too wide goes on in the next line."""
    table.add_row(*(Text(cell, overflow="fold") for cell in cells), style=style)


class TextTable(NamedTuple):
    """Holds a table that commands print, and that the dashboard shows."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]

    def print(self, title: str) -> None:
        """Prints the table."""
        table = Table(*self.columns, title=Text(title, "table.title"))
        for row in self.rows:
            add_row(table, *row)
        Console().print(table)


def fail(text: str, code: int = exit_codes.FAILED) -> NoReturn:
    """Prints an error and ends the program with `code`."""
    click.echo(f"Error: {text}", err=True)
    sys.exit(code)


def warn(text: Optional[str]) -> None:
    """Prints a warning, if there is one."""
    if text is not None:
        click.echo(f"Warning: {text}", err=True)


class Terminal(Dialogue):
    """Prints what a procedure says, and asks the operator once. With `yes` it does not ask."""

    def __init__(self, yes: bool = False, verbose: bool = False) -> None:
        self.yes = self._has_agreed = yes
        self._verbose = verbose

    def note(self, text: str) -> None:
        click.echo(text, err=True)

    def detail(self, text: str) -> None:
        if self._verbose:
            self.note(text)

    def warn(self, text: str) -> None:
        warn(text)

    def hand_over(self, text: str) -> None:
        click.echo(text)

    def confirm(self, question: str) -> None:
        self._has_agreed = self._has_agreed or click.confirm(question, abort=True)

    def offer(self, question: str) -> Optional[bool]:
        """Asks only at a terminal. Answers that come through a pipe are meant for `confirm`."""
        is_there = sys.stdin is not None and sys.stdin.isatty()
        return click.confirm(question, err=True) if is_there and not self.yes else None


class AskingOnStderr(Terminal):
    """Asks only at a terminal, and leaves stdout to the answer of the command."""

    def confirm(self, question: str) -> None:
        answer = self.yes or self.offer(question)
        if answer is None:
            raise ConfigError("nothing is changed, since there is no terminal to ask for confirmation; add --yes")
        if not answer:
            raise click.Abort


def setup_logging(verbose: bool) -> None:
    """Logs like Rucio's daemons, in the format and at the level of [common] in rucio.cfg. Logs go
    to stderr, because stdout is for answers.

    Libraries log only warnings and errors, unless [common] loglevel is DEBUG. Rucio's own default
    would be DEBUG for all of them.
    """
    from rucio.common.config import config_get
    from rucio.common.logging import rucio_log_formatter

    name = config_get("common", "loglevel", raise_exception=False, default="INFO", check_config_table=False).upper()
    if not isinstance(level := getattr(logging, name, None), int):
        raise ConfigError(f"[common] loglevel = {name}: it should be DEBUG, INFO, WARNING, ERROR or CRITICAL")
    handler = logging.StreamHandler(sys.stderr)
    try:
        handler.setFormatter(rucio_log_formatter(process_name="rucio-nsync"))
    except (configparser.Error, ValueError) as error:
        raise ConfigError(
            f"[common] logformat or logjson: {error}; if they are right, check [policy] package"
        ) from error
    logging.basicConfig(level=level if level <= logging.DEBUG else max(level, logging.WARNING), handlers=[handler])
    for ours in ("nsync", "rucio-nsync"):
        logging.getLogger(ours).setLevel(logging.DEBUG if verbose else level)
