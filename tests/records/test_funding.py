"""Tests that funders leave a citation as its document states them."""

from __future__ import annotations

import pytest
from datacite import schema45

from nsync.records.citation import Citation
from nsync.records.datacite import as_datacite
from nsync.records.schema_org import as_schema_org
from tests.support.web.described_records import record

FUNDER = {
    "funderName": "Example Council",
    "funderIdentifier": "https://ror.org/00exmpl12",
    "funderIdentifierType": "ROR",
    "awardNumber": "101",
    "awardUri": "https://grants.example.org/101",
    "awardTitle": "Muons",
}
INVENIO = {
    "funder": {"id": "00exmpl12", "name": "Example Council"},
    "award": {"number": "101", "title": {"en": "Muons"}, "identifiers": [{"identifier": FUNDER["awardUri"]}]},
}
ZENODO = {
    "code": "101",
    "title": "Muons",
    "url": FUNDER["awardUri"],
    "funder": {"name": "Example Council", "doi": "10.13039/1"},
}
CROSSREF = {"funderIdentifier": "https://doi.org/10.13039/1", "funderIdentifierType": "Crossref Funder ID"}


@pytest.mark.parametrize(
    ("document", "funder"),
    [
        ({"data": {"attributes": {"fundingReferences": [FUNDER]}}}, FUNDER),
        ({"metadata": {"funding": [INVENIO]}}, FUNDER),
        ({"metadata": {"grants": [ZENODO]}}, {**FUNDER, **CROSSREF}),
        ({"funding": "Example Council"}, {"funderName": "Example Council"}),
    ],
)
def test_a_funder_comes_out_with_its_award(document, funder):
    citation = Citation.of(record(document))
    assert as_datacite(citation)["fundingReferences"] == [funder]
    assert schema45.validate(as_datacite(citation))
    for_search_engines = as_schema_org(citation, "https://example.org/", [])
    assert for_search_engines["funder"] == [{"@type": "Organization", "name": "Example Council"}]
