"""Lets a user work at another instance of a testbed, with the stock commands."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from nsync.testbed.instance import client_environment
from nsync.testbed.layout import RucioInstance
from tests.support.testbeds import succeed

READ_WRITE = {"read": 1, "write": 1, "delete": 1}
DOMAINS = {"lan": READ_WRITE, "wan": {**READ_WRITE, "third_party_copy_read": 1, "third_party_copy_write": 0}}


def shell(environment: dict[str, str], line: str) -> subprocess.CompletedProcess[str]:
    """Runs a line of the shell as it can be typed."""
    return subprocess.run(["sh", "-c", line], env=environment, capture_output=True, text=True, timeout=120, check=False)


def log_in(home: RucioInstance, host: RucioInstance, directory: Path) -> dict[str, str]:
    """Returns the environment of alice's shell after `eval "$(nsync login HOST)"`."""
    before = {**client_environment(home, "alice"), "XDG_CONFIG_HOME": str(directory)}
    command = f'eval "$({sys.executable} -m nsync login {host.name})" && env'
    done = shell(before, command)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "warning" not in done.stderr, done.stdout + done.stderr
    return dict(line.split("=", 1) for line in done.stdout.splitlines() if "=" in line)


def add_guest_rse(at: RucioInstance, rse: str, account: str, protocols: list[dict[str, Any]]) -> None:
    """Adds an RSE where `account` has a quota."""
    program = """
import json, sys
from rucio.client import Client
client, (rse, account, protocols) = Client(), json.loads(sys.argv[1])
client.add_rse(rse)
for protocol in protocols:
    client.add_protocol(rse, protocol)
client.set_local_account_limit(account, rse, 10**6)
"""
    succeed(client_environment(at), sys.executable, "-c", program, json.dumps([rse, account, protocols]))
