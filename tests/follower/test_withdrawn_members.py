"""Tests that the follower lists a withdrawn file while an archive here has its bytes (R7.10)."""

from __future__ import annotations

import pytest
from rucio.core import replica

import nsync
from nsync import Did
from tests.support.bridge.bystanders import Bystanders
from tests.support.follower.site import VO, public, withdrawal

ARCHIVE, INNER, SECRET = "atlas.open:a.000", "atlas.open:inner.zip", "atlas.open:secret"


def packed(archive, member):
    return [nsync.file(member, 10, "00000001"), nsync.attach(archive, member, archive=True)]


@pytest.mark.parametrize("case", ["plain", "nested", "removed before", "copied later"])
def test_a_copy_of_a_foreign_archive_holds_its_member_until_the_reaper_has_deleted_it(site, case):
    members = [packed(ARCHIVE, INNER), packed(INNER, SECRET)] if case == "nested" else packed(ARCHIVE, SECRET)
    site.follow(public("a", 1), members)
    removal, statement = withdrawal("secret")
    if case == "copied later":
        assert site.follow(removal, statement) == {}
    site.add_copies(ARCHIVE)
    rule_id = site.add_rule(ARCHIVE)
    if case == "removed before":
        assert site.follow(removal) == {}
        site.follow(statement)
    elif case == "copied later":
        site.follow(compare=True)
    else:
        site.follow(removal, statement)

    assert site.follow(retry=True) == {SECRET: "withdrawn"}
    assert (ARCHIVE in site.report.misfits[0].reason, site.urls(SECRET)) == (True, [])
    site.end_rule(rule_id)
    assert (site.run_daemons(), site.follow(retry=True)) == (["a.000"], {})


def test_a_withdrawn_archive_stands_for_its_members(site):
    site.follow(public("a", 1), packed(ARCHIVE, SECRET))
    site.add_copies(ARCHIVE)
    site.follow(withdrawal("a"))
    assert site.follow(retry=True) == {ARCHIVE: "withdrawn"}


def test_an_archive_of_a_user_holds_a_withdrawn_file(site):
    site.follow(public("a", 1))
    users = Bystanders(site, VO)
    users.archive("own.zip", Did("atlas.open", "a.000"))
    site.follow(withdrawal("a"))
    assert site.follow(retry=True) == {"atlas.open:a.000": "withdrawn"}
    with site.session() as session:
        replica.set_tombstone(site.rse_id("DISK"), **site.key(f"{users.scope}:own.zip"), session=session)
    assert (site.run_daemons(), site.follow(retry=True)) == (["own.zip"], {})
