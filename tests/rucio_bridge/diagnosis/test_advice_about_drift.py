"""Tests that the advice about local changes of foreign data leads somewhere, and loses nothing."""

from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import settle_and_compare, verdict
from tests.support.bridge.drift import repair_all

D = Did("atlas", "d")


def test_a_repair_says_that_a_private_did_in_a_foreign_scope_may_stay(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names, files=1)
    settle_and_compare(sqlite_pair)
    cms.add_did("atlas", "mine")
    settle_and_compare(sqlite_pair)
    assert "may stay" in repair_all(cms).left[Did("atlas", "mine")]
    assert "mine" in cms.names("atlas")


def test_a_lifted_suspension_leads_to_the_report_that_has_its_fix(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names, files=1)
    settle_and_compare(sqlite_pair)
    atlas.set_open_data(*D.names, OpenDataDIDState.SUSPENDED)
    settle_and_compare(sqlite_pair)
    cms.set_open_data(*D.names, OpenDataDIDState.PUBLIC)
    settle_and_compare(sqlite_pair)
    assert "'nsync did status atlas:d'" in verdict(cms, D).fix
