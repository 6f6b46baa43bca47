"""Tests that nothing delays a suspension or hides a withdrawal, and what a withdrawal leaves."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from rucio.common.types import InternalAccount
from rucio.core import rule
from rucio.db.sqla import models
from sqlalchemy import delete, func, select

import nsync
from nsync.follower import early_suspensions, links, rounds, state
from tests.support.follower.site import VO, files, public, withdrawal
from tests.support.waiting import wait_until


@contextmanager
def holding(site, model, name):
    with site.session() as session:
        session.get(model, tuple(site.key(name).values()), with_for_update=True)
        yield


def listed(site):
    with site.session() as session:
        return {misfit.name: misfit.code.value for misfit in state.State(session, VO, lock=False).misfits()}


def suspension(name):
    return nsync.opendata(f"atlas.open:{name}", "SUSPENDED")


def test_a_suspension_is_committed_before_a_held_row_or_a_new_scope_is_touched(site):
    site.follow(public("busy"), public("urgent"))
    site.publish(
        nsync.set_metadata("atlas.open:busy", "campaign", "x"), files("d", 1, "atlas.new"), suspension("urgent")
    )
    scopes = site.rows(models.Scope)
    with holding(site, models.DataIdentifier, "busy"):
        assert site.round().has_more
    assert (site.state("urgent"), site.rows(models.Scope)) == ("SUSPENDED", scopes)


def test_what_is_taken_back_while_a_round_waits_is_hidden_and_told(site, monkeypatch):
    site.follow(public("busy"), public("urgent"), public("ruled"), public("plain"))
    site.add_rule("ruled")
    site.publish(nsync.set_metadata("atlas.open:busy", "campaign", "x"))
    monkeypatch.setattr(early_suspensions, "BESIDE_S", 0.05)
    follower, is_waiting = rounds.Follower(site.sidecar, VO), threading.Event()
    follower.tell_beside = lambda *_: is_waiting.set()
    with ThreadPoolExecutor(1) as pool, holding(site, models.DataIdentifier, "busy"):
        waiting = pool.submit(follower.round)
        assert is_waiting.wait(30)
        site.publish(suspension("urgent"), withdrawal("ruled.000"), withdrawal("plain.000"))
        wait_until(lambda: listed(site) == {"ruled.000": "withdrawn"}, lambda: "the withdrawal", 30)
        assert {site.state(name) for name in ("urgent", "ruled", "plain")} == {"SUSPENDED"}
        assert not waiting.done()
    waiting.result()
    assert site.follow() == {"atlas.open:ruled.000": "withdrawn", "atlas.open:ruled": "not-whole"}
    assert (site.state("plain"), site.content("plain")) == ("PUBLIC", ["plain.001"])


def test_a_round_does_not_publish_what_was_suspended_since_it_began(site, monkeypatch):
    site.publish(public("a"))
    monkeypatch.setattr(links, "recount", lambda _: site.publish(suspension("a")))
    site.round()
    assert site.state("a") == "SUSPENDED"


def test_a_held_state_is_listed_and_delays_no_other(site):
    site.follow(public("held"), public("free"))
    site.publish(suspension("held"), suspension("free"))
    with holding(site, models.OpenDataDid, "held"):
        site.round()
        assert (site.state("free"), listed(site)) == ("SUSPENDED", {"held": "locked"})
    site.round()
    assert (site.state("held"), listed(site)) == ("SUSPENDED", {})


def test_a_full_list_hides_no_withdrawal(site, monkeypatch):
    for module in (state, rounds):
        monkeypatch.setattr(module, "MISFITS_MAX", 2)
    site.follow(public("large", 4), public("secret", 3))
    site.add_rule("large")
    site.add_copies("secret.000", "secret.001")
    site.follow(withdrawal("large"))
    site.follow(withdrawal("secret"))
    for _ in range(2):
        (told,) = [misfit for misfit in site.report.misfits if "withdrawn atlas.open:secret;" in misfit.reason]
        with site.session() as session:  # as the reaper does
            session.execute(delete(models.RSEFileAssociation).where(models.RSEFileAssociation.name == told.name))
        site.follow(retry=True)
    assert "secret" not in str(listed(site))


@pytest.mark.parametrize("has_left", [False, True])
def test_withdrawn_files_lose_their_addresses_and_metadata(site, has_left):
    values = {"campaign": "embargoed", "guid": "a" * 32, "events": 5, "colour": "embargoed"}
    site.follow(
        public("a"),
        nsync.set_metadata("atlas.open:a.000", values),
        nsync.set_metadata("atlas.open:a", "project", "embargoed"),
    )
    statements = withdrawal("a")
    if has_left:
        site.follow(statements.pop(0))
    assert site.follow(statements) == {}
    assert (site.urls("a.000", all_states=True), site.metadata("a.000")["events"]) == ([], None)
    assert "embargoed" not in str(site.rows())
    assert site.metadata("a.000")["guid"] is None
    with site.session() as session:
        counter = models.UpdatedRSECounter
        assert session.execute(select(func.sum(counter.files), func.sum(counter.bytes))).one() == (0, 0)


@pytest.mark.parametrize("user", ["lock", "transfer"])
def test_a_replica_in_use_loses_its_address_and_goes_later(site, user):
    site.follow(public("a", 1))
    with site.session() as session:
        root, expression = InternalAccount("root", vo=VO), "ATLAS_DISK" if user == "lock" else "DISK"
        terms = {"ignore_availability": True, "ignore_account_limit": True, "session": session}
        (rule_id,) = rule.add_rule([site.key("a.000")], root, 1, expression, "NONE", None, None, False, None, **terms)
        for request in session.scalars(select(models.Request)):
            ends = {"rse_id": site.rse_id(), "dest_rse_id": request.dest_rse_id}
            models.Source(request_id=request.id, **site.key("a.000"), **ends).save(session=session)

    def foreign_urls():
        return [url for url in site.urls("a.000", all_states=True) if "atlas.example.org" in url]

    assert site.follow(withdrawal("a")) == {"atlas.open:a.000": "withdrawn"}
    assert foreign_urls() == ["root://atlas.example.org:1094//open/withdrawn"]
    site.end_rule(rule_id)
    site.run_daemons()  # the reaper takes the transfer's destination
    site.follow(retry=True)
    assert foreign_urls() == []


def test_a_collection_is_public_again_once_a_file_that_left_before_its_withdrawal_is_out(site):
    site.follow(public("a"))
    rule_id = site.add_rule("a")
    removal, statement = withdrawal("a.000")
    site.follow(removal)
    assert (site.follow([statement])["atlas.open:a.000"], site.state("a")) == ("withdrawn", "SUSPENDED")
    site.end_rule(rule_id)
    site.follow(retry=True)
    assert (site.state("a"), site.content("a")) == ("PUBLIC", ["a.001"])
