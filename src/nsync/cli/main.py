"""Defines the `nsync` command as a table of subcommands. Each is loaded only when it is called.

So `nsync --help` imports neither Rucio nor SQLAlchemy nor aiohttp, and a subcommand works without
the packages of the others.
"""

from __future__ import annotations

import atexit
import configparser
import gc
import os
import sys
from importlib import import_module
from typing import Callable, NamedTuple, Optional

import click

import nsync
from nsync import exit_codes
from nsync.errors import NsyncError
from nsync.rucio_bridge.host import release
from nsync.rucio_bridge.host.server_file import use_server_file, why_unreadable

CONNECT_S_MAX = 10
"""How long a command waits for a PostgreSQL server that does not answer, unless the URL says it.
The driver's default is two minutes."""

OBJECTS_BEFORE_GC = 50_000
"""How many new objects Python counts before it looks for garbage. Importing Rucio makes 200 000
that stay. With the usual 700, a command needs a third more time."""


class LazyCommand(NamedTuple):
    """Names the place of a subcommand, its short help, and the extra of the package that it
    needs."""

    target: str
    help: str
    extra: str


COMMANDS = {
    "init": LazyCommand("nsync.cli.federation.members:init", "Found a federation with this Rucio.", "rucio"),
    "invite": LazyCommand("nsync.cli.federation.members:invite", "Invite other organisations.", "rucio"),
    "join": LazyCommand("nsync.cli.federation.members:join", "Join a federation with this Rucio.", "rucio"),
    "approve": LazyCommand("nsync.cli.federation.approve:approve", "Admit who asks to join; approve changes.", "rucio"),
    "key": LazyCommand("nsync.cli.federation.keys:key", "Give this instance another key.", "rucio"),
    "leave": LazyCommand("nsync.cli.federation.leave:leave", "Leave the federation.", "rucio"),
    "charter": LazyCommand("nsync.cli.federation.charter:charter", "Show the members, instances and keys.", "rucio"),
    "doctor": LazyCommand("nsync.cli.doctor:doctor", "Look for problems, and say what mends them.", "rucio"),
    "serve": LazyCommand("nsync.cli.serve:serve", "Run the node of one Rucio instance.", "rucio"),
    "bridge": LazyCommand("nsync.cli.bridge:bridge", "Install the nsync tables and triggers.", "rucio"),
    "status": LazyCommand(
        "nsync.cli.status:status", "Show what this instance has, lacks, and what needs attention.", "rucio"
    ),
    "dashboard": LazyCommand(
        "nsync.cli.dashboard.dashboard:dashboard", "Show the state of this instance in a browser.", "rucio"
    ),
    "peer": LazyCommand("nsync.cli.peer:peer", "Show how the exchange with each peer works; try one.", "rucio"),
    "conflict": LazyCommand(
        "nsync.cli.conflict:conflict", "List conflicts and parked facts; decide about them.", "rucio"
    ),
    "log": LazyCommand("nsync.cli.provenance:log", "List the statements about a DID, and their effect.", "rucio"),
    "explain": LazyCommand("nsync.cli.provenance:explain", "Explain what the catalogue shows of a DID.", "rucio"),
    "did": LazyCommand("nsync.cli.provenance:did", "List open data; show, or hide, one DID.", "rucio"),
    "diff": LazyCommand("nsync.cli.diff:diff", "Compare the catalogue with Rucio's rows; repair on request.", "rucio"),
    "grant": LazyCommand(
        "nsync.cli.grant:grant", "Let other instances write in your scopes; show who may do what.", "rucio"
    ),
    "query": LazyCommand("nsync.cli.user.query:query", "Find DIDs that instances share; ask each one.", "client"),
    "upload": LazyCommand("nsync.cli.user.upload:upload", "Add files to a dataset, all of them or none.", "client"),
    "download": LazyCommand("nsync.cli.user.download:download", "Fetch files, wherever they are stored.", "client"),
    "login": LazyCommand("nsync.cli.user.login:login", "Work at another instance with the command 'rucio'.", "client"),
    "guest": LazyCommand("nsync.cli.guests:guest", "List and ban users of other instances who work here.", "rucio"),
    "testbed": LazyCommand(
        "nsync.cli.testbed.testbed:testbed", "Run several Rucio instances with nsync on this machine.", "testbed"
    ),
    "produce": LazyCommand(
        "nsync.cli.testbed.produce:produce", "Fill Rucio instances with open data that one can open.", "producer"
    ),
    "demo": LazyCommand("nsync.cli.testbed.demo:demo", "Show on a testbed how instances share open data.", "testbed"),
}


class LazyGroup(click.Group):
    """Groups commands that are loaded when they are called."""

    def __init__(self, *, commands_table: dict[str, LazyCommand], **options: object) -> None:
        super().__init__(**options)  # type: ignore[arg-type]
        self._table = commands_table

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> Optional[click.Command]:
        row = self._table.get(cmd_name)
        return None if row is None else _load(cmd_name, row)

    def invoke(self, ctx: click.Context) -> object:
        """Runs the subcommand. It may import packages while it runs, so a missing one is reported
        here too."""
        try:
            return super().invoke(ctx)
        except ModuleNotFoundError as error:
            name = str(ctx.invoked_subcommand)
            raise _missing_package(name, self._table[name], error) from error

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands from the table, without loading them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, row.help) for name, row in self._table.items()])


def _load(name: str, row: LazyCommand) -> click.Command:
    module, attribute = row.target.split(":")
    try:
        if row.extra == "rucio":
            use_server_file()
            release.require_supported()
        command: click.Command = getattr(import_module(module), attribute)
    except ModuleNotFoundError as error:
        raise _missing_package(name, row, error) from error
    return command


def _missing_package(name: str, row: LazyCommand, error: ModuleNotFoundError) -> Exception:
    """Returns an error that tells how to install a missing package. If the module is one of nsync's
    own, this is a bug, and the original error is returned."""
    if error.name is None or error.name.split(".")[0] == "nsync":
        return error
    install = " ".join([f"{sys.executable} -m pip install 'rucio-nsync[{row.extra}]'", *release.pins()])
    return click.ClickException(f"'nsync {name}' needs the package {error.name}; run: {install}")


@click.group(
    cls=LazyGroup,
    commands_table=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit codes: 0 done, 1 failed (the text says why and what to do), 2 wrong usage.",
)
@click.version_option(nsync.__version__, prog_name="nsync")
def cli() -> None:
    """Share one OpenData namespace between independent Rucio instances."""


def call(command: Callable[..., object], name: str) -> None:
    """Runs `command` as the program `name`. An error that its user can resolve is printed as one
    text, and the exit code is 1. Any other error is a bug, and shows where it is."""
    os.environ.setdefault("PGCONNECT_TIMEOUT", str(CONNECT_S_MAX))
    gc.set_threshold(OBJECTS_BEFORE_GC)
    atexit.register(gc.freeze)  # otherwise Python looks for garbage once more before it ends
    try:
        command(prog_name=name)
    except Exception as error:
        text = user_text(error)
        if text is None:
            raise
        click.echo(f"Error: {text}", err=True)
        sys.exit(exit_codes.FAILED)


def user_text(error: Exception) -> Optional[str]:
    """Returns what to tell the user about an error; None if it is a bug. The errors of Rucio and of
    databases are known by their names, because their packages are not imported here."""
    if isinstance(error, NsyncError):
        return str(error)
    if isinstance(error, (ImportError, AttributeError)) and (mixed := release.mixed()):
        return f"{error}: {mixed}"
    cause = getattr(error, "orig", None) or error  # the driver's error within one of SQLAlchemy
    names, text = {one.__name__ for one in type(cause).__mro__}, " ".join(str(cause).split())
    if "ConfigNotFound" in names:
        return "no rucio.cfg was found; set RUCIO_CONFIG to its path"
    if "ServerConnectionException" in names:
        return "the Rucio server does not answer; does it run, and is rucio_host in rucio.cfg right?"
    if (isinstance(error, (configparser.Error, UnicodeError)) or "ConfigLoadingError" in names) and (
        why := why_unreadable()
    ):
        return why
    if isinstance(error, configparser.Error) or "ConfigLoadingError" in names:
        return f"{text}; correct this file, or set RUCIO_CONFIG to another one"
    if "InsufficientPrivilege" in names:
        return (
            f"the database refused this: {text.partition(' LINE ')[0]}. If the tables belong to another role, its"
            " administrator must run the SQL that 'nsync bridge install --dry-run' prints (or 'remove --dry-run')"
        )
    if names & _OF_THE_DATABASE:
        return f"the database refused this: {text}; 'nsync doctor' says whether it is as it should be"
    if isinstance(error, OSError) and error.filename is not None:
        return f"{error.filename} cannot be used: {error.strerror}; check the path, and who may read and write there"
    return text if names & {"OSError", "RucioException"} else None


_OF_THE_DATABASE = {"OperationalError", "InternalError", "UndefinedTable", "DatabaseException"}
"""The errors of a database that does not answer, is full, may not be written, or lacks tables.
Other errors mean that a statement of nsync is wrong."""


def main() -> None:
    """Runs the `nsync` program."""
    call(cli, "nsync")


def daemon() -> None:
    """Runs the `rucio-nsync` program: `nsync serve` under the name by which Rucio's daemon images
    start it."""
    call(lambda prog_name: _load("serve", COMMANDS["serve"])(prog_name=prog_name), "rucio-nsync")
