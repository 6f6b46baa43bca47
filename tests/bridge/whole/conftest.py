"""Provides atlas and cms on PostgreSQL, where Rucio keeps JSON."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases.instances import Instance
from tests.support.databases.prepared import Prepared


@pytest.fixture(scope="session")
def prepared_pair(prepared_postgresql: Prepared) -> Prepared:
    return prepared_postgresql._replace(places={name: prepared_postgresql.places[name] for name in ("atlas", "cms")})


@pytest.fixture
def pair(prepared_pair: Prepared, tmp_path: Path) -> Iterator[list[Instance]]:
    with prepared_pair.copied(tmp_path) as made:
        yield made
