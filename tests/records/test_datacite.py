"""Tests DataCite's JSON with the schema of the package `datacite`."""

from __future__ import annotations

from typing import Any

from datacite import schema45
from hypothesis import given, settings
from hypothesis import strategies as st

from nsync.records.citation import Citation
from nsync.records.datacite import as_datacite
from tests.support.plugins.repetitions import times
from tests.support.web.described_records import DOCUMENT, DOCUMENTS, DOI, TEXTS, record

ORCID = "0000-0000-0000-0001"


def valid(document: Any, **others: Any) -> dict[str, Any]:
    found = as_datacite(Citation.of(record(document, **others)))
    assert [error.message for error in schema45.validator.iter_errors(found)] == []
    assert schema45.tostring(found), "it can be written as XML too"
    return found


@settings(max_examples=times(60, 3000))
@given(DOCUMENTS, st.none() | TEXTS | TEXTS.map("10.5072/".__add__))
def test_any_record_is_valid(document: Any, doi: str | None) -> None:
    valid(document, doi=doi)


def test_a_record_of_the_portal_keeps_what_it_says() -> None:
    found = valid({**DOCUMENT, "authors": [{"name": "Family, Given", "orcid": ORCID, "affiliation": "Lab"}, "Team"]})
    group, person, unknown = found["creators"]
    assert (group, unknown) == ({"name": "CMS Collaboration", "nameType": "Organizational"}, {"name": "Team"})
    assert (person["familyName"], person["affiliation"]) == ("Family", [{"name": "Lab"}])
    assert person["nameIdentifiers"][0]["nameIdentifier"] == f"https://orcid.org/{ORCID}"
    assert (found["doi"], found["publicationYear"], found["sizes"]) == (DOI, "2017", ["20 bytes"])


def test_what_is_not_known_is_not_invented() -> None:
    found = valid({}, doi=None, state="SUSPENDED", incomplete="a file is lost")
    assert (found["creators"], found["publisher"]) == ([{"name": ":unav"}], {"name": ":unav"})
    assert (found["titles"], found["publicationYear"]) == ([{"title": ":unav"}], "9999")
    assert not {"doi", "sizes", "rightsList"} & set(found)
    assert "SUSPENDED" in found["descriptions"][0]["description"]
