"""Tests that Rucio still has the bugs which docs/developer/upstream.md reports.

A test here fails when Rucio has fixed its bug. The nightly job `newest-rucio` runs them with the
newest release candidate. Then name that release on the page. The workaround can go when nsync
supports no older one.
"""

from __future__ import annotations

import configparser
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.rucio_bridge.capture import triggers
from nsync.store import migrations
from tests.support.databases.rucio_postgres import engine_of
from tests.support.programs.postgres import Server

pytestmark = pytest.mark.postgres

WITHOUT_NSYNC = "import runpy, sys; sys.modules['nsync'] = None; runpy.run_path(sys.argv[1], run_name='__main__')"
"""Runs a script in a process in which each import of nsync fails."""


@pytest.fixture(scope="module")
def plain_rucio(
    postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """Provides the rucio.cfg of a Rucio without nsync's tables, triggers, plugin and endpoints."""
    with postgres_server.database(template=rucio_on_postgres) as url:
        engine = engine_of(url)
        with engine.begin() as connection:
            triggers.remove(connection)
        migrations.drop(engine)
        engine.dispose()

        config = configparser.ConfigParser(interpolation=None)
        config.read(os.environ["RUCIO_CONFIG"])
        config["database"]["default"] = url
        for section in ("nsync", "metadata", "api"):
            config.remove_section(section)
        path = tmp_path_factory.mktemp("plain") / "rucio.cfg"
        with path.open("w", encoding="utf-8") as file:
            config.write(file)
        yield path


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "with_the_bug", "when_fixed"),
    [
        pytest.param("lost_json_key.py", "old second", "first old second", id="json"),
        pytest.param("name_decoded_twice.py", "a-b 200, a+b 404", "a-b 200, a+b 200", id="name"),
    ],
)
def test_rucio_still_has_the_bug(plain_rucio: Path, script: str, with_the_bug: str, when_fixed: str) -> None:
    command = [sys.executable, "-c", WITHOUT_NSYNC, str(Path(__file__).with_name(script))]
    environment = {**os.environ, "RUCIO_CONFIG": str(plain_rucio)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    printed = done.stdout.strip()
    assert printed != when_fixed, f"Rucio has fixed what {script} shows: update docs/developer/upstream.md"
    assert printed == with_the_bug, done.stderr
