"""Tests concurrent changes in every order of stamps and of authors, so that no rule holds by
coincidence.

A test with a number has the words of that row of docs/user/what_happens_when.md as its assertion.
The last tests try each pair of kinds of change, and compare the result with the reference.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import permutations, product
from typing import Any, Optional

import pytest
from sqlalchemy import Engine

from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Constituent, Fact, Identity, Replica, Rse, Scope
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Grant, Retract, Revoke, encode_grant, encode_revoke
from tests.property.histories import LARGE
from tests.property.meetings import HOME, Change, Meeting, Order, orders
from tests.support.fixed_keys import AUTHOR, NAMES
from tests.support.plugins.repetitions import sampled
from tests.support.stores.database import disposed, memory_engine
from tests.support.stores.memory_federation import SHARED, attach, close, detach, did, exists, field, is_in, publish
from tests.support.stores.outcomes import Outcome

pytestmark = pytest.mark.quick


GRANTEES = NAMES[1:]
D1, D2, F1, F1_IN_D1 = did("d1"), did("d2"), did("f1"), is_in("d1", "f1")
SUSPEND = publish("d1", fields.SUSPENDED)


def between(authors: Iterable[tuple[str, str]]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("order", orders(authors), ids=str)


ANY_TWO = between(permutations(NAMES, 2))
TWO_GRANTEES = between(permutations(GRANTEES))
HOME_AND_GRANTEE = between(product([HOME], GRANTEES))
GRANTEE_AND_ANOTHER = between(pair for pair in permutations(NAMES, 2) if pair[0] != HOME)


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with disposed(memory_engine()) as made:
        yield made


@pytest.fixture(params=["memory", pytest.param("sql", marks=pytest.mark.system)])
def meeting(request: pytest.FixtureRequest, order: Order) -> Meeting:
    return Meeting(order, request.getfixturevalue("engine") if request.param == "sql" else None)


def losers(outcome: Outcome) -> list[tuple[Fact, str, str]]:
    """Returns the fact, the rule and the losing instance of each conflict."""
    return [(fact, report.rule, report.loser) for fact, reports in outcome.reports.items() for report in reports]


# ---- datasets, containers and files


@ANY_TWO
def test_1_an_attachment_survives_a_detachment_that_had_not_seen_it(meeting: Meeting) -> None:
    meeting.begin([exists("d1"), exists("f1")], attach("d1", "f1"))
    meeting.change([detach("d1", "f1")], attach("d1", "f1"))
    end = meeting.confirm()
    assert F1_IN_D1 in end.shown
    assert losers(end) == []


@ANY_TWO
def test_2_a_did_survives_a_deletion_that_had_not_seen_it(meeting: Meeting) -> None:
    meeting.begin([], [exists("d1")])
    meeting.change([Retract(D1)], [exists("d1")])
    end = meeting.confirm()
    assert D1 in end.shown
    assert losers(end) == []


@HOME_AND_GRANTEE
def test_3_and_4_a_late_file_is_left_out_until_the_home_closes_again(meeting: Meeting, order: Order) -> None:
    meeting.begin([exists("d1"), exists("f1")])
    meeting.change([close("d1")], attach("d1", "f1"))
    end = meeting.confirm()
    assert end.shown[D1]["closed"]
    assert F1_IN_D1 not in end.shown
    assert losers(end) == [(F1_IN_D1, "closed", order.other)]
    end = meeting.confirm([close("d1", False), *attach("d1", "f1"), close("d1")])
    assert end.shown[D1]["closed"]
    assert F1_IN_D1 in end.shown
    assert losers(end) == []


@HOME_AND_GRANTEE
def test_5_the_content_that_the_home_registered_wins(meeting: Meeting, order: Order) -> None:
    meeting.begin([])
    meeting.change([exists("f1", size=1)], [exists("f1", size=2)])
    end = meeting.confirm()
    assert end.shown[F1]["identity"].size == 1
    assert losers(end) == [(F1, "content", order.other)]


@TWO_GRANTEES
def test_5_the_content_that_the_home_received_first_wins_permanently(meeting: Meeting, order: Order) -> None:
    meeting.begin([])
    meeting.change([exists("f1", size=1)], [exists("f1", size=2)])
    meeting.home.fetch(meeting.one)
    meeting.home.publish([ACKNOWLEDGE])
    end = meeting.confirm()
    assert end.shown[F1]["identity"].size == 1
    assert losers(end) == [(F1, "content", order.other)]
    assert meeting.confirm([Retract(F1), exists("f1", size=2)]).shown[F1]["identity"].size == 1


@ANY_TWO
def test_6_the_older_attachment_decides_what_a_container_holds(meeting: Meeting, order: Order) -> None:
    meeting.begin([exists(name) for name in ("c1", "c2", "c3", "d1", "d2")])
    meeting.change(attach("c1", "d1", "d2"), attach("c1", "c2", "c3"))
    datasets, containers = ({is_in("c1", name) for name in names} for names in (("d1", "d2"), ("c2", "c3")))
    older, newer = (datasets, containers) if order.is_one_older else (containers, datasets)
    end = meeting.confirm()
    assert end.shown.keys() & (older | newer) == older
    assert {(fact, rule) for fact, rule, _ in losers(end)} == {(fact, "mixed") for fact in newer}


@ANY_TWO
def test_7_of_a_cycle_the_older_attachment_is_shown(meeting: Meeting, order: Order) -> None:
    meeting.begin([exists("c1"), exists("c2")])
    meeting.change(attach("c1", "c2"), attach("c2", "c1"))
    made = [(is_in("c1", "c2"), order.one), (is_in("c2", "c1"), order.other)]
    (older, _), (newer, loser) = made if order.is_one_older else reversed(made)
    end = meeting.confirm()
    assert older in end.shown
    assert newer not in end.shown
    assert losers(end) == [(newer, "cycle", loser)]


@ANY_TWO
@pytest.mark.parametrize(("early", "late"), [("d1", "f1"), ("f1", "d1")])
def test_8_an_attachment_waits_for_both_ends(meeting: Meeting, early: str, late: str) -> None:
    meeting.begin([exists(early)])
    meeting.change(attach("d1", "f1"), [exists(late)])
    assert F1_IN_D1 not in meeting.one.state.catalogue
    assert meeting.one.state.conflicts == {}
    assert F1_IN_D1 in meeting.exchange().shown


@ANY_TWO
def test_9_the_later_value_is_shown(meeting: Meeting, order: Order) -> None:
    meeting.begin([exists("d1")])
    meeting.change([field("d1", "project", order.one)], [field("d1", "project", order.other)])
    older, later = (order.one, order.other) if order.is_one_older else (order.other, order.one)
    end = meeting.confirm()
    assert end.shown[D1]["meta"] == (("project", later),)
    assert losers(end) == [(D1, "newest", older)]


def test_the_author_decides_between_equal_stamps() -> None:
    """It does so whichever statement has the greater number in its log (R3.5)."""
    for one, other in permutations(GRANTEES):
        meeting = Meeting(Order(one, other, 0))
        meeting.begin([exists("d1")])
        meeting.change([field("d1", "project", one)], [exists("d2"), field("d1", "project", other)])
        assert meeting.exchange().shown[D1]["meta"] == (("project", max(one, other, key=AUTHOR.get)),)


# ---- open data


@ANY_TWO
def test_10_suspended_wins_until_a_publication_has_seen_it(meeting: Meeting, order: Order) -> None:
    meeting.begin([exists("d1"), close("d1")])
    meeting.change([publish("d1")], [SUSPEND])
    end = meeting.confirm()
    assert end.shown[D1]["opendata"] == fields.SUSPENDED
    assert losers(end) == [(D1, "suspended", order.one)]
    meeting.one.say(publish("d1"))
    end = meeting.confirm()
    assert end.shown[D1]["opendata"] == fields.PUBLIC
    assert losers(end) == []


@ANY_TWO
@pytest.mark.parametrize("state", [fields.PUBLIC, fields.SUSPENDED])
def test_11_open_data_stay_closed(meeting: Meeting, order: Order, state: str) -> None:
    meeting.begin([exists("d1"), exists("f1"), close("d1"), publish("d1", state)])
    meeting.change([close("d1", False)], attach("d1", "f1"))
    end = meeting.confirm()
    assert end.shown[D1]["closed"]
    assert F1_IN_D1 not in end.shown
    assert set(losers(end)) == {(D1, "reopened", order.one), (F1_IN_D1, "closed", order.other)}
    end = meeting.confirm([close("d1")])
    assert F1_IN_D1 in end.shown
    assert losers(end) == []


@ANY_TWO
def test_12_a_doi_goes_to_the_claim_of_the_owner_of_its_prefix(meeting: Meeting, order: Order) -> None:
    doi = f"10.5072/{order.one.upper()}.1"
    meeting.begin([exists("d1"), exists("d2")])
    meeting.change([field("d1", fields.DOI, doi)], [field("d2", fields.DOI, doi)])
    end = meeting.confirm()
    assert (end.shown[D1]["doi"], end.shown[D2]["doi"]) == (doi, None)
    assert losers(end) == [(D2, "doi", order.other)]


@TWO_GRANTEES
def test_12_or_else_to_the_claim_that_the_owner_received_first(meeting: Meeting, order: Order) -> None:
    doi = f"10.5072/{HOME.upper()}.1"
    meeting.begin([exists("d1"), exists("d2")])
    meeting.change([field("d1", fields.DOI, doi)], [field("d2", fields.DOI, doi)])
    meeting.home.fetch(meeting.one)
    meeting.home.publish([ACKNOWLEDGE])
    end = meeting.confirm()
    assert (end.shown[D1]["doi"], end.shown[D2]["doi"]) == (doi, None)
    assert losers(end) == [(D2, "doi", order.other)]


# ---- writing in the scope of another organisation


@GRANTEE_AND_ANOTHER
def test_13_a_grantee_removes_closes_and_publishes_only_with_the_home(meeting: Meeting) -> None:
    def seen(outcome: Outcome) -> tuple[Any, ...]:
        return F1 in outcome.shown, outcome.shown[D1]["opendata"], outcome.shown[D2]["closed"]

    meeting.begin([exists("d1"), exists("d2")], [exists("f1")])
    meeting.change([Retract(F1), publish("d1"), close("d2")], [field("d1", "project", "mc")])
    assert seen(meeting.exchange()) == (True, None, False)
    assert seen(meeting.confirm([close("d2")])) == (False, fields.PUBLIC, True)


@GRANTEE_AND_ANOTHER
@pytest.mark.parametrize("verb", ["attach", "remove"])
def test_14_a_grantee_removes_what_the_home_published_only_with_the_verb(
    meeting: Meeting, order: Order, verb: str
) -> None:
    grant = encode_grant(Grant(order.one, SHARED, "", (verb,), None))
    meeting.begin([grant, exists("d1"), exists("f1"), *attach("d1", "f1")], attach("d1", "f1"))
    meeting.change([detach("d1", "f1")], [field("d1", "project", "mc")])
    assert (F1_IN_D1 in meeting.confirm().shown) == (verb != "remove")


@GRANTEE_AND_ANOTHER
def test_15_a_grantee_suspends_at_once(meeting: Meeting) -> None:
    meeting.begin([exists("d1"), close("d1"), publish("d1")])
    meeting.change([SUSPEND], [publish("d1")])
    assert meeting.exchange().shown[D1]["opendata"] == fields.SUSPENDED


@HOME_AND_GRANTEE
def test_16_a_revocation_keeps_only_what_the_home_had_received(meeting: Meeting, order: Order) -> None:
    meeting.begin([])
    meeting.other.say(exists("d1"))
    meeting.exchange()
    revocation = encode_revoke(Revoke(meeting.home.log[0].hash, 1 + GRANTEES.index(order.other)))
    meeting.change([revocation], [exists("d2")])
    assert D2 in meeting.other.state.catalogue
    assert meeting.confirm().shown.keys() & {D1, D2} == {D1}


@ANY_TWO
def test_17_without_a_grant_nothing_changes(meeting: Meeting, order: Order) -> None:
    own = order.one
    meeting.begin([], [exists("d1", own)])
    meeting.change([field("d1", "project", own, own)], [field("d1", "project", "mc", own), Retract(did("d1", own))])
    end = meeting.confirm()
    assert end.shown[did("d1", own)]["meta"] == (("project", own),)
    assert losers(end) == []


@between((name, name) for name in NAMES)
def test_an_instance_and_its_clone_both_publish(meeting: Meeting) -> None:
    meeting.begin([])
    meeting.change([exists("d1")], [exists("d2")])
    assert meeting.confirm().shown.keys() >= {D1, D2}


# ---- each pair of kinds of change

DOI = "10.5072/CMS.1"
MARK = Attribute(Scope(SHARED), fields.ATTACHABLE)
DOCUMENT = Attribute(D1, fields.OPENDATA_META)
RSE = Rse(HOME, "DISK")
BEGINNING = [
    *(exists(name) for name in ("c1", "c2", "d1", "d2", "f1", "f2")),
    *attach("d1", "f1"),
    Assert(RSE, True),
]
KINDS: dict[str, Change] = {
    "register a file": [exists("f3"), *attach("d1", "f3")],
    "register other content": [exists("f3", size=2)],
    "register another type": [Assert(did("f3"), Identity(fields.DATASET))],
    "add a replica": [Assert(Replica(did("f3"), RSE), "p/f3")],
    "put into an archive": [Assert(Constituent(did("f2"), did("f3")), True)],
    "create again": [exists("d1")],
    "delete": [Retract(key) for key in (D1, close("d1").key, SUSPEND.key)],
    "delete a child": [Retract(did("f2")), Retract(did("c2"))],
    "attach": attach("d1", "f2"),
    "attach again": attach("d1", "f1"),
    "detach": [detach("d1", "f1")],
    "attach a dataset": attach("c1", "d1"),
    "attach a container": attach("c1", "c2"),
    "attach its parent": attach("c2", "c1"),
    "close": [close("d1"), close("c1")],
    "reopen": [close("d1", False), close("c1", False)],
    "publish": [publish("d1")],
    "suspend": [SUSPEND],
    "claim names": [field("d1", fields.DOI, DOI), field("d1", fields.RECORD, 1)],
    "claim them for another": [field("d2", fields.DOI, DOI.lower()), field("d2", fields.RECORD, 1)],
    "set a value": [Assert(DOCUMENT, "{}")],
    "set a large value": large_values.statements(D1, DOCUMENT.field, LARGE[0]),
    "remove a value": [Retract(DOCUMENT)],
    "mark the scope": [Assert(MARK, False)],
    "unmark the scope": [Assert(MARK, True)],
}
"""The kinds of change. They are about the same DIDs wherever they can be."""
AUTHORS = [(HOME, "cms"), ("cms", "belle2"), (HOME, HOME)]
"""Both orders of kinds are tried, which gives the other order of these authors."""
STARTS: dict[str, Change] = {"open": [], "public": [Assert(DOCUMENT, '{"a":1}'), close("d1"), publish("d1")]}
"""What the author of the first change has published before."""


def meet_each_kind(kind: str, start: str, tried: list[Order], engine: Optional[Engine] = None) -> None:
    for other_kind, order in product(KINDS, tried):
        if other_kind == kind and order == (HOME, HOME, 0):
            continue  # they could sign the very same bytes
        print(f"{kind} and {other_kind}, {order}")  # a failure shows the last one
        meeting = Meeting(order, engine)
        meeting.begin(BEGINNING, STARTS[start])
        meeting.change(KINDS[kind], KINDS[other_kind])
        meeting.confirm()


@pytest.mark.parametrize("kind", sampled(list(KINDS)[::6], KINDS))
@pytest.mark.parametrize(
    "start", [pytest.param("open", marks=pytest.mark.system), pytest.param("public", marks=pytest.mark.long)]
)
def test_each_pair_of_changes_ends_as_the_rules_say(kind: str, start: str) -> None:
    meet_each_kind(kind, start, orders(AUTHORS))


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_each_pair_of_changes_of_home_and_grantee_ends_so_in_sql(kind: str, engine: Engine) -> None:
    meet_each_kind(kind, "open", [Order(HOME, "cms", -1000), Order(HOME, "cms", 1000)], engine)
