"""Tests of open data: its states, and names that only one DID can have (R6.5, R6.6)."""

from __future__ import annotations

from itertools import permutations

import pytest

from nsync.core.catalogue.opendata import CLOSE_RULE, STATE_RULE, UNIQUE_RULES, claimed_name
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Scope
from nsync.core.namespace.ops import Assert, Grant, Retract, encode_grant
from tests.support.fixed_keys import NAMES
from tests.support.stores.memory_federation import SHARED, Federation, attach, close, did, exists, field, publish

pytestmark = pytest.mark.quick


LATER_MS = 1_700_000_010_000
"""A time after all stamps with which a test begins."""
CMS_DOI = "10.5072/CMS.1"
"""A DOI whose prefix belongs to cms."""


def did_with_doi(name: str, scope: str, doi: str = CMS_DOI) -> list[Assert]:
    return [exists(name, scope), field(name, fields.DOI, doi, scope)]


def dids_with_doi(shared: Federation) -> set[Did]:
    shown = shared.atlas.state.catalogue
    return {fact for fact, entry in shown.items() if isinstance(fact, Did) and entry.doi is not None}  # type: ignore[union-attr]


def test_a_doi_is_its_delegates_whoever_was_first() -> None:
    """This holds even if cms, which owns the prefix, had already seen the DID of belle2."""
    shared = Federation()
    shared.belle2.say(*did_with_doi("d1", "belle2"))
    shared.sync()
    shared.cms.say(Assert(Scope("cms"), True))  # cms has seen d1 of belle2 by then
    shared.sync()
    assert dids_with_doi(shared) == {did("d1", "belle2")}
    shared.cms.say(*did_with_doi("d2", "cms"))
    shared.sync()
    assert dids_with_doi(shared) == {did("d2", "cms")}
    conflict = shared.conflict(did("d1", "belle2"))
    assert conflict is not None
    assert conflict.rule == UNIQUE_RULES[fields.DOI]
    assert conflict.winner == f"cms: {CMS_DOI} is cms:d2"
    assert conflict.resolve == "give belle2:d1 a DOI of its own"


def test_a_doi_that_its_delegate_gave_a_did_is_taken_by_nobody() -> None:
    shared = Federation()
    shared.cms.say(*did_with_doi("d2", "cms"))
    shared.atlas.now_ms -= 3_600_000
    shared.atlas.say(*did_with_doi("d1", "atlas"))  # the clock of atlas is an hour late
    shared.sync()
    assert dids_with_doi(shared) == {did("d2", "cms")}


def test_of_others_the_one_that_the_delegate_acknowledged_first_bears_it() -> None:
    shared = Federation()
    shared.belle2.say(*did_with_doi("d1", "belle2"))
    shared.cms.fetch(shared.belle2)
    shared.cms.say(Assert(Scope("cms"), True))
    shared.atlas.now_ms -= 3_600_000
    shared.atlas.say(*did_with_doi("d2", "atlas"))
    shared.sync()
    assert dids_with_doi(shared) == {did("d1", "belle2")}


def test_while_the_delegate_acknowledges_none_the_oldest_bears_it_provisionally() -> None:
    shared = Federation()
    shared.belle2.say(*did_with_doi("d1", "belle2"))
    shared.atlas.now_ms -= 3_600_000
    shared.atlas.say(*did_with_doi("d2", "atlas"))
    shared.sync()
    assert dids_with_doi(shared) == {did("d2", "atlas")}


def test_a_doi_is_one_name_in_upper_and_lower_case() -> None:
    shared = Federation()
    shared.belle2.say(*did_with_doi("d1", "belle2", CMS_DOI.lower()))
    shared.sync()
    assert dids_with_doi(shared) == {did("d1", "belle2")}
    shared.cms.say(*did_with_doi("d2", "cms"))
    shared.sync()
    assert dids_with_doi(shared) == {did("d2", "cms")}


def test_a_doi_that_is_given_up_goes_to_the_next() -> None:
    shared = Federation()
    shared.cms.say(*did_with_doi("d2", "cms"))
    shared.belle2.say(*did_with_doi("d1", "belle2"))
    shared.sync()
    shared.cms.say(field("d2", fields.DOI, "10.5072/CMS.2", "cms"))
    shared.sync()
    assert dids_with_doi(shared) == {did("d1", "belle2"), did("d2", "cms")}
    assert shared.atlas.state.conflicts == {}


def test_a_record_id_names_one_did() -> None:
    shared = Federation()
    shared.belle2.say(exists("d1", "belle2"), field("d1", fields.RECORD, 7, "belle2"))
    shared.cms.say(exists("d2", "cms"), field("d2", fields.RECORD, 7, "cms"))
    shared.sync()
    assert shared.entry("d2", "cms").record == 7
    assert shared.entry("d1", "belle2").record is None
    assert shared.rule(did("d1", "belle2")) == UNIQUE_RULES[fields.RECORD]
    shared.cms.say(Retract(did("d2", "cms")))
    shared.sync()
    assert shared.entry("d1", "belle2").record == 7
    assert shared.atlas.state.conflicts == {}


def test_only_the_doi_and_the_record_id_of_a_did_are_claims() -> None:
    keys = [Attribute(did("d1"), name) for name in (fields.DOI, fields.RECORD, "project")]
    keys += [Attribute(Scope("cms"), fields.DOI), Scope(fields.DOI), did("d1", fields.DOI)]
    assert [claimed_name(key, "a") for key in keys] == [(fields.DOI, "A"), (fields.RECORD, "a"), None, None, None, None]


def test_who_loses_one_name_keeps_the_other() -> None:
    shared = Federation()
    shared.belle2.say(*did_with_doi("d1", "belle2"), field("d1", fields.RECORD, 1, "belle2"))
    shared.atlas.say(*did_with_doi("d3", "atlas", "10.5072/ATLAS.3"), field("d3", fields.RECORD, 2, "atlas"))
    shared.sync()
    shared.cms.say(*did_with_doi("d2", "cms"), field("d2", fields.RECORD, 2, "cms"))
    shared.sync()
    assert (shared.entry("d1", "belle2").doi, shared.entry("d1", "belle2").record) == (None, 1)
    assert (shared.entry("d2", "cms").doi, shared.entry("d2", "cms").record) == (CMS_DOI, None)
    assert (shared.entry("d3", "atlas").doi, shared.entry("d3", "atlas").record) == ("10.5072/ATLAS.3", 2)


def test_of_public_and_suspended_at_once_suspended_wins_and_it_is_told() -> None:
    """The suspension is the older statement, the newer one, and as old as the publication."""
    for offset_ms, second in ((-1000, 29), (1000, 31), (0, 30)):
        for publisher_name, suspender_name in permutations(NAMES, 2):
            shared = Federation()
            shared.begin("d1")
            publisher, suspender = getattr(shared, publisher_name), getattr(shared, suspender_name)
            publisher.now_ms, suspender.now_ms = LATER_MS, LATER_MS + offset_ms
            publisher.say(publish("d1"))
            suspender.say(publish("d1", fields.SUSPENDED))
            shared.acknowledge()
            assert shared.entry("d1").opendata == fields.SUSPENDED
            assert shared.conflict(did("d1"))[:7] == (
                STATE_RULE,
                f"{suspender_name}: opendata SUSPENDED",
                f"{publisher_name}: opendata PUBLIC",
                "an instance that may publish sets PUBLIC again, having seen the suspension",
                f"winner 2023-11-14T22:13:{second}.000Z, loser 2023-11-14T22:13:30.000Z",
                suspender_name,
                publisher_name,
            )


def test_a_publication_that_has_seen_the_suspension_replaces_it() -> None:
    shared = Federation()
    shared.begin("d1")
    shared.belle2.say(publish("d1", fields.SUSPENDED))
    shared.sync()
    shared.atlas.say(publish("d1"))
    shared.sync()
    assert shared.entry("d1").opendata == fields.PUBLIC
    assert shared.atlas.state.conflicts == {}


@pytest.mark.parametrize("offset_ms", [-1000, 0, 1000])
def test_of_a_close_and_a_reopen_at_once_the_close_wins_and_it_is_told(offset_ms: int) -> None:
    shared = Federation()
    shared.begin("d1")
    shared.atlas.now_ms, shared.belle2.now_ms = LATER_MS + offset_ms, LATER_MS
    shared.atlas.say(close("d1"))
    shared.belle2.say(close("d1", False))
    shared.sync()
    assert shared.entry("d1").closed is True
    assert shared.rule(did("d1")) == CLOSE_RULE


@pytest.mark.parametrize("state", [fields.PUBLIC, fields.SUSPENDED])
def test_a_did_that_the_home_removes_and_makes_again_inherits_no_state_of_a_grantee(state: str) -> None:
    shared = Federation()
    shared.begin("d1", "f1")
    shared.cms.say(publish("d1", state))
    shared.acknowledge()
    assert shared.entry("d1").opendata == state
    shared.atlas.say(Retract(did("d1")), Retract(publish("d1").key))
    shared.atlas.say(exists("d1"), *attach("d1", "f1"))
    assert (shared.entry("d1").opendata, shared.entry("d1").closed) == (None, False)
    assert shared.content("d1") == {"f1"}


def test_the_verb_remove_ends_neither_a_suspension_nor_a_close_of_the_home() -> None:
    shared = Federation()
    shared.atlas.publish([encode_grant(Grant("cms", SHARED, "", ("remove",), None))])
    shared.begin("d1", "d2")
    said = [publish("d1", fields.SUSPENDED), close("d2"), field("d2", "project", "mc")]
    shared.atlas.say(*said)
    shared.sync()
    shared.cms.say(*(Retract(statement.key) for statement in said))
    shared.acknowledge()
    assert shared.entry("d1").opendata == fields.SUSPENDED
    assert (shared.entry("d2").closed, shared.entry("d2").meta) == (True, ())
