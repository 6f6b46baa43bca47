"""Tests of `explain`: it says what became of each statement, which rule decided, and what would
change the result."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given

from nsync.core.catalogue.collections import CLOSED_RULE
from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.explain import STANDS_RULE, SUPERSEDED, Explanation, RuledStatement, entries_needed, explain
from nsync.core.catalogue.readings import NEWEST_RULE, SlotReader, shown
from nsync.core.charter.permissions import EFFECTIVE, VOID, WAITING, Ruling
from nsync.core.namespace.keys import Attachment, Attribute, Key, Replica, Scope, fact_of
from nsync.core.namespace.ops import Assert, Retract
from tests.property.histories import COLLECTION_HISTORIES, HISTORIES
from tests.support.fixed_keys import Writer
from tests.support.merge_rules import IDENTITY_RULE
from tests.support.stores.memory_federation import (
    SHARED,
    Federation,
    attach,
    close,
    detach,
    did,
    exists,
    field,
    is_in,
    publish,
)
from tests.support.stores.reference_writers import play

pytestmark = pytest.mark.quick


def explained(writer: Writer, *keys: Key) -> list[Explanation]:
    """Returns the explanations of `keys` as `writer` sees them. Without `keys`, explains everything
    that has a statement."""
    state = writer.state
    said: dict[Key, list[RuledStatement]] = {}
    for one, ruling in state.history.rulings:
        if ruling.validity != VOID:
            why = Ruling(WAITING, "for atlas") if ruling.validity == WAITING else Ruling(EFFECTIVE, "")
            said.setdefault(one.key, []).append(RuledStatement(one.slot, why))
    reader = SlotReader(state.history)
    wanted = keys or tuple(said)
    return [
        explain(
            reader,
            key,
            said.get(key, []),
            state.current.entries(entries_needed(key)),
            state.conflicts.get(fact_of(key), []),
        )
        for key in wanted
    ]


def standings(found: Explanation) -> list[tuple[str, int, str]]:
    return [(line.author, line.seq, line.standing) for line in found.lines]


def test_each_statement_is_told_with_what_became_of_it() -> None:
    shared = Federation()
    shared.begin("f1")
    key = Attribute(did("f1"), "project")
    shared.cms.say(field("f1", "project", "first"))
    shared.cms.say(field("f1", "project", "second"))
    shared.sync()
    shared.atlas.say(field("f1", "project", "mc"))
    shared.belle2.say(field("f1", "project", "data"))
    shared.sync()
    (found,) = explained(shared.atlas, key)
    assert found.shows == "data"
    assert found.rule == NEWEST_RULE
    assert standings(found) == [
        ("cms", 1, "replaced by cms"),
        ("cms", 2, "replaced by atlas and belle2"),
        ("atlas", 5, "valid, but not in effect"),
        ("belle2", 1, "current"),
    ]
    assert found.changes == (
        f"an instance sets {key} again, having seen both values",
        "the home atlas, or each author (atlas and belle2), sets another value, having seen this one",
    )


def test_who_silences_whom_and_what_waits_is_told() -> None:
    shared = Federation()
    shared.begin("d1", "f1")
    shared.cms.say(*attach("d1", "f1"))
    shared.sync()
    shared.belle2.say(detach("d1", "f1"))
    shared.atlas.fetch(shared.belle2)
    (found,) = explained(shared.atlas, is_in("d1", "f1"))
    assert found.shows == "it exists"
    assert standings(found) == [
        ("cms", 1, "current"),
        ("belle2", 1, "waits: for atlas"),
    ]
    assert found.rule is None, "only one statement counts"
    assert "atlas acknowledges what waits" in found.changes
    shared.atlas.say(detach("d1", "f1"))
    (found,) = explained(shared.atlas, is_in("d1", "f1"))
    assert found.shows == "not in the shared namespace"
    assert found.rule == STANDS_RULE
    assert standings(found) == [
        ("cms", 1, "removed by atlas"),
        ("belle2", 1, "current"),
        ("atlas", 6, "current; this also removes the change of cms"),
    ]


def test_what_nobody_may_say_is_void() -> None:
    shared = Federation()
    shared.begin("d1")
    slot = shared.atlas.state.slots([did("d1")])[did("d1")][0]
    reader = SlotReader(shared.atlas.state.history)
    found = explain(reader, did("d1"), [RuledStatement(slot, Ruling(VOID, "the grant was revoked"))], {}, [])
    assert [line.standing for line in found.lines] == ["without effect: the grant was revoked"]
    assert found.shows == "not in the shared namespace"
    assert found.changes == ("its owner, or an instance with a grant, publishes it again, after it has these changes",)


def test_what_another_rule_hides_is_told_with_its_conflict() -> None:
    shared = Federation()
    shared.begin("d1", "f1", "f2")
    shared.atlas.say(*attach("d1", "f1"), close("d1"), publish("d1"))
    shared.cms.say(*attach("d1", "f2"))
    shared.sync()
    (found,) = explained(shared.atlas, is_in("d1", "f2"))
    assert found.shows == "not in the shared namespace"
    assert [conflict.winner for conflict in found.conflicts] == [f"atlas: closed {did('d1')}"]
    assert (
        found.changes[0]
        == f"the home of {did('d1')} closes it again, which accepts the attachment, or its author detaches it"
    )
    assert found.text().splitlines() == [
        f"{is_in('d1', 'f2')}: not in the shared namespace",
        f"  2023-11-14 22:13:23  cms attached {did('f2')} to {did('d1')} (valid, but not in effect)",
        f"  conflict: {CLOSED_RULE}",
        f"    in effect: atlas: closed {did('d1')}",
        f"    overruled: cms: {is_in('d1', 'f2')}",
        f"    to do: the home of {did('d1')} closes it again, which accepts the attachment, or its author detaches it",
    ]


def test_what_waits_for_an_end_says_for_which() -> None:
    shared = Federation()
    shared.begin("d1")
    shared.cms.say(*attach("d1", "f1"))
    shared.sync()
    (found,) = explained(shared.atlas, is_in("d1", "f1"))
    assert found.shows == f"not in the shared namespace, because that lacks {did('f1')}"


def test_the_first_claim_of_an_identity_is_told() -> None:
    shared = Federation()
    shared.cms.say(exists("f1", size=1))
    shared.acknowledge()
    shared.cms.say(Retract(did("f1")))
    shared.acknowledge()
    shared.cms.say(exists("f1", size=2))
    shared.sync()
    (found,) = explained(shared.atlas, did("f1"))
    assert found.shows.startswith("file of 1 bytes")
    assert found.rule == IDENTITY_RULE
    assert standings(found) == [
        ("cms", 1, "replaced by cms; the size and checksums can never change"),
        ("cms", 2, "replaced by cms"),
        ("cms", 3, "valid, but not in effect"),
    ]


def test_a_guid_is_shown_as_rucio_writes_it() -> None:
    shared = Federation()
    shared.begin("f1")
    shared.atlas.say(field("f1", "guid", bytes(range(16))))
    (found,) = explained(shared.atlas, Attribute(did("f1"), "guid"))
    assert found.shows == found.lines[0].said == "000102030405060708090a0b0c0d0e0f"
    assert found.rule is None


@given(HISTORIES | COLLECTION_HISTORIES)
def test_an_explanation_agrees_with_the_catalogue(history: Any) -> None:
    for writer in play(history).values():
        for found in explained(writer):
            assert found.text()
            entry = writer.state.catalogue.get(fact_of(found.key))
            assert found.shows.startswith("not in the shared") == (entry is None)
            if isinstance(found.key, Attribute) and isinstance(entry, DidEntry):
                assert found.shows == shown_of(entry, found.key.field, found.shows)
            elif isinstance(found.key, (Attachment, Replica)) and entry is not None:
                assert any(line.standing == "current" for line in found.lines)


def shown_of(entry: DidEntry, field: str, found: str) -> str:
    """Returns what the catalogue shows of a field. A flag without a statement is False in the
    catalogue, and `explain` shows nothing for it."""
    value = {**entry._asdict(), **dict(entry.meta)}.get(field)
    return "not set" if value is None or (value is False and found == "not set") else shown(value)


@pytest.mark.parametrize("is_attachable", [True, False])
def test_the_mark_of_a_scope_is_explained(is_attachable: bool) -> None:
    shared, key = Federation(), Attribute(Scope(SHARED), "attachable")
    shared.begin()
    shared.atlas.say(Assert(key, is_attachable))
    (found,) = explained(shared.atlas, key)
    assert found.shows == ("yes" if is_attachable else "no")
    assert found.lines[0].standing == "current"


def test_a_state_that_the_home_has_removed_is_told_as_silenced() -> None:
    shared, suspension = Federation(), publish("d1", "SUSPENDED")
    shared.begin("d1")
    shared.cms.say(suspension)
    shared.sync()
    shared.atlas.say(Retract(suspension.key))
    (found,) = explained(shared.atlas, suspension.key)
    assert found.shows == "not set"
    assert found.rule == STANDS_RULE
    assert standings(found) == [
        ("cms", 1, "removed by atlas"),
        ("atlas", 5, "current; this also removes the change of cms"),
    ]
    assert [line.outcome for line in found.lines] == [SUPERSEDED, EFFECTIVE]
