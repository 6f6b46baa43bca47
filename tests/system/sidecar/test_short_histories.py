"""Tests that the short histories also end as the model says on the two paths of a site without a
node. A failure prints the command that replays it."""

from __future__ import annotations

import pytest

from tests.support.histories.members import Template, template_for
from tests.support.histories.through_follower import FollowerSearch
from tests.support.histories.through_import import ImportSearch
from tests.support.histories.verdicts import LONG, require_none
from tests.support.histories.worlds import STARTS, WALKED, WORLDS

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(3600)]

REPLAYS = {
    "import": (
        "suspend c1, run, detach d1 f1, publish c1",
        "erase c1, create c1, close c1, publish c1",
        "reopen c1, detach c1 d1, run, attach c1 d1",
    ),
    "follower": ("set f1, run, detach d1 f1, run, withdraw f1", "withdraw d1, undo d1"),
}


def search_in(path, world, is_bulk, request):
    server = request.getfixturevalue("postgres_server")
    if path == "import":
        return ImportSearch(world, Template(request.getfixturevalue("rucio_on_postgres"), server), is_bulk)
    return FollowerSearch(world, template_for(WORLDS[world], request), is_bulk, server)


@pytest.mark.parametrize("path", REPLAYS)
def test_the_known_histories_end_as_the_model_says(path, request):
    with search_in(path, "container", False, request) as search:
        require_none(map(search.replay, REPLAYS[path]))


@LONG
@pytest.mark.parametrize("path", REPLAYS)
def test_each_act_ends_as_the_model_says(path, request):
    with search_in(path, "container", False, request) as search:
        require_none(search.explore(1))
        assert search.histories >= 18


@LONG
@pytest.mark.parametrize(("world", "is_bulk"), [("container", False), ("two", True)])
@pytest.mark.parametrize("path", REPLAYS)
def test_all_histories_of_two_acts_end_as_the_model_says(path, world, is_bulk, request):
    with search_in(path, world, is_bulk, request) as search:
        require_none(search.explore(2))
        assert search.histories > 100


@LONG
@pytest.mark.parametrize(
    ("path", "world"),
    [
        *(("import", world) for world in ("container", "two", "mixed", "documents")),
        *(("follower", world) for world in (*STARTS, *WALKED)),
    ],
)
def test_random_walks_end_as_the_model_says(path, world, request):
    with search_in(path, world, False, request) as search:
        require_none(map(search.walk, range(3)))
