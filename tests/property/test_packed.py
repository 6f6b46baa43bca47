"""Tests of packed files: a sheet says all that is shown of them. The store must still find whatever
else was or will be stated about them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import permutations, product
from typing import Any, Union

import pytest
from sqlalchemy import event

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import DATASET, FILE, Attachment, Attribute, Constituent, Did, Identity, Key, Rse, Scope
from nsync.core.namespace.ops import Assert, Retract, Statement, decode_ops, encode_op
from nsync.core.namespace.sheets import Location, SheetParent, encode_sheet, make_sheet
from nsync.store.logs import op_reader
from nsync.store.transaction import Transaction
from nsync.store.update import deriver
from tests.property.stories import UNOWNED, play
from tests.support.plugins.repetitions import times
from tests.support.stores.against_reference import check, check_rebuilt, deliver, expected
from tests.support.stores.both_ways import compare_both_ways
from tests.support.stores.database import disposed, memory_engine

pytestmark = pytest.mark.quick


D1, F1, F3 = (Did("atlas", name) for name in ("d1", "f1", "f3"))
RSE = Rse("atlas", "DISK")
IS_DATASET, CLOSED = Assert(D1, Identity(DATASET)), Assert(Attribute(D1, "closed"), True)
SAID = Assert(F1, Identity(FILE, 1, b"1234"))
ATTACHED = Assert(Attachment(D1, F1), True)

Step = tuple[Any, ...]


def sheet(*names: str, scope: str = "atlas", kinds: Sequence[int] = (fields.ATTACHMENT,), of: str = "d1") -> bytes:
    """Returns a sheet of files in the dataset `of` and at an RSE."""
    holders, places = [SheetParent(kind, scope, of) for kind in kinds], [Location("atlas", "DISK", None)]
    return encode_sheet(make_sheet(scope, holders, places, names, {"bytes": (1,), "adler32": (b"1234",)}))


SHEET = sheet("f1", "f2", "f3")


def says(who: str, *ops: Union[bytes, Sequence[Statement]], machine: int = 0) -> Step:
    return "publish", who, machine, [op if isinstance(op, bytes) else encode_op(op) for op in ops]


STORIES: dict[str, Sequence[Step]] = {
    "with their dataset and RSE": [says("atlas", [IS_DATASET], [Assert(RSE, True)], SHEET, [CLOSED])],
    "before their dataset and RSE": [says("atlas", SHEET), says("atlas", [IS_DATASET], [Assert(RSE, True)])],
    "one was attached before it came": [says("atlas", [IS_DATASET, ATTACHED]), says("atlas", SHEET)],
    "two sheets of one segment have the same file": [
        says("atlas", [IS_DATASET], sheet("f2", "f3"), sheet("f1", "f3"), sheet("f1", scope="cms"), sheet("f3"))
    ],
    "of many sheets, one is in a closed dataset, one in a container and one in nothing": [
        says("atlas", [IS_DATASET], *([Assert(Did("atlas", name), Identity(name[0]))] for name in ("D2", "D3", "C4"))),
        says("atlas", [Assert(Attribute(Did("atlas", "D2"), "closed"), True)]),
        says("atlas", *(sheet(f"{of}.f", f"{of}.g", of=of) for of in ("D3", "D2", "C4", "D5", "d1")), [CLOSED]),
    ],
    "of many sheets, one comes after the close of its dataset and one after a mark": [
        says("atlas", [Assert(Scope("atlas"), True)]),
        says(
            "atlas",
            *([Assert(Did("atlas", name), Identity(DATASET))] for name in ("d1", "d2")),
            *(sheet("f1"), [CLOSED], sheet("f2"), sheet("f3", of="d2")),
            [Assert(Attribute(Scope("atlas"), "attachable"), False)],
            *(sheet("f4", of="d2"), sheet("f5", kinds=())),
        ),
    ],
    "two clones put a file into something that is no archive": [
        says("atlas", [IS_DATASET]),
        ("clone", "atlas"),
        says("atlas", sheet("f1", kinds=(fields.CONSTITUENT,)), machine=0),
        says("atlas", [Assert(Constituent(D1, F1), True)], machine=1),
    ],
    "many datasets are closed together, one of them by a clone that has not seen its files": [
        says("atlas", *([Assert(Did("atlas", name), Identity(DATASET))] for name in ("d1", "d2", "d3"))),
        ("clone", "atlas"),
        says("atlas", sheet("f1"), sheet("f2", of="d2"), machine=0),
        says("atlas", sheet("f3", of="d3"), machine=1),
        says("atlas", *([Assert(Attribute(Did("atlas", name), "closed"), True)] for name in ("d1", "d2", "d3"))),
    ],
    "one was there before and taken away": [says("atlas", [SAID, ATTACHED]), says("atlas", [Retract(F1)], SHEET)],
    "another claims one with another size": [
        ("grant_all", True),
        says("cms", [Assert(F1, Identity(FILE, 2, b"5678"))]),
        ("sync", "atlas", 0),
        says("atlas", [IS_DATASET], SHEET),
    ],
    "one gets a field later": [
        says("atlas", [IS_DATASET], SHEET),
        says("atlas", [Assert(Attribute(F3, "datatype"), "AOD")]),
    ],
    "one gets a field in the same changeset": [
        says("atlas", [IS_DATASET], SHEET, [Assert(Attribute(F3, "datatype"), "AOD")])
    ],
    "one goes in the same changeset, and the dataset is closed": [
        says("atlas", [IS_DATASET, CLOSED]),
        says("atlas", SHEET, [Retract(F3)]),
    ],
    "one is what another file lies in": [says("atlas", [Assert(Constituent(F1, F3), True)]), says("atlas", SHEET)],
    "one holds a dataset by mistake": [says("atlas", [IS_DATASET, Assert(Attachment(F1, D1), True)], SHEET)],
    "a dataset and an archive of one name hold them": [
        says("atlas", [IS_DATASET], sheet("f1", "f2", kinds=(fields.ATTACHMENT, fields.CONSTITUENT)))
    ],
    "their dataset was closed before": [says("atlas", [IS_DATASET, CLOSED]), says("atlas", SHEET)],
    "their dataset goes and comes back": [
        says("atlas", [IS_DATASET], SHEET),
        says("atlas", [Retract(D1)]),
        says("atlas", [IS_DATASET]),
    ],
    "their RSE goes": [says("atlas", [IS_DATASET], [Assert(RSE, True)], SHEET), says("atlas", [Retract(RSE)])],
    "their scope was marked before": [
        says(
            "atlas", [IS_DATASET, Assert(Scope("atlas"), True), Assert(Attribute(Scope("atlas"), "attachable"), False)]
        ),
        says("atlas", SHEET),
    ],
    "one is detached, and attached again": [
        says("atlas", [IS_DATASET], SHEET),
        says("atlas", [Retract(Attachment(D1, F3))]),
        says("atlas", [Assert(Attachment(D1, F3), True)]),
    ],
    "a stranger publishes them where it will be at home": [
        says("atlas", sheet("f1", "f2", scope=UNOWNED)),
        ("sync", "cms", 0),
        ("delegate", "atlas"),
    ],
    "two clones publish some of the same": [
        says("atlas", [IS_DATASET]),
        ("clone", "atlas"),
        says("atlas", SHEET, machine=0),
        says("atlas", sheet("f2", "f3", "f4"), machine=1),
    ],
    "the key is closed before them": [
        says("atlas", [IS_DATASET]),
        ("clone", "atlas"),
        says("atlas", SHEET),
        ("rekey", "atlas", 1, False),
    ],
}


ALONE = {name: (steps,) for name, steps in STORIES.items()}
"""The arguments of each case, for the planted faults."""


@pytest.mark.system
@pytest.mark.parametrize("steps", STORIES.values(), ids=STORIES)
def test_new_files_of_a_sheet_are_shown_by_the_rules(steps: Sequence[Step]) -> None:
    """The SQL store ends with what the reference says, whether it derives the catalogue with each
    changeset or at the end. Files stay packed only if their RSE is there, so both are tried."""
    for seed in range(times(1, 10)):
        for way, story in product((check, check_rebuilt), (steps, [says("atlas", [Assert(RSE, True)]), *steps])):
            with disposed(memory_engine()) as engine:
                way(engine, story, random.Random(seed))


@pytest.mark.system
@pytest.mark.parametrize("steps", STORIES.values(), ids=STORIES)
def test_sheets_end_the_same_in_groups(steps: Sequence[Step]) -> None:
    story = play([says("atlas", [Assert(RSE, True)]), *steps])
    for seed in range(times(1, 10)):
        compare_both_ways(story.segments, story.charters[-1], random.Random(seed))


@pytest.mark.system
def test_the_batches_of_a_large_changeset_may_come_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mark concerns the attachments of new files, whose dataset may come in a later batch."""
    steps = STORIES["of many sheets, one comes after the close of its dataset and one after a mark"]
    story = play([says("atlas", [Assert(RSE, True)]), *steps])
    wanted = expected(story, random.Random(0))["catalogue"]
    for order in permutations(range(4)):

        def batches(keys, order=order):
            return [[sorted(keys, key=repr)[at]] for at in order] if len(keys) == len(order) else [keys]

        monkeypatch.setattr(deriver, "key_batches", batches)
        with disposed(memory_engine()) as engine:
            assert deliver(engine, story, random.Random(0))["catalogue"] == wanted, order


def test_files_are_packed_until_something_else_is_shown_of_them() -> None:
    later = says("atlas", [Assert(Attribute(F3, "datatype"), "AOD")])
    with disposed(memory_engine()) as engine:
        deliver(engine, play([*STORIES["with their dataset and RSE"], later]), random.Random(0))
        with engine.connect() as connection:
            packed = connection.exec_driver_sql("SELECT name FROM nsync_did WHERE branch IS NOT NULL ORDER BY name")
            assert list(packed.scalars()) == ["f1", "f2"]
            assert connection.exec_driver_sql("SELECT count(*) FROM nsync_entry").scalar() == 2 + 3


@pytest.mark.parametrize("kept", [op_reader.SHEETS_BYTES_MAX, 10_000], ids=["all are kept", "few are kept"])
def test_small_sheets_are_read_together_in_any_order(kept: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(op_reader, "BLOCK_OPS", 50)
    monkeypatch.setattr(op_reader, "SHEETS_BYTES_MAX", kept)
    sheets = [sheet(*(f"f{number}.{index}" for index in range(1 + number % 4))) for number in range(70)]
    story = play([says("atlas", [IS_DATASET], [Assert(RSE, True)], *sheets[:9], [CLOSED], *sheets[9:], [CLOSED])])
    with disposed(memory_engine()) as engine:
        deliver(engine, story, random.Random(0))
        with engine.connect() as connection:
            files = list(connection.exec_driver_sql("SELECT name, branch, seq FROM nsync_did WHERE branch IS NOT NULL"))
            random.Random(0).shuffle(files)
            reader, statements = op_reader.OpReader(connection), list[None]()
            event.listen(connection, "before_cursor_execute", lambda *_: statements.append(None))
            for name, branch, seq in files:
                stored = reader.sheet_with(LogPosition(branch, seq))
                assert stored.sheet.names[seq - stored.first] == name
    assert len(files) == 173
    assert len(statements) <= 3 * 4 or kept == 10_000


@pytest.mark.parametrize("newest", [1, 2, 50])
def test_the_log_of_a_did_tells_nothing_of_sheets(newest: int) -> None:
    provenance = pytest.importorskip("nsync.curation.provenance")  # this module alone needs Rucio
    later = says("atlas", [Assert(Attribute(F3, "datatype"), "AOD")])
    told = []
    for ops in ([SHEET], decode_ops(SHEET)):
        story = play([says("atlas", [IS_DATASET], [Assert(RSE, True)], *ops, [CLOSED]), later])
        with disposed(memory_engine()) as engine:
            deliver(engine, story, random.Random(0))
            with engine.connect() as connection:
                state = Transaction(connection, story.charters[-1]).catalogue
                histories = [provenance.did_history(state, did, newest) for did in (D1, F1, F3)]
                told.append([(provenance.statement_reports(state, one), one.cut) for one in histories])
    assert told[0] == told[1]
    assert all(reports for reports, _ in told[0])


def test_files_may_be_derived_before_the_closed_dataset_that_goes_with_them(monkeypatch: pytest.MonkeyPatch) -> None:
    def attachments_first(keys: Sequence[Key]) -> list[list[Key]]:
        return [[key for key in keys if isinstance(key, Attachment) is first] for first in (True, False)]

    monkeypatch.setattr(deriver, "key_batches", attachments_first)
    erased = says("atlas", [Retract(D1), Retract(CLOSED.key), Retract(ATTACHED.key)])
    with disposed(memory_engine()) as engine:
        check(engine, [*STORIES["with their dataset and RSE"], erased], random.Random(0))
