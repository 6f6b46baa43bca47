"""Declares the options and the part of the help that many commands share."""

from __future__ import annotations

from typing import Any, Callable, TypeVar

import click

_Command = TypeVar("_Command", bound=Callable[..., Any])


def json_option(text: str = "Print JSON.") -> Callable[[_Command], _Command]:
    """Returns the option --json. The command gets it as `json_`."""
    return click.option("--json", "json_", is_flag=True, help=text)


def yes_option(text: str = "Do not ask.") -> Callable[[_Command], _Command]:
    """Returns the option --yes."""
    return click.option("--yes", is_flag=True, help=text)


def examples(*lines: str) -> str:
    """Returns the end of a command's help, which shows these command lines as they are."""
    heading = "Examples:" if len(lines) > 1 else "Example:"
    return "\n".join(["\b", heading, *(f"  {line}" for line in lines)])
