"""Plays a table of database accidents for each part of nsync that uses a database. Each recovers
or fails clearly, and nothing is lost. `tests.support.accidents.parts` says what that means."""

from __future__ import annotations

import pytest

from tests.support.accidents.database import DatabaseService as Service
from tests.support.accidents.parts import Accident, running_parts

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(900)]

ACCIDENTS = {
    "sequences restart": Accident(Service.sequences_restarted),
    "read-only spell": Accident(Service.read_only, "takes no writes: .* read-only transaction"),
    "sessions end": Accident(Service.sessions_ended),
    "server restarts": Accident(Service.restarted, "does not answer: .*connection"),
    "packets vanish": Accident(Service.packets_vanished),
    "standby is promoted": Accident(Service.failed_over, "takes no writes: .*(during recovery|read-only)"),
    "disk is full": Accident(Service.disk_full, "takes no writes: .*No space left", Service.move_to_small_disk),
}


@pytest.fixture(scope="module")
def running():
    with running_parts() as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize("name", ACCIDENTS)
def test_each_part_recovers_or_fails_clearly(running, name):
    (world, parts), accident = running, ACCIDENTS[name]
    if accident.needs is not None:
        accident.needs(world.service)
    for part in reversed(parts):
        part.before()
    with accident.happens(world.service):
        for part in parts:
            part.during(accident)
    for part in parts:
        part.after(accident)
