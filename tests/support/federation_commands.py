"""Provides new members of a federation, and reads their charter and root keys."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import pytest

from tests.support.fixed_keys import ROOTS
from tests.support.new_members import NewMember
from tests.support.nodes import Site


@pytest.fixture
def member(template_database: Path, tmp_path: Path) -> Iterator[Callable[[str], NewMember]]:
    """Yields a function that makes a member. Its node shares no file with its operator."""
    made: list[NewMember] = []

    def make(name: str) -> NewMember:
        made.append(NewMember(tmp_path, name, template_database, in_pod=True))
        return made[-1]

    yield make
    for one in made:
        for process in one.processes:
            process.kill()
        one.close()
        print(one.said())


def charter(member: NewMember) -> Any:
    return json.loads(member.says("charter", "show", "--json"))


def root_of(site: Site) -> Path:
    path = site.home / "root.key"
    if not path.exists():
        ROOTS[site.name].save(path)
    return path
