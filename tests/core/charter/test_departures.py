"""Tests what members sign when several of them leave (R5.1)."""

from itertools import combinations

import pytest

from nsync.core.charter import amendments, departures, requests, splits
from nsync.core.charter.documents import new_charter
from nsync.core.charter.known_documents import KnownDocuments
from tests.support.charters import after, key, listed, naming, signed

pytestmark = pytest.mark.quick


NAMES = ("atlas", "belle2", "cms", "dune", "ska", "cta")


class Members:
    def __init__(self, names):
        self.first = signed(new_charter("test", list(map(listed, names))), map(key, names))
        self.known = KnownDocuments()
        self.learn(self.first, *(naming(self.first, name, key(f"{name} node"), key(name)) for name in names))

    def learn(self, *documents):
        self.known, refused = self.known.with_documents(documents, lambda *_: True)
        assert not refused

    def leave(self, name):
        entry = amendments.instance_entry(self.known, name, name)
        entry["keys"][0]["ends"] = []
        made = [amendments.manifest_with(self.known, name, entry)]
        if not departures.has_voted(self.known, name):
            earlier = list(departures.pending(self.known).values())
            made += departures.to_sign(self.known, amendments.leaving(self.known, name, {}), earlier)
        self.learn(*(document.with_signature(key(name)) for document in made))

    def approve(self, name):
        known = self.known
        if departures.pending(known) and not departures.has_voted(known, name):
            own = amendments.charter_with(known, departures.pending(known).values())
            versions = [other for other in known if other.body.get("previous") == own.body["previous"]] or [own]
            self.learn(min(versions, key=lambda other: departures.preference(known, other)).with_signature(key(name)))


@pytest.mark.parametrize(("leaving", "count"), list(combinations(range(1, len(NAMES) + 1), 2)))
def test_all_can_leave_before_anybody_approves_if_each_switches_off_when_it_is_told(leaving, count):
    members, running = Members(NAMES[:count]), list(NAMES[:leaving])
    for _ in range(3):
        for name in list(running):
            if name in departures.voters(members.known):
                members.leave(name)
            if not departures.is_needed(members.known, name):
                running.remove(name)
        for name in NAMES[leaving:count]:
            members.approve(name)
    assert departures.voters(members.known) == set(NAMES[leaving:count])
    assert not running
    for document in members.known:
        for other in splits.competing(members.known, document):
            assert not document.signatures.keys() & other.signatures.keys(), "nobody has signed two versions"


def test_a_leaving_member_signs_neither_an_expulsion_nor_what_comes_with_a_departure():
    members = Members(NAMES[:4])
    members.leave("atlas")
    atlas = departures.pending(members.known)["atlas"]
    for extra in (listed("dune", left=[]), listed("lsst"), listed("dune", key("other root"))):
        members.learn(after(members.first, atlas, extra, by=[key("atlas"), key("cms")]))
    members.leave("belle2")
    (version,) = (p.document for p in members.known.proposals if "belle2" not in p.asked)
    assert version.body["organisations"][2:] == members.first.body["organisations"][2:]


def test_nobody_signs_a_departure_that_ends_the_log_of_another_member():
    members = Members(NAMES[:4])
    manifest = amendments.instance_entry(members.known, "dune", "dune")
    manifest["keys"][0]["ends"] = []
    members.learn(amendments.manifest_with(members.known, "dune", manifest).with_signature(key("dune")))
    foreign = [{"key": key("atlas node").public.hex(), "ends": []}]
    members.learn(after(members.first, listed("dune", left=foreign), by=[key("dune")]))
    (request,) = requests.waiting(members.known)
    assert request.obstacle == "the departure of dune would set a last valid position in a log of atlas"
    assert "dune" in departures.pending(members.known)
    assert not requests.departures_to_sign(members.known)
