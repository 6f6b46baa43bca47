"""Tests that a site's private part stays private and whole, whatever names others use (R7.27)."""

import pytest

from tests.support.databases.prepared import POSTGRESQL, SQLITE, copied
from tests.support.histories.with_twins import TwinWorld, walk
from tests.support.plugins.repetitions import seeds, times


@pytest.fixture
def world(request, tmp_path):
    prepared = request.getfixturevalue(f"prepared_{getattr(request, 'param', SQLITE)}")
    (tmp_path / "observer").mkdir()
    with (
        prepared.copied(tmp_path) as instances,
        copied(prepared.server, prepared.places["belle2"], tmp_path / "observer", "belle2", []) as observer,
    ):
        yield TwinWorld(instances, observer)


@pytest.mark.parametrize("seed", seeds(1, 200))
def test_random_histories_leave_twins_private_and_whole(world, seed):
    walk(world, seed, times(6, 12))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1020))
@pytest.mark.parametrize("world", [POSTGRESQL], indirect=True)
def test_random_histories_leave_documents_and_json_private(world, seed):
    walk(world, seed, 12)
