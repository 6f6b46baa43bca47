"""Tests that relations leave a citation as its document states them."""

from __future__ import annotations

import pytest
from datacite import schema45

from nsync.records.citation import Citation
from nsync.records.datacite import as_datacite
from nsync.records.relations import IDENTIFIER_TYPES, RELATION_TYPES
from tests.support.web.described_records import record


def cited(document, **others):
    found = as_datacite(Citation.of(record(document, **others)))
    assert [error.message for error in schema45.validator.iter_errors(found)] == []
    return found


def related(relation, kind="DOI", identifier="10.5072/OTHER", **details):
    return {"relationType": relation, "relatedIdentifierType": kind, "relatedIdentifier": identifier, **details}


def test_the_tables_have_the_words_of_the_schema():
    definitions = schema45.validator.schema["definitions"]
    assert set(RELATION_TYPES) == set(definitions["relationType"]["enum"])
    assert set(IDENTIFIER_TYPES) == set(definitions["relatedIdentifierType"]["enum"])


def test_each_relation_of_datacite_comes_out_as_it_went_in():
    stated = [related(relation) for relation in RELATION_TYPES]
    stated += [related("Cites", kind, f"an {kind}") for kind in IDENTIFIER_TYPES if kind != "DOI"]
    stated.append(related("HasMetadata", "URL", "https://doi.org/10.5072/A", schemeType="XSD"))
    stated.append(related("IsCitedBy", identifier="10.5072/PAPER", resourceTypeGeneral="JournalArticle"))
    assert cited({"relatedIdentifiers": stated})["relatedIdentifiers"] == stated


@pytest.mark.parametrize("stated", [{"relation": "isCitedBy"}, {"relation_type": {"id": "iscitedby"}}])
def test_the_relations_of_zenodo_and_invenio_get_datacites_spelling(stated):
    document = {"metadata": {"related_identifiers": [{**stated, "scheme": "arxiv", "identifier": "arXiv:1207.0001"}]}}
    assert cited(document)["relatedIdentifiers"] == [related("IsCitedBy", "arXiv", "arXiv:1207.0001")]


def test_a_relation_that_datacite_has_no_word_for_is_told_in_words():
    relations = [{"type": "isChildOf", "recid": "1"}, {"type": "isSiblingOf", "doi": "10.5072/B"}]
    relations.append({"type": "isParentOf", "recid": "3"})
    found = cited({"relations": relations}, related=[{"relation": "IsPartOf", "recid": "1", "doi": "10.5072/OTHER"}])
    assert found["relatedIdentifiers"] == [related("IsPartOf")]
    told = [text["description"] for text in found["descriptions"]]
    assert told == ["isSiblingOf: DOI 10.5072/B", "HasPart: record id 3"]
