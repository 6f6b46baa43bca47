"""Tests that the follower's RSEs stop no subscription in silence."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalAccount
from rucio.core import rse
from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType
from sqlalchemy import delete

import nsync
from nsync.follower.rses import StorageOptions
from tests.support.bridge.subscriptions import subscribe
from tests.support.follower.site import OTHER_VO, VO, public

WAITS = {"atlas:DISK": "local-rule"}


def subscribe_to_all(site, expression, vo=VO):
    with site.session() as session:
        session.execute(delete(models.Subscription))
        subscribe(session, {"copies": "*", "rse_expression": expression}, account=InternalAccount("root", vo=vo))


def type_and_availability(site):
    with site.session() as session:
        row = session.get(models.RSE, site.rse_id())
        return row.rse_type, row.availability_read


@pytest.mark.parametrize("vo", [VO, OTHER_VO])
def test_a_new_rse_waits_for_the_subscription_that_it_would_break(site, vo):
    subscribe_to_all(site, "*", vo)
    before = site.rows(models.RSE)
    assert (site.follow(public("a")), site.urls("a"), site.rows(models.RSE)) == (WAITS, [], before)
    subscribe_to_all(site, "(*)\\nsync_foreign", vo)
    assert (site.follow(retry=True), len(site.urls("a"))) == ({}, 2)


def test_addresses_downtimes_and_removals_do_not_wait_with_a_harmful_change(site):
    subscribe_to_all(site, "DISK|rse_type=TAPE")
    assert site.follow(public("a")) == {}
    for is_up in (False, True):
        tape = nsync.rse("DISK", "root://new.example.org:1094//open/", rse_type="TAPE", availability_read=is_up)
        assert (site.follow(tape), type_and_availability(site)) == (WAITS, (RSEType.DISK, is_up))
    site.follow(nsync.remove_replica("atlas.open:a.000", nsync.Rse("atlas", "DISK")))
    (url,) = site.urls("a")
    assert url.startswith("root://new.example.org")
    subscribe_to_all(site, "DISK")
    assert (site.follow(retry=True), type_and_availability(site)) == ({}, (RSEType.TAPE, True))


def test_an_rse_of_an_older_release_stays_gets_its_mark_and_is_listed(site):
    site.follow(public("a"))
    with site.session() as session:
        rse.del_rse_attribute(site.rse_id(), "nsync_foreign", session=session)
    subscribe_to_all(site, "*")
    (misfit,) = site.round(retry=True).misfits
    assert misfit.reason.startswith("subscription custodial of root selects the read-only ATLAS_DISK")
    assert len(site.urls("a")) == 2
    subscribe_to_all(site, "(*)\\nsync_foreign")
    assert site.follow(retry=True) == {}


def istape_after(site, *changes, derives):
    site.options["storage"] = StorageOptions(derive_istape=derives)
    misfits = site.follow(*changes, retry=True)
    with site.session() as session:
        return rse.list_rse_attributes(site.rse_id(), session=session).get("istape"), misfits


def test_istape_is_derived_only_with_the_option_and_breaks_no_subscription(site):
    assert istape_after(site, public("a"), derives=False) == (None, {})
    subscribe_to_all(site, "DISK|istape=False")
    assert istape_after(site, derives=True) == (None, WAITS)
    subscribe_to_all(site, "DISK")
    assert istape_after(site, derives=True) == (False, {})
    url = "root://new.example.org:1094//open/"
    assert istape_after(site, nsync.rse("DISK", url, rse_type="TAPE"), derives=True) == (True, {})
    assert istape_after(site, derives=False) == (None, {})
