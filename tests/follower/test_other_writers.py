"""Tests the follower beside Rucio's daemons, its operator, and its own earlier release."""

from __future__ import annotations

import json
from datetime import datetime

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, distance, replica, rse, rule, scope
from rucio.db.sqla import models
from sqlalchemy import delete, select, text, update
from sqlalchemy.dialects.oracle import dialect as oracle_dialect

import nsync
from nsync.follower import opendata, state
from nsync.follower.rses import StorageOptions
from tests.support.follower import oracle
from tests.support.follower.site import OTHER_VO, VO, public

ROOT, FTS = InternalAccount("root", vo=VO), "https://fts.example.org:8446"


def a_day_passes(site):
    with site.session() as session:
        stored = state.State(session, VO)
        stored.position.compared_at_s -= 86_400
        stored.position.retry_at_s -= 86_400
        stored.save()


def distances(site):
    with site.session() as session:
        query = select(models.RSE.rse, models.Distance.distance).where(models.RSE.id == models.Distance.dest_rse_id)
        return dict(session.execute(query).all())


def test_a_file_that_the_necromancer_has_taken_comes_back(site):
    site.follow(public("a"))
    with site.session() as session:
        replica.declare_bad_file_replicas([{**site.key("a.000"), "rse_id": site.rse_id()}], "x", ROOT, session=session)
        rule.update_rules_for_lost_replica(**site.key("a.000"), rse_id=site.rse_id(), session=session)
    assert site.content("a") == ["a.001"]
    assert site.follow(retry=True) == {}
    assert (len(site.urls("a")), site.metadata("a")["length"]) == (2, 2)
    assert site.metadata("a.000")["availability"].name == "AVAILABLE"


@pytest.mark.parametrize("is_busy", [False, True])
def test_the_daily_comparison_undoes_what_users_have_changed(site, is_busy):
    site.follow(public("a"), public("b"))
    site.follow(nsync.opendata("atlas.open:b", "SUSPENDED"))
    site.set_state("b", "PUBLIC")
    with site.session() as session:
        scope.add_scope(InternalScope("user.jdoe", vo=VO), ROOT, session=session)
    site.add_copies("user.jdoe:private")
    with site.session() as session:
        did.set_status(**site.key("a"), open=True, session=session)
        did.detach_dids(**site.key("a"), dids=[site.key("a.000")], session=session)
        did.attach_dids(**site.key("a"), dids=[site.key("user.jdoe:private")], account=ROOT, session=session)
        did.set_metadata(**site.key("a"), key="lifetime", value=10**6, session=session)
    a_day_passes(site)
    assert site.follow(*(public("c") if is_busy else ())) == {}
    assert (site.content("a"), site.state("b")) == (["a.000", "a.001"], "SUSPENDED")
    assert [site.metadata("a")[column] for column in ("is_open", "expired_at")] == [False, None]
    assert len(site.urls("user.jdoe:private")) == 1


@pytest.mark.parametrize("name", ["a", "a.000"])
def test_the_suspension_of_an_operator_stands(site, name):
    subject = f"atlas.open:{name}"
    site.follow(public("a"), nsync.opendata("atlas.open:a.000", "PUBLIC"))
    site.set_state(name, "SUSPENDED")
    for at_home in ("SUSPENDED", "PUBLIC"):
        assert site.follow(nsync.opendata(subject, at_home, republish=at_home == "PUBLIC")) == {
            subject: "suspended-here"
        }
    site.follow(compare=True)
    assert site.state(name) == "SUSPENDED"
    site.set_state(name, "PUBLIC")
    assert (site.follow(retry=True), site.state(name)) == ({}, "PUBLIC")


def test_a_state_of_a_later_rucio_stands_like_a_suspension(site):
    table = models.OpenDataDid.__table__.fullname
    site.follow(public("a"))
    with site.session() as session:
        if session.get_bind().dialect.name == "postgresql":
            session.execute(text("""ALTER TYPE "DID_OPENDATA_STATE_CHK" ADD VALUE IF NOT EXISTS 'E'"""))
        else:
            session.execute(text(f"ALTER TABLE {table} MODIFY state ENUM('D', 'P', 'S', 'E')"))
    with site.session() as session:
        session.execute(text(f"UPDATE {table} SET state = 'E'"))
    for at_home in ("SUSPENDED", "PUBLIC"):
        assert site.follow(nsync.opendata("atlas.open:a", at_home, republish=at_home == "PUBLIC")) == {
            "atlas.open:a": "suspended-here"
        }
    site.follow(compare=True)
    with site.session() as session:
        assert session.scalars(text(f"SELECT state FROM {table}")).all() == ["E"]


def test_transfers_follow_the_options_and_leave_what_the_operator_has_set(site, monkeypatch):
    monkeypatch.setattr(state, "VALUE_CHARS_MAX", 20)
    with site.session() as session:
        ids = {name: rse.add_rse(name, VO, session=session) for name in ("TOKENS", "CUT", "NEAR")}
        rse.add_rse("ELSEWHERE", OTHER_VO, session=session)
    site.options["storage"] = StorageOptions(FTS)
    site.follow()
    with site.session() as session:
        rse.add_rse_attribute(ids["TOKENS"], "oidc_support", True, session=session)
        rse.add_rse_attribute(site.rse_id(), "fts", "https://own.example.org", session=session)
        distance.delete_distances(site.rse_id(), ids["CUT"], session=session)
        distance.update_distances(site.rse_id(), ids["NEAR"], 3, session=session)
    site.options["storage"] = StorageOptions("https://new.example.org", 50)
    site.follow(retry=True)
    assert distances(site) == {"DISK": 50, "NEAR": 3}
    with site.session() as session:
        assert rse.list_rse_attributes(site.rse_id(), session=session)["fts"] == "https://own.example.org"


def test_the_rows_of_release_0_5_are_taken_over(site):
    site.options["storage"] = StorageOptions(FTS)
    site.follow(public("early"), public("late"), public("ours"))
    site.follow([nsync.opendata(f"atlas.open:{name}", "SUSPENDED") for name in ("early", "late")])
    site.set_state("ours", "SUSPENDED")
    with site.session() as session:
        for model in (models.OpenDataDid, models.Distance, models.RSEAttrAssociation):
            session.execute(update(model).values(updated_at=datetime(2026, 1, 1)))
        session.execute(delete(models.Config).where(models.Config.section.endswith(".transfers")))
        row = session.get(models.Config, (f"nsync-follow.{VO}", "position"))
        stored = json.loads(row.value)
        row.value = json.dumps({key: stored[key] for key in stored.keys() - {"choice", "has_marks", "sleep_s"}})
        rse.add_rse_attribute(site.rse_id("DISK"), "oidc_support", True, session=session)
    for name in ("early", "late"):
        republished = nsync.opendata(f"atlas.open:{name}", "PUBLIC", republish=True)
        assert site.follow(republished) == {"atlas.open:ours": "suspended-here"}
        assert site.state(name) == "PUBLIC"
    assert distances(site) == {}


def test_statements_are_compiled_for_oracle_and_its_driver_gets_a_document_as_text(site):
    document, dialect = {"title": "Higgs → γγ"}, oracle_dialect()
    site.follow(public("a", meta=document))
    assert oracle.compiled_count() > 30
    convert = models.OpenDataMeta.meta.type.dialect_impl(dialect).bind_processor(dialect) or (lambda value: value)
    assert json.loads(convert(opendata.as_bound(document, dialect))) == site.entry("a")["meta"] == document
