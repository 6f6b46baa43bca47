"""Tests that Rucio's server runs, for its own users alone, if nsync cannot be loaded."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from nsync.web import server
from nsync.web.guests import tokens
from tests.support.databases import rucio_process
from tests.support.web.guest_server import ask, guest_token
from tests.support.web.requested_server import SHARED, World, world

__all__ = ["world"]

SERVER = """
import json, runpy, sys, types
from rucio.core import permission
from rucio.web.rest.flaskapi.v1 import dids, opendata

def hooks():
    return [*permission.permission_modules.values(), dids.parse_scope_name]

def refuse(*arguments, **options):
    raise RuntimeError("planted")

before = hooks()
{fault}
sys.modules["rucio.web.rest.flaskapi.v1.nsync"] = types.SimpleNamespace(**runpy.run_path({endpoint!r}))
from rucio.web.rest.flaskapi.v1.main import application

client = application.test_client()
login = {{"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}}
own = client.get("/auth/userpass", headers=login).headers["X-Rucio-Auth-Token"]

def status(token, path):
    return client.get(path, headers={{"X-Rucio-Auth-Token": token}}).status_code

print(json.dumps({{
    "own": status(own, {did!r}),
    "guests": [status(token, {did!r}) for token in {tokens!r}],
    "nsync": status(own, "/nsync/instances"),
    "is_hooked": hooks() != before or bool(application.after_request_funcs.get(None)),
    "public": client.get("/opendata/public/dids").status_code,
}}))
"""

LONG = pytest.mark.long
FAULTS = [
    pytest.param("del opendata.parse_scope_name", "parse_scope_name", 503, id="Rucio lacks a name"),
    pytest.param("sys.modules['nsync.web'] = None", "nsync.web", 404, id="nsync is half installed"),
    pytest.param(
        "from nsync.web.guests import login; login.exchange.__name__ = 'log_in'",
        "overwriting an existing endpoint",
        503,
        id="Flask refuses a rule",
        marks=LONG,
    ),
    pytest.param("sys.modules['nacl'] = None", "nacl", 503, id="a package is missing", marks=LONG),
    pytest.param(
        "from nsync.web.guests import permission as ours; ours.guard = refuse",
        "planted",
        503,
        id="the permissions cannot be wrapped",
        marks=LONG,
    ),
]


def served(world: World, directory: Path, fault: str) -> tuple[dict[str, object], str]:
    """Starts another server on the database, and shows it tokens that the first has accepted."""
    did, token = f"/dids/{SHARED}/open", guest_token("cms", "atlas")
    forms = [token, tokens.opaque(token)]
    assert [ask(world.client, form, "GET", did).status_code for form in forms] == [200, 200]
    endpoint = str(Path(server.__file__).parent / "endpoint" / "nsync.py")
    program = SERVER.format(fault=fault, endpoint=endpoint, did=did, tokens=forms)
    done = rucio_process.run(world.atlas, directory, [sys.executable, "-c", program])
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1]), done.stdout + done.stderr


@pytest.mark.long
def test_without_a_fault_guests_are_served(world: World, tmp_path: Path) -> None:
    assert served(world, tmp_path, "")[0] == {
        "own": 200,
        "guests": [200, 200],
        "nsync": 200,
        "is_hooked": True,
        "public": 200,
    }


@pytest.mark.parametrize(("fault", "cause", "status"), FAULTS)
def test_rucio_runs_alone_and_says_why(world: World, tmp_path: Path, fault: str, cause: str, status: int) -> None:
    answers, log = served(world, tmp_path, fault)
    assert answers == {"own": 200, "guests": [401, 401], "nsync": status, "is_hooked": False, "public": 503}
    assert "runs as Rucio alone" in log
    assert cause in log


def test_the_sqlite_dialect_needs_no_other_code_of_nsync(world: World, tmp_path: Path) -> None:
    program = """
import json, sys, sqlalchemy
sqlalchemy.create_engine("sqlite+nsync://").connect().close()
print(json.dumps(sorted(name for name in sys.modules if name.startswith(("nsync", "rucio")))))
"""
    packages = ["nsync", "nsync.rucio_bridge", "nsync.rucio_bridge.host"]
    assert rucio_process.ask(world.atlas, tmp_path, program) == [*packages, f"{packages[-1]}.sqlite_dialect"]
