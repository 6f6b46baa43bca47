"""Tests that the grant `write` changes no published citation."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import set_metadata

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.records.citation import CITED_KEYS, Citation
from nsync.records.description import RecordKeys
from tests.support.databases.instances import settle
from tests.support.web.guest_server import serving, tell_of_node

D = Did("atlas", "d")


@pytest.mark.postgres
@pytest.mark.parametrize("either", ["postgresql"], indirect=True)
def test_only_those_who_may_publish_fill_the_gaps_of_a_document(either):
    atlas, cms, belle2 = either
    atlas.publish_dataset(*D.names)
    grants = [
        Grant("cms", "atlas", "", VERB_SETS["write"], None),
        Grant("belle2", "atlas", "", ("meta", "publish"), None),
    ]
    atlas.bridge.publish_ops(list(map(encode_grant, grants)), atlas.now_ms)
    stated = {
        atlas: {"title": "Muons"},
        cms: {"title": "Mine", "author": "A Guest", "version": "7", "colour": "red"},
        belle2: {"year": "2026"},
    }
    for instance, values in stated.items():
        settle(either)
        with instance.session() as session:
            for key, value in values.items():
                set_metadata(InternalScope("atlas"), "d", key, value, session=session)
    settle(either)
    for instance in either:
        with serving(instance) as reader:
            tell_of_node()
            record = reader.get("/nsync/public/record?scope=atlas&name=d").json
            (hit,) = reader.get("/nsync/public/records").json["records"]
        assert (hit["title"], record["metadata"]) == ("Muons", {"title": "Muons", "year": "2026", "colour": "red"})


def test_each_key_that_changes_a_citation_is_protected(monkeypatch):
    asked, values, empty = set(), RecordKeys.values, {"scope": "s", "name": "d"}
    monkeypatch.setattr(RecordKeys, "values", lambda self, *keys: asked.update(keys) or values(self, *keys))
    plain = Citation.of(empty)
    assert "author" in asked
    for value in ("2026", [{"name": "x", "relation": "Cites", "doi": "10.5072/x"}]):
        assert Citation.of({**empty, "metadata": dict.fromkeys(asked - CITED_KEYS, value)}) == plain
