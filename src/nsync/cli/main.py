"""Defines the `nsync` command as a table of subcommands. Each is loaded only when it is called.

So `nsync --help` imports neither Rucio nor SQLAlchemy nor aiohttp, and a subcommand works without
the packages of the others.
"""

from __future__ import annotations

import atexit
import configparser
import gc
import io
import logging
import os
import sys
from functools import partial
from importlib import import_module
from typing import Callable, NamedTuple, Optional

import click

import nsync
from nsync.cli.options import examples
from nsync.common import exit_codes
from nsync.common.wording import hint, meant
from nsync.errors import CharterChanged, NsyncError
from nsync.rucio_access.host import process, release
from nsync.rucio_access.host.server_file import use_server_file, why_unreadable

CONNECT_S_MAX = 10
"""Limits how long a command waits for a PostgreSQL server that does not answer, unless the URL
does. It also holds for Rucio's modules, which connect while they are imported."""

RESTARTS_MAX = 5
"""How often a command starts again by itself. The rotation of a key alone makes two manifests."""

OBJECTS_BEFORE_GC = 50_000
"""Sets how many new objects Python counts before it looks for garbage. Importing Rucio makes
200 000 that stay. With the usual 700, a command needs a third more time."""

ONLY_READING = (["query"], ["cite"], ["files"], ["did", "list"])
"""The commands that import lazily from Python 3.15 on. All others import at their start, so that
no error of an import comes halfway through a change, or after an upgrade has replaced the files."""

LAZY_IMPORTERS = {"nsync", "paramiko", *getattr(sys, "stdlib_module_names", ())}
"""The packages whose imports then wait for their first use. Rucio needs paramiko only for a login
by SSH, and the standard library has lazy imports of its own, which the filter must not undo.
SQLAlchemy fails if it is among them, and Rucio's modules read the configuration at import."""


class LazyCommand(NamedTuple):
    """Names where a subcommand is defined (MODULE:NAME), its short help, and the extra of the
    package that it needs."""

    target: str
    help: str
    extra: str


def _of(extra: str) -> Callable[[str, str], LazyCommand]:
    return lambda target, text: LazyCommand(f"nsync.cli.{target}", text, extra)


_client, _server, _testbed, _producer = map(_of, ("client", "rucio", "testbed", "producer"))

GROUPS = {
    "For users, with Rucio's client": {
        "query": _client("query:query", "Search open data and other shared DIDs."),
        "download": _client("download:download", "Download files, wherever they are stored."),
        "cite": _client("cite:cite", "Print how to cite open data: text, BibTeX or DataCite."),
        "files": _client("files:files", "Print the URLs of files, for streaming."),
        "upload": _client("upload:upload", "Add files to a dataset, or publish a folder as a record."),
        "publish": _client("publish:publish", "Make many drafts PUBLIC at once."),
        "login": _client("login:login", "Work at another instance with the command 'rucio'."),
    },
    "For operators: membership in the federation": {
        "init": _server("membership:init", "Create a federation with this Rucio."),
        "invite": _server("membership:invite", "Invite other organisations."),
        "join": _server("membership:join", "Join a federation with this Rucio."),
        "approve": _server("approve:approve", "Approve requests to join, to leave, or for prefixes."),
        "charter": _server("charter:charter", "Show members and keys; sign offline; expel a member."),
        "key": _server("keys:key", "Replace this instance's key, and revoke the old one."),
        "leave": _server("leave:leave", "Leave the federation."),
    },
    "For operators: running and monitoring": {
        "serve": _server("serve:serve", "Run the node of this Rucio."),
        "status": _server("status:status", "Summarise the state, and what needs attention."),
        "doctor": _server("doctor:doctor", "Check the installation, and say how to fix each problem."),
        "dashboard": _server("dashboard.dashboard:dashboard", "Show the state of this instance in a browser."),
        "peer": _server("peer:peer", "Show or test the exchange with each peer."),
        "diff": _server("diff:diff", "Compare Rucio's tables with the shared namespace; repair."),
        "bridge": _server("bridge:bridge", "Install, audit, rebuild or remove nsync in the database."),
    },
    "For curators and operators: data and access": {
        "did": _server("provenance:did", "List open data; trace, hide or withdraw a DID."),
        "import": _server("importing:import_", "Register records, or the open data of another Rucio."),
        "log": _server("provenance:log", "List the changes of a DID, with their authors."),
        "explain": _server("provenance:explain", "Explain why a DID has its current values."),
        "conflict": _server("conflict:conflict", "Show merge conflicts, and changes that cannot be written."),
        "grant": _server("grant:grant", "Let other instances write in your scopes."),
        "guest": _server("guests:guest", "List and ban users of other instances."),
    },
    "For operators: copies of public data": {
        "copies": _server("copies:copies", "Show which organisations hold each public dataset."),
        "mirror": _server("mirror:mirror", "Replicate public data to this instance."),
        "verify": _server("verify:verify", "Verify the local copies, and repair bad files."),
    },
    "For trying and testing": {
        "demo": _testbed("demo:demo", "Show on a new testbed how instances share open data."),
        "testbed": _testbed("testbed:testbed", "Run several Rucio instances with nsync on this machine."),
        "produce": _producer("produce:produce", "Fill Rucio instances with generated open data."),
    },
}
"""Sorts the commands by who runs them."""

COMMANDS = {name: row for group in GROUPS.values() for name, row in group.items()}

TASKS = {
    "search": "nsync query --text WORDS",
    "release": "nsync publish SCOPE:NAME...",
    "suspend": "rucio opendata did update --state suspended SCOPE:NAME",
    "withdraw": "nsync did withdraw SCOPE:NAME",
    "hide": "nsync did hide SCOPE:NAME",
}
"""The words that people try as commands, each with the command that does it."""


class LazyGroup(click.Group):
    """Groups commands that are loaded when they are called."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> Optional[click.Command]:
        row = COMMANDS.get(cmd_name)
        return None if row is None else _load(cmd_name, row)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[Optional[str], Optional[click.Command], list[str]]:
        if not ctx.resilient_parsing:  # the shell completes unfinished words
            _refuse_unknown_command(ctx, args)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Runs the subcommand. It may import packages while it runs, so a missing one is reported
        here too."""
        try:
            return super().invoke(ctx)
        except ModuleNotFoundError as error:
            name = str(ctx.invoked_subcommand)
            raise _missing_package(name, COMMANDS[name], error) from error
        except KeyboardInterrupt:
            if ctx.invoked_subcommand not in (None, "serve", "dashboard", "demo", "testbed"):  # Ctrl-C ends these
                click.echo("\nThe command has not finished. To finish it, run it again.", nl=False, err=True)
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands from the table, without loading them."""
        width = max(map(len, COMMANDS))
        for heading, group in GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), row.help) for name, row in group.items()])


def _refuse_unknown_command(ctx: click.Context, words: list[str]) -> None:
    """Raises UsageError with a suggestion if a command or subcommand does not exist."""
    for word in words:
        group = ctx.command
        if not isinstance(group, click.Group) or word.startswith("-"):
            return
        if (command := group.get_command(ctx, word)) is None:
            names = group.list_commands(ctx)
            nearest = meant(word, [*TASKS, *names])
            if nearest in TASKS and nearest not in names:
                ctx.fail(f"No such command {word!r}. To {nearest} data, run: {TASKS[nearest]}")
            ctx.fail(f"No such command {word!r}{hint(word, names) or '.'}")
        ctx = click.Context(command, ctx, word)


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
    install = release.install_command(row.extra)
    return click.ClickException(f"'nsync {name}' needs the package {error.name}; run: {install}")


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog=examples("nsync demo", "nsync status", "nsync grant add --help"),
)
@click.version_option(nsync.__version__, prog_name="nsync")
def cli() -> None:
    """Share one OpenData namespace between independent Rucio instances.

    The commands for operators and curators read the rucio.cfg of Rucio's server; those for users
    read that of the client.

    Exit codes: 0 done, 1 failed (the message says why and what to do), 2 wrong usage.
    """


def call(command: Callable[..., object], name: str) -> None:
    """Runs `command` as the program `name`. An error that its user can resolve is printed as one
    text, and the exit code is 1. Any other error is a bug, and shows where it is."""
    process.claim()
    os.environ.setdefault("PGCONNECT_TIMEOUT", str(CONNECT_S_MAX))
    # Else a lost connection, which the command reports itself, can also print a traceback.
    logging.getLogger("sqlalchemy.pool").addHandler(logging.NullHandler())
    gc.set_threshold(OBJECTS_BEFORE_GC)
    atexit.register(gc.freeze)  # otherwise Python looks for garbage once more before it ends
    try:
        _with_newest_charter(partial(command, prog_name=name))
    except Exception as error:
        text = user_text(error)
        if text is None:
            raise
        click.echo(f"Error: {text}", err=True)
        sys.exit(exit_codes.FAILED)


def _with_newest_charter(command: Callable[[], object]) -> None:
    """Runs `command`, and starts it again if a charter or manifest takes effect meanwhile. It then
    reads its settings anew. That is as safe as running it again after an interruption."""
    for _ in range(RESTARTS_MAX):
        try:
            command()
            return
        except CharterChanged:
            click.echo("The membership has changed. The command reloads it, and continues.", err=True)
    command()


def user_text(error: Exception) -> Optional[str]:
    """Returns what to tell the user about an error; None if it is a bug. The errors of Rucio and of
    databases are known by their names, because their packages are not imported here."""
    if isinstance(error, NsyncError):
        return str(error)
    if isinstance(error, (ImportError, AttributeError)) and (mixed := release.mixed()):
        return f"{error}: {mixed}"
    cause = getattr(error, "orig", None) or error  # the driver's error within one of SQLAlchemy
    type_names = {base.__name__ for base in type(cause).__mro__}
    text = " ".join(str(cause).split())

    # Special errors come first, since many of them are also an OSError or a RucioException.
    if advice := _about_configuration(error, type_names, text) or _about_database(type_names, text):
        return advice
    if isinstance(error, OSError) and error.filename is not None:
        return f"{error.filename} cannot be used: {error.strerror}; check the path, and its permissions"
    if "RucioException" in type_names:
        return _details_of(cause) or text
    return text if "OSError" in type_names else None


_WITH_WHOLE_DETAILS = {
    "AccessDenied",
    "DataIdentifierAlreadyExists",
    "DataIdentifierNotFound",
    "InputValidationError",
    "InsufficientAccountLimit",
    "InvalidObject",
    "RSENotFound",
    "RucioException",
    "ScopeNotFound",
    "UnsupportedOperation",
}
"""The errors of Rucio whose general first sentence adds nothing to their details."""


def _details_of(error: BaseException) -> Optional[str]:
    """Returns the details of an error of Rucio; None if they are not enough, as a bare name."""
    details = str(error).rpartition("\nDetails: ")[2]
    return details if type(error).__name__ in _WITH_WHOLE_DETAILS and " " in details else None


def _about_configuration(error: Exception, type_names: set[str], text: str) -> Optional[str]:
    """Returns the advice if rucio.cfg is missing, cannot be read, or names a silent server."""
    if "ConfigNotFound" in type_names:
        return "no rucio.cfg was found; set RUCIO_CONFIG to its path"
    if "ServerConnectionException" in type_names:
        return "the Rucio server does not answer; is it running, and is rucio_host in rucio.cfg right?"
    is_malformed = isinstance(error, configparser.Error) or "ConfigLoadingError" in type_names
    if (is_malformed or isinstance(error, UnicodeError)) and (why := why_unreadable()):
        return why
    if is_malformed:
        return f"{text}; correct this file, or set RUCIO_CONFIG to another one"
    return None


def _about_database(type_names: set[str], text: str) -> Optional[str]:
    """Returns the advice if the database has refused a statement that is right."""
    if "InsufficientPrivilege" in type_names:
        return (
            f"the database refused this: {text.partition(' LINE ')[0]}. If the tables belong to another role, its"
            " administrator must run the SQL that 'nsync bridge install --dry-run' prints (or 'remove --dry-run')"
        )
    if "LockNotAvailable" in type_names:
        return f"{text}; another transaction, such as a migration of Rucio, holds a table. Run this again later"
    if type_names & _OF_THE_DATABASE:
        return f"the database refused this: {text}; run 'nsync doctor' to check the installation"
    return None


_OF_THE_DATABASE = {"OperationalError", "InternalError", "UndefinedTable", "DatabaseException"}
"""The errors of a database that does not answer, is full, may not be written, or lacks
tables. Other errors mean that a statement of nsync is wrong."""


def main() -> None:
    """Runs the `nsync` program."""
    if sys.platform == "win32" and isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # the code page of a pipe lacks most letters
    if sys.version_info >= (3, 15) and any(sys.argv[1 : 1 + len(words)] == words for words in ONLY_READING):
        sys.set_lazy_imports_filter(lambda importer, *_: (importer or "").partition(".")[0] in LAZY_IMPORTERS)
        sys.set_lazy_imports("all")
    call(partial(cli, windows_expand_args=False), "nsync")  # '*.root' does not mean local files


def daemon() -> None:
    """Runs the `rucio-nsync` program: `nsync serve` under the name by which Rucio's daemon images
    start it."""
    call(lambda prog_name: _load("serve", COMMANDS["serve"])(prog_name=prog_name), "rucio-nsync")


def verify_daemon() -> None:
    """Runs the `rucio-nsync-verify` program: `nsync verify --continuous`, for the same images."""
    arguments = ["--continuous", *sys.argv[1:]]
    call(lambda prog_name: _load("verify", COMMANDS["verify"])(arguments, prog_name), "rucio-nsync-verify")


def follow_daemon() -> None:
    """Runs the `rucio-nsync-follow` program. It reads the rucio.cfg of the site's own Rucio, as
    Rucio's daemons do, and never that of a sidecar on the same host."""
    from nsync.cli.follow import follow

    call(follow, "rucio-nsync-follow")


def import_daemon() -> None:
    """Runs the `rucio-nsync-import` program: `nsync import rucio --follow`, for the same images."""
    arguments = ["rucio", "--follow", *sys.argv[1:]]
    call(lambda prog_name: _load("import", COMMANDS["import"])(arguments, prog_name), "rucio-nsync-import")
