"""Declares the options of all commands that sign a charter or a manifest, and prints the result."""

from __future__ import annotations

from collections.abc import Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, Callable, TypeVar

import click

from nsync.cli import param_types
from nsync.cli.options import json_option, yes_option
from nsync.cli.output import FILE, Terminal, as_json
from nsync.federation.signing import Exported, Signing

if TYPE_CHECKING:
    from nsync.federation.stored import DocumentState

Command = TypeVar("Command", bound=Callable[..., Any])

shows_json = click.option("-v", "--verbose", is_flag=True, help="Also show the JSON that is signed.")


def signs(command: Command) -> Command:
    """Adds the options for signing to a command, which gets `signing`, `terminal` and `json_`."""

    @wraps(command)
    def wrapped(*args: Any, roots: tuple[str, ...], yes: bool, verbose: bool, **options: Any) -> None:
        signing = Signing(roots, options.pop("export"), options.pop("imported"), options.pop("sign_both", False))
        if signing.export is not None and signing.imported is not None:
            raise click.UsageError(
                "--export and --import cannot be combined; use --export first, and --import when the file is signed"
            )
        try:
            command(*args, signing=signing, terminal=Terminal(yes, verbose), **options)
        except Exported as how_to_go_on:
            click.echo(str(how_to_go_on))

    for option in (
        json_option(),
        yes_option(),
        shows_json,
        click.option("--import", "imported", type=FILE, help="Read the signatures from an exported and signed FILE."),
        click.option(
            "--export", type=FILE, help="Write what is to be signed to FILE, for an offline 'nsync charter sign'."
        ),
        click.option(
            "--root",
            "roots",
            multiple=True,
            type=param_types.ROOT,
            help="The private root key file, or the public key in hex if the private one is offline. Default: root.key"
            " beside nsync.key.",
        ),
    ):
        wrapped = option(wrapped)
    return wrapped  # type: ignore[return-value]


def signs_charter(command: Command) -> Command:
    """Does what `signs` does, for a command that may sign a version of the charter."""
    return click.option(
        "--sign-both",
        is_flag=True,
        help="Sign even if you have signed a competing version of the charter. First agree with all members that"
        " nobody else will sign the competing version.",
    )(signs(command))


def states_json(states: Sequence[DocumentState]) -> list[dict[str, Any]]:
    """Returns the states of signed documents as --json prints them."""
    return [{"document": state.title, "counts": state.is_in_effect, "missing": state.missing} for state in states]


def print_states(states: Sequence[DocumentState], json_: bool) -> None:
    """Prints which of the signed documents are in effect, and who has to sign the others."""
    if json_:
        as_json(states_json(states))
        return
    for state in states:
        click.echo(
            f"{state.title} "
            + ("is in effect" if state.is_in_effect else f"still needs signatures: {'; '.join(state.missing)}")
        )
