"""Tests of runs: packed files stay packed while later ops say the same kind of thing about many of
them. The store must still show what the rules say, whatever else is stated."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Any, Optional

import pytest
from sqlalchemy import Engine

from nsync.core.namespace import fields, runs
from nsync.core.namespace.keys import DATASET, FILE, Attachment, Attribute, Did, Identity, Replica, Rse
from nsync.core.namespace.ops import ACKNOWLEDGE, VERBS, Assert, Retract, Statement, encode_op
from nsync.core.namespace.runs import RunTopic, common_topic, ops_of_run
from nsync.core.namespace.sheets import Location, SheetParent, encode_sheet, make_sheet
from nsync.store.catalogue import run_index
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.store.update import rebuild, run_check
from tests.property.stories import play
from tests.support.plugins.repetitions import times
from tests.support.stores.against_reference import check, deliver
from tests.support.stores.both_ways import compare_both_ways
from tests.support.stores.database import contents, disposed, memory_engine

pytestmark = pytest.mark.quick


Step = tuple[Any, ...]

NAMES = ("f1", "f2", "f3", "g1", "g2", "g3")
DISK, TAPE, MIRROR = Rse("atlas", "DISK"), Rse("atlas", "TAPE"), Rse("cms", "DISK")
D1, F1 = Did("atlas", "d1"), Did("atlas", "f1")
SYNC = [("sync", who, 0) for who in ("atlas", "cms")]


@pytest.fixture(autouse=True)
def small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "STATEMENTS_MIN", 2)
    monkeypatch.setattr(run_index, "BLOCK_FILES", 4)


def says(who: str, *ops: Any, machine: int = 0) -> Step:
    return "publish", who, machine, [op if isinstance(op, bytes) else encode_op(op) for op in ops]


def sheet(names: Sequence[str]) -> bytes:
    columns = {"bytes": (1,), "adler32": (b"1234",), "datatype": ("RAW",)}
    holders, places = [SheetParent(fields.ATTACHMENT, "atlas", "d1")], [Location("atlas", "DISK", None)]
    return encode_sheet(make_sheet("atlas", holders, places, names, columns))


def run(about: Any, value: Optional[str], names: Sequence[str] = NAMES) -> bytes:
    """Returns the op that gives files one path at an RSE, or one value of a column."""
    topic = RunTopic("atlas", rse=about) if isinstance(about, Rse) else RunTopic("atlas", column=about)
    ((_, op),) = ops_of_run(topic, dict.fromkeys(names, value))
    return op


START = [
    says("atlas", [Assert(D1, Identity(DATASET)), Assert(DISK, True), Assert(TAPE, True)]),
    says("atlas", sheet(NAMES[:3]), sheet(NAMES[3:])),
    says("cms", [Assert(MIRROR, True)]),
]
GRANTED = [("grant", "atlas", 0, "cms", "atlas", "", VERBS), *SYNC]
LET_GO = [*GRANTED, says("cms", run(MIRROR, "p")), says("cms", run(MIRROR, None))]

STORIES: dict[str, tuple[Sequence[Step], Sequence[str]]] = {
    "a second replica": ([says("atlas", run(TAPE, "p"))], NAMES),
    "the first one goes, and comes back": ([says("atlas", run(DISK, None)), says("atlas", run(DISK, "p"))], NAMES),
    "a column changes twice, and goes": ([says("atlas", run("datatype", one)) for one in ("A", "RAW", None)], NAMES),
    "a mirror": ([*GRANTED, says("cms", run(MIRROR, "p")), *SYNC, says("atlas", run("project", "x"))], NAMES),
    "with a new key": ([("rekey", "atlas", 0, False), says("atlas", run(DISK, None), run("datatype", "A"))], NAMES),
    "one gets a flag later": (
        [says("atlas", run(TAPE, "p"), run("datatype", "A")), says("atlas", [Assert(Attribute(F1, "hidden"), True)])],
        NAMES[1:],
    ),
    "one has had a state": (
        [
            says("atlas", [Assert(Attribute(Replica(F1, TAPE), fields.STATE), fields.BAD)]),
            says("atlas", run(TAPE, "p", NAMES[:3]), run(TAPE, "p", NAMES[3:])),
        ],
        NAMES,
    ),
    "one comes back singly": (
        [says("atlas", run(DISK, None)), says("atlas", [Assert(Replica(F1, DISK), "p")])],
        NAMES[1:],
    ),
    "the RSE goes": ([says("atlas", run(TAPE, "p", NAMES[:3])), says("atlas", [Retract(TAPE)])], NAMES[3:]),
    "the RSE comes later": (
        [says("atlas", run(Rse("atlas", "N"), "p")), says("atlas", [Assert(Rse("atlas", "N"), True)])],
        NAMES,
    ),
    "a stranger": ([*SYNC, says("cms", run(MIRROR, "p"), run("project", "x"))], NAMES),
    "a grant for some names": (
        [("grant", "atlas", 0, "cms", "atlas", "g", VERBS), *SYNC, says("cms", run(MIRROR, "p", NAMES[::-1]))],
        NAMES,
    ),
    "the mirror lets them go": (LET_GO, NAMES),
    "and the home has seen that": ([*LET_GO, *SYNC, says("atlas", ACKNOWLEDGE)], NAMES),
    "one is back before the home has seen that": (
        [*LET_GO, says("cms", [Assert(Replica(F1, MIRROR), "q")]), *SYNC, says("atlas", ACKNOWLEDGE)],
        (),
    ),
}


def packed_names(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        found = connection.exec_driver_sql("SELECT name FROM nsync_did WHERE branch IS NOT NULL ORDER BY name")
        return list(found.scalars())


def has_runs(engine: Engine) -> bool:
    with engine.connect() as connection:
        return bool(connection.exec_driver_sql("SELECT count(*) FROM nsync_about WHERE node & 3 = 3").scalar())


def check_also_rebuilt(engine: Engine, steps: Sequence[Step], rng: random.Random) -> None:
    """Compares with the reference, and checks that a rebuild changes nothing. It may unpack a file
    about which somebody has spoken before its dataset came."""
    charter, packed = check(engine, steps, rng).charters[-1], packed_names(engine)
    before = contents(engine, charter)
    with writing(engine) as connection:
        Transaction(connection, charter).rebuild_with_changes()
    assert contents(engine, charter) == before
    assert set(packed_names(engine)) <= set(packed)


@pytest.mark.parametrize(("steps", "packed"), STORIES.values(), ids=STORIES)
def test_runs_are_shown_by_the_rules_and_leave_files_packed(steps: Sequence[Step], packed: Sequence[str]) -> None:
    with disposed(memory_engine()) as engine:
        check_also_rebuilt(engine, [*START, *steps], random.Random(0))
        assert packed_names(engine) == list(packed)


@pytest.mark.system
@pytest.mark.parametrize(("steps", "packed"), STORIES.values(), ids=STORIES)
def test_runs_end_the_same_between_groups(steps: Sequence[Step], packed: Sequence[str]) -> None:
    story = play([*START, *steps])
    with disposed(memory_engine()) as engine:
        compare_both_ways(story.segments, story.charters[-1], random.Random(0), engine)
        assert packed_names(engine) == list(packed)


def test_a_run_takes_no_entry_and_no_row_for_each_file() -> None:
    counts = []
    for steps in ([], [says("atlas", run(TAPE, "p"), run(DISK, None), run("datatype", "A"))]):
        with disposed(memory_engine()) as engine:
            deliver(engine, play([*START, *steps]), random.Random(0))
            with engine.connect() as connection:
                tables = ("nsync_entry", "nsync_about")
                counts.append([connection.exec_driver_sql(f"SELECT count(*) FROM {one}").scalar() for one in tables])
    assert [after - before for before, after in zip(*counts)] == [0, 3 * 2 + 2]


def test_files_are_unpacked_when_their_block_has_too_many_ops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_check, "BLOCK_OPS_MAX", 2)
    for count, packed in ((2, NAMES), (3, ())):
        with disposed(memory_engine()) as engine:
            check(engine, [*START, *(says("atlas", run("version", str(n))) for n in range(count))], random.Random(0))
            assert packed_names(engine) == list(packed)


def test_only_ops_about_one_topic_are_runs() -> None:
    replica, column = Replica(F1, DISK), Attribute(F1, "datatype")
    other = Did("atlas", "f2")
    assert common_topic({replica: "p", Replica(other, DISK): None}) == RunTopic("atlas", rse=DISK)
    assert common_topic({column: "A", Attribute(other, "datatype"): None}) == RunTopic("atlas", column="datatype")
    for first, second in [
        (replica, Replica(other, TAPE)),
        (replica, Replica(Did("cms", "f2"), DISK)),
        (replica, other),
        (replica, Attachment(D1, other)),
        (column, Attribute(other, "project")),
        (column, Attribute(Rse("atlas", "f2"), "datatype")),
        (Attribute(F1, "hidden"), Attribute(other, "hidden")),
    ]:
        assert common_topic({first: "x", second: "x"}) is None


def random_steps(rng: random.Random) -> Iterator[Step]:
    """Yields runs of a home, its clones and a grantee, among all that can end their effect."""

    def op(who: str) -> Any:
        did, rse = Did("atlas", rng.choice(NAMES)), rng.choice((DISK, TAPE) if who == "atlas" else (MIRROR,))
        if rng.random() < 0.85:
            about, value = rng.choice((rse, rse, "datatype", "project")), rng.choice(("a", "b", None))
            return run(about, value and f"{value}{rng.randrange(9)}", rng.sample(NAMES, rng.choice((2, 2, 3))))
        key, value = rng.choice(
            [
                (did, Identity(FILE, rng.choice((1, 2)), b"1234")),
                (Replica(did, rse), "p"),
                (Attribute(Replica(did, rse), fields.STATE), fields.BAD),
                (Attribute(did, "datatype"), "RAW"),
                (Attachment(D1, did), True),
                (rse, True),
            ]
        )
        said: Statement = Assert(key, value) if rng.random() < 0.6 else Retract(key)
        return [said]

    yield from [*START, ("grant", "atlas", 0, "cms", "atlas", rng.choice(("", "", "f")), VERBS), *SYNC]
    for _ in range(rng.randint(3, 12)):
        who, machine = rng.choice(("atlas", "atlas", "cms")), rng.randrange(2)
        others = [
            *[("sync", who, machine), ("sync", "atlas", 0)] * 2,
            ("revoke", "atlas", machine, 0),
            ("clone", who),
            ("restore", who, machine, rng.random()),
            ("rekey", who, machine, rng.random() < 0.5),
        ]
        ops = [op(who) for _ in range(rng.randint(1, 3))]
        yield says(who, *ops, machine=machine) if rng.random() < 0.65 else rng.choice(others)


@pytest.mark.system
def test_random_runs_are_shown_by_the_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds, with_runs = range(times(20, 500)), 0
    for seed in seeds:
        rng = random.Random(seed)
        monkeypatch.setattr(rebuild, "PART_OPS", rng.choice((1, 4096)))
        monkeypatch.setattr(run_check, "PART_OPS", rng.choice((1, 256)))
        monkeypatch.setattr(run_index, "CACHED_BLOCKS_MAX", rng.choice((1, 4096)))
        with disposed(memory_engine()) as engine:
            try:
                check_also_rebuilt(engine, list(random_steps(rng)), rng)
            except AssertionError as error:
                raise AssertionError(f"seed {seed}") from error
            with_runs += has_runs(engine) and bool(packed_names(engine))
    assert with_runs > len(seeds) / 4
