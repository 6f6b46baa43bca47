"""Sets up a Rucio that has nothing of nsync in its database or server, with its stock client."""

from __future__ import annotations

import configparser
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Optional

from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support.programs import rucio_releases

VO = "ska"
ROOT = Path(__file__).parents[3]
_LOGGING = {
    "loggers": {"keys": "root"},
    "logger_root": {"handlers": ""},
    "handlers": {"keys": ""},
    "formatters": {"keys": ""},
}


class PlainRucio:
    """Holds the files of one Rucio, and the process that acts in it (`agent`)."""

    def __init__(self, home: Path, database: str, vo: Optional[str], release: Optional[str] = None) -> None:
        """With `vo`, it has several VOs, and its client works in that one."""
        home.mkdir()
        self.home, self.vo, (self.port,) = home, vo, free_ports(1)
        self.url = f"http://{LOOPBACK}:{self.port}"
        url, policy = database.replace("%", "%%"), "generic_multi_vo" if vo else "generic"
        alembic = {"script_location": "rucio.db.sqla:migrate_repo", "sqlalchemy.url": url}
        self.write("alembic.ini", alembic=alembic, **_LOGGING)
        login = {"auth_type": "userpass", "account": "root", "username": "operator", "password": "secret"}
        hosts = {"rucio_host": self.url, "auth_host": self.url, "auth_token_file_path": str(home / "token")}
        both = {
            "common": {"multi_vo": str(vo is not None), "loglevel": "INFO"},
            "policy": {"permission": policy, "schema": policy, "lfn2pfn_algorithm_default": "hash"},
            "client": {**hosts, **login, **({"vo": vo} if vo else {})},
        }
        self.write("client.cfg", **both)
        self.write(
            "rucio.cfg",
            **both,
            database={"default": url},
            alembic={"cfg": str(home / "alembic.ini")},
            bootstrap={"userpass_identity": "first", "userpass_pwd": "secret", "userpass_email": "root@example.org"},
            cache={"url": str(home / "no-cache")},
            core={"geoip_download_url": "", "geoip_ignore_error": "True", "geoip_licence_key": ""},
            api={"endpoints_add": "archives"},
            opendata={"rse_expression": "OpenData=True"},
        )
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
        self.environment = {**inherited, "RUCIO_CONFIG": str(home / "rucio.cfg"), "no_proxy": LOOPBACK}
        if release is not None:
            self.environment["PYTHONPATH"] = str(rucio_releases.installed(release))

    def write(self, name: str, **sections: Mapping[str, str]) -> None:
        """Adds options to one of its files."""
        config = configparser.ConfigParser(interpolation=None)
        config.read(self.home / name)
        config.read_dict(sections)
        with (self.home / name).open("w", encoding="utf-8") as file:
            config.write(file)

    def follows(self, sidecar: str, **more: str) -> None:
        """Adds the section that the manual asks for."""
        options = {"sidecar": sidecar.replace("%", "%%"), **({"vo": self.vo} if self.vo else {})}
        self.write("rucio.cfg", **{"nsync-follow": {**options, **more}})

    @contextmanager
    def running(self) -> Iterator[PlainRucio]:
        """Runs its agent. Its output is shown if the test fails."""
        with (self.home / "log").open("w") as log:
            command = [sys.executable, "-m", "tests.support.follower.agent"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            with subprocess.Popen(command, env=self.environment, cwd=ROOT, text=True, **pipes) as self._agent:
                try:
                    yield self
                except BaseException:
                    print(f"---- {self.home.name}\n{self.log()[-6000:]}")
                    raise

    def log(self) -> str:
        return (self.home / "log").read_text()

    def ask(self, *call: Any) -> Any:
        """Calls a function of the agent."""
        print(json.dumps(call), file=self._agent.stdin, flush=True)
        answer = self._agent.stdout.readline()
        assert answer, f"{call[0]} has failed"
        return json.loads(answer)

    def client(self, method: str, *arguments: Any, **keywords: Any) -> Any:
        """Calls a method of Rucio's client, as root."""
        return self.ask("call", method, arguments, keywords)
