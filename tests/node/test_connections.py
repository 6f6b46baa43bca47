"""Tests that a busy node keeps its connections to PostgreSQL."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.network.postgres_nodes import places
from tests.support.nodes import Federation, run

pytestmark = pytest.mark.postgres

THREADS, ROUNDS = 10, 5
"""So many threads of a node can be in the database at once, when pushes wait for the write lock."""

PROGRAM = f"""
from nsync import daemon
from nsync.node.node import Node
from nsync.wiring import EXTENSIONS

engine, sessions = Node(daemon.settings(), EXTENSIONS).bridge.engine, set()
for _ in range({ROUNDS}):
    for connection in [engine.connect() for _ in range({THREADS})]:
        sessions.add(connection.exec_driver_sql("SELECT pg_backend_pid()").scalar())
        connection.close()
print(len(sessions))
"""


@pytest.mark.long
def test_a_node_opens_a_connection_only_once_unless_its_pool_is_configured(
    template_database, tmp_path, postgres_server, rucio_on_postgres
):
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        closing(Federation(template_database, tmp_path)) as bed,
    ):
        sites = places(bed, url, "atlas", ["atlas"])
        environment = sites[0].environment()
        for site in sites:
            site.close()

        def count_sessions():
            done = run([sys.executable, "-c", PROGRAM], environment, starts_warm=False)
            assert done.returncode == 0, done.stderr
            return int(done.stdout.split()[-1])

        assert count_sessions() == THREADS
        config = Path(environment["RUCIO_CONFIG"])
        config.write_text(config.read_text().replace("[database]", "[database]\npool_size = 5"))
        assert count_sessions() == 5 + ROUNDS * (THREADS - 5)
