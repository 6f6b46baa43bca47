"""Runs Rucio in a separate process, on the database of a test instance. It opens its own sessions
there, as a Rucio server or daemon does."""

from __future__ import annotations

import configparser
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.databases.instances import Instance

SECONDS_MAX = 120


def run(
    instance: Instance, directory: Path, command: Sequence[str], **sections: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    """Runs `command` with a new rucio.cfg for `instance` in `directory`. `sections` replace the
    same sections of the tests' configuration."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(os.environ["RUCIO_CONFIG"])
    url = instance.engine.url.render_as_string(hide_password=False)
    config["database"]["default"] = url.replace("%", "%%")  # Rucio interpolates values that contain %
    if instance.engine.dialect.name == "sqlite":
        config.remove_option("database", "schema")
    for name, options in sections.items():
        config[name] = options
    path = directory / f"{instance.name}.cfg"
    with path.open("w", encoding="utf-8") as file:
        config.write(file)
    environment = {**os.environ, "RUCIO_CONFIG": str(path)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX)


def ask(instance: Instance, directory: Path, program: str, **sections: Mapping[str, str]) -> Any:
    """Runs a Python program. Returns the last line that it prints, read as JSON."""
    done = run(instance, directory, [sys.executable, "-c", program], **sections)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def start_once(instance: Instance, daemon: str, directory: Path) -> None:
    """Runs `rucio-DAEMON --run-once` on the database of `instance`, and waits for its end."""
    done = run(instance, directory, [str(Path(sys.executable).with_name(f"rucio-{daemon}")), "--run-once"])
    said = done.stdout + done.stderr
    assert done.returncode == 0, f"{daemon} at {instance.name}: {said[-3000:]}"
    assert "Traceback" not in said, f"{daemon} at {instance.name}: {said[-3000:]}"
    assert "\tERROR\t" not in said, f"{daemon} at {instance.name}: {said[-3000:]}"
