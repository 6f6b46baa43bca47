"""Tests which documents state an embargo or restricted access."""

import pytest

from nsync.records.restrictions import restrictions

TODAY, NOW_MS = "2026-06-15", 1_781_524_800_000  # 12:00 UTC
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
        ({"is_embargoed": True}, ["is_embargoed"]),
        ({"access": [{"status": "dandi:EmbargoedAccess", "embargoedUntil": "2029-01-01"}]}, ["access.embargoedUntil"]),
        ({"paper": {"Press-Embargo": {"lifted": "2026-06-15T13:00Z"}}}, ["paper.Press-Embargo.lifted"]),
        ({"embargo_lift": "04.03.2027", "embargo_year": 2026}, ["embargo_lift", "embargo_year"]),
        ({"dc.date.embargoEnd": "info:eu-repo/date/embargoEnd/2027-03-01"}, ["dc.date.embargoEnd"]),
        ({"under_embargo": "yes", "info": {"embargo": True}}, ["under_embargo", "info.embargo"]),
        ({"Status": "Embargoed"}, ["Status"]),
        ({"embargo_note": "Do not release before March 2027"}, ["embargo_note"]),
        ({"embargo_ends": 1803859200, "embargo_lift": 20270301}, ["embargo_ends", "embargo_lift"]),
    ],
)
def test_each_key_that_closes_the_data_is_named(document, keys):
    assert [found.key for found in restrictions(document, NOW_MS)] == keys


@pytest.mark.parametrize(
    "document",
    [
        invenio("public", active=False, reason=None),
        invenio("public", active=True, until=TODAY),
        invenio("public"),
        {"access_right": "unrestricted", "embargo": "none", "embargo_date": None},
        {"access_right": "embargoed", "embargo_date": "2026-06-15T00:00:00Z"},
        {"embargo": "2025"},
        {"status": "embargoed", "embargo_date": "2020-01-01", "state": "closed"},
        datacite({"rightsUri": f"{COAR}/c_f1cf"}, "2026-06-01"),
        datacite({"rightsUri": f"{COAR}/c_abf2", "rights": "Open Access"}, "2026"),
        {"rights": "Free, and not restricted to private use", "title": "Closed orbits after the embargo"},
        {"distribution": {"availability": "ondemand"}},
        {"access": [7], "dates": 7, "rights": [None, {"title": {}}], "metadata": "text"},
        {"is_embargoed": False, "embargo_days": 3650, "embargo_reason": "ticket 4711", "embargo_start": "2026-01-01"},
        {"old": {"embargo": {"active": False, "until": "2099-01-01"}}, "_nsync": {"paths": {"embargo": "2099"}}},
        {"embargo_ends": 1600000000, "embargo_lift": 20260101, "embargo_lifted": True, "under_embargo": "no"},
        {"dc.date.embargoEnd": "info:eu-repo/date/embargoEnd/2026-06-01", "embargo_note": "ended in March 2025"},
        None,
        [],
    ],
)
def test_open_data_and_an_embargo_that_has_ended_state_nothing(document):
    assert restrictions(document, NOW_MS) == []


@pytest.mark.parametrize(
    ("time", "has_come"),
    [
        ("2026-06-15", True),
        ("2026-06-15T12:00:00Z", True),
        ("2026-06-15T12:00:00.001Z", False),
        ("2026-06-15 11:59", True),
        ("2026-06-15 12:01 UTC", False),
        ("2026-06-15T17:29+05:30", True),
        ("2026-06-15T17:31+0530", False),
        ("2026-06-16T01+14", True),
        ("2026-06-14T24:30:00-12:00", False),
        ("2026-06-15 at dawn", False),
        ("9999-12-31T23:59:59-12:00", False),
    ],
)
def test_an_embargo_ends_at_the_instant_that_it_states(time, has_come):
    for document in ({"embargo_until": time}, {"a": [{"press_embargo": time}]}, datacite({}, f"{time}/2099")):
        assert (restrictions(document, NOW_MS) == []) is has_come, document
