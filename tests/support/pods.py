"""Runs nsync as a pod does: with the database of an instance, and with none of the files of its
operator but copies of those that it is given."""

from __future__ import annotations

import configparser
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support import nodes
from tests.support.plugins import left_out

KEY_FILES = {"key": "nsync.key", "tls_cert": "tls.pem", "tls_key": "tls.key"}
"""The options of [nsync] that name a file of the node, with its name in the Secret."""


class Pod:
    """Holds a rucio.cfg and a Secret in a folder of their own."""

    def __init__(self, home: Path, operators_environment: Mapping[str, str]) -> None:
        self.home, self.config, self.secret = home, home / "rucio.cfg", home / "secret"
        self.secret.mkdir(parents=True, exist_ok=True)
        self._operators_config = Path(operators_environment["RUCIO_CONFIG"])
        self.environment = {**operators_environment, "RUCIO_HOME": str(home), "RUCIO_CONFIG": str(self.config)}

    def configure(self, **options: str) -> Pod:
        """Copies the operator's rucio.cfg with these options of [nsync], and the files that it
        names."""
        config = configparser.ConfigParser(interpolation=None)
        config.read(self._operators_config)
        config["nsync"].update(options)
        for option, name in KEY_FILES.items():
            if path := config["nsync"].get(option):
                config["nsync"][option] = str(self.mount(Path(path), name))
        with self.config.open("w", encoding="utf-8") as file:
            config.write(file)
        return self

    def mount(self, source: Path, name: str) -> Path:
        """Puts a copy of a file into the Secret in one step, as the kubelet does."""
        target, fresh = self.secret / name, self.home / "fresh"
        if not target.exists() or target.read_bytes() != source.read_bytes():
            shutil.copyfile(source, fresh)
            fresh.chmod(0o400)
            fresh.replace(target)
        return target

    def says(self, *arguments: str | Path, code: int = 0) -> str:
        """Runs an nsync command, and returns what it prints."""
        return _printed(nodes.run(["nsync", *map(str, arguments)], self.environment), code)

    def says_read_only(self, *arguments: str | Path, code: int = 0) -> str:
        """Does the same, while not even root can write a file of this pod. It starts slowly."""
        command = nodes.installed(["nsync", *map(str, arguments)])
        if os.geteuid() == 0:
            command = [left_out.program("setpriv", "util-linux"), "--bounding-set=-dac_override", *command]
        modes = {path: path.stat().st_mode for path in (self.config, self.secret, self.home)}
        try:
            for path, mode in modes.items():
                path.chmod(mode & 0o555)
            return _printed(subprocess.run(command, env=self.environment, capture_output=True, text=True), code)
        finally:
            for path, mode in modes.items():
                path.chmod(mode)


def _printed(done: subprocess.CompletedProcess[str], code: int) -> str:
    assert done.returncode == code, f"{done.args}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr
