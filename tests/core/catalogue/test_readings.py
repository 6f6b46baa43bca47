"""Tests the questions about one key that the bridge and the counts of copies ask too."""

from __future__ import annotations

from itertools import permutations

import pytest

from nsync.core.catalogue.readings import SlotReader, shown
from nsync.core.namespace.fields import Inventory
from nsync.core.namespace.ops import Retract
from tests.support.stores.memory_federation import Federation, field

pytestmark = pytest.mark.quick


KEY = field("d1", "project", "").key


def test_the_value_is_that_of_the_newest_statement_in_any_order_of_slots() -> None:
    shared = Federation()
    for writer in shared.writers:
        writer.say(field("d1", "project", writer.name))
    shared.sync()
    history = shared.atlas.state.history
    for count in (1, 2, 3):
        for slots in permutations(history.slots_by_key[KEY], count):
            assert SlotReader(history).value(KEY, slots) == max(slots, key=lambda slot: slot.stamp)
    assert SlotReader(history).value(KEY, []) is None


def test_an_own_statement_counts_until_another_has_seen_it() -> None:
    def own(name: str) -> object:
        history = shared.atlas.state.history
        slot = SlotReader(history).own_statement(name, history.slots_by_key[KEY])
        return slot and (slot.retract or slot.value)

    shared = Federation()
    shared.cms.say(field("d1", "project", "mc"))
    shared.belle2.say(field("d1", "project", "data"))
    shared.sync()
    assert [own(name) for name in ("atlas", "belle2", "cms")] == [None, "data", "mc"]
    shared.atlas.say(Retract(KEY))
    assert [own(name) for name in ("atlas", "belle2", "cms")] == [True, None, None]


def test_a_value_is_shown_short_and_safe_for_a_terminal() -> None:
    assert shown((3, b"\xab" * 16, b"\xcd" * 16, "")) == "3 files, digests abababab and cdcdcdcd"
    assert shown("x" * 120) == "x" * 120
    assert shown("x" * 121) == "x" * 117 + "..."
    assert shown("\x1b[2J") == "\\x1b[2J"
    assert shown((True, None, b"\xab", ("a\n", 1))) == "[yes, none, ab, [a\\n, 1]]"
    assert shown(Inventory(1, b"\xab" * 16, b"\xcd" * 16)) == "1 file, digests abababab and cdcdcdcd"
