"""Sets up a Rucio as production sites have it, and nsync beside it as the manual says.

    users ── TLS ──► Apache, mod_wsgi ──┬──► PgBouncer, transaction mode ──► PostgreSQL
                       └─► memcached    │
    peers ── TLS ──► nginx ──► node ────┘

The tables belong to the role `owner`, which runs the SQL that nsync prints. The role of rucio.cfg
may only read and write rows, and has a `statement_timeout`. The server's memcached is its own, as
in Rucio's images. Apache has `AllowEncodedSlashes NoDecode`, and two processes of four threads.
Debian 12's PgBouncer lacks `max_prepared_statements`, so Rucio's own engine prepares none.
"""

from __future__ import annotations

import configparser
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Optional

import requests
from sqlalchemy.orm import sessionmaker

from nsync.testbed import fork_server, instance, layout, stock
from nsync.testbed.site import ACCOUNTS, PASSWORD, disk_protocol, rse
from tests.support.databases import rucio_postgres
from tests.support.databases.instances import Instance
from tests.support.nodes import LOOPBACK
from tests.support.programs import memcached
from tests.support.programs.postgres import SCHEMA, Server
from tests.support.waiting import wait_until
from tests.system.sites import servers
from tests.system.sites.servers import Certificates

NSYNC = (sys.executable, "-m", "nsync")
TEMPLATE, OWNER, ROLE = "rucio", "owner", "rucio"
ANY_STATE = (0, 3, 4, 5)
"""The exit codes of `nsync status` and `nsync doctor` that are no failure of the command."""


def add_roles(server: Server) -> None:
    server.execute(f"CREATE ROLE {OWNER} LOGIN; CREATE ROLE {ROLE} LOGIN")
    server.execute(f"ALTER ROLE {ROLE} SET statement_timeout = '30s'")
    server.execute(f"ALTER ROLE {ROLE} SET idle_in_transaction_session_timeout = '60s'")


def make_template(server: Server, directory: Path) -> None:
    """Makes the roles, and the database that each site copies: Rucio without nsync."""
    add_roles(server)
    server.execute(f"CREATE DATABASE {TEMPLATE} OWNER {OWNER}")
    planned = replace(layout.plan(directory, 1).instances[0], database=url(server, TEMPLATE, OWNER))
    instance.write_files(planned)
    configure(planned.server_config, database={"schema": SCHEMA})
    configure(planned.home / "etc/alembic.ini", alembic={"version_table_schema": SCHEMA})
    site = {"accounts": ACCOUNTS, "password": PASSWORD, "rses": [rse("DISK", disk_protocol("/rse/"), is_lent=True)]}
    command = [sys.executable, "-m", "nsync.testbed.programs.initdb", json.dumps(site)]
    subprocess.run(command, check=True, env=instance.server_environment(planned))
    rows = f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {SCHEMA} TO {ROLE}"
    psql(server, TEMPLATE, f"GRANT USAGE ON SCHEMA {SCHEMA} TO {ROLE}; {rows}")


def url(server: Server, database: str, role: str) -> str:
    return server.url(database).replace("//postgres@", f"//{role}@")


def client_program(server: Server, name: str, database: str, role: str) -> list[str]:
    """Returns the command of psql, pg_dump or pg_restore, without its further arguments."""
    return [f"{server.plan.binaries}/{name}", "-h", server.plan.directory, "-U", role, "-d", database]


def psql(server: Server, database: str, script: str) -> None:
    """Runs a script as a database administrator would, as the owner of the tables."""
    command = [*client_program(server, "psql", database, OWNER), "-Xq", "-v", "ON_ERROR_STOP=1"]
    done = subprocess.run(command, input=script, text=True, capture_output=True)
    assert done.returncode == 0, done.stderr


def configure(path: Path, to: Optional[Path] = None, **sections: Mapping[str, str]) -> None:
    """Sets options of an ini file, or of its copy `to`."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(path)
    config.read_dict(sections)
    with (to or path).open("w", encoding="utf-8") as file:
        config.write(file)


class ProductionSite(Instance):
    """Holds one site, with the scope `NAME.open`, the shared RSE DISK, and the accounts of a
    testbed.

    What an `Instance` does as its users (`publish_dataset`, `session` …), `query` and `edit` go
    straight to the database, as the owner of the tables. There is no `bridge`.
    """

    def __init__(self, name: str, server: Server, directory: Path, tls: Certificates) -> None:
        self.name, self.server, self.tls, self.scope = name, server, tls, f"{name}.open"
        self.running, self._apache = ExitStack(), ExitStack()
        self.node: Optional[fork_server.WarmProcess] = None
        self.database = self.running.enter_context(server.database(TEMPLATE)).split("/")[3].partition("?")[0]
        self.connect()
        self.planned = replace(layout.plan(directory, 1).instances[0], name=name, home=directory / name)
        self.home, self.pooler_port = self.planned.home, layout.free_ports(1)[0]
        self.rucio_url = f"https://{LOOPBACK}:{self.planned.server_port}"
        self.url = f"https://{LOOPBACK}:{self.planned.proxy_port}/opendata"
        self._write_files()
        self.edit("UPDATE rse_protocols SET prefix = :prefix", prefix=f"{self.home}/rse/DISK/")
        self.add_scope(self.scope)

    def _write_files(self) -> None:
        pooled = f"postgresql+psycopg://{ROLE}@{LOOPBACK}:{self.pooler_port}/{self.database}"
        instance.write_files(replace(self.planned, database=pooled))
        self.config = self.planned.server_config
        client = {"rucio_host": self.rucio_url, "auth_host": self.rucio_url, "ca_cert": str(self.tls.authority)}
        configure(self.config, database={"schema": SCHEMA}, client=client)
        self.config.write_text(re.sub(r"\[nsync\][^[]*", "", self.config.read_text()))  # 'nsync init' writes it
        for account in ("root", *ACCOUNTS):
            configure(self.planned.account_config(account), client=client)

    def connect(self) -> None:
        self.engine = rucio_postgres.engine_of(url(self.server, self.database, OWNER))
        self.sessions = sessionmaker(bind=self.engine)

    def close(self) -> None:
        self.stop_node()
        self._apache.close()
        self.engine.dispose()
        self.running.close()

    # ---- its programs

    def start_pooler(self) -> None:
        self.running.enter_context(servers.pgbouncer(self.home, self.pooler_port, self.server.plan.directory, ROLE))

    def start_nginx(self) -> None:
        ports = self.planned
        self.running.enter_context(servers.nginx(self.home, ports.proxy_port, self.tls, "/opendata", ports.node_port))

    def start_apache(self, slashes: str = "NoDecode") -> None:
        """Starts Rucio's server with a new memcached, in place of the one that runs."""
        self._apache.close()
        config = self.home / "etc/server.cfg"
        configure(self.config, config, cache={"url": self._apache.enter_context(memcached.serve())})
        environment = {**self.environment(), "RUCIO_CONFIG": str(config)}
        self._apache.enter_context(servers.apache(self.home, self.planned.server_port, self.tls, environment, slashes))

    def serve(self) -> None:
        """Starts the node, and waits until it listens."""
        self.node = self.start("node", "serve")
        wait_until(lambda: servers.listens(self.planned.node_port), self.logs)

    def stop_node(self) -> None:
        if self.node is not None:
            self.node.terminate()
            self.node.wait()

    def start(self, log: str, *arguments: str) -> fork_server.WarmProcess:
        with self.planned.log(log).open("ab") as output:
            return fork_server.WarmProcess([*NSYNC, *arguments], self.environment(), output, output)

    def shares(self, name: str) -> bool:
        """Tells whether the catalogue shows a DID of this name."""
        return bool(self.query("SELECT 1 FROM nsync_did WHERE name = :name", name=name))

    def problems(self) -> dict[str, str]:
        """Returns the texts of `nsync status`, by their codes."""
        return {one["code"]: one["text"] for one in self.json("status")["problems"]}

    def logs(self) -> str:
        """Returns the end of each log."""
        return "".join(f"\n---- {path}\n{path.read_text()[-3000:]}" for path in sorted((self.home / "log").iterdir()))

    # ---- its operator

    def environment(self) -> dict[str, str]:
        return {**instance.server_environment(self.planned), "SSL_CERT_FILE": str(self.tls.authority)}

    def says(self, *arguments: str, codes: Sequence[int] = (0,)) -> str:
        """Runs an operator's command, and returns all that it prints. It must end with one of
        `codes`, and without a traceback."""
        done = self._run([*NSYNC, *arguments], self.environment(), codes)
        return done.stdout + done.stderr

    def json(self, *arguments: str) -> Any:
        return json.loads(self._run([*NSYNC, *arguments, "--json"], self.environment(), (1, *ANY_STATE)).stdout)

    def as_owner(self, script: str) -> None:
        psql(self.server, self.database, f"SET search_path = {SCHEMA}, public; {script}")

    def install(self) -> None:
        """Lets the database administrator run the SQL that nsync prints."""
        printed = self._run([*NSYNC, "bridge", "install", "--dry-run"], self.environment(), (0,)).stdout
        psql(self.server, self.database, printed)

    def description(self) -> list[str]:
        """Returns the options of `nsync init` and `nsync join`."""
        listen = f"{LOOPBACK}:{self.planned.node_port}"
        where = ["--url", self.url, "--listen", listen, *([] if listen in self.url else ["--proxy"])]
        owned = ["--scope", f"{self.name}.", "--doi", f"10.5072/{self.name}"]
        return [*where, "--rucio", self.rucio_url, "--public", "--guests", *owned, "--yes"]

    def found(self) -> None:
        self.install()
        self.says("init", *self.description())
        self.serve()

    def join(self, member: ProductionSite) -> None:
        self.install()
        joining = self.start("join", "join", member.json("invite")["invitation"], *self.description())
        try:
            wait_for(lambda: "has asked to join" in self.planned.log("join").read_text(), self, member)
            member.says("approve", self.name, "--yes")
            wait_for(lambda: joining.poll() == 0, self, member)
        finally:
            joining.kill()
        self.serve()

    # ---- its users

    def user_environment(self, account: str) -> dict[str, str]:
        own = {"XDG_CONFIG_HOME": str(self.home / f"home-{account}"), "SSL_CERT_FILE": str(self.tls.authority)}
        given = instance.client_environment(self.planned, account)
        return {**{name: value for name, value in given.items() if not name.endswith("_CA_BUNDLE")}, **own}

    def user(self, account: str, program: str, *arguments: str, codes: Sequence[int] = (0,)) -> str:
        """Runs `rucio` or `nsync` as a user, and returns its output."""
        command = [stock.RUCIO] if program == "rucio" else NSYNC
        return self._run([*command, *arguments], self.user_environment(account), codes).stdout

    def get(self, path: str, **headers: str) -> requests.Response:
        """Asks Rucio's server, by default without a login."""
        with requests.Session() as http:
            http.trust_env = False
            return http.get(self.rucio_url + path, headers=headers, verify=os.fspath(self.tls.authority), timeout=60)

    def _run(
        self, command: Sequence[str], environment: Mapping[str, str], codes: Sequence[int]
    ) -> subprocess.CompletedProcess[str]:
        done = fork_server.run(command, environment)
        said = f"{self.name}: {command}: {done.returncode}\n{done.stdout}{done.stderr}"
        assert done.returncode in codes, said + self.logs()
        assert "Traceback" not in done.stderr, said + self.logs()
        return done


def wait_for(holds: Callable[[], Any], *sites: ProductionSite) -> None:
    """Waits until `holds()` is true. Otherwise fails with the logs of `sites`."""
    wait_until(holds, lambda: "".join(one.logs() for one in sites))
