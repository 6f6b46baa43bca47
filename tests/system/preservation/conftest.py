"""Gives each test the world of its module, and leaves it sound for the next one."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.preservation.world import World


@pytest.fixture
def world(shared_world: World) -> Iterator[World]:
    yield shared_world
    shared_world.tidy()
