"""Runs the commands of an operator whose host has no Rucio, and an empty database."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from sqlalchemy import NullPool, create_engine

from nsync.testbed.layout import free_ports
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK

PASSWORD = "s3cr@t/%oracle mysql"
"""Holds what a URL must escape, and the words by which Rucio chooses a driver."""


def pasted(url: str) -> str:
    """Returns the URL of a test's database as a person has it. The server takes any password."""
    return url.replace("postgresql+psycopg://postgres@", "postgres://postgres:s3cr%40t%2F%25oracle%20mysql@")


class Sidecar(NewMember):
    """Holds a home directory without any variable of Rucio. Its tables are in no schema of their
    own, so read them with `query`."""

    def __init__(self, directory: Path, name: str, url: str) -> None:
        self.name, self.home, self.database, self.processes = name, directory / name, pasted(url), []
        self.home.mkdir()
        self.engine = create_engine(url, poolclass=NullPool)
        self.port, self.readers_port = free_ports(2)
        self.url, self.readers = (f"https://{LOOPBACK}:{self.port}", f"http://{LOOPBACK}:{self.readers_port}")

    @property
    def config(self) -> Path:
        return self.home / ".config/nsync/sidecar/rucio.cfg"

    @property
    def described(self) -> list[str]:
        return ["--sidecar", self.database, *super().described]

    @property
    def as_heir(self) -> list[str]:
        """Returns the options with which it joins as one more instance of an organisation."""
        address = ["--url", self.url, "--listen", f"{LOOPBACK}:{self.port}"]
        return ["--sidecar", self.database, *address, "--name", self.name, "--mirrors", "all"]

    def environment(self, failpoint: str = "") -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RUCIO_", "XDG_"))}
        return {**inherited, "HOME": str(self.home), "NSYNC_FAILPOINT": failpoint, "COLUMNS": "200"}

    def tables(self) -> list[str]:
        """Returns the names of all tables."""
        return [name for (name,) in self.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")]

    def imports(self, *records: dict[str, Any], publish: bool = True) -> None:
        """Imports records into its scope `open`."""
        (path := self.home / "records.json").write_text(json.dumps(records), encoding="utf-8")
        self.says("import", "records", str(path), "--scope", f"{self.name}.open", *["--publish"] * publish)
