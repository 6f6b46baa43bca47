"""Declares the options and the part of the help that many commands share."""

from __future__ import annotations

from typing import Any, Callable, Optional, TypeVar

import click

_Command = TypeVar("_Command", bound=Callable[..., Any])


def json_option(text: str = "Print JSON.") -> Callable[[_Command], _Command]:
    """Returns the option --json. The command gets it as `json_`."""
    return click.option("--json", "json_", is_flag=True, help=text)


def yes_option(text: str = "Do not ask for confirmation.") -> Callable[[_Command], _Command]:
    """Returns the option --yes."""
    return click.option("--yes", is_flag=True, help=text)


def from_option() -> Callable[[_Command], _Command]:
    """Returns the option --from. The command gets it as `url`, for a `Reader`."""
    return click.option(
        "--from",
        "url",
        type=_MemberUrls(),
        envvar="NSYNC_FROM",
        help="Read public data without an account, from the Rucio server of this member. Default: $NSYNC_FROM.",
    )


def suspended_option() -> Callable[[_Command], _Command]:
    """Returns the option --allow-suspended."""
    return click.option("--allow-suspended", is_flag=True, help="Include data that their publisher has suspended.")


class _MemberUrls(click.ParamType):  # type: ignore[type-arg]
    """Reads one address or several with commas."""

    name = "url"

    def convert(self, value: Any, param: Optional[click.Parameter], ctx: Optional[click.Context]) -> str:
        from nsync.client.reader import WrongRequest, addresses  # `nsync --help` needs none of it

        try:
            return ",".join(addresses.base_urls(value))
        except WrongRequest as error:
            self.fail(str(error), param, ctx)


def examples(*lines: str) -> str:
    """Returns the end of a command's help, which shows these command lines as they are."""
    heading = "Examples:" if len(lines) > 1 else "Example:"
    return "\n".join(["\b", heading, *(f"  {line}" for line in lines)])
