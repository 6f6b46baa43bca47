"""Tests that the reaper takes only the bytes of a copy whose foreign replicas have left (R7.22)."""

from __future__ import annotations

import pytest
from rucio.core import replica
from rucio.db.sqla import models
from sqlalchemy import delete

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


def test_the_removal_of_everything_names_the_collections_one_run_before(site):
    site.follow(public("a"))
    site.add_copies(FILE)
    use(site)
    site.options["choice"] = parse("none")
    named = {INPUTS: "last-copy", THESIS: "last-copy"}
    assert (site.follow(retry=True), site.follow(compare=True), foreign_rows(site)) == (named, named, 1)
    for _ in range(2):
        assert (site.follow(retry=True, compare=True), foreign_rows(site)) == ({}, 0)

    site.options["choice"] = parse("*")
    site.follow(retry=True)
    site.options["choice"] = parse("none")
    assert site.follow(retry=True) == named
    site.options["choice"] = parse("*")
    assert site.follow(retry=True) == {}
