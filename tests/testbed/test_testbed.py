"""Tests the testbed with real processes: what `up` promises, what `down` leaves behind, and that a
partition cuts all connections."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Callable

import psutil
import pytest

from nsync.testbed import control, layout
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.process import ProcessId
from nsync.testbed.programs.proxy import Network, write_cut
from nsync.testbed.site import rse_names
from tests.support import released
from tests.support.testbed_commands import directory, family, nsync, up
from tests.support.testbeds import rucio
from tests.support.waiting import WAIT_S_MAX, until

__all__ = ["directory"]  # a fixture


pytestmark = pytest.mark.servers


@pytest.fixture(scope="module")
def told(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Layout, str]]:
    """Provides a running testbed, and what the command `up` printed."""
    directory = tmp_path_factory.mktemp("bed")
    done = up(directory, "--instances", 1, "--share", "atlas=atlas.data,atlas.more")
    assert done.returncode == 0, done.stderr
    yield layout.load(directory), done.stdout
    control.down(layout.load(directory))


@pytest.fixture(scope="module")
def bed(told: tuple[Layout, str]) -> Layout:
    return told[0]


def test_the_stock_client_finds_its_storage(bed: Layout) -> None:
    assert sorted(rucio(bed.instances[0], "rse", "list").split()) == sorted(rse_names("atlas"))


def test_status_for_programs(bed: Layout) -> None:
    done = nsync("testbed", "status", "--dir", bed.directory, "--json")
    document = json.loads(done.stdout)
    assert done.returncode == 0
    states = {"server": "up", "storage": "up", "node": "stopped"}
    assert [
        (i["name"], {role: service["state"] for role, service in i["services"].items()}, i["cut"])
        for i in document["instances"]
    ] == [("atlas", states, False)]


@pytest.mark.long
@pytest.mark.parametrize(("options", "command"), [((), "rucio whoami"), (("--server",), "nsync doctor --json")])
def test_env_is_all_that_a_shell_needs(bed: Layout, options: tuple[str, ...], command: str) -> None:
    exports = nsync("testbed", "env", "--dir", bed.directory, *options, "atlas").stdout
    shell = {"PATH": "/usr/bin:/bin"}
    done = subprocess.run(["sh", "-c", f"{exports}\n{command}"], capture_output=True, text=True, timeout=60, env=shell)
    if options:  # exit code 4, because this testbed has no nodes
        assert json.loads(done.stdout)[0] == {"check": "database", "problem": None, "is_note": False, "codes": []}, (
            done.stderr
        )
        assert done.returncode == 4, done.stderr
    else:
        assert "account    : root" in done.stdout, done.stderr


@pytest.mark.long
def test_a_shell_is_a_reader_until_it_takes_an_account(bed: Layout) -> None:
    reader, user = (nsync("testbed", "env", "--dir", bed.directory, *one, "atlas").stdout for one in (["--reader"], []))
    script = f'{reader}\necho "[$NSYNC_FROM $RUCIO_CONFIG]"\n{user}\necho "[$NSYNC_FROM]"'
    done = subprocess.run(["/bin/sh", "-c", script], capture_output=True, text=True, timeout=60, env={})
    assert done.stdout.splitlines() == [f"[{bed.instances[0].server_url} ]", "[]"]
    assert bed.instances[0].page_url in nsync("testbed", "status", "--dir", bed.directory).stdout


def test_the_next_step_can_be_typed_as_it_is_printed(told: tuple[Layout, str]) -> None:
    step = told[1].splitlines()[-1].split(": ", 1)[1]
    done = subprocess.run(
        ["sh", "-c", step], capture_output=True, text=True, timeout=60, env={"PATH": os.environ["PATH"]}
    )
    assert "account    : root" in done.stdout, done.stderr


def test_shared_scopes_reach_the_configuration(bed: Layout) -> None:
    assert "shared_scopes = atlas.data, atlas.more" in bed.instances[0].server_config.read_text()


def test_a_second_up_says_that_it_runs(bed: Layout) -> None:
    done = up(bed.directory)
    assert (done.returncode, "is running already" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("env", "cern"), 1),
        (("env", "atlas", "--reader", "--server"), 2),
        (("up", "--instances", "10"), 2),
        (("up", "--share", "cms"), 2),
    ],
)
def test_exit_codes(bed: Layout, arguments: tuple[str, ...], code: int) -> None:
    assert nsync("testbed", *arguments, "--dir", bed.directory).returncode == code


@pytest.mark.long
def test_a_dead_server_is_shown_and_a_killed_supervisor_leaves_nothing(directory: Path) -> None:
    up(directory, "--instances", 1)
    run = layout.load(directory).run
    assert run is not None
    os.kill(run.children["atlas"]["server"].pid, signal.SIGKILL)
    psutil.wait_procs([psutil.Process(run.children["atlas"]["server"].pid)], timeout=10)
    done = nsync("testbed", "status", "--dir", directory)
    assert (done.returncode, "died" in done.stdout) == (1, True)
    assert f"atlas: server died with exit code {-9}" in (directory / "supervisor.log").read_text()
    supervisor, *others = family(layout.load(directory))
    supervisor.kill()
    _, alive = psutil.wait_procs([supervisor, *others], timeout=15)
    assert alive == []


@pytest.mark.long
def test_data_outlive_a_stop_and_processes_do_not(directory: Path) -> None:
    up(directory, "--instances", 1, "--db", "postgresql")
    first = layout.load(directory)
    rucio(first.instances[0], "scope", "add", "atlas.kept", "--account", "root")
    processes = family(first)
    assert nsync("testbed", "status", "--dir", directory).returncode == 0
    server = psutil.Process(int((first.postgresql / "data" / "postmaster.pid").read_text().split()[0]))
    server.send_signal(signal.SIGINT)
    server.wait(60)
    looked = nsync("testbed", "status", "--dir", directory)
    assert looked.returncode == 1
    assert "PostgreSQL does not answer" in looked.stderr
    assert nsync("testbed", "down", "--dir", directory).returncode == 0
    assert not any(process.is_running() for process in processes)
    assert up(directory).returncode == 0
    assert "atlas.kept" in rucio(layout.load(directory).instances[0], "scope", "list")


@pytest.mark.long
def test_a_failed_start_names_instance_step_and_log_and_leaves_nothing(directory: Path) -> None:
    up(directory, "--instances", 1)
    control.down(layout.load(directory))
    atlas = layout.load(directory).instances[0]
    with socket.create_server(("127.0.0.1", atlas.server_port)):
        done = up(directory)
    assert done.returncode == 1
    assert "atlas: server ended with exit code 1" in done.stderr
    assert str(atlas.log("server")) in done.stderr
    assert "Can't connect" in done.stderr  # this text comes from gunicorn's log
    assert layout.load(directory).run is None


def test_help_imports_none_of_the_heavy_libraries() -> None:
    program = (
        "import sys; sys.argv = ['nsync', '--help']\n"
        "from nsync.cli.main import main\n"
        "try: main()\n"
        "except SystemExit: print(sorted({'rucio', 'sqlalchemy', 'aiohttp', 'rich'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.splitlines()[-1] == "[]"


def test_a_process_number_used_again_is_another_process() -> None:
    own = ProcessId.of(os.getpid())
    assert own.alive()
    assert not ProcessId(own.pid, own.created - 60).alive()


def test_a_process_stays_the_same_when_the_clock_is_set(monkeypatch) -> None:
    own = ProcessId.of(os.getpid())
    booted, created = psutil.boot_time(), psutil.Process().create_time()
    monkeypatch.setattr(psutil, "boot_time", lambda: booted + 60)
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: created + 60)
    assert own.alive()


class Exchange:
    """Holds two instances and the network between them. Their nodes are echo servers, which send
    back what they get."""

    def __init__(self, tmp_path: Path) -> None:
        plan = layout.plan(tmp_path, 2)
        self.atlas, self.cms = plan.instances
        self.partition = plan.partition
        self.network = Network(plan.instances, plan.partition)

    async def dial(
        self, source: RucioInstance, target: RucioInstance
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", target.proxy_port, local_addr=(source.source_address, 0))

    async def echoes(self, source: RucioInstance, target: RucioInstance, data: bytes = b"hello") -> bool:
        """Tells whether `data` come back as a whole. After a reset they do not."""
        reader, writer = await self.dial(source, target)
        try:
            writer.write(data)
            writer.write_eof()
            return await asyncio.wait_for(reader.read(), timeout=10) == data
        except OSError:
            return False
        finally:
            writer.transport.abort()


def exchange(tmp_path: Path, story: Callable[[Exchange], Awaitable[None]]) -> None:
    """Runs `story` with two echo servers as nodes. At the end no connection may be open."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.close()

    async def play() -> None:
        both = Exchange(tmp_path)
        nodes = [await asyncio.start_server(echo, "127.0.0.1", i.node_port) for i in (both.atlas, both.cms)]
        await both.network.start()
        watch = asyncio.create_task(both.network.watch())
        try:
            await story(both)
            await until(lambda: both.network.open_connections == 0, "all connections are closed")
        finally:
            watch.cancel()
            await both.network.close()
            for node in nodes:
                node.close()

    asyncio.run(play())


def test_the_network_carries_bytes_both_ways_and_half_closes(tmp_path: Path) -> None:
    async def story(both: Exchange) -> None:
        assert await both.echoes(both.atlas, both.cms, os.urandom(3 << 20))

    exchange(tmp_path, story)


def test_a_cut_instance_reaches_nobody_and_nobody_reaches_it_until_healed(tmp_path: Path) -> None:
    async def story(both: Exchange) -> None:
        write_cut(both.partition, ["cms"])
        await until(lambda: both.network._cut, "the network has seen the cut")
        assert not await both.echoes(both.atlas, both.cms)
        assert not await both.echoes(both.cms, both.atlas)
        write_cut(both.partition, [])
        await until(lambda: not both.network._cut, "the network has seen the end of the cut")
        assert await both.echoes(both.atlas, both.cms)
        assert await both.echoes(both.cms, both.atlas)

    exchange(tmp_path, story)


def test_a_cut_resets_open_connections(tmp_path: Path) -> None:
    async def story(both: Exchange) -> None:
        reader, writer = await both.dial(both.atlas, both.cms)
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"
        write_cut(both.partition, ["atlas"])
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.read(), timeout=WAIT_S_MAX)
        writer.close()

    exchange(tmp_path, story)


def test_a_node_that_is_down_resets_the_caller(tmp_path: Path) -> None:
    async def play() -> None:
        both = Exchange(tmp_path)
        await both.network.start()
        assert not await both.echoes(both.atlas, both.cms)
        await both.network.close()

    asyncio.run(play())


@pytest.mark.long
def test_the_demo_ends_well_and_leaves_a_stopped_testbed(directory: Path) -> None:
    done = nsync("demo", "--dir", directory, "--instances", 2, "--files", 2, "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert [(r["instance"], r["datasets"], r["files"], r["replicas"], r["conflicts"]) for r in report["rows"]] == [
        ("atlas", 4, 8, 10, 0),
        ("cms", 3, 6, 8, 0),
    ]
    assert (report["downloaded_files"], report["repaired_files"]) == (4, 2)
    assert not layout.load(directory).running


@pytest.mark.long
def test_a_testbed_of_a_release_with_older_tables_starts(directory: Path) -> None:
    for arguments in (["up", "--detach", "--instances", "1"], ["down"]):
        command = [sys.executable, "-m", "nsync", "testbed", *arguments, "--dir", directory]
        subprocess.run(command, env=released.environment_of("f5adebe9"), check=True, capture_output=True)
    done = up(directory)
    assert done.returncode == 0, done.stderr
