"""Runs instances whose operators know only the commands `nsync init`, `join`, `approve`, `key` and
`leave`. Nothing of nsync is configured before."""

from __future__ import annotations

import configparser
import json
import os
import shutil
from pathlib import Path

from sqlalchemy.orm import sessionmaker

from nsync.signing import SigningKey
from nsync.testbed.layout import free_ports
from tests.support import nodes
from tests.support.databases.instances import OWN_DISK, Instance, engine_of
from tests.support.databases.rucio_postgres import engine_of as postgres_engine_of
from tests.support.nodes import LOOPBACK, Process
from tests.support.pods import Pod
from tests.support.programs.postgres import SCHEMA

BASE = {
    "common": {"loglevel": "INFO"},
    "policy": {"permission": "generic", "schema": "generic", "support": "a@b.org", "support_rucio": "a@b.org"},
}


class NewMember(Instance):
    """Holds a Rucio, and runs the commands of its operator."""

    in_pod = False

    def __init__(
        self, directory: Path, name: str, template: Path | None = None, url: str = "", in_pod: bool = False
    ) -> None:
        """Uses the PostgreSQL database at `url`, or a copy of the SQLite database `template`. A
        node `in_pod` gets only copies of rucio.cfg and of its own keys, when it starts."""
        self.in_pod = in_pod
        self.name = name
        self.home = directory / name
        self.home.mkdir()
        self.path = self.home / "rucio.db"
        self.schema = SCHEMA if url else ""
        if template is not None:
            shutil.copyfile(template, self.path)
        self.database = url or f"sqlite+nsync:///{self.path}"
        self.open()
        with self.engine.begin() as connection:
            connection.execute(OWN_DISK, {"end": f"-{name}/"})
        self.port = free_ports(1)[0]
        self.url = f"https://{LOOPBACK}:{self.port}"
        self.processes: list[Process] = []
        config = configparser.ConfigParser(interpolation=None)
        config.read_dict({**BASE, "database": {"default": self.database}})
        if url:
            config["database"]["schema"] = SCHEMA
        config["nsync"] = {"gossip_interval": "2"}
        with self.config.open("w", encoding="utf-8") as file:
            config.write(file)

    @property
    def config(self) -> Path:
        """Returns its rucio.cfg."""
        return self.home / "rucio.cfg"

    @property
    def described(self) -> list[str]:
        """Returns the options that describe it to `nsync init` and `nsync join`."""
        return ["--url", self.url, "--listen", f"{LOOPBACK}:{self.port}", "--scope", f"{self.name}.", "--yes"]

    @property
    def public_key(self) -> str:
        """Returns the public key of its node."""
        return SigningKey.load(self.home / "nsync" / "nsync.key").public.hex()

    @property
    def pod(self) -> Pod:
        """Returns where its node runs, if that is `in_pod`."""
        return Pod(self.home / "pod", self.environment())

    def invitation(self) -> str:
        """Returns an invitation of this member."""
        return str(json.loads(self.says("invite", "--json"))["invitation"])

    def open(self) -> None:
        """Opens the database. `close` closes it."""
        self.engine = postgres_engine_of(self.database) if self.schema else engine_of(self.path)
        self.sessions = sessionmaker(bind=self.engine)

    def environment(self, failpoint: str = "") -> dict[str, str]:
        """Returns the environment of its commands."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
        own = {"RUCIO_HOME": str(self.home), "RUCIO_CONFIG": str(self.config), "NSYNC_FAILPOINT": failpoint}
        return {**inherited, **own, "COLUMNS": "200"}

    def says(self, *arguments: str, code: int = 0, failpoint: str = "") -> str:
        """Runs an nsync command, and returns what it prints."""
        done = nodes.run(["nsync", *arguments], self.environment(failpoint))
        assert done.returncode == code, f"{self.name}: {arguments}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def start(self, *arguments: str) -> Process:
        """Starts an nsync command that goes on, usually the node."""
        log = self.home / f"{len(self.processes)}.log"
        command = ["nsync", *(arguments or ("serve",))]
        environment = self.pod.configure().environment if self.in_pod and not arguments else self.environment()
        self.processes.append(Process(command, log, environment, self.url))
        return self.processes[-1]

    def stop(self) -> None:
        """Stops everything that runs."""
        for process in self.processes:
            if process.running():
                process.stop()

    def said(self) -> str:
        """Returns the logs of its processes."""
        return "\n".join(f"---- {one.log}\n{one.printed()}{one.said()}" for one in self.processes)

    def shows(self, scope: str) -> set[str]:
        """Returns the names of the datasets in `scope` that are public here."""
        sql = "SELECT name FROM dids_opendata WHERE scope = :scope AND CAST(state AS VARCHAR(10)) IN ('P', 'PUBLIC')"
        return {str(name) for (name,) in self.query(sql, scope=scope)}
