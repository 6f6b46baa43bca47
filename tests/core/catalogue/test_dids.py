"""Tests what the catalogue shows of a DID: its fields, its identity and its replicas (R3.5,
R3.6)."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from nsync.core.catalogue import dids, identity
from nsync.core.catalogue.entries import ReplicaEntry, entry_from_wire
from nsync.core.catalogue.readings import NEWEST_RULE
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attribute, Replica, Rse
from nsync.core.namespace.ops import Assert, Retract
from tests.support.fixed_keys import NAMES
from tests.support.stores.memory_federation import Federation, did, exists, field
from tests.support.stores.outcomes import by_the_rules

pytestmark = pytest.mark.quick


ENERGY = f"{fields.JSON_PREFIX}energy"


def test_an_entry_shows_every_field_that_stands() -> None:
    shared = Federation()
    shared.begin("f1")
    said: dict[str, Any] = {
        fields.MONOTONIC: True,
        fields.HIDDEN: True,
        fields.OBSOLETE: True,
        fields.RECORD: 7,
        fields.OPENDATA_META: '{"title":"collisions"}',
        "project": "mc",
        "events": 12,
        "guid": b"\1" * 16,
        ENERGY: "13.6",
    }
    shared.atlas.say(*(field("f1", name, value) for name, value in said.items()))
    shared.sync()
    entry = shared.entry("f1")
    assert (entry.monotonic, entry.hidden, entry.obsolete, entry.record) == (True, True, True, 7)
    assert entry.opendata_meta == '{"title":"collisions"}'
    assert entry.meta == (("events", 12), ("guid", b"\1" * 16), (ENERGY, "13.6"), ("project", "mc"))
    assert entry_from_wire(did("f1"), codec.load(codec.pack(entry))) == entry
    shared.atlas.say(Retract(Attribute(did("f1"), ENERGY)), Retract(Attribute(did("f1"), fields.HIDDEN)))
    shared.sync()
    assert dict(shared.entry("f1").meta).keys() == {"events", "guid", "project"}
    assert shared.entry("f1").hidden is False


def test_a_field_of_a_later_version_is_kept_and_not_shown() -> None:
    shared = Federation()
    shared.begin("f1")
    shared.atlas.say(field("f1", "colour", "red"))
    shared.sync()
    assert shared.entry("f1").meta == ()


def test_the_events_of_a_collection_are_never_taken_from_a_statement() -> None:
    shared = Federation()
    shared.begin("d1")
    shared.atlas.say(field("d1", "events", 12), field("d1", "project", "mc"))
    shared.sync()
    assert shared.entry("d1").meta == (("project", "mc"),)


def test_of_values_said_at_once_the_newest_shows_and_the_other_is_told() -> None:
    shared = Federation()
    shared.begin("f1")
    shared.atlas.say(field("f1", "project", "mc"), field("f1", "campaign", "same"))
    shared.belle2.say(field("f1", "project", "data"), field("f1", "campaign", "same"))
    shared.sync()
    assert shared.entry("f1").meta == (("campaign", "same"), ("project", "data"))
    conflict = shared.conflict(did("f1"))
    assert conflict is not None
    assert (conflict.rule, conflict.winner, conflict.loser) == (
        NEWEST_RULE,
        "belle2: project data",
        "atlas: project mc",
    )
    shared.atlas.say(field("f1", "project", "mc"))
    shared.sync()
    assert dict(shared.entry("f1").meta)["project"] == "mc"
    assert shared.atlas.state.conflicts == {}


def test_an_entry_shows_a_bounded_number_of_fields_and_tells_of_the_others() -> None:
    shared = Federation()
    shared.begin("f1")
    names = [f"{fields.JSON_PREFIX}k{number:04}" for number in range(1002)]
    shared.atlas.say(*(field("f1", name, "1") for name in names))
    assert shared.atlas.state.outcome == by_the_rules(shared.atlas.state.history)
    assert [name for name, _ in shared.entry("f1").meta] == names[:1000]
    assert shared.conflict(did("f1"))[1:3] == (
        "the first 1000 by name",
        "2 more, from json.k1000 on",
    )
    assert shared.rule(did("f1")) == dids.META_RULE


def test_an_entry_shows_a_bounded_size_of_metadata() -> None:
    shared = Federation()
    shared.begin("f1")
    names = [f"{fields.JSON_PREFIX}k{number:02}" for number in range(20)]
    for name in names:
        shared.atlas.say(field("f1", name, f'"{"x" * 59_990}"'))
    shared.sync()
    shown = shared.entry("f1").meta
    assert [name for name, _ in shown] == names[: dids.META_BYTES_MAX // 59_990]
    assert shared.rule(did("f1")) == dids.META_RULE


def test_who_withdraws_another_identity_is_told_of_no_more() -> None:
    shared = Federation()
    shared.cms.say(exists("f1", size=1))
    shared.acknowledge()
    shared.belle2.say(exists("f1", size=2))
    shared.atlas.fetch(shared.belle2)
    assert shared.rule(did("f1")) == identity.RULE
    shared.belle2.say(Retract(did("f1")))
    shared.acknowledge()
    assert shared.entry("f1").identity.size == 1
    assert shared.atlas.state.conflicts == {}


def lent(shared: Federation, path: str = "p") -> Replica:
    """Lets cms publish that it shares an RSE, and that f1 has a replica there."""
    rse = Rse("cms", "DISK")
    replica = Replica(did("f1"), rse)
    shared.cms.say(Assert(rse, True), Assert(replica, path))
    shared.sync()
    return replica


def test_a_replica_shows_its_state() -> None:
    shared = Federation()
    shared.begin("f1")
    replica = lent(shared)
    assert shared.atlas.state.catalogue[replica] == ReplicaEntry("p", fields.AVAILABLE)
    shared.cms.say(Assert(Attribute(replica, fields.STATE), fields.BAD))
    shared.sync()
    assert shared.atlas.state.catalogue[replica] == ReplicaEntry("p", fields.BAD)


def test_a_replica_is_of_what_its_instance_last_said_the_file_is() -> None:
    """A file that was made again with other bytes keeps its first identity. Replicas with the new
    bytes are not shown."""
    shared = Federation()
    shared.cms.say(exists("f1", size=1))
    replica = lent(shared)
    assert shared.shown(replica)
    shared.cms.say(exists("f1", size=2))
    shared.sync()
    assert shared.entry("f1").identity.size == 1
    assert not shared.shown(replica)
    assert shared.rule(replica) == identity.RULE
    shared.cms.say(exists("f1", size=1))
    shared.sync()
    assert shared.shown(replica)
    assert shared.atlas.state.conflicts == {}


@pytest.mark.parametrize(("first", "holder"), list(permutations(NAMES, 2)))
def test_a_replica_of_the_losing_content_is_hidden_whoever_holds_it(first: str, holder: str) -> None:
    shared = Federation()
    winner, loser = getattr(shared, first), getattr(shared, holder)
    right, wrong = (Replica(did("f1"), Rse(name, "DISK")) for name in (first, holder))
    winner.say(exists("f1", size=1), Assert(right.rse, True), Assert(right, "p"))
    shared.acknowledge()
    loser.say(exists("f1", size=2), Assert(wrong.rse, True), Assert(wrong, "p"))
    shared.sync()
    assert shared.shown(right)
    assert not shared.shown(wrong)
    assert shared.rule(wrong) == identity.RULE
