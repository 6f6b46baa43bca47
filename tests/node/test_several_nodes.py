"""Tests that two nodes of one instance on one PostgreSQL database do everything once and write one
log, whichever of them does the work (R7.3)."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.store.logs import read
from nsync.store.transaction import Transaction
from tests.support.databases.instances import common_rows
from tests.support.fixed_keys import ROOTS
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation, Process, Site, nsync
from tests.support.programs.postgres import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

SOON_S = 25.0
"""The time in which a node passes something on, even on a busy machine. It is shorter than the 30 s
for which a writer waits for the database."""

ALARMING = ("\tERROR\t", "\tCRITICAL\t", "Traceback", "\tWARNING\t")
USUAL = "could not be reached"
"""A usual warning: a peer cannot be reached before it is started, or after it was stopped."""


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


@pytest.fixture
def atlas(bed: Federation, postgres_server: Server, rucio_on_postgres: str) -> Iterator[list[PostgresSite]]:
    """Provides the places of two nodes of atlas."""
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = places(bed, url, "atlas", ["atlas"])
        made[0].add_scope("atlas")
        yield made
        bed.close()
        for place in made:
            place.close()


def names(site: Site, scope: str) -> set[str]:
    """Returns the public datasets of `scope` that Rucio shows at `site`."""
    rows = site.query(
        "SELECT name FROM dids_opendata WHERE CAST(state AS VARCHAR(10)) IN ('P', 'PUBLIC') AND scope = :scope",
        scope=scope,
    )
    return {str(name) for (name,) in rows}


def publish(site: Site, name: str) -> None:
    site.publish_dataset(site.name, name, files=2)


def arrives(site: Site, scope: str, name: str, said: list[Process], seconds_max: float = SOON_S) -> float:
    began = time.monotonic()
    text = "\n".join(f"{process.log.name}:\n{process.said()}" for process in said)
    wait_until(lambda: name in names(site, scope), lambda: f"{scope}:{name} at {site.name}\n{text}", seconds_max)
    return time.monotonic() - began


def said_twice(site: Site) -> list[object]:
    """Returns the statements that the log of `site` repeats though nothing has changed. Fails if
    the log has more than one branch."""
    with site.engine.connect() as connection:
        lines = Transaction(connection, site.federation.charter).branches
        (branch,) = lines.of(site.author)
        ops = read.ops_of(connection, branch.id, 1, branch.last)
    last: dict[object, object] = {}
    again = []
    for op in ops:
        for said in decode_op(op):
            if isinstance(said, (Assert, Retract)):
                if last.get(said.key) == said:
                    again.append(said)
                last[said.key] = said
    return again


def alarming(processes: list[Process]) -> list[str]:
    lines = [
        line for process in processes for line in process.said().splitlines() if any(sign in line for sign in ALARMING)
    ]
    return [line for line in lines if USUAL not in line]


def heartbeats(site: Site) -> set[int]:
    return {int(pid) for (pid,) in site.query("SELECT pid FROM heartbeats WHERE readable = 'rucio-nsync'")}


@pytest.mark.long
def test_two_nodes_at_work_at_once_do_everything_once(bed: Federation, atlas: list[PostgresSite]) -> None:
    cms, belle2 = bed.site("cms", ["cms"]), bed.site("belle2", ["belle2"])
    for site in (*atlas, cms, belle2):
        site.options["gossip_interval"] = "0.5"
    cms.add_scope("cms")
    nodes = [site.start() for site in (*atlas, cms, belle2)]
    for node in nodes:
        node.wait_for_ping()
    wait_until(
        lambda: heartbeats(atlas[0]) == {nodes[0].pid, nodes[1].pid}, lambda: f"heartbeats: {heartbeats(atlas[0])}"
    )
    count = 12
    for i in range(count):
        publish(atlas[0], f"a{i}")
        publish(cms, f"c{i}")
        time.sleep(0.3)
    for i in range(count):
        arrives(cms, "atlas", f"a{i}", nodes, 60)
        arrives(atlas[0], "cms", f"c{i}", nodes, 60)
        arrives(belle2, "atlas", f"a{i}", nodes, 60)
    wait_until(lambda: common_rows(atlas[0], cms, belle2), lambda: "all instances have the same rows")
    shares = [[node.said().count(what) for node in nodes[:2]] for what in ("\tpublished ", "\tapplied cms ")]
    print("published and applied by each node of atlas:", *shares)
    for node in nodes:
        node.stop()
    assert all(sum(share) >= 1 for share in shares)
    assert all(map(sum, zip(*shares))), "both nodes must have done some of the work"
    for site in (atlas[0], cms):
        assert said_twice(site) == []
    assert heartbeats(atlas[0]) == set(), "a node that stops in order removes its heartbeat"
    assert alarming(nodes) == []


def publish_until(site: Site, ends: Callable[[], bool]) -> list[str]:
    """Publishes datasets until `ends()` is true. One of the two nodes has a failpoint, and chance
    decides which node publishes a dataset."""
    made: list[str] = []
    while not ends():
        assert len(made) < 100, "the node never came to its failpoint"
        made.append(f"d{len(made)}")
        publish(site, made[-1])
        time.sleep(0.3)
    return made


@pytest.mark.long
def test_the_other_takes_over_from_one_that_is_killed(bed: Federation, atlas: list[PostgresSite]) -> None:
    cms = bed.site("cms")
    cms.options["gossip_interval"] = "0.5"
    there, other, dies = cms.serve(), atlas[1].serve(), atlas[0].start(failpoint="publish-signed")
    made = publish_until(atlas[0], lambda: not dies.running())
    assert dies.ended() == -signal.SIGKILL
    print(f"{len(made)} datasets; the last came after {arrives(cms, 'atlas', made[-1], [dies, other, there]):.1f} s")
    assert names(cms, "atlas") == set(made)
    for node in (other, there):
        node.stop()
    assert said_twice(atlas[0]) == []
    assert alarming([other, there]) == []


@pytest.mark.long
def test_documents_that_one_node_learns_are_followed_by_the_other(bed: Federation, atlas: list[PostgresSite]) -> None:
    """A node must not write anything that it has read by the old documents."""
    one, other = (place.serve() for place in atlas)
    ROOTS["atlas"].save(atlas[0].home / "root.key")
    changed = nsync(atlas[0], "init", "--rucio", "http://127.0.0.1:1", "--yes")
    assert changed.returncode == 0, changed.stderr
    for node in (one, other):
        wait_until(lambda: node.said().count("listens on") == 2, node.said)  # noqa: B023
    one.stop()
    publish(atlas[0], "d1")
    wait_until(lambda: "published" in other.said().rpartition("listens on")[2], other.said)
    other.stop()
