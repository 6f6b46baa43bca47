"""Tests that a site gets the scopes that it chooses, and can give them back."""

from __future__ import annotations

import pytest
from rucio.core import rse, rse_counter
from rucio.db.sqla import models

import nsync
from nsync.follower.choice import parse
from nsync.follower.rses import StorageOptions
from tests.support.follower.site import files, public

MC = "atlas.mc:b"


def simulation():
    return [files("b", 2, "atlas.mc"), nsync.opendata(MC, "PUBLIC")]


def choose(site, text, *said):
    site.options["choice"] = parse(text)
    return site.follow(*said)


def test_only_chosen_scopes_arrive_and_a_pattern_without_a_match_is_listed(site):
    assert choose(site, "atlas.op*, cms.*", public("a"), simulation()) == {"cms.*": "waiting"}
    assert site.state("a") == "PUBLIC"
    assert "atlas.mc" not in str(site.rows())
    assert (choose(site, "*"), site.state(MC), len(site.urls(MC))) == ({}, "PUBLIC", 2)


def test_what_no_longer_matches_leaves_except_below_a_rule(site):
    site.follow(public("a"), simulation())
    site.add_copies(f"{MC}.000", f"{MC}.001")
    rule_id = site.add_rule(MC)
    assert choose(site, "atlas.open") == {f"{MC}.000": "local-rule", f"{MC}.001": "local-rule"}
    assert (site.state("a"), site.state(MC)) == ("PUBLIC", "SUSPENDED")
    assert [url.split("/")[2] for url in site.urls(MC)] == ["ska.example.org:1094"] * 2
    site.end_rule(rule_id)
    assert (site.follow(retry=True), site.content(MC)) == ({}, [])


@pytest.mark.parametrize("last", ["publication", "choice", "attachment"])
def test_a_collection_that_is_cut_in_two_is_not_public(site, last):
    inner, outer = "atlas.open:inner", "atlas.open:outer"
    tree = [nsync.container(inner), nsync.container(outer), nsync.attach(outer, inner)]
    steps = {
        "choice": lambda: choose(site, "atlas.open"),
        "attachment": lambda: site.follow(nsync.attach(inner, MC)),
        "publication": lambda: site.follow(nsync.opendata(outer, "PUBLIC")),
    }
    site.publish(public("a"), simulation(), tree, nsync.attach(inner, "atlas.open:a"))
    for name in sorted(steps, key=lambda name: name == last):
        misfits = steps[name]()
    assert misfits == site.follow(compare=True) == {outer: "not-chosen"}
    assert site.state("outer") != "PUBLIC"
    assert (site.state("a"), site.content("inner")) == ("PUBLIC", ["a"])
    assert (choose(site, "atlas.*"), site.state("outer"), len(site.urls("outer"))) == ({}, "PUBLIC", 4)


def test_after_the_removal_rucio_deletes_the_foreign_rse_and_a_site_can_come_back(site):
    site.options["storage"] = StorageOptions(fts="https://fts.example.org:8446")
    site.follow(public("a", doi="10.5072/A", meta={"title": "A"}))
    site.follow(nsync.remove_replica("atlas.open:a.000", "DISK"))
    assert (choose(site, "none"), site.state("a")) == ({}, "SUSPENDED")
    emptied = (models.RSEFileAssociation, models.DataIdentifierAssociation, models.OpenDataDOI, models.Distance)
    assert not any(site.rows(*emptied, models.OpenDataMeta).values())
    with site.session() as session:
        rse_counter.update_rse_counter(site.rse_id(), session=session)  # as the abacus does
        rse.del_rse(site.rse_id(), session=session)
    before = site.rows()
    assert (site.follow(public("later"), compare=True), site.rows()) == ({}, before)
    assert (choose(site, "*"), site.state("a"), len(site.urls("a"))) == ({}, "PUBLIC", 1)
    assert len(site.rows(models.Distance)["distances"]) == 1


def test_a_cut_collection_suspends_none_whose_name_differs_in_case(site):
    whole, cut = "atlas.open:all", "atlas.open:ALL"
    tree = [nsync.container(whole), nsync.attach(whole, "atlas.open:a"), nsync.opendata(whole, "PUBLIC")]
    top = [nsync.container("atlas.open:top"), nsync.attach("atlas.open:top", whole)]
    choose(site, "atlas.open", public("a"), simulation(), tree, top, nsync.opendata("atlas.open:top", "PUBLIC"))
    with site.statements() as sent:
        site.follow(nsync.container(cut), nsync.attach(cut, MC))
    assert not [statement for statement in sent if statement.startswith("UPDATE") and "dids_opendata" in statement]
    assert (site.state("all"), site.state("top")) == ("PUBLIC", "PUBLIC")
