"""Tests that data which their scope or rule has published lose nothing by a PUBLIC container."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.importing.writer.importer import Importer
from tests.support.bridge.source_changes import FREELY, attach, detach

long = pytest.mark.long
BY_SCOPE = ("--select", "scope")


def states(site):
    site.at_peer()
    return site.column(site.peer, "dids_opendata", "state")


def publish_and_collect(site, *options):
    """Publishes `old` without a state at the source. Then a PUBLIC container gets it and `new`."""
    site.dataset("old", 1, None)
    site.add_rule("old")
    site.run(*options, "--publish")
    site.dataset("new", 1, None)
    site.container("c", "old", "new")
    site.add_rule("c")


@pytest.mark.parametrize("select", ["scope", pytest.param("rse", marks=long)])
def test_a_dataset_is_suspended_only_while_its_container_is(site, select):
    options = ("--select", select, "--publish")
    publish_and_collect(site, "--select", select)
    assert site.results(*options) == {"c": "created", "new": "created"}
    assert states(site) == {"c": "P", "old": "P"}
    site.set_state("c", "SUSPENDED")
    site.server.fault = site.failing("/replicas/list")
    site.run(*options, code=3)
    assert states(site) == {"c": "S", "old": "S"}, "also if the dataset cannot be read"
    site.server.fault = None
    site.set_state("c", "PUBLIC")
    site.run(*options)
    assert states(site) == {"c": "P", "old": "P"}


@pytest.mark.parametrize("select", ["scope", pytest.param("rse", marks=long)])
def test_a_dataset_outlasts_the_suspension_of_a_container_that_was_never_imported(site, select):
    options = ("--select", select, "--publish", *FREELY)
    publish_and_collect(site, "--select", select)
    assert states(site) == {"old": "P"}
    site.set_state("c", "SUSPENDED")
    for _ in range(2):
        assert site.run(*options)["removed"] == 0
        assert states(site) == {"old": "S"}
    assert site.at_peer() == {"old", "old.f0"}
    site.set_state("c", "PUBLIC")
    site.run(*options)
    assert states(site) == {"c": "P", "old": "P"}


@long
@pytest.mark.parametrize("later", [BY_SCOPE, ("--select", "open-data")])
def test_other_options_leave_the_state_of_a_dataset_in_a_container(site, later):
    publish_and_collect(site, *BY_SCOPE)
    site.run(*later)
    assert site.readable() == {"c", "old", "old.f0", "new", "new.f0"}


@long
def test_a_suspended_release_takes_no_dataset_out_of_the_next_one(site):
    publish_and_collect(site, *BY_SCOPE)
    site.container("next", "old")
    site.run(*BY_SCOPE, "--publish")
    site.set_state("c", "SUSPENDED")
    site.run(*BY_SCOPE, "--publish")
    assert site.readable() == {"next", "old", "old.f0"}


@long
def test_a_container_that_is_not_selected_takes_no_dataset_with_it(site):
    options = ("--select", "rse", "--publish", *FREELY)
    publish_and_collect(site, "--select", "rse")
    site.dataset("unruled", 1, None)
    attach(site, "c", "unruled")
    assert site.run(*options)["removed"] == 0
    assert site.readable() == {"old", "old.f0"}


@long
def test_what_an_earlier_release_has_suspended_is_named_and_published_again(site):
    publish_and_collect(site, *BY_SCOPE)
    Importer(site.home.bridge.database, site.scope).suspend([Did(site.scope, "old")])
    (warning,) = site.run(*BY_SCOPE)["warnings"]
    assert f"stay SUSPENDED here: {site.scope}:old; to publish them, run the import with --publish" in warning
    assert site.run(*BY_SCOPE, "--publish")["warnings"] == []
    assert states(site) == {"c": "P", "old": "P"}


@long
def test_a_suspension_by_a_curator_here_stays(site):
    publish_and_collect(site, *BY_SCOPE)
    site._replace(source=site.home).set_state("old", "SUSPENDED")
    site.run(*BY_SCOPE, "--publish", code=4)
    for state in ("SUSPENDED", "PUBLIC"):
        site.set_state("c", state)
        site.run(*BY_SCOPE, "--publish")
    assert states(site) == {"c": "P", "old": "S"}


@long
@pytest.mark.parametrize("is_hidden", [False, True])
def test_data_that_lose_their_state_at_the_source_are_suspended_without_publish(site, is_hidden):
    site.dataset("d")
    site.run(*BY_SCOPE)
    assert states(site) == {"d": "P"}
    if is_hidden:
        detach(site, "d", "d.f0")
        site.run(*BY_SCOPE, code=4)
    site.source.edit(f"DELETE FROM dids_opendata WHERE scope = '{site.scope}'")
    for _ in range(2):
        site.run(*BY_SCOPE, *FREELY)
        assert states(site) == {"d": "S"}
