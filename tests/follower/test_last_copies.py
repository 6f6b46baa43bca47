"""Tests that the reaper takes only the bytes of a copy whose foreign replicas have left (R7.22)."""

from __future__ import annotations

from datetime import datetime

import pytest
from rucio.core import replica
from rucio.db.sqla import models
from sqlalchemy import delete, update

import nsync
from nsync import Did
from nsync.follower.choice import parse
from tests.support.bridge.bystanders import Bystanders
from tests.support.follower.site import VO, public, withdrawal

INPUTS, THESIS, FILE = "ska.open:inputs", "ska.open:thesis", "atlas.open:a.000"


def use(site, name=FILE):
    """Gives a user a closed container, whose dataset has this file and one of the user's."""
    site.add_copies("ska.open:own")
    site.collect(INPUTS, "DATASET", name, "ska.open:own")
    site.collect(THESIS, "CONTAINER", INPUTS)


def reap(site, name):
    with site.session() as session:
        replica.set_tombstone(site.rse_id("DISK"), **site.key(name), session=session)
    return site.run_daemons()


def foreign_rows(site):
    with site.session() as session:
        return session.query(models.RSEFileAssociation).filter_by(rse_id=site.rse_id()).count()


@pytest.mark.parametrize("cause", ["withdrawal", "removal", "choice", "release 0.7.0"])
def test_the_collections_of_users_survive_the_end_of_the_rule(site, cause):
    site.follow(public("a", 1))
    site.add_copies(FILE)
    rule_id = site.add_rule("a")
    use(site)
    if cause == "choice":
        site.options["choice"] = parse("atlas.other")
    site.follow(*{"withdrawal": withdrawal("a.000"), "choice": []}.get(cause, [nsync.remove(FILE)]))
    if cause == "release 0.7.0":  # it has deleted the row
        with site.session() as session:
            session.execute(delete(models.RSEFileAssociation).filter_by(rse_id=site.rse_id()))
        site.follow(compare=True)
    assert [url.split("/")[2] for url in site.urls(FILE)] == ["ska.example.org:1094"]
    site.end_rule(rule_id)
    assert site.run_daemons() == ["a.000"]
    assert (site.content(THESIS), site.content(INPUTS)) == (["inputs"], ["a.000", "own"])
    assert FILE not in site.follow(compare=True)
    assert (foreign_rows(site), site.content(THESIS)) == (0, ["inputs"])


def test_a_copy_of_a_member_of_a_foreign_archive_is_no_last_replica(site):
    member = "atlas.open:member"
    site.follow(public("a", 1), nsync.file(member, 10, "00000001"), nsync.attach(FILE, member, archive=True))
    site.add_copies(member)
    use(site, member)
    assert (site.follow(compare=True), foreign_rows(site)) == ({}, 1)
    site.follow(withdrawal("a.000"), withdrawal("member"))
    assert (reap(site, member), site.content(THESIS)) == (["member"], ["inputs"])


def test_an_archive_of_a_user_is_a_copy_too(site):
    site.follow(public("a", 1))
    users = Bystanders(site, VO)
    users.archive("own.zip", Did("atlas.open", "a.000"))
    use(site)
    site.follow(nsync.remove(FILE))
    assert (reap(site, f"{users.scope}:own.zip"), site.content(THESIS)) == (["own.zip"], ["inputs"])


@pytest.mark.parametrize("way", ["rule on the container", "rule on the file", "detachment", "scopes"])
def test_the_removal_of_everything_waits_for_the_collections_that_it_endangers(site, way):
    site.follow(public("a"))
    site.add_copies(FILE)
    use(site)
    site.options["choice"] = parse("none")
    named = {INPUTS: "last-copy", THESIS: "last-copy"}
    for arguments in ({"retry": True}, {"compare": True}, {"retry": True}):
        assert (site.follow(**arguments), foreign_rows(site)) == (named, 1)
    if way == "scopes":
        site.options["choice"] = parse("*")
    elif way == "detachment":
        site.detach(INPUTS, FILE)
    else:
        site.add_rule(FILE if way == "rule on the file" else THESIS)
    assert (site.follow(retry=True), foreign_rows(site)) == ({}, 2 if way == "scopes" else 0)


@pytest.mark.parametrize("rule_on", ["a", THESIS])
def test_a_rule_that_is_about_to_end_protects_no_collection(site, rule_on):
    site.follow(public("a", 1))
    site.add_copies(FILE)
    use(site)
    rule_id = site.add_rule(rule_on)
    if rule_on == THESIS:
        with site.session() as session:
            session.execute(update(models.ReplicationRule).values(expires_at=datetime(2099, 1, 1)))
    site.options["choice"] = parse("none")
    for _ in range(2):
        assert site.follow(retry=True)[THESIS] == "last-copy"
    site.end_rule(rule_id)
    assert "a.000" in site.run_daemons()
    assert "a.000" in site.content(INPUTS)
    assert (site.follow(retry=True), foreign_rows(site)) == ({}, 0)


def test_the_reaper_can_erase_the_copy_of_an_open_file_after_the_removal_of_everything(site):
    """From Rucio 42 on it fails as long as the file has a row of open data."""
    site.follow(public("a", 1), nsync.opendata(FILE, "PUBLIC", doi="10.5072/FILE"))
    site.add_copies(FILE)
    site.options["choice"] = parse("none")
    assert (site.follow(retry=True), foreign_rows(site)) == ({}, 0)
    assert reap(site, FILE) == ["a.000"]
    with site.session() as session:
        assert session.query(models.DataIdentifier).filter_by(name="a.000").count() == 0
