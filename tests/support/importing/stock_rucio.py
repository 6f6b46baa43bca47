"""Runs a Rucio as PyPI has it: in a virtual environment without nsync, on PostgreSQL, and filled
through its own client."""

from __future__ import annotations

import configparser
import json
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Optional

from sqlalchemy import NullPool, create_engine

from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support.nodes import Process
from tests.support.programs import rucio_releases, venvs

_BUILD = """
import importlib.util, sys
assert importlib.util.find_spec("nsync") is None
from rucio.db.sqla import session, util
util.build_database()
util.create_base_vo()
util.create_root_account()
for vo in sys.argv[1:]:
    from rucio.core.vo import add_vo
    with session.get_session()() as one, one.begin():
        add_vo(vo, vo, "root@example.org", session=one)
"""

_FILL = """
import json, pathlib, sys, urllib.parse, zlib
from rucio.client import Client
client, site = Client(), json.loads(sys.argv[1])
client.add_account("reader", "USER", "reader@example.org")
client.add_identity("reader", site["reader"], "USERPASS", "reader@example.org", password="secret")
client.add_scope("root", "open")
for rse, folder in site["rses"].items():
    client.add_rse(rse)
    client.set_local_account_limit("root", rse, 10**9)
    all_on = {"read": 1, "write": 1, "delete": 1}
    place = {"scheme": "https", "hostname": "127.0.0.1", "port": site["port"], "prefix": f"/{folder}/"}
    plugin = {"impl": "rucio.rse.protocols.webdav.Default", "domains": {"lan": all_on, "wan": all_on}}
    client.add_protocol(rse, {**place, **plugin})
client.add_rse_attribute("OPEN_DISK", "OpenData", True)
for name, one in site["collections"].items():
    files = {file: text.encode() for file, text in one.get("files", {}).items()}
    for rse in site["rses"] if files else ():
        for file, data in files.items():
            (url,) = client.lfns2pfns(rse, [f"open:{file}"], scheme="https").values()
            path = pathlib.Path(site["storage"] + urllib.parse.urlsplit(url).path)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
            client.add_replica(rse, "open", file, len(data), f"{zlib.adler32(data):08x}")
    client.add_did("open", name, "DATASET" if files else "CONTAINER")
    client.attach_dids("open", name, [{"scope": "open", "name": child} for child in files or one["children"]])
    for key, value in one.get("metadata", {}).items():
        client.set_metadata("open", name, key, value)
    if not one.get("is_open"):
        client.close("open", name)
    if "rule" in one:
        client.add_replication_rule([{"scope": "open", "name": name}], 1, one["rule"])
    if "states" in one:
        client.add_opendata_did(scope="open", name=name)
        for values in [*one.get("record", []), *({"state": state} for state in one["states"])]:
            client.update_opendata_did(scope="open", name=name, **values)
"""

_POLICY = {"permission": "generic", "schema": "generic", "lfn2pfn_algorithm_default": "hash"}
_LOGGING = {
    "loggers": {"keys": "root"},
    "logger_root": {"handlers": ""},
    "handlers": {"keys": ""},
    "formatters": {"keys": ""},
}
"""Holds the least that Rucio's alembic environment demands."""


class StockRucio:
    """Holds one release of Rucio with its home. With `vos` it has several VOs."""

    def __init__(self, release: str, home: Path, database: str, vos: Sequence[str] = ()) -> None:
        self._python, self._home, self._database = rucio_releases.own_python(release), home, database
        self._vos, self._port = vos, free_ports(1)[0]
        self.url = f"http://{LOOPBACK}:{self._port}"
        self._common = {"common": {"multi_vo": "True"}} if vos else {}
        self._policy = {**_POLICY, **({"permission": "generic_multi_vo", "schema": "generic_multi_vo"} if vos else {})}
        url = database.replace("+psycopg:", "+psycopg2:") if release.startswith("35.") else database
        home.mkdir()
        alembic = {"script_location": "rucio.db.sqla:migrate_repo", "sqlalchemy.url": url}
        self._config = self._write(
            "rucio.cfg",
            database={"default": url},
            alembic={"cfg": str(self._write("alembic.ini", alembic=alembic, **_LOGGING))},
            bootstrap={"userpass_identity": "root", "userpass_pwd": "password", "userpass_email": "root@example.org"},
            cache={"url": str(home / "no-cache")},
        )

    @contextmanager
    def serving(self) -> Iterator[StockRucio]:
        """Makes its tables, and runs its server."""
        self._run(self._config, _BUILD, *self._vos)
        server = [str(self._python), "-I", "-m", "gunicorn", "--bind", f"{LOOPBACK}:{self._port}", "--threads", "4"]
        command = [*server, "rucio.web.rest.flaskapi.v1.main:application"]
        process = Process(command, self._home / "server.log", self._environment(self._config), self.url, False)
        try:
            process.wait_for_ping()
            yield self
        finally:
            if process.running():
                process.stop()
            print(process.said())

    def fill(self, site: Mapping[str, Any], vo: Optional[str] = None) -> Path:
        """Makes the RSEs and collections of `site`, with their bytes, and an ordinary account.
        Returns the rucio.cfg of the client of that account."""
        root, reader = (f"{name}@{vo}" if vo else name for name in ("root", "reader"))
        self._run(self._client("root", root, "password", vo), _FILL, json.dumps({**site, "reader": reader}))
        return self._client("reader", reader, "secret", vo)

    def _client(self, account: str, user: str, password: str, vo: Optional[str]) -> Path:
        hosts = {"rucio_host": self.url, "auth_host": self.url, "auth_token_file_path": str(self._home / user)}
        login = {"auth_type": "userpass", "account": account, "username": user, "password": password}
        return self._write(f"{user}.cfg", client={**hosts, **login, **({"vo": vo} if vo else {})})

    def _write(self, name: str, **sections: Mapping[str, str]) -> Path:
        config = configparser.ConfigParser(interpolation=None)
        config.read_dict({**self._common, "policy": self._policy, **sections})
        with (self._home / name).open("w", encoding="utf-8") as file:
            config.write(file)
        return self._home / name

    def _environment(self, config: Path) -> dict[str, str]:
        return {**venvs.clean(), "RUCIO_CONFIG": str(config), "HOME": str(self._home), "no_proxy": LOOPBACK}

    def _run(self, config: Path, program: str, *arguments: str) -> None:
        command = [str(self._python), "-I", "-c", program, *arguments]
        done = subprocess.run(command, env=self._environment(config), capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stdout + done.stderr


def tables_of(url: str) -> dict[str, list[str]]:
    """Returns each row of each table as text, with the transaction that has written it."""
    with create_engine(url, poolclass=NullPool).connect() as connection:
        own = "SELECT schemaname, tablename FROM pg_tables WHERE schemaname !~ '^(pg_|information_schema)'"
        return {
            name: sorted(connection.exec_driver_sql(f"SELECT concat(xmin, r) FROM {schema}.{name} r").scalars())
            for schema, name in connection.exec_driver_sql(own).all()
        }
