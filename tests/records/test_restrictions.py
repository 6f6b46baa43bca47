"""Tests which documents state an embargo or restricted access."""

import pytest

from nsync.records.restrictions import restrictions

TODAY = "2026-06-15"
COAR = "http://purl.org/coar/access_right"


def invenio(files, **embargo):
    return {"metadata": {"title": "Muons"}, "access": {"record": "public", "files": files, "embargo": embargo}}


def datacite(right, available=None):
    dates = [{"date": available, "dateType": "Available"}] if available else []
    return {"data": {"attributes": {"rightsList": [right], "dates": dates}}}


@pytest.mark.parametrize(
    ("document", "keys"),
    [
        (invenio("restricted", active=True, until="2099-01-01"), ["access.embargo.until", "access.files"]),
        (invenio("restricted", active=False, until="2020-01-01"), ["access.files"]),
        (invenio("public", active=True), ["access.embargo"]),
        ({"access": {"status": "embargoed"}}, ["access.status"]),
        ({"access": "Restricted"}, ["access"]),
        ({"access": "internal"}, ["access"]),
        ({"hits": {"hits": [{"metadata": {"access_right": "closed"}}]}}, ["hits.hits.metadata.access_right"]),
        ({"access": {}, "metadata": {"access": {"files": "restricted"}}}, ["metadata.access.files"]),
        ({"metadata": {"dates": [{"date": "2099", "type": {"id": "available"}}]}}, ["metadata.dates"]),
        ({"metadata": {"access_right": "closed"}}, ["metadata.access_right"]),
        ({"access_right": "embargoed"}, ["access_right"]),
        ({"access_right": "embargoed", "embargo_date": "2026-06-16"}, ["embargo_date"]),
        ({"access_right": "restricted", "embargo_date": "2020-01-01"}, ["access_right"]),
        ({"accessRights": "restricted until 2099"}, ["accessRights"]),
        ({"Embargo": True}, ["Embargo"]),
        ({"embargo_until": 2026}, ["embargo_until"]),
        ({"embargo": "01.01.2099"}, ["embargo"]),
        (datacite({"rightsUri": "info:eu-repo/semantics/closedAccess"}), ["data.attributes.rightsList"]),
        (datacite({"rightsURI": f"{COAR}/c_16ec"}), ["data.attributes.rightsList"]),
        (datacite({"rights": "Embargoed Access"}), ["data.attributes.rightsList"]),
        (datacite({"rights": "CC0"}, "2026-07/2030"), ["data.attributes.dates"]),
        ({"rightsList": [{"rights": "MIT"}] * 500 + [{"rights": "restricted access"}]}, ["rightsList"]),
    ],
)
def test_each_key_that_closes_the_data_is_named(document, keys):
    assert [found.key for found in restrictions(document, TODAY)] == keys


@pytest.mark.parametrize(
    "document",
    [
        invenio("public", active=False, reason=None),
        invenio("public", active=True, until=TODAY),
        invenio("public"),
        {"access_right": "unrestricted", "embargo": "none", "embargo_date": None},
        {"access_right": "embargoed", "embargo_date": "2026-06-15T00:00:00Z"},
        {"embargo": "2025"},
        datacite({"rightsUri": f"{COAR}/c_f1cf"}, "2026-06-01"),
        datacite({"rightsUri": f"{COAR}/c_abf2", "rights": "Open Access"}, "2026"),
        {"rights": "Free, and not restricted to private use", "title": "Closed orbits after the embargo"},
        {"distribution": {"availability": "ondemand"}},
        {"access": [7], "dates": 7, "rights": [None, {"title": {}}], "metadata": "text"},
        None,
        [],
    ],
)
def test_open_data_and_an_embargo_that_has_ended_state_nothing(document):
    assert restrictions(document, TODAY) == []
