"""Adds two accidents to the histories of all features: a test system that was copied from a member,
and a failover that loses transactions. The operator then runs what `nsync status` prints."""

from __future__ import annotations

import configparser
import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

from sqlalchemy import create_engine, text

from nsync.testbed.instance import server_environment
from nsync.testbed.layout import RucioInstance, free_ports
from nsync.testbed.programs import postgresql
from nsync.testbed.site import lent_rse
from tests.support.preservation.world import Dataset, World
from tests.support.testbeds import NSYNC, rucio, run

if TYPE_CHECKING:
    from tests.support.preservation.histories import History

_PREFIXES = "SELECT DISTINCT prefix FROM rse_protocols"


def twin_beside(history: History) -> str:
    """Tries things out at a test system while production runs. Nothing may come of it."""
    if (at := _some_member(history)) is None:
        return ""
    with _test_system(history.world, at, _own_dataset(history, at)) as environment:
        run(environment, *NSYNC, "serve", "--run-once")
        said = json.loads(run(environment, *NSYNC, "status", "--json").stdout)
        assert "clone" in [problem["code"] for problem in said["problems"]], said
    history.rest()
    assert not _staged(history)
    return f"of {at.name}"


def twin_voided(history: History) -> str:
    """Does the same while the node of production is down. The operator voids that."""
    return _twin_meanwhile(history, voids=True)


def twin_kept(history: History) -> str:
    """Does the same, but the operator keeps it."""
    return _twin_meanwhile(history, voids=False)


def _twin_meanwhile(history: History, voids: bool) -> str:
    if (at := _some_member(history)) is None:
        return ""
    world, tried = history.world, _own_dataset(history, at)
    world.kill(at, "node")
    with _test_system(world, at, tried) as environment:
        done = run(environment, *NSYNC, "serve", "--run-once")
        assert done.returncode == 0, done.stderr
    world.wait(lambda: _staged(history), lambda: "no peer has the address of the test system")
    world.start(at, "node")
    world.wait(lambda: not _staged(history), lambda: f"the audit has not corrected {_staged(history)}")
    history.rest()
    (alarm,) = _problems(world, at, "branched-log")
    assert "/staging" in alarm["text"], alarm
    assert tried is None or f"{tried.did} to SUSPENDED" in alarm["text"], alarm
    *_, void_newest, keep = re.findall(r"'(nsync key rotate[^']*)'", alarm["text"])
    _rotate(history, at, void_newest if voids else keep)
    if tried is not None:
        if not voids:
            history.hidden[tried] = "suspended"
        world.wait_for_content(tried, is_public=voids)
    assert not _staged(history)
    return f"of {at.name}"


def fail_over(history: History) -> str:
    """Lets a home, which may mirror the other one, lose a publication of each and a suspension."""
    if _some_member(history) is None:
        return ""
    world = history.world
    at = history.rng.choice(list(history.scopes))
    suspended = _own_dataset(history, at)
    world.back_up(at)
    lost = [world.publish(home, 1, scope) for home, scope in history.scopes.items()]
    history.datasets += lost
    if suspended is not None:
        world.set_state(suspended, "suspended")
        history.hidden[suspended] = "suspended"
    history.rest()
    world.restore(at)
    for data in lost:
        world.wait_for_content(data)
    if suspended is not None:
        world.wait_for_content(suspended, is_public=False)
    history.rest()
    for problem in _problems(world, at, "unprotected"):
        if history.scopes[at] in problem["command"]:  # a mirror makes its rules by itself
            rucio(at, *shlex.split(problem["command"])[1:])
    world.type(at, "did", "confirm")
    (alarm,) = _problems(world, at, "branched-log")
    _rotate(history, at, alarm["command"])
    return f"at {at.name}"


def _some_member(history: History) -> Optional[RucioInstance]:
    """Lets all settle, and chooses a member. Returns None where there are no dumps."""
    if history.world.bed.db != "postgresql":
        return None
    history.world.start_all()
    history.rest()
    return history.rng.choice(history.members)


def _own_dataset(history: History, at: RucioInstance) -> Optional[Dataset]:
    own = [data for data in history.public if data.home == at]
    return history.rng.choice(own) if own else None


def _problems(world: World, at: RucioInstance, code: str) -> list[dict[str, Any]]:
    """Returns the problems and notes with this code that `at` itself must end."""
    _, said = world.ask(at, "status")
    found = [problem for problem in (*said["problems"], *said["notes"]) if problem["code"] == code]
    return [problem for problem in found if problem["command"] != "nsync charter show"]


def _rotate(history: History, at: RucioInstance, command: str) -> None:
    world = history.world
    world.operate(at, *shlex.split(command)[1:], "--yes")
    world.wait(lambda: len(history._charters()) == 1)
    world.wait(lambda: not _problems(world, at, "branched-log"))
    history.rest()


def _staged(history: History) -> list[str]:
    """Returns the members whose Rucio has an address of a test system."""
    rows = {at.name: history.world.query(at, _PREFIXES) for at in history.members}
    return [name for name, prefixes in rows.items() if any("/staging" in prefix for (prefix,) in prefixes)]


@contextmanager
def _test_system(world: World, at: RucioInstance, tried: Optional[Dataset]) -> Iterator[dict[str, str]]:
    """Copies the database, rucio.cfg and the keys. In the copy, the RSE is pointed away from
    production's storage, and `tried` is suspended. Yields the environment of its operator."""
    directory, dump = world.bed.directory / "twin", str(world.bed.directory / "twin.dump")
    world._postgresql("pg_dump", "--format=custom", "--file", dump, at.name)
    postgresql.make_database(world.bed.postgresql, "twin")
    world._postgresql("pg_restore", "--clean", "--if-exists", "--dbname=twin", dump)
    url = postgresql.url(world.bed.postgresql, "twin")

    config = configparser.ConfigParser(interpolation=None)
    config.read(server_environment(at)["RUCIO_CONFIG"])
    keys = Path(config["nsync"]["key"]).parent
    shutil.copytree(keys, directory)
    for option, value in config["nsync"].items():
        config["nsync"][option] = value.replace(str(keys), str(directory))
    config["nsync"]["listen"] = f"127.0.0.1:{free_ports(1)[0]}"
    config["database"]["default"] = url
    with (directory / "twin.cfg").open("w") as file:
        config.write(file)

    engine = create_engine(url)
    with engine.begin() as connection:
        own = "(SELECT id FROM rses WHERE rse = :rse)"
        staging = f"UPDATE rse_protocols SET prefix = '/staging' || prefix WHERE rse_id = {own}"
        connection.execute(text(staging), {"rse": lent_rse(at)})
        if tried is not None:
            suspension = "UPDATE dids_opendata SET state = 'S' WHERE scope = :scope AND name = :name"
            connection.execute(text(suspension), {"scope": tried.scope, "name": tried.name})
    engine.dispose()
    try:
        yield {**server_environment(at), "RUCIO_CONFIG": str(directory / "twin.cfg")}
    finally:
        world._postgresql("dropdb", "--force", "twin")
        shutil.rmtree(directory)
