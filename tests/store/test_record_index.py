"""Tests the search index with the full-text search of each database."""

from __future__ import annotations

from functools import reduce

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import create_engine, select, true

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.records import search_text, synonyms
from nsync.records.relations import PART, relations_in
from nsync.store import schema
from nsync.store.records import counts, index, ranking
from nsync.store.records.documents import may_name_parts
from nsync.store.records.rows import document_keys, index_key
from nsync.store.sql.stand_alone import create_tables
from nsync.store.transaction import Transaction
from tests.support.fixed_keys import CHARTER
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
OPERATORS = st.lists(st.sampled_from([*"\"*-: aψ1.'\\", " OR ", "NOT ", "TeV", "muon"])).map("".join)
KEYS = [*DOCUMENT, "experiment", "type", "year", "distribution", "system_details", "authors", "files"]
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


def catalogue(connection):
    return Transaction(connection, CHARTER).catalogue


def entry(document):
    return DidEntry(Identity("D"), "cms", True, "PUBLIC", None, opendata_meta=written(document))


def search(connection, text):
    query = select(schema.record.c.scope, schema.record.c.name)
    return [row.name for row in ranking.page(connection, query, search_text.parse(text), ranking.Cursor(), 10)[0]]


def test_a_record_is_found_by_its_words_and_their_parts_in_any_letter_case(connection):
    index.update(catalogue(connection), {DID: entry(DOCUMENT)}, {})
    assert [text for text in FOUND.split(", ") if not search(connection, text)] == []
    assert [text for text in ("doub", "201", "hidden", "amp", "double electron") if search(connection, text)] == []


def test_only_documents_that_may_name_parts_are_read_for_them(connection):
    of_invenio = {"related_identifiers": [{"relation_type": {"id": "haspart"}, "identifier": "10.5072/b"}]}
    with_parts = {
        "portal": {"type": "Dataset", "relations": [{"type": "isParentOf", "recid": "2"}]},
        "datacite": {"data": {"attributes": {"relatedIdentifiers": [{"relationType": "HasPart", "doi": "10.5072/b"}]}}},
        "invenio": {"id": 1, "metadata": of_invenio},
        "long path": {"id": 1, "data": {"attributes": of_invenio}},
    }
    without = {"child": {"relations": [{"type": "isChildOf", "recid": "2"}]}, "text": {"title": "HasPart"}, "empty": {}}
    entries = {Did("cms.open", name): entry(document) for name, document in {**with_parts, **without}.items()}
    index.update(catalogue(connection), entries, {})
    assert all(relations_in(document)[0].kind == PART for document in with_parts.values())
    assert {did.name for did in may_name_parts(connection, entries)} == with_parts.keys()


SAMPLES = {
    "seven": {"title": "/TTJets_7TeV/PU_S13/AODSIM", "system_details": {"release": "CMSSW_5_3_32"}},
    "thirteen": {"title": "Jets at 13 TeV", "files": [{"uri": "root://a.invalid//b/mc_410470.Sherpa.root"}]},
    "ions": {"title": "JPsi_2760GeV MagUp", "abstract": "The top, and a single trigger"},
    "s": {"title": "Single top s-channel at 4 T", "keywords": ["13.6TeV"]},
    "t": {"title": "SingleTop_tchannel MagDown"},
    "sim": {"title": "Simulated luminosity analysis"},
    "csv": {"title": "Dimuon", "authors": [{"name": "Examplesen, Ada"}], "distribution": {"formats": ["csv"]}},
}
TYPED = {
    **dict.fromkeys(("13 TeV", "13tev", "13000 GeV", "410470", "mc_410470.Sherpa.root"), "thirteen"),
    **dict.fromkeys(("2.76 TeV", "2p76TeV", "J/ψ", "mag up", 'top -"single top"'), "ions"),
    **dict.fromkeys(("ttbar", "CMSSW_5_3_32", "/TTJ*/PU*/AODSIM", "/ttjets_7tev/pu_s13", "jets -13 TeV"), "seven"),
    **dict.fromkeys(("jpsi", "sqrt(s)=2.76 TeV", "√s = 2.76 TeV", "energy:2.76TeV"), "ions"),
    **dict.fromkeys(("t-channel", "mag down", "mag -up"), "t"),
    **dict.fromkeys(("simulat*", "luminosit*", "analy*", "simulation", '"simulated lumi"*'), "sim"),
    **dict.fromkeys(("Ada Examplesen", "dimuon csv", "-top -jets -analysis"), "csv"),
    **dict.fromkeys(('"single top"', "“single top”", '"single top', "top -triggers", "top NOT trigger"), "s t"),
    **dict.fromkeys(("6 TeV", "CMSSW_3_5_32", '"top single"', '"dimuon csv"', '"simulation"', "1-3"), ""),
    "13.6 TeV": "s",
    "dimuon " + " ".join(f"-{number}TeV" for number in range(49)): "csv",
    "dimuon OR luminosity or ttbar": "csv seven sim",
    "top dimuon OR down": "t",
}


def test_what_physicists_type_finds_the_right_records_and_no_others(connection):
    names = list(SAMPLES)
    index.update(catalogue(connection), {Did("x", str(names.index(name))): entry(SAMPLES[name]) for name in names}, {})
    assert {text: " ".join(sorted(names[int(hit)] for hit in search(connection, text))) for text in TYPED} == TYPED


SPELT = {
    "higgs": {"title": "/VBFToHToZZTo4L/AODSIM", "categories": {"primary": "Higgs Physics"}},
    "higgs2": {"title": "hzha", "categories": {"primary": "Higgs"}},
    "susy": {"title": "SUSY signal samples"},
    "lead": {"title": "Run 1", "type": {"secondary": ["Collision"]}, "collision_information": {"type": "PbPb"}},
    "lead2": {"title": "Run 2", "type": "Simulated", "collision_information": {"type": "Pb-Pb"}},
    "lep": {"title": "rawd90", "type": {"secondary": ["Collision"]}, "collision_information": {"type": "e+e-"}},
    "apart": {"title": "An electron, and then a positron"},
    "ee": {"title": "Z to ee", "collaboration": "The CMS Collaboration"},
    "group": {"title": "Pulsars", "creators": [{"name": "SKA collaboration"}, {"name": "Examplesen, Ada"}]},
}
IN_PLAIN_WORDS = {
    **dict.fromkeys(("Higgs boson", "where can I find Higgs bosons"), "higgs higgs2"),
    **dict.fromkeys(("supersymmetry", "Supersymmetric particles"), "susy"),
    **dict.fromkeys(("lead-lead collisions", "lead on lead collision", "heavy ions -MC"), "lead"),
    "electron positron collisions": "lep",
    "electron positron": "apart lep",
    "Higgs to four leptons": "higgs",
    "supersymmetry OR lead-lead": "lead lead2 susy",
    "run -lead-lead": "",
    **dict.fromkeys(('"Higgs boson"', "supersymmetry*", "boson"), ""),
}


@pytest.fixture
def spelt(connection):
    """Indexes SPELT, under numbers so that no name is found. Gives the names of hits."""
    names = list(SPELT)
    index.update(catalogue(connection), {Did("x", str(names.index(name))): entry(SPELT[name]) for name in names}, {})
    return lambda hits: " ".join(sorted(names[int(hit)] for hit in hits))


def test_the_words_of_the_field_find_the_spellings_of_the_records(connection, spelt):
    assert {text: spelt(search(connection, text)) for text in IN_PLAIN_WORDS} == IN_PLAIN_WORDS


def test_each_phrase_among_the_synonyms_can_be_typed_and_has_one_row():
    for row, found in synonyms.SYNONYMS.items():
        for typed in row.split(", "):
            assert synonyms.of(typed.split()) == tuple(found.split(", ")), typed
            assert len(typed.split()) <= synonyms.PHRASE_WORDS_MAX
            assert not search_text.parse(typed).notes


@pytest.mark.parametrize(
    ("facet", "values", "found"),
    [
        ("collision", ("PbPb", "pb-pb"), "lead lead2"),
        ("category", ("Higgs", "higgs physics"), "higgs higgs2"),
        ("experiment", ("cms",), "ee"),
        ("experiment", ("SKA",), "group"),
    ],
)
def test_a_facet_finds_each_spelling_of_a_value(connection, spelt, facet, values, found):
    for value in values:
        query = select(schema.record.c.name).where(ranking.has_facet(connection, facet, value))
        assert spelt(connection.execute(query).scalars()) == found


def test_what_is_not_searched_for_is_named():
    ignored = {"the (mu | e)": "( | )", "mu OR": "OR", "mu OR -e": "OR", "*muon - pt>20": "* - >"}
    for text, named in ignored.items():
        assert search_text.parse(text).notes == (f"not searched for: {named}",)
    notes = [note for text in TYPED for note in search_text.parse(text).notes]
    assert notes == [f"not searched for: {label}" for label in ("sqrt(s)=", "√s =", "energy:")]


def test_each_count_of_a_facet_is_the_number_of_hits_with_its_value(connection, monkeypatch):
    documents = [
        {"experiment": ["CMS", "cms"], "collision_information": {"energy": "8TeV", "type": "pp"}, "year": 2012},
        {"experiment": "CMS", "energy": "8 TeV", "date_created": ["2011-03-01", "2012"], "format": "CSV"},
        {"title": "CMS", "type": {"primary": "Dataset", "secondary": ["Derived"]}},
    ]
    index.update(catalogue(connection), {Did("x", str(n)): entry(document) for n, document in enumerate(documents)}, {})
    query = select(schema.record)
    whole = counts.count(connection, query, true(), 4)
    counted = {(facet["name"], value["value"]): value["hits"] for facet in whole["facets"] for value in facet["values"]}
    assert counted == {
        **dict.fromkeys([("experiment", "CMS"), ("energy", "8 TeV"), ("year", "2012")], 2),
        **dict.fromkeys([("type", "Dataset"), ("type", "Derived"), ("year", "2011"), ("format", "csv")], 1),
        ("collision", "pp"): 1,
    }
    for (facet, value), hits in counted.items():
        narrowed = query.where(ranking.has_facet(connection, facet, value.upper()))
        assert counts.count(connection, narrowed, true(), 4)["hits"] == hits
    sample = counts.count(connection, query, true(), 2)
    assert (whole["hits"], whole["capped"], sample["hits"], sample["capped"]) == (3, False, 2, True)
    monkeypatch.setattr(counts, "VALUES_MAX", 1)
    assert [facet["more_values"] for facet in counts.count(connection, query, true(), 4)["facets"]] == [
        0,
        1,
        1,
        0,
        0,
        0,
        0,
    ]


def test_a_record_is_found_only_by_its_present_words(connection):
    first, second = entry({"title": "muons"}), entry({"title": "electrons"})
    index.update(catalogue(connection), {DID: first}, {})
    index.update(catalogue(connection), {DID: second}, {DID: first})
    assert (search(connection, "muon"), search(connection, "electron")) == ([], [DID.name])
    index.update(catalogue(connection), {DID: None}, {DID: second})
    assert search(connection, "electron") == []


def test_the_largest_texts_are_indexed_by_their_beginnings(connection):
    long = " ".join(f"{'я' * 70}{n} {n}{'ю' * 70}" for n in range(8000))
    index.update(catalogue(connection), {DID: entry({"title": "x" * 100_000, "abstract": f"muon {long}"})}, {})
    assert search(connection, f"muon {'x' * 100}") == [DID.name]


@settings(max_examples=times(60, 2000), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(document=st.dictionaries(st.sampled_from(KEYS) | TEXT, JSON, max_size=4), text=TEXT | OPERATORS)
def test_no_document_stops_a_log_and_no_text_a_search(connection, document, text):
    index.update(catalogue(connection), {DID: entry(document)}, {})
    assert counts.count(connection, select(schema.record), true(), 10)["hits"] == 1
    assert set(search(connection, text)) <= {DID.name}
    assert search(connection, "record") == [DID.name]


SHAPES = {
    "one long key": lambda keys: {"p" * 240: keys},
    "a longer one": lambda keys: {"\U0001f600" * 20_000: keys},
    "many levels": lambda keys: reduce(lambda inner, _: {"level": [inner]}, range(90), keys),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_shape_of_a_document_does_not_multiply_its_keys(shape):
    keys = {f"{number:x}": number for number in range(5000)}
    found = document_keys(SHAPES[shape](keys))
    assert len(written(found).encode()) < 4 * len(written(keys))
    assert len(found) == 2 * len(keys)
    assert found["ff"] == [255]


def at_paths(path, value):
    """Yields each value with its whole path, in the obvious way."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from at_paths((*path, key), inner)
    elif isinstance(value, list):
        for inner in value:
            yield from at_paths(path, inner)
    elif value is not None:
        yield path, value


@given(
    document=st.dictionaries(st.sampled_from(KEYS), JSON, max_size=4),
    above=st.lists(st.sampled_from(["", "a.b", "k" * 23, "é" * 24, "k" * 300]), max_size=3),
)
def test_no_value_is_left_out_however_long_its_path_is(document, above):
    for key in above:
        document = {key: document}
    found = document_keys(document)
    for path, value in at_paths((), document):
        assert value in found[index_key(".".join(path))]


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
