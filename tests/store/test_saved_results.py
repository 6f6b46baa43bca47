"""Tests that of many comparisons or counts that are saved together, only the outdated ones stay
due."""

from __future__ import annotations

import pytest

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import Holding, PublicDataset, RseHolding
from nsync.store import comparisons
from nsync.store.comparisons import COMPLETE, HIDDEN, INCOMPLETE, IS_DUE, Verdict
from nsync.store.due import COMPARISONS, COUNTS, add_to_counts
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from tests.support.fixed_keys import CHARTER

DIDS = WHOLE, PARTIAL, CHANGED, GONE, BACK = [Did("atlas", f"d{number}") for number in range(5)]


@pytest.fixture
def connection(store_url):
    engine = open_store(store_url)
    create_tables(engine)
    with writing(engine) as made:
        yield made
    engine.dispose()


def test_comparisons(connection):
    whole, partial = (
        Verdict(COMPLETE, files=2**40),
        Verdict(INCOMPLETE, HIDDEN, "'ü' is hidden", "unhide it", 1, "ü", "cms"),
    )
    comparisons.add(connection, DIDS)
    taken = COMPARISONS.take(connection, 9)
    COMPARISONS.mark(connection, [CHANGED, BACK])
    found = {WHOLE: whole.as_row(), PARTIAL: partial.as_row(), CHANGED: whole.as_row(), GONE: None, BACK: None}

    saved = COMPARISONS.save(connection, {row: found[row.did] for row in taken}, 7)

    assert saved == {WHOLE, PARTIAL, GONE}
    assert comparisons.verdicts(connection, DIDS) == {WHOLE: whole, PARTIAL: partial, CHANGED: IS_DUE, BACK: IS_DUE}
    comparisons.add(connection, [GONE])
    assert [row.did for row in COMPARISONS.take(connection, 1)] == [GONE], "the outdated ones wait behind the rest"


def test_counts(connection):
    held = (Holding("atlas", 3, 2**50, True, "DISK", None, (RseHolding("atlas", "DISK", False, 3, 2**50),)),)
    add_to_counts(connection, CHARTER, dict.fromkeys([WHOLE, CHANGED], fields.DATASET))
    due = COUNTS.take(connection, 9)
    COUNTS.mark(connection, [CHANGED])
    counts = {row: PublicDataset(row.did, fields.DATASET, "atlas", False, 3, 2**50, 1, held, (), 7) for row in due}

    copies.save(connection, counts, 7)

    assert [row.did for row in COUNTS.take(connection, 9)] == [CHANGED]
    assert set(copies.of(connection, DIDS).values()) == {
        one._replace(is_due=one.did == CHANGED) for one in counts.values()
    }


def test_a_count_is_removed_only_if_it_is_unchanged(connection):
    add_to_counts(connection, CHARTER, dict.fromkeys([GONE, BACK], fields.DATASET))
    taken = COUNTS.take(connection, 9)
    COUNTS.mark(connection, [BACK])

    copies.save(connection, dict.fromkeys(taken), 7)

    assert [(row.did, row.saved_ms) for row in COUNTS.take(connection, 9)] == [(BACK, 7)]
    assert set(copies.of(connection, DIDS)) == {BACK}
