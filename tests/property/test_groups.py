"""Tests that a backlog which is applied in groups gives what applying singly gives: the same
statements, catalogue and conflicts, and for each changeset the same facts in the feed (R7.3)."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine, event

from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity, Replica, Rse
from nsync.core.namespace.ops import Assert, Retract, Statement, encode_op
from nsync.core.namespace.sheets import Location, SheetParent, encode_sheet, make_sheet
from nsync.store.catalogue import withdrawals
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.property.contests import long_contest
from tests.property.stories import FORK_STORIES, GRANT_STORIES, STORIES, play
from tests.support.fixed_keys import CHARTER, GRANTS, NAMES, Writer
from tests.support.plugins.repetitions import seeds, times
from tests.support.stores.both_ways import compare_both_ways, facts_in_feed
from tests.support.stores.database import apply_all, apply_in_groups, disposed, empty, memory_engine, receive
from tests.support.stores.reference_writers import everything

pytestmark = pytest.mark.quick


SHARED = "atlas.shared"


@given(STORIES | GRANT_STORIES | FORK_STORIES, st.randoms(use_true_random=False))
def test_any_story_ends_the_same_in_groups(steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    story = play(steps)
    compare_both_ways(story.segments, story.charters[-1], rng)


@pytest.mark.parametrize("seed", seeds(3, 200))
def test_a_contest_of_small_changesets_ends_the_same_in_groups(seed: int) -> None:
    compare_both_ways(long_contest(seed), CHARTER, random.Random(seed))


@pytest.mark.system
@pytest.mark.postgres
@settings(max_examples=times(1, 30))
@given(st.integers(0, 1000))
def test_a_contest_ends_the_same_in_groups_on_postgresql(postgres_engine: Engine, seed: int) -> None:
    empty(postgres_engine)
    compare_both_ways(long_contest(seed), CHARTER, random.Random(seed), postgres_engine)


# ---- the feed

FILE, DATASET = Did("atlas", "f"), Did("atlas", "d")
IS_FILE, IS_DATASET = Assert(FILE, Identity("F", 1)), Assert(DATASET, Identity("D"))
LINK, OTHER = Attachment(DATASET, FILE), Did("atlas", "other")


def value(did: Did, field: str, stated: Any) -> Assert:
    return Assert(Attribute(did, field), stated)


FEEDS: dict[str, list[tuple[list[Statement], set[Any]]]] = {
    "a value is stated again": [
        ([IS_FILE, value(FILE, "project", "a")], {FILE}),
        ([value(FILE, "project", "a")], set()),
        ([value(FILE, "datatype", "b")], {FILE}),
    ],
    "a value changes back": [
        ([IS_FILE], {FILE}),
        ([value(FILE, "project", "a")], {FILE}),
        ([Retract(Attribute(FILE, "project"))], {FILE}),
    ],
    "a link comes before its ends": [
        ([Assert(LINK, True)], set()),
        ([IS_FILE], {FILE}),
        ([IS_DATASET], {DATASET, LINK}),
    ],
    "a close accepts a late file": [
        ([IS_DATASET, value(DATASET, fields.CLOSED, True)], {DATASET}),
        ([IS_FILE, Assert(LINK, True)], {FILE}),
        ([value(DATASET, fields.CLOSED, True)], {LINK}),
    ],
    "a record id passes to its second claimant": [
        ([IS_DATASET, value(DATASET, fields.RECORD, 1)], {DATASET}),
        ([IS_FILE, value(FILE, fields.RECORD, 1)], {FILE}),
        ([Retract(DATASET)], {DATASET, FILE}),
    ],
    "a withdrawal is named once": [
        ([withdrawals.statement(DATASET, "", True)], {DATASET}),
        ([IS_FILE], {FILE}),
    ],
}

ALONE = {name: (changesets,) for name, changesets in FEEDS.items()}
"""The arguments of each case, for the planted faults."""


@pytest.mark.parametrize("changesets", FEEDS.values(), ids=FEEDS)
def test_the_feed_gives_what_each_changeset_of_a_group_has_changed(changesets: Sequence[Any]) -> None:
    writer = Writer("atlas")
    writer.say(Assert(OTHER, Identity("D")))
    for statements, _ in changesets:
        writer.say(*statements)
    with disposed(memory_engine()) as engine:
        receive(engine, [segment.frame for segment in writer.log])
        apply_in_groups(engine)
        assert [facts for _, facts in facts_in_feed(engine, CHARTER)] == [{OTHER}, *(facts for _, facts in changesets)]


# ---- costs


def new_file(writer: Writer, scope: str, number: int) -> list[Statement]:
    file = Did(scope, f"{writer.name}{number}")
    return [
        Assert(file, Identity("F", 1)),
        Assert(Attachment(Did(scope, "open"), file), True),
        Assert(Replica(file, Rse(writer.name, "DISK")), "p"),
    ]


def files_and_inventories(writers: dict[str, Writer], number: int) -> None:
    writer = writers[NAMES[number % len(NAMES)]]
    inventory = (number, bytes(16), bytes(16), "")
    writer.say(*new_file(writer, writer.name, number), value(Did(writer.name, "open"), fields.INVENTORY, inventory))


def records_in_sheets(writers: dict[str, Writer], number: int) -> None:
    record, names = Did("atlas", f"record{number}"), [f"{number}.{index}" for index in range(3)]
    parents, places = [SheetParent(fields.ATTACHMENT, *record.names)], [Location("atlas", "DISK", None)]
    sheet = encode_sheet(make_sheet("atlas", parents, places, names, {"bytes": (1,), "adler32": (b"1234",)}))
    states = {fields.CLOSED: True, fields.OPENDATA: fields.PUBLIC, fields.RECORD: number + 1}
    closing = encode_op(value(record, field, stated) for field, stated in states.items())
    writers["atlas"].publish([encode_op([Assert(record, Identity("D"))]), sheet, closing])


def a_mirror(writers: dict[str, Writer], number: int) -> None:
    if number % 2 == 0:
        writers["atlas"].say(*new_file(writers["atlas"], SHARED, number))
    else:
        rse = Rse("cms", "DISK")
        replica = Replica(Did(SHARED, f"atlas{number - 1}"), rse)
        writers["cms"].say(Assert(replica, "p"), Assert(Attribute(rse, f"a note {number}"), holds.HELD))


def a_grantee(writers: dict[str, Writer], number: int) -> None:
    writer = writers[("atlas", "cms")[number % 2]]
    writer.say(*new_file(writer, SHARED, number))


def one_value(writers: dict[str, Writer], number: int) -> None:
    writers["atlas"].say(value(Did("atlas", "open"), "run_number", number % 2))


def statements_for(change: Callable[[dict[str, Writer], int], None], count: int) -> list[str]:
    """Returns the SQL statements that a backlog takes."""
    writers = {name: Writer(name) for name in NAMES}
    writers["atlas"].publish([*GRANTS, encode_op([Assert(Did(SHARED, "open"), Identity("D"))])])
    for name, writer in writers.items():
        writer.say(Assert(Rse(name, "DISK"), True), Assert(Did(name, "open"), Identity("D")))
    sent: list[str] = []
    with disposed(memory_engine()) as engine:
        receive(engine, [segment.frame for segment in everything(writers)])
        apply_all(engine)
        for number in range(count):
            for writer in writers.values():
                for other in writers.values():
                    writer.fetch(other)
            change(writers, number)
        receive(engine, [segment.frame for segment in everything(writers)])
        event.listen(engine, "before_cursor_execute", lambda *arguments: sent.append(arguments[2]))
        applied = apply_in_groups(engine)
    assert [(bool(one.changed), one.void) for one in applied] == [(True, 0)] * count
    return sent


@pytest.mark.parametrize("change", [files_and_inventories, records_in_sheets, a_mirror, a_grantee, one_value])
def test_a_group_reads_and_writes_the_tables_together(change: Callable[[dict[str, Writer], int], None]) -> None:
    short, long = statements_for(change, 18), statements_for(change, 36)

    def growth(*tables: str) -> int:
        few, many = (sum(any(f"nsync_{table}" in sql for table in tables) for sql in sent) for sent in (short, long))
        return many - few

    assert growth("about", "entry", "did", "decider") < 18
    assert growth("step") == growth("grant") == 0
    assert growth("segment", "op") <= 6


def work_for_one_more(engine: Engine, older: int) -> int:
    """Returns the work of the database for a close, after this many inventories and attachments:
    the blocks that PostgreSQL reads of the index, or the steps of SQLite."""
    writer = Writer("atlas")
    writer.say(IS_DATASET, IS_FILE)
    inventory = value(DATASET, fields.INVENTORY, (1, bytes(16), bytes(16), ""))
    writer.publish([encode_op([inventory, Assert(LINK, True)])] * older)
    empty(engine)
    receive(engine, [segment.frame for segment in writer.log])
    apply_all(engine)
    writer.say(value(DATASET, fields.CLOSED, True))
    receive(engine, [writer.log[-1].frame])
    with writing(engine) as connection:
        steps = [0]
        if engine.dialect.name == "sqlite":
            connection.connection.driver_connection.set_progress_handler(lambda: steps.append(0), 1)
            assert Transaction(connection, CHARTER).apply_next(1 << 44)
            connection.connection.driver_connection.set_progress_handler(None, 0)
            return len(steps)
        read = "SELECT pg_stat_get_xact_blocks_fetched('nsync_about_pkey'::regclass)"
        before = connection.exec_driver_sql(read).scalar_one()
        assert Transaction(connection, CHARTER).apply_next(1 << 44)
        return int(connection.exec_driver_sql(read).scalar_one() - before)


@pytest.mark.long
def test_a_changeset_costs_no_more_for_older_statements_about_its_record(store_url: str) -> None:
    with disposed(open_store(store_url)) as engine:
        create_tables(engine)
        few, many = (work_for_one_more(engine, older) for older in (400, 4000))
    assert 0 < many < 1.2 * few
