"""Measures memory in a process of its own, in which nothing else has run."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Optional

ROOT = Path(__file__).resolve().parent.parent


def in_own_process(module: str, *arguments: object, environment: Optional[Mapping[str, str]] = None) -> Any:
    """Returns what `python -m module arguments` prints as JSON. `environment` replaces the
    environment of this process."""
    command = [sys.executable, "-m", module, *map(str, arguments)]
    return json.loads(
        subprocess.run(command, check=True, cwd=ROOT, stdout=subprocess.PIPE, text=True, env=environment).stdout
    )


def resident_bytes_max(pid: Optional[int] = None) -> int:
    """Returns the most memory that the process `pid`, or this one, has ever had."""
    status = Path(f"/proc/{pid or 'self'}/status")
    for line in status.read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) << 10
    raise OSError(f"{status} has no VmHWM")
