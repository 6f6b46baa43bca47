"""Tests over random amendments that a vote signs nothing that was not put into words (R5.1).

The oracle compares the JSON of two versions, and knows nothing of what a field means.
"""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nsync.core.charter import amendments, requests
from nsync.core.charter.documents import new_charter
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from tests.support.charters import after, key, listed, signed
from tests.support.plugins.repetitions import times

pytestmark = pytest.mark.quick


MEMBERS, NEWCOMERS = ("atlas", "belle2", "cms", "ska", "km3"), ("dune", "cta")
FIRST = signed(new_charter("test", [listed(name, dois=[f"10.1/{name}"]) for name in MEMBERS]), map(key, MEMBERS))
ODD = st.sampled_from(["a", "b", "*", "a, b", '"; x', "\n\x1b[2J", "\u202e", "\ud800"])
KEYS = st.sampled_from([key(name).public.hex() for name in ("one", "two", "cms")])
VALUES = st.one_of(ODD, st.sampled_from([None, True, 1, 1.0, [], ["a"], {"a": 1}]))
ENDS = st.lists(st.sampled_from([[1, "ab" * 16], [2, "cd" * 16]]), max_size=2, unique_by=str)


@st.composite
def entries(draw, name):
    changes = {
        "scopes": st.lists(ODD, max_size=2).map(lambda odd: [f"{name}.", *(f"x{name}.{text}" for text in odd)]),
        "dois": st.lists(ODD.map(lambda text: f"10.2/{name}{text}"), max_size=2),
        "roots": st.lists(KEYS, min_size=1, max_size=3, unique=True),
        "threshold": st.integers(1, 2),
        "heir": st.one_of(st.sampled_from(MEMBERS), VALUES),
        "roots_stolen": VALUES,
        "left": st.lists(st.fixed_dictionaries({"key": KEYS, "ends": ENDS}, optional={"x": VALUES}), max_size=2),
        "later\nfield": VALUES,
    }
    fields = draw(st.lists(st.sampled_from(sorted(changes)), max_size=3, unique=True))
    return {**listed(name, dois=[f"10.1/{name}"]), **{field: draw(changes[field]) for field in fields}}


@st.composite
def proposals(draw):
    names = draw(st.lists(st.sampled_from([*MEMBERS, *NEWCOMERS]), min_size=1, max_size=2, unique=True))
    general = draw(st.one_of(st.just({}), st.just({}), st.just({"name": "other"}), st.builds(dict, later=VALUES)))
    return after(FIRST, *(draw(entries(name)) for name in names), by=[key(draw(st.sampled_from(MEMBERS)))], **general)


def learned(*documents):
    return KnownDocuments().with_documents([FIRST, *documents], lambda *_: True)[0]


def facts(charter):
    """Returns each value with the organisation and the field in which it stands."""
    general = {field: charter.body.get(field) for field in ("name", "later") if field in charter.body}
    found = set()
    for name, fields in [(None, general), *((entry["name"], entry) for entry in charter.body["organisations"])]:
        for field, value in fields.items():
            items = value if field in ("scopes", "dois", "roots", "left") else [value]
            found |= {(name, field, json.dumps(item, sort_keys=True)) for item in items}
            found |= {(name, field, "[]")} if field == "left" else set()
    return found


def texts_in(value):
    if isinstance(value, (list, dict)):
        return [text for item in (value.values() if isinstance(value, dict) else value) for text in texts_in(item)]
    return [json.dumps(value)[1:-1]] if isinstance(value, str) else []


@settings(max_examples=times(200, 3000), deadline=None)
@given(proposals())
def test_the_words_have_every_member_key_and_prefix_that_changes(proposal):
    known = learned(proposal)
    for request in requests.waiting(known):
        assert request.document.hash == proposal.hash
        assert request.description == requests.describe(known, proposal, ())
        lines = request.text().split("\n  ")
        assert all(line.isascii() and line.isprintable() for line in lines[:-1])
        assert lines[-1].isprintable()
        for name, field, value in facts(proposal) ^ facts(FIRST):
            if (name, field, value) in facts(proposal) or field in ("scopes", "dois", "roots"):
                wanted = [name or "", *texts_in(json.loads(value))]
                assert any(all(text in line for text in wanted) for line in request.description), (name, field, value)
        for proposer in request.proposers:
            assert any(re.match(f"{proposer} would hold \\d+ of \\d+ votes", line) for line in request.description)


@pytest.mark.system
@settings(max_examples=times(200, 3000), deadline=None)
@given(st.data())
def test_versions_that_differ_in_one_field_have_different_words(data):
    name = data.draw(st.sampled_from(["cms", "dune"]))
    entry, other = data.draw(entries(name)), data.draw(entries(name))
    versions = [after(FIRST, entry, by=[])]
    versions += [after(FIRST, {**entry, field: value}, by=[]) for field, value in other.items()]
    said = {}
    for version in versions:
        words = tuple(requests.describe(learned(), version, [key("atlas").public]))
        assert said.setdefault(words, facts(version)) == facts(version)


@pytest.mark.system
@settings(max_examples=times(200, 3000), deadline=None)
@given(st.lists(proposals(), min_size=1, max_size=4), st.booleans(), st.data())
def test_what_is_signed_is_what_was_listed(proposed, is_overtaken, data):
    overtaking = [after(FIRST, listed("lsst"), by=map(key, MEMBERS))] if is_overtaken else []
    known = learned(*proposed, *overtaking)
    waiting, current = requests.waiting(known), amendments.charter_with(known, [])
    for request in waiting:
        if request.obstacle is None:
            assert requests.to_sign(known, waiting, [*request.entries], request.id).hash == request.document.hash
    asking = sorted({name for request in waiting for name in request.entries})
    names = data.draw(st.lists(st.sampled_from(asking or ["cms"]), min_size=1, max_size=2, unique=True))
    try:
        chosen = requests.to_sign(known, waiting, names, None)
    except ConfigError:
        return
    changed = facts(chosen) ^ facts(current)
    assert {name for name, _, _ in changed} <= set(names)
    for request in waiting:
        for name in request.entries.keys() & {name for name, _, _ in changed}:
            shown = {fact for fact in facts(request.document) ^ facts(current) if fact[0] == name}
            assert shown == {fact for fact in changed if fact[0] == name}
            assert request.obstacle is None
