"""Tests that an attribute is named if it was meant to share an RSE, and Rucio's parser does not
select the RSE by it."""

from __future__ import annotations

from pathlib import Path

from rucio.core import rse as rucio_rse

from nsync.rucio_bridge.capture import shared_rses
from tests.support.databases.instances import Instance

USUAL = "OpenData=True"
CASES = [
    # the expression, the attributes of an RSE, and whether one is named
    *((USUAL, {"OpenData": value}, True) for value in ("1", "yes", "Ture", "'True'")),
    *((USUAL, {key: "True"}, True) for key in ("opendata", "open_data", "OpenDta")),
    *((USUAL, {"OpenData": value}, False) for value in ("true", "TRUE", "False", "0", "no")),
    (USUAL, {"opendata": "yes", "OpenData": "True"}, False),
    (USUAL, {"opendata": "yes", "OpenData": "False"}, False),
    (USUAL, {"OpenData2": "True"}, False),
    (USUAL, {"OpenData": "1", "nsync_origin": "cms"}, False),
    (USUAL, {}, False),
    ("OpenData", {"OpenData": "1"}, True),
    ("OpenData=1", {"OpenData": "1"}, False),
    ("OpenData=True&tier=1", {"OpenData": "True", "tier": "2"}, False),
    ("OpenData=True\\closed=True", {"OpenData": "True", "closed": "True", "Closed": "yes"}, False),
    ("use=Public|other=True", {"use": "public"}, True),
    ("use=Public", {"use": "private"}, False),
]


def test_what_was_meant_is_named_and_its_fix_shares_the_rse(template_database: Path, tmp_path: Path) -> None:
    atlas = Instance(template_database, tmp_path, "atlas")
    try:
        for expression, attributes, is_named in CASES:
            with atlas.sessions() as session:
                rse_id = rucio_rse.add_rse("OPENDATA", session=session)
                for key, value in attributes.items():
                    rucio_rse.add_rse_attribute(rse_id, key, value, session=session)
                found = [one for one in shared_rses.mistyped(session, expression) if one.rse == "OPENDATA"]
                assert len(found) == is_named, (expression, attributes)
                for one in found:
                    *_, key, _, value = one.fix.split()
                    rucio_rse.add_rse_attribute(rse_id, key, value, session=session)
                    assert rse_id in shared_rses.selected(session, expression)
    finally:
        atlas.close()
