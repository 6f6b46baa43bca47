"""Tests that a killed node leaves each changeset applied as a whole or not at all. Nothing that it
has acknowledged is lost, and it publishes nothing twice.

A *survivor* is a database whose node is killed again and again. Each test starts a node on what the
test before has left. So after every kill there is a restart, and in the end there is a restart
without a kill. An *undisturbed* instance in this process gets the same changes. The survivor must
equal it in every table, as it was after some whole number of changesets.
"""

from __future__ import annotations

import random
import re
import shutil
import signal
import sqlite3
import sys
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Optional

import pytest

import nsync
from nsync.core.log import segment
from nsync.core.log.segment import decode_frame
from nsync.core.namespace import holds
from nsync.core.namespace.fields import INVENTORY
from nsync.core.namespace.ops import decode_op
from nsync.errors import TransportError
from tests.support.databases.instances import cycle
from tests.support.nodes import Federation, Peer, Process, Site, applied, ask, damage, everything, stored
from tests.support.plugins.repetitions import sampled
from tests.support.simulator.host import PLACES
from tests.support.waiting import wait_until

RECEIVING = {
    # failpoint: at which pass the process is killed
    "receive-verified": 2,
    "receive-before-commit": 2,
    "receive-after-commit": 2,
    "intake-headers-written": 2,
    "intake-ops-written": 3,
    "log-segment-stored": 4,
    "work-locked": 1,
    "apply-state-moved": 2,
    "log-slots-joined": 3,
    "log-head-advanced": 1,
    "log-catalogue-shown": 2,
    "rows-detached": 3,
    "rows-dids": 1,
    "rows-contents": 2,
    "rows-replicas": 1,
    "rows-closed": 3,
    "rows-open-data": 1,
    "rows-removed": 3,
    "apply-rows-written": 2,
    "work-before-commit": 1,
    "work-after-commit": 1,
}
PUBLISHING = (
    "publish-drained",
    "publish-signed",
    "log-head-advanced",
    "publish-logged",
    "work-before-commit",
    "work-after-commit",
)
RETRYING = "retry-before-commit"
ELSEWHERE = (
    "brought-data-removed",
    "documents-after-commit",
    "documents-before-commit",
    "import-attached",
    "import-checked",
    "import-detached",
    "import-dids",
    "import-written",
    "key-replaced",
    "mirror-ending",
    "release-announced",
    "mirror-rules",
    "mirror-stored",
    "rebuild-derived",
    "retire-listed",
    "retire-retracted",
    "setup-files",
    "setup-keys",
    "setup-tables",
    "sidecar-configured",
    "sidecar-tables",
    "upload-part",
    "upload-registered",
    "upload-reserved",
    "upload-rows",
    "upload-stored",
    "verify-declared",
    "verify-found-right",
    "verify-page",
)
"""Failpoints that other tests try (tests/rucio_bridge/diagnosis, tests/web/test_uploads.py,
tests/rucio_bridge/operations/test_foreign_data.py, test_guests.py, test_commands.py,
tests/importing/writer, tests/system/sidecar, tests/system/preservation)."""

SINGLY = """
import runpy
from nsync.rucio_bridge.incoming import applier
from nsync.store import lag_watch

applier.Applier.apply_together = lambda *_: []
lag_watch._known_seqs = lambda *_: {}
runpy.run_module("nsync", run_name="__main__")
"""
SERVE_SINGLY = (sys.executable, "-c", SINGLY, "serve")
"""A node whose tables do not depend on how much had arrived at each step: it writes no net result,
and no state waits. tests/rucio_bridge/faults/test_crash_points.py kills one that does both."""

RANDOM_KILLS = 10
RANDOM_S_MAX = 0.6
"""The longest time from the first push to the kill. The node needs about so long for what is pushed
to it."""
SEED = 20_250_101

SEGMENT_OPS_MAX = 4
"""How many ops a segment of the undisturbed publisher has at most. With this limit instead of 4096,
a small changeset has several segments."""

Dump = dict[str, list[tuple[Any, ...]]]

STORED = ("nsync_branch", "nsync_segment", "nsync_op")
"""The tables that also hold what is stored and not yet applied."""
APPLIED = {
    "heads": (
        "SELECT author, first, applied, applied_hash, applied_stamp_ms, refused FROM nsync_branch WHERE applied_hash IS"
        " NOT NULL"
    ),
    "segments": (
        "SELECT s.first, s.last, s.hash, s.header, s.signature FROM nsync_segment s "
        "JOIN nsync_branch b ON b.id = s.branch WHERE s.last <= b.applied ORDER BY s.first"
    ),
    "ops": "SELECT o.* FROM nsync_op o JOIN nsync_branch b ON b.id = o.branch WHERE o.seq <= b.applied ORDER BY o.seq",
}
LAST_SEGMENT = "SELECT max(s.last) FROM nsync_segment s WHERE s.branch = b.id"
LAST_OP = "SELECT max(o.seq) FROM nsync_op o WHERE o.branch = b.id"


def state(path: Path) -> Dump:
    """Returns all tables, without what is stored and not yet applied."""
    return {**everything(path, without=STORED), **{name: ask(path, query) for name, query in APPLIED.items()}}


def test_every_failpoint_of_the_source_is_tried() -> None:
    source = Path(nsync.__file__).parent
    found = {
        name
        for path in source.rglob("*.py")
        for name in re.findall(r'^\s+failpoint\("([^"]+)"\)$', path.read_text(), re.MULTILINE)
    }
    assert found <= {*RECEIVING, *PUBLISHING, RETRYING, *ELSEWHERE, *PLACES}
    assert found >= {*RECEIVING, *PUBLISHING, RETRYING, *ELSEWHERE}


# ---- what users write


class Story:
    """Lets users write at one instance. Notes what a second instance, which is never killed, holds
    after each changeset."""

    def __init__(self, author: Site, reader: Site) -> None:
        self.author, self.reader = author, reader
        self.frames: list[bytes] = []
        self.states: dict[int, Dump] = {}
        """What `state` returned after each changeset, by the last seq that was applied."""
        self.last = 0
        self._cycles = 0
        author.add_scope(author.name)
        self._keep()

    def add_changesets(self, cycles: int) -> None:
        """Publishes three more changesets in each cycle: a public dataset; a container and an open
        dataset; changes and removals."""
        for _ in range(cycles):
            self._cycles += 1
            for _ in cycle(self.author, self.author.name, self._cycles):
                self._publish()

    def _publish(self) -> None:
        have = {self.author.author: self.author.bridge.peer_log.locator(self.author.author)}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(segment, "OPS_MAX", SEGMENT_OPS_MAX)
            assert self.author.work() == 1
            frames = [s.frame for s in self.author.bridge.peer_log.segments_after(have, 1 << 30)]
            assert self.reader.bridge.peer_log.receive(frames, self.author.name).refusals == ()
            assert self.reader.work() == 1
        self.frames += frames
        self.last = applied(self.reader.path, self.author.author)
        self._keep()

    def _keep(self) -> None:
        self.states[self.last] = state(self.reader.path)


def without_audit(template: Path, directory: Path) -> Path:
    """Returns a copy of the template in which no audit is due. An audit would run beside what is
    killed here. Other tests kill audits."""
    shutil.copyfile(template, path := directory / "template.db")
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("DELETE FROM nsync_audit")
    return path


@pytest.fixture(scope="module")
def members(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    directory = tmp_path_factory.mktemp("kill")
    made = Federation(without_audit(template_database, directory), directory)
    yield made
    made.close()


@pytest.fixture(scope="module")
def story(members: Federation) -> Story:
    return Story(members.site("atlas", ["atlas"], "undisturbed"), members.site("cms", [], "undisturbed"))


@pytest.fixture
def bed(members: Federation) -> Iterator[Federation]:
    """Provides `members`, and ends their processes after each test."""
    yield members
    members.end_processes()


# ---- a node that receives


class Receiver:
    """Holds the survivor that receives segments, and the peer that pushes them."""

    def __init__(self, bed: Federation, story: Story, directory: str) -> None:
        self.site = bed.site("cms", [], directory)
        self.story = story
        self.peer = Peer(bed, "atlas", "cms")
        self.pushed = 0
        """How many frames the node has acknowledged."""

    def applied(self) -> int:
        return applied(self.site.path, self.story.author.author)

    def push(self, at_once: int) -> None:
        """Pushes all frames that are left, `at_once` in each request. Raises TransportError if the
        node dies meanwhile."""
        while self.pushed < len(self.story.frames):
            frames = self.story.frames[self.pushed : self.pushed + at_once]
            assert self.peer.push(frames).refusals == ()
            self.pushed += len(frames)

    def push_until_killed(self, node: Process, at_once: int) -> None:
        with suppress(TransportError):
            self.push(at_once)
        assert node.ended() == -signal.SIGKILL, f"the node should have been killed. Its log:\n{node.said()}"

    def takes_up(self, node: Optional[Process] = None) -> None:
        """Waits until everything that was stored before the kill is applied, though nobody sends it
        again. If `node` is given, also returns when it is killed."""
        ((last,),) = ask(self.site.path, "SELECT coalesce(max(last), 0) FROM nsync_segment")
        due = max(seq for seq in self.story.states if seq <= last)
        wait_until(
            lambda: self.applied() >= due or (node is not None and not node.running()),
            lambda: f"applied {self.applied()} of {due}",
        )

    def check(self) -> None:
        """Checks that the database equals the undisturbed one in every table, as it was after some
        whole changeset. Everything that was acknowledged must be there."""
        path = self.site.path
        assert damage(path) == []
        assert self.peer.acknowledged <= stored(path)
        seq = self.applied()
        assert seq in self.story.states, (
            f"the log is applied until {seq}, within a changeset; changesets end at {sorted(self.story.states)}"
        )
        assert state(path) == self.story.states[seq]
        assert ask(path, f"SELECT id FROM nsync_branch b WHERE last <> ({LAST_SEGMENT}) OR last <> ({LAST_OP})") == []

    def check_end(self) -> None:
        """Waits until everything is applied. Then the database must equal the undisturbed one."""
        wait_until(lambda: self.applied() == self.story.last, lambda: f"applied {self.applied()} of {self.story.last}")
        self.check()
        assert everything(self.site.path) == everything(self.story.reader.path)


class Survivors:
    """Keeps the survivor of each role for the next test. If a check has failed, its survivor is not
    used again."""

    def __init__(self) -> None:
        self._held: dict[str, Any] = {}
        self.made = 0

    def take(self, role: str) -> Any:
        return self._held.pop(role, None)

    def give(self, role: str, survivor: Any) -> None:
        self._held[role] = survivor


@pytest.fixture(scope="module")
def survivors() -> Survivors:
    return Survivors()


def receiver(survivors: Survivors, bed: Federation, story: Story) -> Receiver:
    """Returns the survivor of the test before, or a new one."""
    found = survivors.take("receiver")
    if found is None:
        survivors.made += 1
        found = Receiver(bed, story, f"receiver{survivors.made}")
    return found


@pytest.mark.parametrize("name", sampled(list(RECEIVING)[::4], RECEIVING))
def test_a_receiver_killed_at(name: str, bed: Federation, story: Story, survivors: Survivors) -> None:
    survivor = receiver(survivors, bed, story)
    node = survivor.site.start(failpoint=f"{name}:{RECEIVING[name]}", program=SERVE_SINGLY)
    story.add_changesets(cycles=1)
    node.wait_for_ping(or_end=True)
    survivor.takes_up(node)
    survivor.push_until_killed(node, at_once=2)  # so some pushes begin or end within a changeset
    survivor.check()
    survivors.give("receiver", survivor)


@pytest.mark.long
def test_a_receiver_killed_at_random_moments(bed: Federation, story: Story, survivors: Survivors) -> None:
    rng = random.Random(SEED)
    survivor = receiver(survivors, bed, story)
    for number in range(RANDOM_KILLS):
        node = survivor.site.start(program=SERVE_SINGLY)
        story.add_changesets(cycles=2)
        node.wait_for_ping()
        delay_s = rng.uniform(0, RANDOM_S_MAX)
        timer = threading.Timer(delay_s, node.kill)
        timer.start()
        survivor.push_until_killed(node, at_once=1)
        timer.join()
        done = (
            f"{survivor.pushed} acknowledged, {len(stored(survivor.site.path))} stored, applied {survivor.applied()} of"
            f" {story.last}"
        )
        print(f"seed {SEED}, kill {number} after {delay_s:.3f} s: {done}")
        survivor.check()
    survivors.give("receiver", survivor)


def test_a_receiver_that_was_killed_catches_up(bed: Federation, story: Story, survivors: Survivors) -> None:
    survivor = receiver(survivors, bed, story)
    if not story.frames:
        story.add_changesets(cycles=1)
    node = survivor.site.start(program=SERVE_SINGLY)
    node.wait_for_ping()
    survivor.takes_up()
    survivor.push(at_once=100)
    survivor.check_end()
    node.stop()
    survivor.check_end()


@pytest.mark.long
@pytest.mark.parametrize(
    "fault",
    [
        "DELETE FROM contents WHERE rowid = (SELECT max(rowid) FROM contents)",
        "DELETE FROM replicas WHERE rowid = (SELECT max(rowid) FROM replicas)",
        "DELETE FROM dids_opendata",
        "UPDATE dids SET is_open = 1 WHERE did_type = 'D'",
        "UPDATE nsync_branch SET applied = applied - 1",
        "DELETE FROM nsync_segment WHERE first = 1",
        "DELETE FROM nsync_op WHERE seq = (SELECT max(seq) FROM nsync_op)",
        "DELETE FROM nsync_about WHERE seq = 1",
        "DELETE FROM nsync_entry WHERE kind = 6",
    ],
)
def test_the_check_sees(fault: str, bed: Federation, story: Story) -> None:
    """Each planted fault is what a node could leave that is not atomic, or that forgets
    something."""
    story.add_changesets(cycles=1)
    survivor = Receiver(bed, story, f"fault{zlib.crc32(fault.encode())}")
    with closing(sqlite3.connect(story.reader.path)) as source, closing(sqlite3.connect(survivor.site.path)) as target:
        source.backup(target)
    survivor.peer.acknowledged = stored(story.reader.path)
    survivor.check_end()
    with closing(sqlite3.connect(survivor.site.path)) as connection, connection:
        assert connection.execute(fault).rowcount > 0
    with pytest.raises(AssertionError):
        survivor.check()


def test_a_receiver_killed_as_what_was_parked_fits_at_last(bed: Federation, story: Story) -> None:
    """A private scope of the same name was in the way, and the operator has removed it. So the
    parked rows fit now. The node is killed while it writes them."""
    if not story.frames:
        story.add_changesets(cycles=1)
    cms = bed.site("cms", [], "parked")
    cms.add_scope("atlas")
    commits = [decode_frame(frame).header.commit for frame in story.frames]
    first = story.frames[: commits.index(True) + 1]
    assert cms.bridge.peer_log.receive(first, "atlas").refusals == ()
    assert cms.work() == 1
    assert cms.parked()
    assert not any(cms.rows()[table] for table in ("dids", "contents", "replicas"))
    cms.close()
    with closing(sqlite3.connect(cms.path)) as connection, connection:
        connection.execute("DELETE FROM scopes")
    before = everything(cms.path)

    node = cms.start(failpoint=RETRYING)
    assert node.ended() == -signal.SIGKILL, f"the node should have been killed. Its log:\n{node.said()}"
    assert damage(cms.path) == []
    assert everything(cms.path) == before

    node = cms.serve()
    seq = applied(cms.path, story.author.author)
    wait_until(lambda: not ask(cms.path, "SELECT key FROM nsync_parked"), node.said)
    node.stop()
    found, expected = state(cms.path), story.states[seq]
    assert set(found["nsync_feed"]) > set(expected["nsync_feed"]), "unparking is a change too"
    assert {**found, "nsync_feed": expected["nsync_feed"]} == expected


# ---- a node that publishes


class Publisher:
    """Holds the survivor that publishes, and an undisturbed instance with the same users."""

    def __init__(self, bed: Federation, directory: str) -> None:
        self.site, self.undisturbed = (
            bed.site("belle2", ["belle2"], directory),
            bed.site("belle2", ["belle2"], f"{directory}-undisturbed"),
        )
        self.datasets = 0
        for site in (self.site, self.undisturbed):
            site.add_scope("belle2")

    def users_write(self) -> None:
        """Lets users do several transactions, which the node then publishes as one changeset."""
        self.datasets += 1
        for site in (self.site, self.undisturbed):
            site.publish_dataset("belle2", f"d{self.datasets}", doi=f"10.5072/BELLE2.{self.datasets}")
        assert self.undisturbed.work() == 1

    def waiting(self) -> list[tuple[Any, ...]]:
        return ask(self.site.path, "SELECT * FROM nsync_outbox")

    def check(self, before: set[tuple[bytes, int, bytes]], waiting: Sequence[tuple[Any, ...]]) -> None:
        """Checks that everything that waited is published as one whole, or waits as before."""
        assert damage(self.site.path) == []
        now = stored(self.site.path)
        assert before <= now
        if now == before:
            assert self.waiting() == waiting
        else:
            assert self.waiting() == []
            assert statements(self.site) == statements(self.undisturbed)
        assert ask(self.site.path, "SELECT count(*) FROM nsync_branch WHERE applied <> last") == [(0,)]
        assert ask(self.site.path, "SELECT coalesce(max(last), 0) FROM nsync_segment") == [
            (applied(self.site.path, self.site.author),)
        ]


def statements(site: Site) -> list[str]:
    """Returns all statements in the log of `site`, each as often as it is there.
    Inventories and holds are left out, since only a running node states them."""
    ops = ask(
        site.path, "SELECT o.raw FROM nsync_op o JOIN nsync_branch b ON b.id = o.branch WHERE b.author = ?", site.author
    )
    stated = (said for (op,) in ops for said in decode_op(op))
    return sorted(repr(said) for said in stated if said.key[1] != INVENTORY and not holds.digest_in(said.key))


def publisher(survivors: Survivors, bed: Federation) -> Publisher:
    """Returns the survivor of the test before, or a new one."""
    found = survivors.take("publisher")
    if found is None:
        survivors.made += 1
        found = Publisher(bed, f"publisher{survivors.made}")
    return found


@pytest.mark.parametrize("name", sampled(PUBLISHING[::2], PUBLISHING))
def test_a_publisher_killed_at(name: str, bed: Federation, survivors: Survivors) -> None:
    survivor = publisher(survivors, bed)
    survivor.users_write()
    before, waiting = stored(survivor.site.path), survivor.waiting()
    assert waiting
    node = survivor.site.start("--run-once", failpoint=name)
    assert node.ended() == -signal.SIGKILL, f"the node should have been killed. Its log:\n{node.said()}"
    survivor.check(before, waiting)
    assert (stored(survivor.site.path) > before) == (name == "work-after-commit"), (
        "the changeset is stored only if the node was killed after COMMIT"
    )
    survivors.give("publisher", survivor)


def test_a_publisher_that_was_killed_says_everything_once(bed: Federation, survivors: Survivors) -> None:
    survivor = publisher(survivors, bed)
    survivor.users_write()
    node = survivor.site.start("--run-once")
    assert node.ended() == 5, f"the exit code must say only that its peers are down. The log:\n{node.said()}"
    assert survivor.waiting() == []
    assert statements(survivor.site) == statements(survivor.undisturbed)
    cms = bed.site("cms", [], f"peer-of-{survivor.site.path.parent.name}")
    assert cms.fetch(survivor.site) == (), "the log has no gap"
    cms.now_ms = time.time_ns() // 1_000_000  # the node has used the real time
    assert cms.work() >= 1
    assert {h.author: h.seq for h in cms.bridge.peer_log.heads()} == {
        survivor.site.author: applied(cms.path, survivor.site.author)
    }
    assert cms.rows() == survivor.site.rows() == survivor.undisturbed.rows()
