"""Tests that the reports about a DID give the answer first, and then each cause and fix once."""

from __future__ import annotations

import re
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.cli import conflict, provenance
from nsync.core.namespace.keys import Did
from nsync.curation import conflicts, did_report
from nsync.federation import redacting
from nsync.store.peers import peer_table
from tests.support.bridge.curating import settle_and_compare
from tests.support.histories.reports import answer_of

D = Did("atlas", "d")


@pytest.fixture
def pair(sqlite_pair):
    sqlite_pair[0].publish_dataset(*D.names, files=2, doi="10.5072/ATLAS.D")
    settle_and_compare(sqlite_pair)
    return sqlite_pair


def printed(at, peer, command, *arguments):
    """Returns the lines of a command directly after an exchange, without times and belle2."""
    answer = answer_of(peer, at)
    with (
        at.bridge.database.reading() as tx,
        patch.object(did_report, "snapshot", lambda: nullcontext(tx)),
        patch.object(conflicts, "unresolved", lambda *name: nullcontext(conflicts.Unresolved(tx, *name))),
        patch.object(redacting, "report", lambda _: None),
        patch.object(peer_table, "load", lambda _: [answer]),
    ):
        text = CliRunner().invoke(command, list(map(str, arguments)), catch_exceptions=False).stdout
    return [re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d  ", "", line) for line in text.splitlines() if "belle2" not in line]


def test_a_healthy_record_is_told_in_plain_words(pair):
    atlas, cms = pair
    assert printed(atlas, cms, provenance.did_status, D) == [
        "atlas:d is a PUBLIC dataset, and complete here (2 files).",
        "  DOI: 10.5072/ATLAS.D",
        "  atlas   up to date",
        "  cms     up to date",
    ]
    assert printed(cms, atlas, provenance.log, D) == [
        "atlas created it as a dataset (current; the type can never change)",
        "atlas attached atlas:d.f0 to atlas:d (current)",
        "atlas attached atlas:d.f1 to atlas:d (current)",
        "atlas closed it (current)",
        "atlas set doi to 10.5072/ATLAS.D (current)",
        "atlas made it PUBLIC (current)",
        "atlas published its inventory of 2 files (current)",
    ]
    explained = "\n".join(printed(cms, atlas, provenance.explain, D))
    assert "closed of atlas:d: yes\n" in explained
    assert re.search("inventory of atlas:d: 2 files, digests [0-9a-f]{8} and [0-9a-f]{8}\n", explained)


def test_a_suspension_is_in_effect_only_where_the_row_says_so(pair):
    atlas, cms = pair
    atlas.set_open_data(*D.names, OpenDataDIDState.SUSPENDED)
    answer, _, *members = printed(atlas, cms, provenance.did_status, D)[:4]
    assert answer.startswith("atlas:d is SUSPENDED in this Rucio, and that is not published yet.")
    assert members == ["  atlas   has changes that are not published", "  cms     not known"]

    settle_and_compare(pair)
    assert printed(atlas, cms, provenance.did_status, D)[3] == "  cms     up to date"

    cms.set_open_data(*D.names, OpenDataDIDState.PUBLIC)
    settle_and_compare(pair)
    assert cms.query("SELECT state FROM dids_opendata WHERE name = 'd'") == [("P",)]
    at_home, here = printed(atlas, cms, provenance.did_status, D), printed(cms, atlas, provenance.did_status, D)
    assert at_home[3].startswith("  cms     received, but not in effect: its Rucio has this DID as PUBLIC")
    assert here[0] == "atlas:d is PUBLIC in this Rucio only. For the other members it is SUSPENDED."
    assert here[3].startswith("  cms     received, but not in effect")
    assert here[-1] == "  to do: 'nsync diff --repair' writes what atlas has published"


def test_a_private_scope_is_one_cause_in_each_report(pair):
    atlas, cms = pair
    for at in pair:
        at.add_scope("atlas.raw")
    atlas.publish_dataset("atlas.raw", "run1", files=2)
    settle_and_compare(pair)
    reports = [printed(cms, atlas, command, "atlas.raw:run1") for command in (provenance.did_status, conflict.show)]
    reports += [printed(cms, atlas, provenance.explain, "atlas.raw:run1"), printed(cms, atlas, conflict.list_)]
    assert ["".join(lines).count("rucio scope update") for lines in reports] == [1] * 4
    verbose = printed(cms, atlas, provenance.did_status, "atlas.raw:run1", "--verbose")
    assert ["run1.f1" in "".join(lines) for lines in (reports[0], verbose)] == [False, True]
    assert reports[0][0] == "atlas.raw:run1 is a PUBLIC dataset, but it is blocked from this Rucio."
    assert reports[-1][0] == "there is no conflict; this Rucio cannot take 8 changes of other members"
