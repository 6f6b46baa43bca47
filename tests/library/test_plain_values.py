"""Tests that the library returns plain values: names that equal their texts, and no wire forms."""

from __future__ import annotations

import copy
import json
import pickle
import time

import pytest
from sqlalchemy import create_engine

import nsync
from nsync import Attachment, Attribute, Did, Identity, Rse, attach, dataset, file, opendata, set_metadata
from nsync.client import Reader
from nsync.core.namespace import keys, names
from nsync.store.catalogue.rules_version import RULES_VERSION
from nsync.store.sql import named_values
from tests.support.stores.two_programs import CHARTER, KEYS, C, D, E, F, quietly, release
from tests.support.stores.two_programs import atlas as atlas
from tests.support.stores.two_programs import cms as cms
from tests.support.unchecked import publish_unchecked

ZIP, DISK = "atlas.o:zip", Rse("atlas", "DISK")


def as_json(value):
    return json.loads(json.dumps(value, default=sorted))


def test_a_did_is_its_text():
    did = Did("atlas.o", "a:b")
    for name in ("atlas.o:a:b", {"scope": "atlas.o", "name": "a:b", "bytes": 1}):
        assert [did == name, name == did, did != name, name != did] == [True, True, False, False]
    assert did not in ("atlas.o:a", {"scope": "atlas.o", "name": "a"}, {}, None)
    assert {did: 1}["atlas.o:a:b"] == {"atlas.o:a:b": 1}[did] == 1
    assert json.dumps({did: [did]}) == '{"atlas.o:a:b": ["atlas.o:a:b"]}'
    for again in (did, copy.deepcopy(did), pickle.loads(pickle.dumps(did))):
        assert (again, again.scope, again.name) == (did, "atlas.o", "a:b")
    assert list(nsync.crdt.ORSet([did]).copy()) == ["atlas.o:a:b"]
    with pytest.raises(AttributeError):
        did.scope = "cms"


def test_dids_sort_as_the_namespace_lists_them(atlas):
    atlas.publish(map(dataset, ["atlas.o:a", "atlas:b", "atlas:a"]))
    first, second, third = listed = list(atlas)
    assert listed == sorted(reversed(listed)) == ["atlas:a", "atlas:b", "atlas.o:a"]
    assert first < second <= third
    assert third > second >= first


def test_each_answer_has_the_names_that_were_given(atlas):
    atlas.publish(release(1), file(ZIP, 9), attach(ZIP, F, archive=True), dataset(E))
    assert atlas.usable([D, E]) == {D}
    assert atlas.by_doi("10.5072/d") == atlas.by_record_id(1) == atlas.explain(D).key == D
    assert as_json(atlas.archives_of([F])) == {F: [ZIP]}
    assert as_json(atlas.explain(D, "doi").key) == [D, "doi"]
    assert as_json(list(atlas.replicas(D))) == [
        [F, ["atlas", "DISK"], atlas.details([F])[F].replicas[0].path, "AVAILABLE"]
    ]
    assert atlas.details([F])[F].parents == list(dict(atlas.parents(F))) == [D, ZIP]
    assert list(dict(atlas.content(D))) == list(dict(atlas.files(D))) == [F]
    assert list(atlas.rses()) == [DISK]
    for stream in (atlas.changes, atlas.usable_changes):
        (change,) = stream()
        assert (set(dict(change.dids())), change.rses()) == ({D, E, F, ZIP}, [DISK])
    assert CHARTER.deciding_organisation(atlas.by_record_id(1)) == "atlas"

    cursor = atlas.cursor()
    atlas.publish(nsync.rse("TAPE", "https://example.org/"), dataset(C))
    (change,) = atlas.changes(cursor)
    assert (list(dict(change.dids())), change.rses()) == ([C], [("atlas", "TAPE")])


def test_statements_have_plain_keys_and_take_them_back_from_json(atlas):
    said = [dataset(D), file(F, 1), attach(D, F), nsync.close(D), *set_metadata(D, "a", 1), nsync.detach(D, E)]
    assert as_json([statement.key for statement in said]) == [D, F, [D, F], [D, "closed"], [D, "json.a"], [D, E]]
    assert {part.key.fact for part in set_metadata(D, "large", "x" * 70_000)} == {D}
    atlas.publish(said[:2], nsync.Assert(Attachment(D, F), True), nsync.Assert(Attribute(D, "json.a"), "1"))
    assert (list(dict(atlas.content(D))), atlas[D].metadata) == ([F], {"a": 1})


def test_each_kind_of_key_comes_back_from_the_core_as_it_was():
    did, other = Did("a:b", "c"), Did("a", "d")  # logs allow a colon in a scope
    facts = [
        nsync.Scope("a"),
        did,
        Attachment(did, other),
        nsync.Constituent(did, other),
        DISK,
        nsync.Replica(did, DISK),
    ]
    for key in [*facts, *(Attribute(fact, "a:field") for fact in facts)]:
        core = keys.from_wire(keys.to_wire(names.core_key(key)))
        assert type(core).__name__ == type(key).__name__
        assert (names.public_key(core), type(names.public_key(core)), str(core)) == (key, type(key), str(key))
    assert names.core_key(did).scope == "a:b"


def test_a_namespace_reads_like_a_dict_and_stays_an_object(atlas, cms):
    assert [bool(atlas), atlas == cms, len({atlas, cms})] == [True, False, 2]
    atlas.publish(release(1))
    assert list(atlas.keys()) == [D, F]
    assert dict(atlas) == dict(atlas.items()) == {D: atlas[D], F: atlas[F]}
    assert list(atlas.members()) == ["atlas", "cms"]
    assert atlas.members()[atlas.home("atlas.o")].scopes == ("atlas",)


def test_objects_show_what_they_are_and_no_secret(atlas):
    atlas.publish(release(1), file(ZIP, 9, "0b400001"), set_metadata(ZIP, "owner", "dune"))
    assert repr(atlas[ZIP]) == (
        "DidEntry(did_type='FILE', origin='atlas', size=9, adler32='0b400001', metadata={'owner': 'dune'})"
    )
    assert "document={'title': 'xxx" in repr(atlas[D])
    assert len(repr(atlas[D])) < 300
    assert repr(Reader("https://cms.example.org")) == "Reader('https://cms.example.org')"
    assert KEYS["atlas"].public.hex() in repr(KEYS["atlas"])
    assert KEYS["atlas"].seed.hex() not in repr(KEYS["atlas"])
    for value in (atlas.log, atlas.changes(), atlas.usable_changes(), atlas.gossip(), nsync.remove(D)):
        assert " at 0x" not in repr(value)
    atlas.close()
    assert "instance='atlas'" in repr(atlas)
    assert "closed" in repr(atlas)

    atlas.log.engine = create_engine("postgresql+psycopg://me:secret@127.0.0.1/db?password=secret")
    assert "127.0.0.1/db" in repr(atlas)
    assert "secret" not in repr(atlas)


def test_a_conflict_gives_the_values_that_won_and_lost(atlas, cms):
    atlas.publish(dataset(D), dataset(E), dataset(C), file(F, 1), opendata(E, doi="10.5072/e"))
    cms.pull(atlas)
    # Both long values have the same text in a conflict, and are too large for one op.
    for name, namespace in (("cms", cms), ("atlas", atlas)):
        values = {"project": name, "bands": {"by": [name]}, "long": "x" * 70_000 + name}
        namespace.publish(set_metadata(D, values), opendata(D, meta={"title": name}))
    quietly(cms, attach(C, F), opendata(D, "SUSPENDED"), file(ZIP, 2), nsync.rse("DISK", "https://example.org/"))
    quietly(cms, nsync.replica(ZIP, "DISK"))
    atlas.publish(opendata(D, "PUBLIC"), opendata(C, "PUBLIC"), file(ZIP, 1))
    publish_unchecked(atlas, KEYS["atlas"], nsync.reopen(C), *opendata(C, doi="10.5072/e"))
    atlas.pull(cms)

    conflicts = atlas.conflicts()
    found = {(key, conflict.field): (conflict.winner_value, conflict.loser_value) for key, conflict in conflicts}
    assert found == {
        (D, "project"): ("atlas", "cms"),
        (D, "bands"): ({"by": ["atlas"]}, {"by": ["cms"]}),
        (D, "long"): ("x" * 70_000 + "atlas", "x" * 70_000 + "cms"),
        (D, "document"): ({"title": "atlas"}, {"title": "cms"}),
        (D, "opendata"): ("SUSPENDED", "PUBLIC"),
        (C, "closed"): (True, False),
        (C, "doi"): (None, "10.5072/e"),
        (ZIP, "identity"): (Identity("F", 1), Identity("F", 2)),
        (nsync.Replica(ZIP, Rse("cms", "DISK")), "identity"): (Identity("F", 1), Identity("F", 2)),
        (Attachment(C, F), None): (None, None),
    }
    assert len(set(conflicts)) == len(found)
    (explained,) = pickle.loads(pickle.dumps(atlas.explain(ZIP))).conflicts
    assert (explained.loser_value.size, "loser_value=Identity(" in repr(explained)) == (2, True)


def test_the_branches_of_one_log_are_told_apart_although_their_long_values_begin_alike(atlas, cms):
    atlas.publish(dataset(D))
    for title in "ABC":
        with nsync.Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as clone:
            clone.pull(atlas)
            time.sleep(0.002)  # so that the stamps differ
            clone.publish(opendata(D, meta={"abstract": "x" * 200, "title": title}))
            cms.pull(clone)
    values = [(conflict.winner_value["title"], conflict.loser_value["title"]) for _, conflict in cms.conflicts()]
    assert sorted(values) == [("C", "A"), ("C", "B")]


def test_the_conflicts_of_the_last_release_get_their_values_and_the_texts_of_today(atlas, cms, tmp_path):
    url = f"sqlite:///{tmp_path}/old.db"
    atlas.publish(dataset(D), dataset(E))
    with nsync.Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as clone:
        clone.pull(atlas)
        clone.publish(set_metadata(E, {"a": 1}), opendata(D, doi="10.5072/e"), file(F, 1))
        atlas.publish(set_metadata(E, {"a": 2}), file(F, 2))
        atlas.publish(dataset(ZIP), opendata(ZIP, doi="10.5072/e"))
        cms.pull(atlas)
        cms.pull(clone)
    with nsync.Namespace.open(url, CHARTER, KEYS["cms"]) as old:
        old.pull(cms)
    engine = create_engine(url)
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE nsync_conflict SET loser = 'old', resolve = 'old', loser_id = ''")
        named_values.write(connection, RULES_VERSION, b"7")
    engine.dispose()
    with nsync.Namespace.open(url, CHARTER, KEYS["cms"]) as upgraded:
        assert list(upgraded.conflicts()) == list(cms.conflicts())
        assert sorted(conflict.field for _, conflict in upgraded.conflicts()) == ["a", "doi", "identity"]


def test_a_scope_has_no_colon():
    with pytest.raises(ValueError, match="colon"):
        file({"scope": "atlas:x", "name": "y"}, 1)
