"""Tests that documents in the forms of other repositories are read."""

from __future__ import annotations

import pytest

from nsync.records.authors import Creator
from nsync.records.citation import Citation
from nsync.records.datacite import as_datacite
from tests.support.web.described_records import DOCUMENT, record

ORCID, ISNI = "0000-0000-0000-0001", "0000-0000-0000-0002"
LICENCE_URL = "https://spdx.org/licenses/CC-BY-4.0.html"
DATACITE = {
    "titles": [{"title": "Ten years", "titleType": "Subtitle"}, {"title": "Pulsar timings"}],
    "creators": [
        {
            "name": "Ada Examplesen",
            "givenName": "Ada",
            "familyName": "Examplesen",
            "affiliation": ["Lab"],
            "nameIdentifiers": [
                {"nameIdentifier": ISNI, "nameIdentifierScheme": "ISNI"},
                {"nameIdentifier": f"https://orcid.org/{ORCID}", "nameIdentifierScheme": "ORCID"},
            ],
        }
    ],
    "publicationYear": 2021,
    "types": {"resourceTypeGeneral": "Software", "resourceType": "Scripts"},
    "subjects": [{"subject": "pulsars"}],
    "descriptions": [
        {"description": "Thanks.", "descriptionType": "Other"},
        {"description": "Arrival times.", "descriptionType": "Abstract"},
    ],
    "rightsList": [
        {"rights": "Open Access", "rightsUri": "info:eu-repo/semantics/openAccess"},
        {"rights": "Attribution 4.0", "rightsIdentifier": "cc-by-4.0", "rightsUri": LICENCE_URL},
    ],
}
INVENIO = {
    "title": "Pulsar timings",
    "additional_titles": [{"title": "Ten years", "type": {"id": "subtitle"}}],
    "creators": [
        {
            "person_or_org": {
                "type": "personal",
                "given_name": "Ada",
                "family_name": "Examplesen",
                "identifiers": [{"scheme": "orcid", "identifier": ORCID}],
            },
            "affiliations": [{"id": "lab", "name": "Lab"}],
        }
    ],
    "publication_date": "2021-03/2022",
    "resource_type": {"id": "software", "title": {"de": "Programm", "en": "Software"}},
    "subjects": [{"subject": "pulsars"}],
    "description": "<p>Arrival times.</p>",
    "rights": [{"id": "cc-by-4.0", "title": {"en": "Attribution 4.0"}, "props": {"url": LICENCE_URL}}],
}
ZENODO = {
    "title": "Pulsar timings",
    "creators": [{"name": "Examplesen, Ada", "affiliation": "Lab", "orcid": ORCID}],
    "publication_date": "2021-03-04",
    "resource_type": {"title": "Software", "type": "software"},
    "keywords": ["pulsars"],
    "description": "<p>Arrival times.</p>",
    "license": {"id": "cc-by-4.0"},
}
FORMS = {
    "datacite": DATACITE,
    "datacite, whole": {"data": {"type": "dois", "attributes": DATACITE}},
    "datacite, from a list": {"type": "dois", "attributes": DATACITE},
    "invenio": INVENIO,
    "invenio, whole": {"id": "abcde-12345", "metadata": INVENIO},
    "zenodo": ZENODO,
    "zenodo, whole": {"id": 1, "title": "Pulsar timings", "metadata": ZENODO},
}


def cite(document):
    return Citation.of(record(document))


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_title_authors_year_and_licence(form):
    citation = cite(FORMS[form])
    assert (citation.title, citation.year, citation.kind) == ("Pulsar timings", "2021", "Software")
    assert citation.creators == (Creator("Examplesen, Ada", False, f"https://orcid.org/{ORCID}", ("Lab",)),)
    assert (citation.licence, citation.licence_url) == ("CC-BY-4.0", LICENCE_URL)
    assert (citation.abstract, citation.keywords) == ("Arrival times.", ("pulsars",))


@pytest.mark.parametrize("form", FORMS)
def test_a_plain_key_wins(form):
    citation = cite({**FORMS[form], "title": "Ours", "year": 1999, "license": "MIT", "authors": ["We"]})
    assert (citation.title, citation.year, citation.licence) == ("Ours", "1999", "MIT")
    assert citation.creators == (Creator("We"),)


@pytest.mark.parametrize(
    "document",
    [
        {**DOCUMENT, "abstract": "One paragraph."},
        DATACITE,
        INVENIO,
        {"type": "Dataset"},  # all else is written as unknown
        {"type": "Documentation", "collaboration": "Stars, Inc.", "license": {"name": "Ours", "url": LICENCE_URL}},
    ],
)
def test_nsync_reads_its_own_output(document):
    assert cite(as_datacite(cite(document))) == cite(document)


def with_one_value_replaced(value, replacement):
    yield replacement
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from ({**value, key: changed} for changed in with_one_value_replaced(inner, replacement))
    if isinstance(value, list):
        for inner in value:
            yield from ([changed] for changed in with_one_value_replaced(inner, replacement))


@pytest.mark.parametrize("replacement", [None, 7, "text", [[]], {"key": {}}])
def test_a_value_of_another_type_raises_no_error(replacement):
    for document in FORMS.values():
        for changed in with_one_value_replaced(document, replacement):
            assert as_datacite(cite(changed))["titles"]
