"""Tests that Rucio's public route lists nothing private through a foreign collection (R9.4)."""

from __future__ import annotations

import pytest
from rucio.common import config
from rucio.db.sqla import models
from sqlalchemy import delete

import nsync
from nsync.follower import links, own_content, rounds
from nsync.follower.rounds import Follower
from tests.support.follower.site import ROUNDS_MAX, VO, files, public

RUN, SECRET, ALL, TOP = "ska.open:run", "ska.open:secret", "atlas.open:all", "atlas.open:top"
RUN_FILES = ["run.000", "run.001"]
HIDDEN = {ALL: "own-private", TOP: "own-private"}


def imported(site, *said):
    site.sidecar.pull(site.atlas)
    site.sidecar.publish(*said)


def share_run(site, state="PUBLIC"):
    """Makes a dataset at the site, and lets the import bring it to the sidecar."""
    site.add_copies(f"{RUN}.000", f"{RUN}.001", SECRET)
    site.collect(RUN, "DATASET", f"{RUN}.000", f"{RUN}.001")
    imported(site, nsync.rse("DISK", f"root://{VO}.example.org:1094//data/"), files("run", 2, "ska.open"))
    if state is not None:
        site.make_public(RUN)
        imported(site, nsync.opendata(RUN, state))


def tree(*children):
    links = [nsync.attach(TOP, ALL), *(nsync.attach(ALL, child) for child in children)]
    return [nsync.container(TOP), nsync.container(ALL), links, [nsync.opendata(name, "PUBLIC") for name in (ALL, TOP)]]


def running(site, **options):
    """Returns a follower that has done all its work, as a daemon's has."""
    follower = Follower(site.sidecar, VO, **options)
    assert any(not follower.round().has_more for _ in range(ROUNDS_MAX))
    return follower


CHANGES = {
    "private file": (lambda site: site.collect(RUN, "DATASET", SECRET), lambda site: site.detach(RUN, SECRET)),
    "suspension here": (lambda site: site.set_state(RUN, "SUSPENDED"), lambda site: site.set_state(RUN, "PUBLIC")),
    "suspension at the sidecar": (
        lambda site: imported(site, nsync.opendata(RUN, "SUSPENDED")),
        lambda site: imported(site, nsync.opendata(RUN, "PUBLIC", republish=True)),
    ),
    "suspended file": (
        lambda site: imported(site, nsync.opendata(f"{RUN}.001", "SUSPENDED")),
        lambda site: imported(site, nsync.opendata(f"{RUN}.001", "PUBLIC", republish=True)),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_next_round_hides_what_the_site_does_not_publish(site, change):
    share_run(site)
    site.publish(tree(RUN))
    follower, (do, undo) = running(site), CHANGES[change]
    assert site.listed_to_anybody(TOP) == RUN_FILES
    do(site)
    follower.round()
    assert site.listed_to_anybody(TOP) == site.listed_to_anybody(ALL) == []
    assert (site.follow(compare=True), site.listed_to_anybody(TOP), site.content(ALL)) == (HIDDEN, [], ["run"])
    undo(site)
    assert (site.follow(retry=True), site.listed_to_anybody(TOP)) == ({}, RUN_FILES)


@pytest.mark.parametrize(
    ("api", "is_open"),
    [
        ({}, True),
        ({"endpoints_remove": "dirac"}, True),
        ({"endpoints": "dids, opendata_public"}, True),
        ({"endpoints": "dids, opendata"}, False),
        ({"endpoints_remove": "dirac, opendata_public"}, False),
    ],
)
@pytest.mark.sample("api0-True", "api2-True", "api4-False")
def test_an_open_route_lists_nothing_of_the_site_even_between_two_rounds(site, monkeypatch, api, is_open):
    share_run(site)
    assert site.follow(tree(RUN), public("a")) == {}
    with site.session() as session:
        session.execute(delete(models.Config).filter_by(section="api"))
    monkeypatch.setitem(config.get_config()._sections, "api", api)
    assert (site.follow(), site.follow(retry=True)) == ((HIDDEN, HIDDEN) if is_open else ({}, {}))
    assert site.state("a") == "PUBLIC"
    if is_open:
        assert "endpoints_remove" in site.report.misfits[0].reason
        site.collect(RUN, "DATASET", SECRET)
        assert site.listed_to_anybody(TOP) == site.listed_to_anybody(ALL) == []
        site.detach(RUN, SECRET)
        monkeypatch.setitem(config.get_config()._sections, "api", {"endpoints_remove": "opendata_public"})
        assert (site.follow(retry=True), site.state(TOP)) == ({}, "PUBLIC")


@pytest.mark.parametrize("state", [None, "PUBLIC"])
@pytest.mark.parametrize("through", ["dataset", "container", "file"])
@pytest.mark.sample("dataset-None", "container-None", "file-None", "dataset-PUBLIC")
def test_no_round_shows_a_new_link_before_it_is_checked(site, through, state):
    share_run(site, state)
    between = "atlas.open:between"
    made = {
        "dataset": [],
        "container": [nsync.container(between), nsync.attach(between, RUN)],
        "file": [nsync.dataset(between), [nsync.attach(between, f"ska.open:{name}") for name in RUN_FILES]],
    }
    site.publish(tree(), made[through])
    follower = running(site, bulk=1)
    assert site.state(TOP) == "PUBLIC"
    site.publish(nsync.attach(ALL, RUN if through == "dataset" else between), nsync.close(ALL))
    while (report := follower.round()).has_more:
        assert state or site.listed_to_anybody(TOP) == []
    assert {misfit.subject: misfit.code.value for misfit in report.misfits} == ({} if state else HIDDEN)
    assert site.listed_to_anybody(TOP) == (RUN_FILES if state else [])


def test_a_file_is_hidden_with_the_dataset_that_made_it_public(site):
    share_run(site)
    assert site.follow(nsync.attach("atlas.open:a", f"{RUN}.000"), public("a", 1)) == {}
    assert site.listed_to_anybody("a") == ["a.000", "run.000"]
    imported(site, nsync.opendata(RUN, "SUSPENDED"))
    assert (site.follow(), site.listed_to_anybody("a")) == ({"atlas.open:a": "own-private"}, [])
    imported(site, nsync.remove(f"{RUN}.000"))
    assert (site.follow(), site.listed_to_anybody("a")) == ({}, ["a.000"])


def test_what_an_administrator_attaches_below_a_rule_is_hidden(site):
    site.follow(public("a"))
    site.add_rule("a")
    site.add_copies(SECRET)
    site.collect("a", "DATASET", SECRET)
    assert site.follow(compare=True) == {"atlas.open:a": "own-private", SECRET: "local-rule"}
    assert site.listed_to_anybody("a") == []


def test_below_a_public_collection_of_the_site_the_link_goes(site):
    share_run(site)
    site.follow(tree(RUN))
    site.collect("ska.open:ours", "CONTAINER", ALL)
    site.make_public("ska.open:ours")
    assert (site.follow(), site.listed_to_anybody("ska.open:ours")) == ({}, RUN_FILES)
    site.collect(RUN, "DATASET", SECRET)
    for arguments in ({}, {"retry": True}, {"compare": True}):
        assert (site.follow(**arguments)[RUN], site.listed_to_anybody("ska.open:ours")) == ("own-private", [])
    site.detach(RUN, SECRET)
    assert (site.follow(retry=True), site.listed_to_anybody(TOP)) == ({}, RUN_FILES)


def test_idle_rounds_share_the_check_and_do_not_read_all_foreign_links(site, monkeypatch):
    share_run(site)
    site.publish(tree(RUN))
    for module in (links, own_content, rounds):
        monkeypatch.setattr(module, "PAGE_DIDS", 1)
    follower = running(site, bulk=1)
    assert site.state(ALL) == "PUBLIC"
    monkeypatch.setattr(links, "holders", lambda _: pytest.fail("it has read all links"))
    site.collect(RUN, "DATASET", SECRET)
    states = [(follower.round().has_more, site.state(TOP)) for _ in range(20)]
    assert (states[0], states[-1]) == ((False, "PUBLIC"), (False, "SUSPENDED"))
