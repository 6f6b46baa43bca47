"""Tests that Rucio's server starts only with all guards of nsync (R9.6)."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from nsync.web import server
from tests.support.databases import rucio_process
from tests.support.databases.instances import Instance

SERVER = """
import inspect, json, runpy, sys, types
from rucio.core import opendata as core_opendata
from rucio.db.sqla import models
from rucio.gateway import replica
from rucio.web.rest.flaskapi.v1 import opendata

{fault}
sys.modules["rucio.web.rest.flaskapi.v1.nsync"] = types.SimpleNamespace(**runpy.run_path({endpoint!r}))
from rucio.web.rest.flaskapi.v1.main import application

is_guarded = hasattr(replica.list_replicas, "_nsync_wrapper")
print(json.dumps([is_guarded, application.test_client().get("/opendata/public/dids").status_code]))
"""

LONG = pytest.mark.long
FAULTS = [
    pytest.param("del opendata.parse_scope_name", "parse_scope_name", id="Rucio lacks a name", marks=LONG),
    pytest.param("del core_opendata._generate_download_urls", "_generate_download_urls", id="a private name"),
    pytest.param(
        "replica.list_replicas.__signature__ = inspect.signature(lambda dids, with_parents=False: None)",
        "resolve_parents",
        id="an argument is renamed",
    ),
    pytest.param(
        "from nsync.web.guests import login; login.exchange.__name__ = 'log_in'",
        "overwriting an existing endpoint",
        id="Flask refuses a rule",
        marks=LONG,
    ),
    pytest.param("sys.modules['nacl'] = None", "nacl", id="a package is missing", marks=LONG),
]


def start(atlas: Instance, directory: Path, fault: str, **sections: dict[str, str]) -> CompletedProcess[str]:
    program = SERVER.format(fault=fault, endpoint=str(Path(server.__file__).parent / "endpoint" / "nsync.py"))
    return rucio_process.run(atlas, directory, [sys.executable, "-c", program], **sections)


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Instance]:
    with closing(Instance(template_database, tmp_path, "atlas")) as made:
        yield made


@pytest.mark.parametrize(("fault", "cause"), FAULTS)
def test_a_server_without_the_guards_does_not_start(atlas: Instance, tmp_path: Path, fault: str, cause: str) -> None:
    done = start(atlas, tmp_path, fault)
    assert (done.returncode, done.stdout) == (1, "")
    *_, message = done.stderr.partition("ConfigurationError")
    assert [text for text in (cause, "that fit together", "out of [api]", "OIDC tokens") if text not in message] == []


def test_a_database_that_is_down_does_not_keep_the_guards_out(atlas: Instance, tmp_path: Path) -> None:
    down = {"default": f"postgresql+psycopg:///rucio?host={tmp_path}/no-socket"}
    done = start(atlas, tmp_path, "", database=down)
    assert json.loads(done.stdout.splitlines()[-1]) == [True, 503], done.stderr


def test_a_table_that_rucio_has_removed_is_not_missed(atlas: Instance, tmp_path: Path) -> None:
    """Only the models say which tables refer to a DID."""
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE dids_followed")
    removed = """
models.BASE.metadata.remove(vars(models).pop("DidFollowed").__table__)
from nsync.rucio_access.host import engine, schema_version
assert schema_version.unknown_schema(engine.any_engine().connect()) is None
"""
    done = start(atlas, tmp_path, removed)
    assert json.loads(done.stdout.splitlines()[-1]) == [True, 200], done.stderr


def test_the_sqlite_dialect_needs_no_other_code_of_nsync(atlas: Instance, tmp_path: Path) -> None:
    program = """
import json, sys, sqlalchemy
sqlalchemy.create_engine("sqlite+nsync://").connect().close()
print(json.dumps(sorted(name for name in sys.modules if name.startswith(("nsync", "rucio")))))
"""
    packages = ["nsync", "nsync.rucio_bridge", "nsync.rucio_bridge.host"]
    assert rucio_process.ask(atlas, tmp_path, program) == [*packages, f"{packages[-1]}.sqlite_dialect"]
