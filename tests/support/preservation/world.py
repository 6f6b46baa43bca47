"""Runs atlas, cms and belle2 with Rucio's daemons, and does what their people do.

People use the commands `nsync` and `rucio`, and Rucio's Python client. What is true is read from
the disks of the storages, at the paths that Rucio's algorithm `hash` gives.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Optional

import psutil
from sqlalchemy import create_engine, text

from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.site import lent_rse
from tests.support.testbeds import NSYNC, open_directory, rucio, run, running, succeed
from tests.support.waiting import wait_until

REACTION_S_MAX = 180
POLL_S = 0.5

_FILL = """
import json, sys
from rucio.client import Client

scope, name, rse, files, is_new = json.loads(sys.argv[1])
client = Client()
if is_new:
    if scope not in client.list_scopes():
        client.add_scope("root", scope)
    client.add_dataset(scope, name)
    client.add_replication_rule([{"scope": scope, "name": name}], 1, rse)
else:
    client.set_status(scope, name, open=True)
client.add_files_to_dataset(scope, name, files, rse=rse)
client.close(scope, name)
if is_new:
    client.add_opendata_did(scope=scope, name=name)
    client.update_opendata_did(scope=scope, name=name, state="public")
"""

_BUSY = {
    "transfers": "SELECT name FROM requests",
    "bad replicas": "SELECT name FROM replicas WHERE state IN ('B', 'C')",
    "replicas to delete": "SELECT name FROM replicas WHERE tombstone IS NOT NULL AND lock_cnt = 0",
    "attachments to judge": "SELECT name FROM updated_dids",
    "rules at work": "SELECT name FROM rules WHERE state IN ('R', 'I') OR expires_at IS NOT NULL",
}
"""Finds what Rucio's daemons still have to do."""


@dataclass(eq=False)
class Dataset:
    """Holds a public dataset, with the right bytes of each file."""

    home: RucioInstance
    scope: str
    name: str
    files: dict[str, bytes] = field(default_factory=dict)
    imported: dict[str, Path] = field(default_factory=dict)
    """The published paths of the files, if it is an imported record."""

    @property
    def did(self) -> str:
        return f"{self.scope}:{self.name}"

    def path(self, at: RucioInstance, file: str) -> Path:
        if at == self.home and self.imported:
            return self.imported[file]
        digest = hashlib.md5(f"{self.scope}:{file}".encode(), usedforsecurity=False).hexdigest()
        return at.storage / lent_rse(at) / self.scope / digest[:2] / digest[2:4] / file

    def read(self, at: RucioInstance, file: str) -> Optional[bytes]:
        try:
            return self.path(at, file).read_bytes()
        except FileNotFoundError:
            return None

    def stored(self, at: RucioInstance) -> dict[str, bytes]:
        return {file: content for file in self.files if (content := self.read(at, file)) is not None}

    def right(self, at: RucioInstance) -> set[str]:
        """Returns the files that have their right bytes on the disk of `at`."""
        return {file for file, content in self.files.items() if self.read(at, file) == content}

    def is_whole(self, at: RucioInstance) -> bool:
        return self.right(at) == set(self.files)

    def damage(self, at: RucioInstance, file: str) -> None:
        """Turns one bit. The size stays."""
        content = self.files[file]
        self.path(at, file).write_bytes(bytes([content[0] ^ 1]) + content[1:])

    def delete(self, at: RucioInstance, file: str) -> None:
        self.path(at, file).unlink()


class World:
    """Holds a running testbed, and the datasets that were published there."""

    def __init__(self, bed: Layout) -> None:
        self.bed, self.instances = bed, bed.instances[:3]
        self.atlas, self.cms, self.belle2 = self.instances
        self.datasets: list[Dataset] = []
        self.killed: set[tuple[RucioInstance, str]] = set()
        self._numbers = count(1)
        self._engines = {at: create_engine(at.database_url) for at in bed.instances}

    def close(self) -> None:
        for engine in self._engines.values():
            engine.dispose()

    # ---- users

    def new_scope(self, home: RucioInstance) -> str:
        return f"{home.name}.s{next(self._numbers)}"

    def publish(self, home: RucioInstance, files: int, scope: Optional[str] = None, size: int = 2000) -> Dataset:
        """Publishes a dataset under a rule, and waits until all instances have it."""
        data = Dataset(home, scope or self.new_scope(home), f"d{next(self._numbers)}")
        self.datasets.append(data)
        self.grow(data, files, size)
        return data

    def grow(self, data: Dataset, files: int, size: int = 2000) -> None:
        """Adds files to a dataset, and waits until all instances have them."""
        names = [f"{data.name}.f{len(data.files) + n:02}" for n in range(files)]
        is_new, listed = not data.files, []
        for name in names:
            data.files[name] = content = random.Random(name).randbytes(size)
            data.path(data.home, name).parent.mkdir(parents=True, exist_ok=True)
            data.path(data.home, name).write_bytes(content)
            listed.append({"scope": data.scope, "name": name, "bytes": size, "adler32": f"{zlib.adler32(content):08x}"})
        order = json.dumps([data.scope, data.name, lent_rse(data.home), listed, is_new])
        succeed(client_environment(data.home), sys.executable, "-c", _FILL, order)
        self.wait_for_content(data)

    def import_record(self, home: RucioInstance, scope: str) -> Dataset:
        """Imports a record with one file that lies in a folder of the storage."""
        data = Dataset(home, scope, f"record-{next(self._numbers)}")
        self.datasets.append(data)
        self.store_record(data)
        return data

    def store_record(self, data: Dataset, *options: str) -> None:
        """Gives the file of a record new bytes, and imports the record."""
        folder, content = data.name.upper(), random.Random(next(self._numbers)).randbytes(2000)
        path = data.home.storage / folder / "a.root"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
        uri = f"{data.home.urls['storage']}/{folder}/{path.name}"
        file = {"uri": uri, "size": len(content), "checksum": f"adler32:{zlib.adler32(content):08x}"}
        record = {"recid": data.name.removeprefix("record-"), "title": folder, "files": [file]}
        (self.bed.directory / folder).mkdir(exist_ok=True)
        (self.bed.directory / folder / "record.json").write_text(json.dumps(record))
        self.import_folder(data, *options)
        (name,) = self.content(data.home, data)
        data.files, data.imported = {name: content}, {name: path}
        self.wait_for_content(data)

    def import_folder(self, data: Dataset, *options: str) -> Any:
        """Imports the folder with the record as a routine job does, and returns the JSON."""
        folder = data.name.upper()
        storage = ("--storage", f"{data.home.urls['storage']}/{folder}/", "--rse", folder)
        records = (str(self.bed.directory / folder), "--scope", data.scope, "--publish", "--json")
        return json.loads(self.operate(data.home, "import", "records", *records, *storage, *options))

    def wait_for_content(self, data: Dataset, is_public: bool = True) -> None:
        files = set(data.files) if is_public else set()
        self.wait(lambda: all(self.content(at, data) == files for at in self.instances))

    def set_state(self, data: Dataset, state: str) -> None:
        rucio(data.home, "opendata", "did", "update", data.did, "--state", state)
        self.wait_for_content(data, is_public=state == "public")

    def download(self, at: RucioInstance, data: Dataset, into: Path) -> dict[str, bytes]:
        """Returns what the stock client gets at `at`."""
        rucio(at, "download", "--dir", str(into), data.did)
        return {path.name: path.read_bytes() for path in (into / data.name).iterdir()}

    # ---- operators

    def ask(self, at: RucioInstance, *arguments: str) -> tuple[int, Any]:
        """Runs `nsync ARGUMENTS --json`. Returns the exit code and the document."""
        done = self.type(at, *arguments, "--json")
        assert done.stdout.strip(), f"{at.name}: {arguments} ended with code {done.returncode}:\n{done.stderr}"
        return done.returncode, json.loads(done.stdout)

    def type(self, at: RucioInstance, *arguments: str) -> subprocess.CompletedProcess[str]:
        done = run(server_environment(at), *NSYNC, *arguments)
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def operate(self, at: RucioInstance, *arguments: str) -> str:
        """Runs an nsync command that must succeed, and returns its output."""
        done = self.type(at, *arguments)
        assert done.returncode == 0, f"{at.name}: {arguments}: code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def mirror(self, at: RucioInstance, name: str, *what: str) -> None:
        """Adds a mirror. If a daemon holds one of its files just now, the node makes that rule."""
        done = self.type(at, "mirror", "add", *what, "--rse", lent_rse(at), "--name", name, "--yes")
        assert done.returncode == 0 or "the node tries again" in done.stdout, done.stdout + done.stderr

    def mirrored(self, files: int, *mirrors: RucioInstance, size: int = 2000) -> Dataset:
        """Returns a new dataset of atlas, when everybody knows that `mirrors` hold it too."""
        data = self.publish(self.atlas, files, size=size)
        for at in mirrors:
            self.mirror(at, data.name, data.did)
        self.wait_for_copies(data, self.atlas, *mirrors)
        return data

    def copies(self, at: RucioInstance, *datasets: Dataset) -> dict[str, Any]:
        """Returns what `nsync copies` says about each dataset."""
        _, said = self.ask(at, "copies", *(data.did for data in datasets))
        return {f"{one['scope']}:{one['name']}": one for one in said["datasets"]}

    def holders(self, at: RucioInstance, data: Dataset) -> Optional[set[str]]:
        """Returns who has all of a dataset, as `nsync copies` says; None until it is counted."""
        one = self.copies(at, data)[data.did]
        whole = {holder["organisation"] for holder in one["holders"] if holder["whole"]}
        assert one["copies"] == len(whole) or not one["counted"], one
        return whole if one["counted"] else None

    def wait_for_copies(self, data: Dataset, *holders: RucioInstance, at: Iterable[RucioInstance] = ()) -> None:
        """Waits until `holders` have the right bytes, and until everybody names just them."""
        self.wait(lambda: all(map(data.is_whole, holders)), lambda: {h.name: data.right(h) for h in holders})
        for one in at or self.instances:
            self.wait_for_holders(one, data, *holders)

    def wait_for_holders(self, at: RucioInstance, data: Dataset, *holders: RucioInstance) -> None:
        names = {holder.name for holder in holders}
        self.wait(lambda: self.holders(at, data) == names, lambda: (at.name, names, self.copies(at, data)))

    def revoke(self, home: RucioInstance, scope: str, grantee: RucioInstance) -> None:
        """Revokes by hand the grant that the node of `home` has made."""

        def grants() -> list[str]:
            _, listed = self.ask(home, "grant", "list")
            return [
                one["grant"]
                for one in listed
                if (one["scope"], one["to"], one["revoked"]) == (scope, grantee.name, False)
            ]

        self.wait(grants)
        self.operate(home, "grant", "revoke", *grants())

    def boost(self) -> None:
        """Lets STUCK rules try again now, as an operator does who will not wait for two hours."""
        for at in self.instances:
            for (rule,) in self.query(at, "SELECT id FROM rules WHERE state = 'S'"):
                run(client_environment(at), "rucio", "rule", "update", str(rule).replace("-", ""), "--boost-rule")

    # ---- processes

    def kill(self, at: RucioInstance, *roles: str) -> None:
        for role in roles:
            control.kill(layout.load(self.bed.directory), at.name, role)
            self.killed.add((at, role))

    def start(self, at: RucioInstance, *roles: str) -> None:
        for role in roles:
            control.start(layout.load(self.bed.directory), at.name, role)
            self.killed.remove((at, role))

    def start_all(self) -> None:
        for at, role in list(self.killed):
            self.start(at, role)

    def configure(self, key: str, value: str) -> None:
        """Sets an option of `[nsync]` everywhere, and restarts the nodes."""
        for at in self.instances:
            path = Path(server_environment(at)["RUCIO_CONFIG"])
            path.write_text(path.read_text().replace("[nsync]\n", f"[nsync]\n{key} = {value}\n"))
            self.kill(at, "node")
        self.start_all()

    def back_up(self, at: RucioInstance) -> None:
        self._postgresql("pg_dump", "--format=custom", "--file", str(self.bed.directory / f"{at.name}.dump"), at.name)

    def restore(self, at: RucioInstance) -> None:
        self.kill(at, *(role for role in ("node", "daemons", "server") if (at, role) not in self.killed))
        self._engines[at].dispose()
        self._postgresql("dropdb", "--force", at.name)
        self._postgresql("pg_restore", "--create", "--dbname=postgres", str(self.bed.directory / f"{at.name}.dump"))
        self.start(at, "server", "node", "daemons")

    def _postgresql(self, program: str, *words: str) -> None:
        server = ("--host", str(self.bed.directory / "postgresql"), "--username", "postgres")
        subprocess.run([program, *server, *words], check=True, capture_output=True)

    def wait_for_logs(self, instances: Iterable[RucioInstance]) -> None:
        """Waits until these instances have published all, applied the same, and counted it."""
        sql = (
            "SELECT (SELECT sum(applied - first + 1) FROM nsync_branch), (SELECT count(*) FROM nsync_outbox)"
            " + (SELECT count(*) FROM nsync_sum WHERE due > 0) + (SELECT count(*) FROM nsync_dataset WHERE due > 0)"
        )

        def states() -> set[tuple[Any, ...]]:
            return {row for at in instances for row in self.query(at, sql)}

        self.wait(lambda: len(found := states()) == 1 and not found.pop()[1], states)

    @contextmanager
    def held_halfway(self, data: Dataset, source: RucioInstance, target: RucioInstance) -> Iterator[None]:
        """Starts the killed daemons of `target`, and waits until one more file is right there. Then
        the storage of `source` stands still for the time of the block, with transfers under way."""
        processes = layout.load(self.bed.directory).run
        assert processes is not None
        storage, before = psutil.Process(processes.children[source.name]["storage"].pid), data.right(target)

        def has_served_one() -> bool:
            storage.resume()
            time.sleep(0.002)
            storage.suspend()
            return data.right(target) != before

        storage.suspend()
        try:
            self.start(target, "daemons")
            self.wait(has_served_one, pause_s=0.02)
            assert not data.is_whole(target), "the transfers were too fast for this test"
            yield
        finally:
            if (source, "storage") not in self.killed:
                storage.resume()

    # ---- Rucio's rows

    def query(self, at: RucioInstance, sql: str, **values: object) -> list[tuple[Any, ...]]:
        with self._engines[at].connect() as connection:
            return [tuple(row) for row in connection.execute(text(sql), values)]

    def content(self, at: RucioInstance, data: Dataset) -> set[object]:
        """Returns the files of a dataset that is PUBLIC at `at`."""
        sql = "SELECT child_name FROM contents NATURAL JOIN (SELECT scope, name FROM dids_opendata WHERE state = 'P') o"
        return {name for (name,) in self.query(at, f"{sql} WHERE scope = :s AND name = :n", s=data.scope, n=data.name)}

    def rows(self, at: RucioInstance, data: Dataset) -> list[tuple[object, ...]]:
        """Returns the replicas of the files of `data`, with all that decides about their life."""
        sql = (
            "SELECT r.name, s.rse, r.state, r.lock_cnt, r.tombstone, d.availability FROM replicas r"
            " JOIN rses s ON s.id = r.rse_id JOIN dids d ON d.scope = r.scope AND d.name = r.name"
            " WHERE r.scope = :s ORDER BY r.name, s.rse"
        )
        return [row for row in self.query(at, sql, s=data.scope) if row[0] in data.files]

    def busy(self, instances: Iterable[RucioInstance] = ()) -> dict[str, object]:
        """Returns what the daemons still have to do."""
        found = {
            f"{at.name}: {what}": self.query(at, sql)
            for at in instances or self.instances
            for what, sql in _BUSY.items()
        }
        return {what: rows for what, rows in found.items() if rows}

    def rest(self, instances: Iterable[RucioInstance] = ()) -> None:
        """Waits until Rucio's daemons have nothing to do."""
        self.wait(lambda: not self.busy(instances), self.busy)

    def wait(
        self, holds: Callable[[], Any], seen: Callable[[], object] = str, pause_s: float = POLL_S, times: int = 1
    ) -> None:
        """Waits until `holds()`, for so many `times` the usual limit. Otherwise fails with `seen()`
        and the last warnings."""
        wait_until(holds, lambda: f"{seen()}\n{self._logs()}", times * REACTION_S_MAX, pause_s)

    def _logs(self) -> str:
        logs = [at.log(role) for at in self.instances for role in ("daemons", "node")]
        said = {log: re.findall(r".*\b(?:WARNING|ERROR|CRITICAL)\b.*", log.read_text()) for log in logs}
        return "\n".join(f"{log}: {line}" for log, lines in said.items() for line in lines[-5:])

    def tidy(self) -> None:
        """Starts what was killed, and puts right what was damaged. So the next story finds a sound
        federation."""
        self.start_all()
        for data in self.datasets:
            for at in self.instances:
                held = {name for name, rse, *_ in self.rows(at, data) if rse == lent_rse(at)}
                for file in (held & set(data.files)) - data.right(at):
                    data.path(at, file).parent.mkdir(parents=True, exist_ok=True)
                    data.path(at, file).write_bytes(data.files[file])
        self.boost()


@contextmanager
def three_instances(db: str) -> Iterator[World]:
    """Runs a new world. In the end, no node may have logged an exception."""
    with open_directory() as directory:
        planned = layout.plan(directory / "testbed", 3, db, "https").with_daemons()
        with running(planned) as bed, closing(World(bed)) as world:
            yield world
        for at in bed.instances:
            assert "Traceback" not in (said := at.log("node").read_text()), said
