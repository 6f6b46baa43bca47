"""Gives test instances a storage with real bytes, and runs `nsync verify` on them in this process.

Each instance has the shared RSE `SE`. Its files lie in memory, behind HTTP on the loopback address.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Optional
from unittest.mock import patch
from urllib.parse import unquote

from rucio.common.types import InternalScope
from rucio.core import replica, rule
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.monitoring.checks.table import CHECKS
from nsync.preservation.verify import verification as verifying
from nsync.preservation.verify.probe import Prober
from nsync.preservation.verify.request import VerifyReport, VerifyRequest, VerifyWatcher
from nsync.rucio_bridge.copies import count as results
from tests.support.bridge import storage
from tests.support.bridge.curating import settle_and_compare
from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.databases.prepared import SHARED
from tests.support.scenarios import daemons

CODES = ("bad-file", "reported-file", "verify-stopped", "unchecked-storage", "file-in-repair")


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    server: Shelf

    def do_GET(self) -> None:
        shelf, folder, name = self.server, self.path.split("/")[1], unquote(self.path.rpartition("/")[2])
        if name:
            shelf.asked.append(("OPEN" if "Range" in self.headers else self.command, folder, name))
            shelf.on_request(name)
        body = shelf.files.get((folder, name)) if name else b""
        self.send_response(shelf.status or shelf.statuses.get(name) or (404 if body is None else 200))
        self.send_header("Retry-After", "0")
        if name and body is not None and shelf.has_checksums:
            self.send_header("Digest", f"adler32={zlib.adler32(content(name)):08x}")  # as it was written
        self.send_header("Content-Type", "application/octet-stream")
        self.send_header("Content-Length", str(len(body or b"")))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body or b"")

    do_HEAD = do_GET  # noqa: N815 - the library asks for this name

    def log_message(self, *_: Any) -> None:
        pass


class Shelf(ThreadingHTTPServer):
    """Serves the files of one instance, by the name of their RSE and their own."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files: dict[tuple[str, str], bytes] = {}
        self.asked: list[tuple[str, str, str]] = []
        self.status: Optional[int] = None
        """Holds the answer to everything."""
        self.statuses: dict[str, int] = {}
        """Holds the answers for single files."""
        self.has_checksums = False
        self.on_request: Callable[[str], object] = str


def content(name: str) -> bytes:
    return f"the bytes of {name:>12}".encode()


class Holder:
    """Is an instance with its storage."""

    def __init__(self, instance: Instance, shelf: Shelf) -> None:
        self.instance, self.shelf, self.query = instance, shelf, instance.query
        self.add_rse("SE")

    def add_rse(self, name: str, **more: Any) -> None:
        at = {"hostname": "127.0.0.1", "port": self.shelf.server_port, "prefix": f"/{name}/"}
        storage.add_rse(self.instance, storage.protocol("http", tpc=1, **at), name=name, **more)

    def put(self, names: Sequence[str], rse: str = "SE", scope: str = "atlas") -> None:
        """Stores files, and registers their replicas."""
        self.shelf.files.update({(rse, name): content(name) for name in names})
        facts = (
            {"name": one, "bytes": len(content(one)), "adler32": f"{zlib.adler32(content(one)):08x}"} for one in names
        )
        with storage.changing(self.instance, rse) as its:
            replica.add_replicas(files=[{"scope": InternalScope(scope), **one} for one in facts], account=ROOT, **its)

    def publish(self, name: str, count: int, scope: str = "atlas") -> list[str]:
        names, at = [f"{name}.f{number:02}" for number in range(count)], self.instance
        self.put(names, scope=scope)
        at.add_did(scope, name)
        at.attach(scope, name, [(scope, one) for one in names])
        at.set_open(scope, name, False)
        at.add_open_data(scope, name)
        at.set_open_data(scope, name, state=OpenDataDIDState.PUBLIC)
        return names

    def protect(self, name: str, rse: str = "SE", scope: str = "atlas") -> str:
        with self.instance.session() as session:
            dids = [{"scope": InternalScope(scope), "name": name}]
            return str(rule.add_rule(dids, ROOT, 1, rse, "NONE", None, None, False, None, session=session)[0])

    def damage(self, *names: str, rse: str = "SE") -> None:
        self.shelf.files.update({(rse, name): content(name).upper() for name in names})

    def lose(self, *names: str, rse: str = "SE") -> None:
        for name in names:
            del self.shelf.files[rse, name]

    @contextmanager
    def rounds(
        self, *names: str, watcher: Optional[VerifyWatcher] = None, **wanted: Any
    ) -> Iterator[Iterator[VerifyReport]]:
        def now_ms() -> int:
            self.instance.now_ms += 1
            return self.instance.now_ms

        run = verifying.Verification(
            self.instance.bridge, VerifyRequest(names, **wanted), watcher or VerifyWatcher(), None, now_ms
        )
        without_pause = patch.object(verifying, "Prober", partial(Prober, again_s=0))
        with daemons.as_rucio(self.instance), without_pause, closing(run.rounds()) as rounds:
            yield rounds

    def verify(self, *names: str, **wanted: Any) -> VerifyReport:
        with self.rounds(*names, **wanted) as rounds:
            (report,) = rounds
        return report

    def fetch(self) -> list[str]:
        """Lets Rucio's conveyor work. Returns the files that it has brought."""
        brought = daemons.conveyor(self.instance)
        self.shelf.files.update({(one.destination.split("/")[3], one.name): content(one.name) for one in brought})
        return [one.name for one in brought]

    def signed(self, name: str, by: str = "atlas", rse: str = "SE", scope: str = "atlas") -> Optional[SignedCheck]:
        with self.instance.bridge.database.reading() as tx:
            return next(iter(results.signed_checks(tx, [(Rse(by, rse), Did(scope, name))]).values()), None)

    def status(self) -> dict[str, str]:
        """Returns what `nsync status` says of checks, by the codes."""
        with storage.subject_of(self.instance) as subject:
            subject.now_ms = self.instance.now_ms
            found = {code: CHECKS[code].run(subject) for code in CODES}
        return {code: "\n".join(one.text for one in problems) for code, problems in found.items() if problems}

    def rucio_rows(self) -> list[list[tuple[Any, ...]]]:
        tables = ("dids", "contents", "replicas", "bad_replicas", "locks", "rules", "requests")
        return [sorted(self.query(f"SELECT * FROM {table}"), key=str) for table in tables]


@contextmanager
def holders(instances: Sequence[Instance]) -> Iterator[list[Holder]]:
    """Yields the instances with storages. The first lets the others mirror the scope atlas."""
    with ExitStack() as opened:
        made = []
        for instance in instances:
            shelf = opened.enter_context(Shelf())
            threading.Thread(target=shelf.serve_forever, args=(0.01,), daemon=True).start()
            opened.callback(shelf.shutdown)
            made.append(Holder(instance, shelf))
        grants = [encode_grant(Grant(one.name, "atlas", "", ("replica",), None)) for one in instances[1:]]
        instances[0].bridge.publish_ops(grants, instances[0].now_ms)
        settle(instances)
        for one in instances[1:]:
            one.bridge.update_grants(SHARED[one.name], one.now_ms)
        yield made


def exchange(*all_: Holder) -> None:
    """Lets the nodes do all their work. The clocks then agree."""
    now_ms = max(one.instance.now_ms for one in all_) + 1000
    for one in all_:
        one.instance.now_ms = now_ms
    settle_and_compare([one.instance for one in all_])


def mirrored(home: Holder, mirror: Holder, name: str = "d", count: int = 4) -> list[str]:
    """Publishes a dataset that both hold under a rule, and between which Rucio can copy."""
    names = home.publish(name, count)
    exchange(home, mirror)
    mirror.put(names)
    exchange(home, mirror)
    for one in (home, mirror):
        one.protect(name)
        daemons.allow_transfers(one.instance)
    return names
