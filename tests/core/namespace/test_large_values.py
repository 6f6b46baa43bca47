"""Tests that a large value takes effect whole or not at all, and like a small one (R3.8)."""

from __future__ import annotations

import pytest

from nsync.core.catalogue import large_fields
from nsync.core.catalogue.readings import NEWEST_RULE, SlotReader
from nsync.core.charter.verbs import verbs_for
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute
from nsync.core.namespace.ops import Assert, Retract, encode_op
from tests.support.stores.memory_federation import Federation, did, exists, field

pytestmark = pytest.mark.quick


DOCUMENT = Attribute(did("d1"), fields.OPENDATA_META)
SMALL = '{"title":"small"}'


def document(letter, size=150_000):
    return f'{{"text":"{letter * size}"}}'


def say(writer, text):
    writer.publish([encode_op([one]) for one in large_values.statements(did("d1"), DOCUMENT.field, text)])


@pytest.fixture
def shared():
    made = Federation()
    made.begin("d1")
    made.atlas.say(Assert(DOCUMENT, SMALL))
    made.sync()
    return made


def shown(shared):
    shared.sync()
    return shared.entry("d1").opendata_meta


@pytest.mark.parametrize("first", ["atlas", "cms"])
def test_a_later_small_value_or_removal_wins(shared, first):
    """atlas says only what nsync 0.2.0 can say."""
    say(getattr(shared, first), document("ü"))  # a part ends within a character
    assert shown(shared) == document("ü")
    shared.atlas.say(Assert(DOCUMENT, SMALL))
    assert shown(shared) == SMALL
    say(getattr(shared, first), document("b"))
    assert shown(shared) == document("b")
    shared.atlas.say(Retract(DOCUMENT))
    assert shown(shared) is None
    assert shared.atlas.state.conflicts == {}


def test_a_document_is_not_validated_again_for_a_new_inventory(shared, monkeypatch):
    say(shared.atlas, document("a"))
    monkeypatch.setattr(large_values, "json_problem", lambda *_: pytest.fail("it was validated again"))
    shared.atlas.say(field("d1", fields.INVENTORY, (1, bytes(16), bytes(16), "")))


def test_a_did_that_is_made_again_inherits_no_large_value(shared):
    say(shared.atlas, document("a"))
    shared.atlas.say(Retract(did("d1")))
    shared.atlas.say(exists("d1"))
    assert shown(shared) == SMALL


def test_the_slots_of_a_field_have_its_large_value(shared):
    say(shared.cms, document("a"))
    shared.sync()
    state, project = shared.atlas.state, Attribute(did("d1"), "project")
    found = large_fields.slots_of(state.current, SlotReader(state.history), [DOCUMENT, project])
    assert {key: {slot.value for slot in slots} for key, slots in found.items()} == {DOCUMENT: {SMALL, document("a")}}


def test_a_claim_of_another_identity_ends_no_large_value(shared):
    say(shared.atlas, document("a"))
    shared.atlas.say(Assert(did("d1"), exists("c1").value))
    assert shown(shared) == document("a")


def test_of_concurrent_large_values_one_is_shown_whole(shared):
    say(shared.atlas, document("a"))
    say(shared.belle2, document("b", 70_000))
    assert shown(shared) == document("b", 70_000)
    assert shared.rule(did("d1")) == NEWEST_RULE


@pytest.mark.parametrize("fault", ["missing", "of another value", "of another author", "altered", "no object"])
def test_a_value_that_is_not_whole_has_no_effect(shared, fault):
    said = large_values.statements(did("d1"), DOCUMENT.field, "[1]" if fault == "no object" else document("a"))
    if fault == "of another author":
        shared.cms.say(said[1])
    if fault == "of another value":
        said[1] = large_values.statements(did("d1"), DOCUMENT.field, document("b"))[1]
    elif fault == "altered":
        said[1] = said[1]._replace(value=(said[1].value[0], b"b" * large_values.PART_BYTES))
    elif fault != "no object":
        del said[1]
    shared.atlas.publish([encode_op([one]) for one in said])
    assert shown(shared) == SMALL
    assert shared.rule(did("d1")) == large_fields.RULE


@pytest.mark.parametrize("value", [1, "text", (), ("doi", b"", 0), (fields.OPENDATA_META, b"", 1 << 40)])
def test_the_new_fields_take_any_value_as_they_always_did(shared, value):
    shared.atlas.say(field("d1", large_values.DOCUMENT_FIELD, value), field("d1", fields.INVENTORY, value))
    assert shown(shared) == SMALL
    assert shared.entry("d1").inventory is None


@pytest.mark.parametrize("name", [fields.OPENDATA_META, "json.authors", "campaign"])
def test_a_large_value_needs_the_verb_of_a_small_one(name):
    for statement in large_values.statements(did("d1"), name, document("a")):
        assert verbs_for(statement.key, False) == verbs_for(Attribute(did("d1"), name), False)


def test_only_the_home_states_an_inventory(shared):
    shared.cms.say(field("d1", fields.INVENTORY, (1, bytes(16), bytes(16), "")))
    shared.acknowledge()
    assert shared.entry("d1").inventory is None
    shared.atlas.say(field("d1", fields.INVENTORY, (2, bytes(16), bytes(16), "", "of a later version")))
    shared.sync()
    assert shared.entry("d1").inventory.files == 2


def test_the_fields_of_a_large_value_never_change():
    """Other releases read these."""
    (part, head) = large_values.statements(did("d1"), "json.a", "[]")
    digest = bytes.fromhex("4f53cda18c2baa0c0354bb5f9a3ecbe5ed12ab4d8e11ba873c2f11161202b945")
    assert (head.key.field, head.value) == ("large.d67b7b3761109cbde6f54895bbe590b5", ("json.a", digest, 1))
    assert (part.key.field, part.value) == (f"{head.key.field}.0", (digest, b"[]"))
