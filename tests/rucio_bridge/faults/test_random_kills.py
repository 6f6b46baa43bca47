"""Tests that a process can be killed at any moment while it receives, applies and publishes.

After each kill,

- the database is not damaged,
- every segment that was acknowledged is stored,
- every transaction of a user that was acknowledged is there as a whole,
- the logs are applied up to the end of a changeset,
- Rucio's rows are exactly what the catalogue shows, except PUBLIC states that wait (R7.21).

At the end a process works that is not killed. Then all instances have the same rows, and the log of
the killed instance says nothing twice.
"""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Attachment, Did, Replica
from nsync.core.namespace.ops import decode_op
from nsync.rucio_access.tables.rows import matches
from nsync.rucio_bridge.status import waiting_states
from tests.support.databases.instances import cycle, settle
from tests.support.databases.killed_processes import DatabaseCopier, KillableInstance, started
from tests.support.fixed_keys import AUTHOR
from tests.support.nodes import damage
from tests.support.plugins.repetitions import times
from tests.support.waiting import wait_until

SEED = 20_260_201
KILLS = {"sqlite": times(8, 150), "postgresql": times(4, 40)}
ACTS_MAX = 5
DELAY_S_MAX = 0.1
"""A process is killed at most this long after it has done up to ACTS_MAX acts. So it is killed at
any point of an act."""
CYCLES = 8
"""How often atlas publishes three changesets. When all of them have arrived, the users here go on
writing."""


def act_for_ever(instance: KillableInstance, frames: Sequence[bytes], journal: str, seed: int) -> None:
    """Does what a node and its users do, without end. Writes to the file `journal` what is
    acknowledged."""
    rng, out = random.Random(seed), os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    while True:
        act = rng.choice(("receive", "work", "write"))
        have = instance.segments(AUTHOR["atlas"])
        if act == "receive" and have < len(frames):
            some = frames[have : have + rng.randint(1, 3)]
            assert instance.bridge.peer_log.receive(some, "atlas").refusals == ()
            os.write(out, f"stored {have + len(some)}\n".encode())
        elif act == "write":
            # the number of DIDs grows, so no name is used twice
            ((number,),) = instance.query("SELECT count(*) FROM dids WHERE scope = 'belle2'")
            instance.publish_dataset("belle2", f"d{number}", files=2)
            os.write(out, f"written {number}\n".encode())
        else:
            instance.bridge.work(instance.now_ms)
            os.write(out, b"worked 0\n")


def acknowledged(journal: Path) -> tuple[int, set[str]]:
    """Returns how many segments and which datasets the process has acknowledged."""
    lines = [line.split() for line in journal.read_text().splitlines()]
    return max((int(n) for what, n in lines if what == "stored"), default=0), {
        f"d{n}" for what, n in lines if what == "written"
    }


def check(instance: KillableInstance, journal: Path, ends: set[int]) -> None:
    """Checks what a killed process has left. `ends` are the last ops of the changesets of atlas."""
    if instance.engine.dialect.name == "sqlite":
        assert damage(instance.path) == []
    stored, written = acknowledged(journal)
    assert instance.segments(AUTHOR["atlas"]) >= stored
    public = "SELECT name FROM dids_opendata WHERE scope = 'belle2' AND state = 'P'"
    assert {name for (name,) in instance.query(public)} >= written
    applied = "SELECT applied FROM nsync_branch WHERE author = :author AND applied > 0"
    assert {seq for (seq,) in instance.query(applied, author=AUTHOR["atlas"])} <= ends, (
        "a changeset is applied as a whole or not at all"
    )
    catalogue = {fact: entry for fact, entry in instance.catalogue().items() if scope_of(fact) == "atlas"}
    rows = instance.written(list(catalogue))
    with instance.engine.connect() as connection:
        rows.update(waiting_states.as_if_written(connection, rows, catalogue))
    assert [fact for fact in catalogue if not matches(catalogue[fact], rows.get(fact))] == [], (
        "Rucio's rows are what the catalogue shows"
    )
    names = {fact.name for fact in catalogue if isinstance(fact, Did)}
    assert {name for (name,) in instance.query("SELECT name FROM dids WHERE scope = 'atlas'")} == names
    assert instance.query(
        "SELECT count(*) FROM nsync_branch WHERE author = :me AND applied <> last", me=instance.bridge.me.author
    ) == [(0,)]


def scope_of(fact: object) -> str:
    """Returns the scope of `fact`, or "" if it has none."""
    if isinstance(fact, Replica):
        return fact.did.scope
    if isinstance(fact, Attachment):
        return fact.parent.scope
    return fact.scope if isinstance(fact, Did) else ""


@pytest.mark.long
def test_a_process_killed_at_random_moments(ground: DatabaseCopier, tmp_path: Path) -> None:
    atlas, belle2, cms = ground.instance("atlas"), ground.instance("belle2"), ground.instance("cms")
    ends: set[int] = set()
    for instance in (atlas, belle2, cms):
        instance.join([instance.name])
        instance.add_scope(instance.name)
    for number in range(CYCLES):
        for _ in cycle(atlas, "atlas", number):
            atlas.now_ms += 1
            ends |= {one.last for one in atlas.bridge.work(atlas.now_ms).applied}
    frames, journal, rng = atlas.frames(), tmp_path / "acknowledged", random.Random(SEED)
    journal.touch()
    kills = KILLS[belle2.engine.dialect.name]
    for number in range(kills):
        acts = journal.read_text().count("\n") + rng.randint(0, ACTS_MAX)
        with started(belle2, act_for_ever, frames, str(journal), rng.randrange(1 << 32)):
            wait_until(lambda: journal.read_text().count("\n") >= acts, lambda: f"{acts} acts")  # noqa: B023
            time.sleep(rng.uniform(0, DELAY_S_MAX))
        print(f"seed {SEED}, kill {number}: {acknowledged(journal)[0]} stored, {len(acknowledged(journal)[1])} written")
        check(belle2, journal, ends)
        belle2.engine.dispose()
    stored, written = acknowledged(journal)
    assert stored
    assert written
    assert belle2.rows()["contents"], "the process has received, written and applied something"

    settle([atlas, belle2, cms])
    check(belle2, journal, ends)
    assert atlas.rows() == belle2.rows() == cms.rows()
    assert {row[1] for row in cms.rows()["dids"]} >= written
    statements = Counter(
        repr(statement) for frame in belle2.log() for op in decode_frame(frame).ops for statement in decode_op(op)
    )
    assert [text for text, times in statements.items() if times > 1] == [], "the log says nothing twice"
