"""Says what the smallest Rucio of the tests has: the account root, and an RSE called DISK."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from nsync.testbed.site import disk_protocol, rse


def initdb(files: Path) -> list[str]:
    """Returns the command that creates the database which RUCIO_CONFIG names. The files of DISK lie
    below the directory `files`."""
    site = {"rses": [rse("DISK", disk_protocol(f"{files}/"), is_lent=True)]}
    return [sys.executable, "-m", "nsync.testbed.programs.initdb", json.dumps(site)]
