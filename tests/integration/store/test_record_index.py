"""Tests the search index with the full-text search of each database."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import create_engine, select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.records import words
from nsync.store import schema
from nsync.store.records import index, ranking
from nsync.store.records.rows import document_keys
from nsync.store.sql.stand_alone import create_tables
from tests.support.plugins.repetitions import times

DID = Did("cms.open", "record-1")
DOCUMENT = {
    "title": "/DoubleMuParked/Run2012B-22Jan2013-v1/AOD",
    "keywords": ["Schrödinger", "Мюон"],
    "abstract": {"description": '<p class="hidden">Collisions at 8TeV &amp; more</p>'},
    "methodology": {"description": "Events with two muons"},
}
FOUND = "doublemuparked, DOUBLEMU, double muon 2012, Run2012B, /Run2012B-22Jan2013-v1/, 8 TeV, 8tev, collision, doub*"
FOUND += ", schrodinger, SCHRÖDINGER, МЮОН, the muons of 2012, record 1"
TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT | st.just("description"), inner, max_size=3),
)


@pytest.fixture
def connection(store_url):
    engine = create_engine(store_url)
    create_tables(engine)
    with engine.begin() as made:
        yield made
    engine.dispose()


def entry(document):
    return DidEntry(Identity("D"), "cms", True, "PUBLIC", None, opendata_meta=written(document))


def search(connection, text):
    query = select(schema.record.c.scope, schema.record.c.name)
    return [row.name for row in ranking.page(connection, query, words.asked(text), ranking.Cursor(), 10)[0]]


def test_a_record_is_found_by_its_words_and_their_parts_in_any_letter_case(connection):
    index.update(connection, {DID: entry(DOCUMENT)}, {})
    assert [text for text in FOUND.split(", ") if not search(connection, text)] == []
    assert [text for text in ("doub", "201", "hidden", "amp", "double electron") if search(connection, text)] == []


def test_a_record_is_found_only_by_its_present_words(connection):
    first, second = entry({"title": "muons"}), entry({"title": "electrons"})
    index.update(connection, {DID: first}, {})
    index.update(connection, {DID: second}, {DID: first})
    assert (search(connection, "muon"), search(connection, "electron")) == ([], [DID.name])
    index.update(connection, {DID: None}, {DID: second})
    assert search(connection, "electron") == []


def test_the_largest_texts_are_indexed_by_their_beginnings(connection):
    long = " ".join(f"{'я' * 70}{n} {n}{'ю' * 70}" for n in range(8000))
    index.update(connection, {DID: entry({"title": "x" * 100_000, "abstract": f"muon {long}"})}, {})
    assert search(connection, f"muon {'x' * 100}") == [DID.name]


@settings(max_examples=times(60, 2000), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(document=st.dictionaries(st.sampled_from(list(DOCUMENT)) | TEXT, JSON, max_size=4), text=TEXT)
def test_no_document_stops_a_log_and_no_text_a_search(connection, document, text):
    index.update(connection, {DID: entry(document)}, {})
    assert set(search(connection, text)) <= {DID.name}
    assert search(connection, "record") == [DID.name]


def test_a_value_of_the_document_is_under_its_path_and_under_its_last_key():
    document = {
        "beam": {"energy": "8TeV", "type": "pp"},
        "type": ["a", "a", 1, True],
        "files": [{"size": 1}, {"size": 2}],
    }
    assert written(document_keys(document)) == written(
        {
            **{"beam.energy": ["8TeV"], "energy": ["8TeV"], "beam.type": ["pp"], "type": ["a", 1, True]},
            **{"files.size": [1, 2], "size": [1, 2]},
        }
    )
