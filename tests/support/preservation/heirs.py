"""Lets cms take atlas over, by the five commands of docs/operator/ending.md."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from nsync.testbed.instance import server_environment
from nsync.testbed.programs import postgresql
from tests.support.preservation.world import World
from tests.support.sidecars import Sidecar
from tests.support.testbeds import NSYNC, operate, run

SAVING = ("documents-before-commit", "documents-after-commit")
RETIRING = (*SAVING, "retire-listed", "retire-retracted")


@contextmanager
def heir_of_atlas(world: World, with_kills: bool = False) -> Iterator[Sidecar]:
    """Yields the running sidecar. `with_kills` first kills each command at each of its steps."""

    def kill_at(points, environment, *words):
        for point in points if with_kills else ():
            done = run({**environment, "NSYNC_FAILPOINT": point}, *NSYNC, *words)
            assert done.returncode == -signal.SIGKILL, (point, done.stdout, done.stderr)

    postgresql.make_database(world.bed.postgresql, "heir")
    heir = Sidecar(world.bed.directory, "atlas-heir", postgresql.url(world.bed.postgresql, "heir"))
    root = str(heir.home / "atlas.key")
    signing = ("--root", root, "--yes")
    try:
        operate(world.cms, "charter", "keygen", root)
        kill_at(SAVING, server_environment(world.cms), "charter", "roots", "atlas", *signing)
        operate(world.cms, "charter", "roots", "atlas", *signing)
        world.wait(lambda: "cms proposed for atlas" in operate(world.belle2, "approve"))
        kill_at(SAVING[:1], server_environment(world.belle2), "approve", "atlas", "--yes")
        operate(world.belle2, "approve", "atlas", "--yes")
        world.wait(lambda: "taken over by its heir cms" in operate(world.cms, "charter", "show"))

        invitation = world.ask(world.cms, "invite")[1]["invitation"]
        join = ("join", invitation, *heir.as_heir, *signing)
        kill_at(("sidecar-tables", "setup-tables", *SAVING), heir.environment(), *join)
        node = heir.start(*join, "--serve")
        world.wait(lambda: "listens on" in node.said(), heir.said)
        retire = ("charter", "retire", "atlas", "--storage-gone", "--curator", "cms", *signing)
        kill_at(RETIRING, heir.environment(), *retire)
        heir.says(*retire)
        yield heir
        assert "Traceback" not in heir.said()
    finally:
        for process in heir.processes:
            process.kill()
        print(heir.said())
