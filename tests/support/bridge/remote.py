"""Serves Rucio's own REST application on the database of a test instance, and imports from it."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional

from flask import Flask
from rucio.common.types import InternalScope
from rucio.core import replica, rse, rule
from rucio.core.account_limit import set_local_account_limit
from rucio.db.sqla import session as rucio_session
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from rucio.web.rest.flaskapi.v1.main import DEFAULT_ENDPOINTS, apply_endpoints
from werkzeug.serving import WSGIRequestHandler, make_server
from werkzeug.wrappers import Request, Response

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables.visibility import Audience
from tests.support import cli
from tests.support.databases.instances import ROOT, Instance, settle

Fault = Callable[[Request, Response], Optional[Response]]
"""Gets a request and Rucio's answer, and may return another one."""


class _Quiet(WSGIRequestHandler):
    def log(self, *_: Any) -> None:  # type: ignore[override]
        pass


class SourceServer:
    """Answers as Rucio does, unless a fault is set. It notes each request."""

    def __init__(self) -> None:
        self._rucio = Flask(__name__)
        apply_endpoints(self._rucio, DEFAULT_ENDPOINTS)
        self.fault: Optional[Fault] = None
        self.seen: list[tuple[str, str]] = []

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.seen.append((environ["REQUEST_METHOD"], environ["PATH_INFO"]))
        if "SSL_CLIENT_CERT" in environ:  # as mod_ssl does
            environ["SSL_CLIENT_S_DN"] = "/CN=reader"
        answer = Response.from_app(self._rucio, environ, buffered=True)
        return ((self.fault and self.fault(Request(environ), answer)) or answer)(environ, start_response)

    @contextmanager
    def listening(self, at: Instance, tls: Optional[ssl.SSLContext] = None) -> Iterator[str]:
        """Serves the database of `at` on the loopback address. Yields the URL."""
        before = rucio_session._ENGINE, rucio_session._MAKER
        rucio_session._ENGINE, rucio_session._MAKER = at.engine, None
        http = make_server("127.0.0.1", 0, self, threaded=True, request_handler=_Quiet, ssl_context=tls)
        thread = threading.Thread(target=http.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{http.port}"
        finally:
            http.shutdown()
            thread.join()
            rucio_session._ENGINE, rucio_session._MAKER = before


def cut(path: str, lines: int, times: int = 1000) -> Fault:
    """Returns the fault that ends streams after some lines, with the status 200."""
    left = iter(range(times))

    def fault(request: Request, answer: Response) -> Optional[Response]:
        if request.path.endswith(path) and next(left, None) is not None:
            answer.data = b"".join(answer.data.splitlines(keepends=True)[:lines])
        return answer

    return fault


def protocol(scheme: str, impl: str, prefix: str, wan: Optional[int], **more: Any) -> dict[str, Any]:
    """Returns a protocol as Rucio takes it."""
    domains = {"lan": {"read": 1, "write": 1, "delete": 1}, "wan": {"read": wan, "write": 1, "delete": 1}}
    place = {"hostname": "eos.example.org", "port": 1094, "prefix": prefix}
    return {"scheme": scheme, "impl": f"rucio.rse.protocols.{impl}.Default", **place, "domains": domains, **more}


class RemoteSite(NamedTuple):
    """Holds a source, the instance that imports it and a peer. One test has the scope and the RSE
    for itself."""

    source: Instance
    home: Instance
    peer: Instance
    server: SourceServer
    url: str
    password: Path
    scope: str

    @property
    def rse(self) -> str:
        return self.scope.upper().replace(".", "_")

    def add_rse(self, name: str, *protocols: dict[str, Any], **attributes: Any) -> None:
        with self.source.session() as session:
            rse_id = rse.add_rse(name, session=session)
            for one in protocols:
                rse.add_protocol(rse_id, one, session=session)
            for key, value in attributes.items():
                rse.add_rse_attribute(rse_id, key, value, session=session)

    def add_replicas(self, names: Iterable[str], at: str = "", scope: str = "") -> None:
        files = [{"scope": InternalScope(scope or self.scope), "name": one, "bytes": 10} for one in names]
        with self.source.session() as session:
            rse_id = rse.get_rse_id(at or self.rse, session=session)
            replica.add_replicas(rse_id, [{**one, "adler32": "00000001"} for one in files], ROOT, session=session)

    def add_rule(self, name: str, at: str = "") -> str:
        dids, at = [{"scope": InternalScope(self.scope), "name": name}], at or self.rse
        with self.source.session() as session:
            set_local_account_limit(ROOT, rse.get_rse_id(at, session=session), -1, session=session)
            expression = f"{at}=True"  # the generic schema takes no name with small letters by itself
            return str(rule.add_rule(dids, ROOT, 1, expression, "DATASET", None, None, False, None, session=session)[0])

    def dataset(self, name: str, files: int = 2, state: Optional[str] = "PUBLIC", scope: str = "") -> None:
        """Makes a closed dataset at the source. Its files are at a private RSE too."""
        scope, names = scope or self.scope, [f"{name}.f{number}" for number in range(files)]
        self.source.add_did(scope, name)
        if names:
            self.source.add_files(scope, names)
            self.add_replicas(names, scope=scope)
            self.source.attach(scope, name, [(scope, one) for one in names])
        self.close(name, state, scope)

    def container(self, name: str, *children: str, state: Optional[str] = "PUBLIC") -> None:
        self.source.add_did(self.scope, name, DIDType.CONTAINER)
        self.source.attach(self.scope, name, [(self.scope, one) for one in children])
        self.close(name, state)

    def close(self, name: str, state: Optional[str], scope: str = "") -> None:
        self.source.set_open(scope or self.scope, name, False)
        if state is not None:
            self.source.add_open_data(scope or self.scope, name)
            for one in {"DRAFT": [], "PUBLIC": ["PUBLIC"], "SUSPENDED": ["PUBLIC", "SUSPENDED"]}[state]:
                self.set_state(name, one, scope)

    def set_state(self, name: str, state: str, scope: str = "") -> None:
        self.source.set_open_data(scope or self.scope, name, OpenDataDIDState[state])

    @staticmethod
    def failing(path: str) -> Fault:
        """Returns the fault that answers 503 to each path with this end."""
        return lambda request, _: Response("", 503) if request.path.endswith(path) else None

    def arguments(self, *more: str) -> list[str]:
        login = ["--user", "reader", "--password-file", str(self.password)]
        has_login = any(one in more for one in ("--cert", "--token-file", "--client-config"))
        chosen = ["--name", self.scope, "--scope", self.scope, "--rse", self.rse]
        return ["import", "rucio", self.url, *([] if has_login else login), *chosen, *more]

    def run(self, *more: str, code: int = 0) -> dict[str, Any]:
        """Imports once, and returns the JSON."""
        done = cli.run(*self.arguments(*more), "--json")
        assert done.returncode == code, done.stdout + done.stderr
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    def results(self, *more: str, code: int = 0) -> dict[str, str]:
        """Imports once, and returns the result of each DID that is not unchanged."""
        return {one["did"].partition(":")[2]: one["result"] for one in self.run(*more, code=code)["dids"]}

    def at_peer(self) -> set[str]:
        """Returns the names that the peer has, once it has all that was published."""
        settle([self.home, self.peer])
        return self.peer.names(self.scope)

    def readable(self) -> set[str]:
        """Returns the names that readers get at the peer."""
        dids = [Did(self.scope, name) for name in self.at_peer()]
        with self.peer.bridge.database.reading() as tx:
            return {did.name for did in tx.visibility(Audience.READER).above_each(dids)}

    def column(self, at: Instance, table: str, column: str) -> dict[str, Any]:
        """Returns one column of the rows of this scope, by their names."""
        return dict(at.query(f"SELECT name, {column} FROM {table} WHERE scope = :scope", scope=self.scope))

    def addresses(self, at: Instance, name: str, expression: str, *schemes: str) -> set[str]:
        """Returns the addresses that Rucio's core lists for the files of a DID."""
        before = rucio_session._ENGINE, rucio_session._MAKER
        rucio_session._ENGINE, rucio_session._MAKER = at.engine, None
        try:
            dids = [{"scope": InternalScope(self.scope), "name": name}]
            with at.session() as session:
                files = replica.list_replicas(dids, list(schemes), rse_expression=expression, session=session)
                return {pfn for one in files for pfn in one["pfns"]}
        finally:
            rucio_session._ENGINE, rucio_session._MAKER = before
