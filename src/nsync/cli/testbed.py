"""`nsync testbed`: run several real Rucio instances with nsync on this machine."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Optional

import click
from click.core import ParameterSource
from rich.box import SIMPLE
from rich.console import Console
from rich.table import Table

from nsync.cli import param_types
from nsync.cli.options import examples, json_option
from nsync.common import exit_codes
from nsync.testbed import control, disk, layout, preflight, site, status, supervisor
from nsync.testbed.instance import READER_VARIABLE, client_variables, reader_variables, server_variables
from nsync.testbed.process import last_lines
from nsync.testbed.programs import xrootd

_COLOURS = {"up": "green", "stopped": "dim", "silent": "yellow", "died": "red"}

_WITH_ADDRESS = ("server", "storage", "node")

_directory = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path, resolve_path=True),
    default="testbed",
    show_default=True,
    help="The testbed's directory.",
)


def say(line: str) -> None:
    """Prints a line of progress at once, even into a file."""
    click.echo(line)
    sys.stdout.flush()


def program() -> str:
    """Returns how this shell can call this nsync: by its name if the PATH finds it, otherwise by
    its path."""
    here = Path(sys.executable).with_name("nsync")
    on_path = shutil.which("nsync")
    return "nsync" if on_path is not None and Path(on_path) == here else shlex.quote(str(here))


@click.group(epilog=examples("nsync testbed up --detach", 'eval "$(nsync testbed env atlas)"', "nsync testbed down"))
def testbed() -> None:
    """Run several Rucio instances with nsync on this machine.

    Exit codes: 0 done, 1 failed (the message says why and what to do), 2 wrong usage.
    """


def _shares(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> dict[str, tuple[str, ...]]:
    """Reads the options NAME=scope,scope as a table."""
    pairs = [value.partition("=") for value in values]
    for name, equals, scopes in pairs:
        if not (name and equals and scopes):
            raise click.BadParameter("write it as NAME=scope,scope")
    return {name: tuple(scopes.split(",")) for name, _, scopes in pairs}


@testbed.command(epilog=examples("nsync testbed up --detach --instances 2 --share atlas=atlas.common"))
@click.option(
    "--instances",
    "count",
    type=click.IntRange(1, len(layout.NAMES)),
    help="The number of instances; a new testbed has 3.",
)
@_directory
@click.option("--detach", is_flag=True, help="Return once the testbed is up, and leave it running in the background.")
@click.option(
    "--share",
    "shares",
    multiple=True,
    callback=_shares,
    metavar="NAME=SCOPE,SCOPE",
    help="Share these scopes of an instance.",
)
@click.option(
    "--db",
    type=click.Choice(layout.DATABASES),
    help="The databases of a new testbed: PostgreSQL (default, if it can run here) or SQLite.",
)
@click.option(
    "--storage",
    type=click.Choice(layout.STORAGES),
    help="How clients reach the files: by an HTTPS server of each instance (default), by XRootD, or from the disk.",
)
@click.option(
    "--policy",
    type=click.Choice(layout.POLICIES),
    help="Which names Rucio allows: all that it can hold (default), or those of each experiment.",
)
@click.option(
    "--daemons/--no-daemons",
    default=None,
    help="Run Rucio's daemons and a stand-in for FTS, so that rules copy and delete files; also at later starts.",
)
@click.option("--no-nodes", is_flag=True, help="Start only the Rucios, to practise founding a federation.")
def up(
    count: Optional[int],
    directory: Path,
    detach: bool,
    shares: dict[str, tuple[str, ...]],
    db: Optional[str],
    storage: Optional[str],
    policy: Optional[str],
    daemons: Optional[bool],
    no_nodes: bool,
) -> None:
    """Start a testbed, and create it first if there is none. Ctrl-C stops it.

    A stopped testbed starts again with its data. Public open data is shared automatically. --share
    adds whole scopes, also for later starts.
    """
    preflight.check(layout.EXPERIMENTS["atlas"] if policy == "experiments" else None)
    if storage == "xrootd":
        xrootd.check()
    plan = supervisor.Plan(count, db, storage, policy)
    if not detach:
        supervisor.run(directory, plan, shares, not no_nodes, say, daemons)
        return
    control.start_detached(directory, _arguments(plan, shares, daemons, no_nodes), say)
    variables = f"{program()} testbed env --dir {shlex.quote(str(directory))} {layout.NAMES[0]}"
    if not no_nodes:
        say(f'read without an account: eval "$({variables} --reader)" && nsync query')
    say(f'use an instance: eval "$({variables})" && rucio whoami')


@testbed.command(epilog=examples("nsync testbed down"))
@_directory
def down(directory: Path) -> None:
    """Stop a testbed. Its data stays for the next start."""
    say("stopped" if control.down(layout.load(directory)) else "was not running")


@testbed.command("status", epilog=examples("nsync testbed status"))
@_directory
@json_option()
def show_status(directory: Path, json_: bool) -> None:
    """Show what is running. The exit code is 1 unless everything that was started is up."""
    testbed_layout = layout.load(directory)
    statuses = status.instance_statuses(testbed_layout)
    if json_:
        document = {
            "directory": str(directory),
            "running": testbed_layout.running,
            "instances": [asdict(s) for s in statuses],
        }
        click.echo(json.dumps(document, indent=2))
    else:
        Console().print(_status_table(statuses))
        if asked := next((instance for instance in statuses if instance.services["server"].state == "up"), None):
            click.echo(f"the page for readers: {asked.page}")
            click.echo(f"read without an account: export {READER_VARIABLE}={asked.services['server'].url}")
    if lacks_database := status.lacks_database(testbed_layout):
        click.echo("PostgreSQL does not answer; run 'nsync testbed down', and then 'nsync testbed up'", err=True)
    if lacks_database or not (testbed_layout.running and all(status.healthy(s) for s in statuses)):
        sys.exit(exit_codes.FAILED)


@testbed.command(
    epilog=examples(
        'eval "$(nsync testbed env atlas)"',
        'eval "$(nsync testbed env --reader cms)"',
        '( eval "$(nsync testbed env --server atlas)"; nsync status )',
    )
)
@click.argument("name")
@click.option(
    "--account",
    type=click.Choice(["root", *site.ACCOUNTS]),
    default="root",
    show_default=True,
    help="The Rucio account to use.",
)
@click.option(
    "--server",
    is_flag=True,
    help="For programs that read the server's rucio.cfg: Rucio's daemons, 'nsync status', 'nsync conflict list'.",
)
@click.option("--reader", is_flag=True, help="For somebody without an account, who sees only public open data.")
@_directory
def env(name: str, account: str, server: bool, reader: bool, directory: Path) -> None:
    """Print shell variables for the client of an instance.

    After the shell has read them, the stock `rucio` client talks to this instance, and the `rucio`
    and `nsync` of this installation come first on the PATH. With --server, use a subshell.
    """
    instance = layout.load(directory).instance(name)
    has_account = click.get_current_context().get_parameter_source("account") is not ParameterSource.DEFAULT
    if reader and (server or has_account):
        raise click.UsageError("a reader has no account and no server; give --reader without --account and --server")
    if reader:
        variables = reader_variables(instance)
    else:  # this shell may have been a reader's
        variables = server_variables(instance) if server else client_variables(instance, account)
        variables[READER_VARIABLE] = ""
    for variable, value in variables.items():
        click.echo(f"export {variable}={shlex.quote(value)}")
    click.echo(f'export PATH={shlex.quote(str(Path(sys.executable).parent))}:"$PATH"')


@testbed.command(epilog=examples("nsync testbed logs atlas --node"))
@click.argument("name")
@click.option("--server", "role", flag_value="server", default=True, help="Show the Rucio server's log (default).")
@click.option("--storage", "role", flag_value="storage", help="Show the storage server's log.")
@click.option("--node", "role", flag_value="node", help="Show the nsync node's log.")
@click.option(
    "--daemons", "role", flag_value="daemons", help="Show the log of Rucio's daemons and the stand-in for FTS."
)
@click.option("-n", "count", type=click.IntRange(1), default=50, show_default=True, help="How many lines.")
@_directory
def logs(name: str, role: str, count: int, directory: Path) -> None:
    """Print the last lines of an instance's log."""
    testbed_layout = layout.load(directory)
    testbed_layout.refuse_in_containers(f"logs {testbed_layout.instance(name).host(role)}")
    click.echo(last_lines(testbed_layout.instance(name).log(role), count))


@testbed.command(epilog=examples("nsync testbed path atlas atlas.open:hello"))
@click.argument("name")
@click.argument("did", type=param_types.DID)
@click.option("--rse", help="Only the replicas at this RSE of the instance.")
@_directory
def path(name: str, did: str, rse: Optional[str], directory: Path) -> None:
    """Print where an instance stores a file, or the files of a collection, on this disk.

    Change or delete such a file to simulate data loss. Rucio is not notified.
    """
    for file in disk.paths(layout.load(directory).instance(name), param_types.did_named(did), rse):
        click.echo(file)


_role = click.argument("role", type=click.Choice(supervisor.SERVICES), default="server")


@testbed.command(epilog=examples("nsync testbed kill cms node"))
@click.argument("name")
@_role
@_directory
def kill(name: str, role: str, directory: Path) -> None:
    """Kill the server, storage, node or daemons of an instance, as a crash would."""
    control.kill(layout.load(directory), name, role)
    say(f"killed: {name} {role}")


@testbed.command(epilog=examples("nsync testbed start cms node"))
@click.argument("name")
@_role
@_directory
def start(name: str, role: str, directory: Path) -> None:
    """Start the killed server, storage, node or daemons again."""
    control.start(layout.load(directory), name, role)
    say(f"up: {name} {role}")


@testbed.command(epilog=examples("nsync testbed partition cms"))
@click.argument("names", nargs=-1, required=True)
@_directory
def partition(names: tuple[str, ...], directory: Path) -> None:
    """Cut the nodes of instances off from all others, until 'heal'.

    Clients still reach their servers and files; 'kill NAME storage' makes files unreachable.
    """
    control.cut(layout.load(directory), names)
    say(f"cut off: {', '.join(names)}")


@testbed.command(epilog=examples("nsync testbed heal"))
@_directory
def heal(directory: Path) -> None:
    """Connect all instances again."""
    control.heal(layout.load(directory))
    say("all connected")


def _arguments(
    plan: supervisor.Plan, shares: dict[str, tuple[str, ...]], daemons: Optional[bool], no_nodes: bool
) -> list[str]:
    """Returns the arguments of the same 'up' in the background."""
    arguments = [f"--{name}={value}" for name, value in asdict(plan).items() if value is not None]
    arguments += [f"--share={name}={','.join(scopes)}" for name, scopes in shares.items()]
    if daemons is not None:
        arguments.append("--daemons" if daemons else "--no-daemons")
    return arguments + (["--no-nodes"] if no_nodes else [])


def _status_table(statuses: list[status.InstanceStatus]) -> Table:
    daemons = ["daemons"] if "daemons" in statuses[0].services else []
    table = Table("instance", "Rucio server", "storage", "nsync node", *daemons, "network", box=SIMPLE)
    if daemons:  # so that 80 columns hold the addresses
        table.padding, table.show_edge, table.pad_edge = (0, 1, 0, 0), False, False
    for each in statuses:
        services = [_service(each.services[role]) if role in each.services else "disk" for role in _WITH_ADDRESS]
        services += [_state(each.services[role]) for role in daemons]
        table.add_row(each.name, *services, "[red]cut off[/]" if each.cut else "connected")
    return table


def _service(service: status.Service) -> str:
    return f"{service.url.partition('://')[2]} {_state(service)}"


def _state(service: status.Service) -> str:
    return f"[{_COLOURS[service.state]}]{service.state}[/]"
