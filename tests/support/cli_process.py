"""Runs the `nsync` command as a process, with a chosen configuration or with none."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support import nodes


def run(
    *arguments: str, config: Path | None = None, home: Path | None = None, starts_warm: bool = True
) -> subprocess.CompletedProcess[str]:
    environment = {k: v for k, v in os.environ.items() if k not in ("RUCIO_HOME", "RUCIO_CONFIG")}
    environment["XDG_CONFIG_HOME"] = os.devnull  # whoever runs the tests may have a sidecar
    environment.update({"RUCIO_CONFIG": str(config)} if config else {})
    environment.update({"RUCIO_HOME": str(home)} if home else {})
    return nodes.run(["nsync", *arguments], environment, starts_warm)
