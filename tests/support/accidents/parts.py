"""Runs the parts of nsync on a database that has accidents, and says what each part must do.

cms is the instance with that database. atlas is its peer, and a third Rucio is the source of its
import. Each part is called before an accident, during it, and after it.
"""

from __future__ import annotations

import json
import re
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from itertools import count
from typing import Any, Callable, NamedTuple, Optional
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from sqlalchemy import NullPool, create_engine

import nsync
from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import LOOPBACK, Layout, RucioInstance
from nsync.testbed.site import lent_rse
from nsync.testbed.snapshot import shared_rows
from tests.support.accidents.database import DatabaseService
from tests.support.nodes import Process
from tests.support.testbeds import NSYNC, open_directory, rucio, run, running, succeed
from tests.support.waiting import wait_until

RECOVERY_S_MAX = 150
"""Ends a wait for a recovery, long before Linux would give up a connection by itself."""
ANSWER_S_MAX = 90
"""The same for one request."""
RUCIOS_TIME_OUTS = "tcp_user_timeout=30000&keepalives_idle=10&keepalives_interval=5&keepalives_count=4"
"""What docs/operator/databases.md advises for the URL of the database."""

_PUBLISH = """
import hashlib, pathlib, sys, zlib
from rucio.client import Client

scope, name, rse, storage, count = sys.argv[1:]
files = []
for file in (f"{name}.f{number}" for number in range(int(count))):
    digest, content = hashlib.md5(f"{scope}:{file}".encode()).hexdigest(), file.encode()
    path = pathlib.Path(storage, rse, scope, digest[:2], digest[2:4], file)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    files.append({"scope": scope, "name": file, "bytes": len(content), "adler32": f"{zlib.adler32(content):08x}"})
client = Client()
if scope not in client.list_scopes():
    client.add_scope("root", scope)
client.add_dataset(scope, name)
client.add_files_to_dataset(scope, name, files, rse=rse)
client.close(scope, name)
client.add_opendata_did(scope=scope, name=name)
client.update_opendata_did(scope=scope, name=name, state="public")
"""
_URLS = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl._create_unverified_context()))


class Accident(NamedTuple):
    """Describes one row of the table."""

    happens: Callable[[DatabaseService], Any]
    """Returns the context within which the accident lasts."""
    logged: Optional[str] = None
    """Matches the reason in the node's log, if the node cannot work until the accident is over."""
    needs: Optional[Callable[[DatabaseService], None]] = None


class World:
    """Holds the instances, and does what their users do."""

    def __init__(self, service: DatabaseService, bed: Layout, source: RucioInstance) -> None:
        self.service, self.bed, self.source = service, bed, source
        self.atlas, self.cms = bed.instances
        self._numbers = count(1)

    def new_name(self) -> str:
        return f"d{next(self._numbers)}"

    def publish(self, at: RucioInstance, scope: str, files: int = 2) -> str:
        """Publishes a dataset with the stock client. Returns its name."""
        name = self.new_name()
        arguments = (scope, name, lent_rse(at), str(at.storage), str(files))
        succeed(client_environment(at), sys.executable, "-c", _PUBLISH, *arguments)
        return name

    def wait_for_state(self, at: RucioInstance, scope: str, name: str, state: str = "P") -> None:
        sql = f"SELECT state::text FROM dids_opendata WHERE scope = '{scope}' AND name = '{name}'"

        def has_state() -> bool:
            with create_engine(at.database_url, poolclass=NullPool).connect() as connection:
                return connection.exec_driver_sql(sql).scalar() == state

        wait_until(has_state, f"{scope}:{name} is {state} at {at.name}", RECOVERY_S_MAX, pause_s=0.2)

    def restart(self, role: str, config: str) -> None:
        """Starts a service of cms anew, with another rucio.cfg."""
        self.cms.server_config.write_text(config)
        control.kill(layout.load(self.bed.directory), "cms", role)
        control.start(layout.load(self.bed.directory), "cms", role)

    def type(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a command of cms's operator. It must not fail without saying why."""
        done = run(server_environment(self.cms), *NSYNC, *arguments)
        require_clear(done.returncode, done.stderr)
        return done

    def start(self, *arguments: str) -> Process:
        """Starts a command of cms's operator."""
        log = self.cms.log(f"{arguments[0]}-{next(self._numbers)}")
        return Process(["nsync", *arguments], log, server_environment(self.cms), "")


def require_clear(code: int, errors: str) -> None:
    assert "Traceback" not in errors, errors
    assert code != 1 or re.search(r"^Error: .*database", errors, re.MULTILINE), errors


def get(url: str) -> tuple[int, str]:
    try:
        with _URLS.open(url, timeout=ANSWER_S_MAX) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with closing(error):
            return error.code, error.read().decode()


class Part:
    """One column of the table."""

    def __init__(self, world: World) -> None:
        self.world = world

    def before(self) -> None:
        """Shows that the part works, and leaves it with open connections."""

    def during(self, accident: Accident) -> None:
        """Gives the part work."""

    def after(self, accident: Accident) -> None:
        """Shows that it works again, and has lost nothing."""

    def close(self) -> None:
        """Ends its processes."""


class NodePart(Part):
    """The node says that it cannot work, and then goes on without a restart."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._metrics = f"{LOOPBACK}:{layout.free_ports(1)[0]}"
        config = world.cms.server_config.read_text()
        world.restart("node", config.replace("[nsync]\n", f"[nsync]\nmetrics = {self._metrics}\n"))
        self._log_from = 0

    def before(self) -> None:
        world = self.world
        self._suspended = world.publish(world.atlas, "atlas.open")
        world.wait_for_state(world.cms, "atlas.open", self._suspended)
        self._wait_until_well()
        self._log_from += len(self._logged())
        self._own = world.publish(world.cms, "cms.open")  # the accident may strike before it has left

    def during(self, accident: Accident) -> None:
        world = self.world
        rucio(world.atlas, "opendata", "did", "update", f"atlas.open:{self._suspended}", "--state", "suspended")
        self._new = world.publish(world.atlas, "atlas.open", files=300)  # more than fits into pages that are there
        if accident.logged is None:
            return
        self._wait(lambda: re.search(accident.logged, self._logged()))
        self._wait(lambda: self._health("ready") == 503)
        self._wait(self._failures_in_metrics)
        self._wait(self._status_says_it)
        assert (self._health("ready"), self._health("live")) == (503, 200)

    def after(self, accident: Accident) -> None:
        world = self.world
        world.wait_for_state(world.cms, "atlas.open", self._suspended, "S")
        world.wait_for_state(world.cms, "atlas.open", self._new)
        world.wait_for_state(world.atlas, "cms.open", self._own)
        self._wait_until_well()
        self._wait(lambda: self._rows(world.cms) == self._rows(world.atlas))
        if accident.logged is not None:
            self._wait(lambda: re.search("the database (answers|takes writes) again", self._logged()))
        assert "Traceback" not in self._logged(), self._logged()

    def _status_says_it(self) -> bool:
        done = self.world.type("status", "--json")
        if done.returncode == 1:
            return True
        return done.returncode == 4 and any(
            problem["code"] in ("stalled", "rolled-back") for problem in json.loads(done.stdout)["problems"]
        )

    def _wait_until_well(self) -> None:
        self._wait(lambda: self._health("ready") == 200 and not self._failures_in_metrics())
        self._wait(lambda: self.world.type("status").returncode == 0)

    def _wait(self, condition: Callable[[], Any]) -> None:
        wait_until(condition, lambda: self.world.type("status").stdout + self._logged(), RECOVERY_S_MAX, pause_s=1)

    def _health(self, what: str) -> int:
        return get(f"{self.world.cms.node_url}/health/{what}")[0]

    def _failures_in_metrics(self) -> list[str]:
        return re.findall(
            r'nsync_problems\{code="(stalled|rolled-back)"\} 1', get(f"http://{self._metrics}/metrics")[1]
        )

    def _logged(self) -> str:
        return self.world.cms.log("node").read_text()[self._log_from :]

    def _rows(self, at: RucioInstance) -> Any:
        with create_engine(at.database_url, poolclass=NullPool).connect() as connection:
            return shared_rows(connection, at.name)


class VerifierPart(Part):
    """A continuous run goes on, or ends with the reason. No file is blamed for the accident."""

    _process: Optional[Process] = None

    def before(self) -> None:
        if self._process is None or not self._process.running():
            self._process = self.world.start("verify", "--continuous", "--every", "5s", "--rse", self._rse, "--json")
        wait_until(self._process.printed, self._process.said)

    def during(self, accident: Accident) -> None:
        assert self.world.type("verify", "--rse", self._rse).returncode in (0, 1)

    def after(self, accident: Accident) -> None:
        process, printed = self._process, self._process.printed()
        wait_until(lambda: not process.running() or process.printed() != printed, process.said, RECOVERY_S_MAX)
        if not process.running():
            assert process.ended() == 1
            require_clear(1, process.said())
        report = json.loads(self.world.type("verify", "--read", "--rse", self._rse, "--json").stdout)
        assert report["right"] == report["files"] > 0, report
        assert not report["bad_files"], report

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()

    @property
    def _rse(self) -> str:
        return lent_rse(self.world.cms)


class ImporterPart(Part):
    """An import that follows a source goes on without a restart."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        source = world.source
        self._first = world.publish(source, "far")
        login = (
            "--client-config",
            str(source.client_config),
            "--prefix",
            "cms.",
            "--rename",
            f"{lent_rse(source)}=FAR",
        )
        self._process = world.start("import", "rucio", source.server_url, *login, "--follow", "--every", "3")

    def before(self) -> None:
        self.world.wait_for_state(self.world.atlas, "cms.far", self._first)

    def during(self, accident: Accident) -> None:
        self._new = self.world.publish(self.world.source, "far")

    def after(self, accident: Accident) -> None:
        assert self._process.running(), self._process.said()
        self.world.wait_for_state(self.world.atlas, "cms.far", self._new)
        assert "Traceback" not in self._process.said(), self._process.said()

    def close(self) -> None:
        self._process.kill()
        print(f"---- the import\n{self._process.said()}{self._process.printed()[-3000:]}")


class RoutesPart(Part):
    """A reader gets the record or 503, and never hears that it does not exist."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._restart_server()
        name = world.publish(world.cms, "cms.open")
        world.wait_for_state(world.atlas, "cms.open", name)
        self._name, named = name, f"scope=cms.open&name={name}"
        self._paths = (f"record?{named}", f"files?{named}", f"lookup?{named}", f"records?name={name}")

    def before(self) -> None:
        self._wait_for_answers()

    def during(self, accident: Accident) -> None:
        self._answers()

    def after(self, accident: Accident) -> None:
        self._wait_for_answers()
        if accident.happens is DatabaseService.read_only:
            self._restart_server()  # Rucio's own pool keeps read-only sessions, and the next accident needs its writes

    def _restart_server(self) -> None:
        world = self.world
        # Rucio lists replicas through its own pool, to which only the URL can give time-outs.
        config = world.cms.server_config.read_text()
        world.restart("server", config.replace("?sslmode=", f"?{RUCIOS_TIME_OUTS}&sslmode="))
        world.cms.server_config.write_text(config)

    def _wait_for_answers(self) -> None:
        wait_until(lambda: self._answers() == {200}, self._answers, RECOVERY_S_MAX, pause_s=1)

    def _answers(self) -> set[int]:
        answers = [get(self.world.cms.page_url + path) for path in self._paths]
        for status, text in answers:
            assert (status == 200 and self._name in text) or (status == 503 and "try again" in text), (
                status,
                text,
            )
        return {status for status, _ in answers}


class NamespacePart(Part):
    """A call works, or raises an error of nsync. The object stays usable, and so does a cursor."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        keys = {name: nsync.SigningKey(name.encode().ljust(32)) for name in ("lab", "other")}
        charter = nsync.trial_charter(keys)
        self._lab = nsync.Namespace.open(world.service.relay.url("library"), charter, keys["lab"])
        self._other = nsync.Namespace.open("sqlite://", charter, keys["other"])
        self._published: set[str] = set()

    def before(self) -> None:
        self._publish()
        self._cursor, self._published = self._lab.cursor(), set()

    def during(self, accident: Accident) -> None:
        for call in (self._publish, self._lab.scopes, lambda: list(self._lab.changes(self._cursor))):
            with suppress(nsync.NsyncError):
                call()

    def after(self, accident: Accident) -> None:
        with suppress(nsync.NsyncError):  # it may meet a connection from before
            self._publish()
        self._publish()
        changes = list(self._lab.changes(self._cursor))
        assert not any(change.read_all for change in changes)
        assert {did.name for change in changes for did, _ in change.dids("dataset")} >= self._published
        self._other.pull(self._lab)
        assert dict(self._other.dids()) == dict(self._lab.dids())

    def _publish(self) -> None:
        name = self.world.new_name()
        self._lab.publish(nsync.dataset(f"lab:{name}"), *(nsync.file(f"lab:{name}.{n}", n) for n in range(300)))
        self._published.add(name)

    def close(self) -> None:
        self._lab.close()
        self._other.close()


@contextmanager
def running_parts() -> Iterator[tuple[World, list[Part]]]:
    """Starts everything."""
    with ExitStack() as stack:
        service = stack.enter_context(closing(DatabaseService("cms", "library")))
        planned = layout.plan(stack.enter_context(open_directory()), 2, "postgresql", "https")
        atlas, cms = planned.instances
        bed = stack.enter_context(
            running(replace(planned, instances=(atlas, replace(cms, database=service.relay.url("cms")))))
        )
        source = layout.plan(stack.enter_context(open_directory()), 1, "sqlite", "https")
        world = World(service, bed, stack.enter_context(running(source, with_nodes=False)).instances[0])
        kinds = (NodePart, RoutesPart, VerifierPart, ImporterPart, NamespacePart)
        yield world, [stack.enter_context(closing(kind(world))) for kind in kinds]
