"""Does what `nsync mirror` and the node do about mirrors, on in-process instances."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.instance.dialogue import Dialogue
from nsync.instance.jobs import JobThreads
from nsync.preservation.mirrors import manage
from nsync.preservation.mirrors.job import Mirroring
from nsync.preservation.mirrors.manage import AddedMirror, MirrorHost, MirrorReport, MirrorRequest
from nsync.preservation.mirrors.tables import MirrorProblem
from nsync.preservation.releasing.commands import RemovedMirror, remove_mirror
from nsync.preservation.releasing.outside import Outside
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.releasing import InProcess
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.scenarios import daemons


class Heard(Dialogue):
    """Keeps what a procedure says and asks."""

    def __init__(self) -> None:
        self.text = ""

    def note(self, text: str) -> None:
        self.text += f"{text}\n"

    warn = confirm = note


def host(at: Instance) -> MirrorHost:
    return MirrorHost(at.bridge.database, EXPRESSION)


def add(at: Instance, *data: str, heard: Dialogue | None = None, **typed: Any) -> AddedMirror:
    """Adds the mirror `m` at DISK, unless `typed` says otherwise. It sets up transfers first."""
    daemons.allow_transfers(at)
    return add_only(at, *data, heard=heard, **typed)


def add_only(at: Instance, *data: str, heard: Dialogue | None = None, **typed: Any) -> AddedMirror:
    request = MirrorRequest(data, **{"name": "m", "rse_expression": "DISK", **typed})
    with daemons.as_rucio(at):
        return manage.add(host(at), request, heard or Heard())


def remove(at: Instance, name: str = "m", outside: Outside | None = None, **flags: bool) -> RemovedMirror:
    with daemons.as_rucio(at):
        return remove_mirror(at.bridge.database, name, Heard(), outside=outside or InProcess(at), **flags)


def report(at: Instance, name: str = "m") -> MirrorReport:
    return manage.reports(host(at), name)[0]


def problems(at: Instance, name: str = "m") -> dict[str, MirrorProblem]:
    """Returns the problems and notes by code, without those that most test instances have."""
    return {one.code: one for one in report(at, name).problems if one.code not in ("node-down", "no-grant")}


def run_node(at: Instance, instances: Sequence[Instance] = ()) -> None:
    """Lets all instances exchange and count, and then the node of `at` look at its mirrors."""

    async def steps() -> None:
        with closing(JobThreads()) as threads:
            mirroring = Mirroring(at.bridge.database, threads)
            await mirroring.step()
            await mirroring.step()

    settle_and_compare(instances or [at])
    with daemons.as_rucio(at):
        asyncio.run(steps())


def ruled(at: Instance) -> list[str]:
    """Returns the names of the DIDs with a rule, once for each rule."""
    return sorted(name for (name,) in at.query("SELECT name FROM rules"))


def copy_all(at: Instance, instances: Sequence[Instance]) -> None:
    """Lets Rucio's daemons carry out the rules."""
    daemons.allow_transfers(at)
    daemons.conveyor(at)
    settle_and_compare(instances)


def publish(at: Instance, name: str, children: Sequence[str], did_type: DIDType = DIDType.DATASET) -> None:
    """Publishes a collection of DIDs that exist, in the scope of the instance."""
    at.add_did(at.name, name, did_type)
    if children:
        at.attach(at.name, name, [(at.name, one) for one in children])
    at.set_open(at.name, name, False)
    at.add_open_data(at.name, name)
    at.set_open_data(at.name, name, state=OpenDataDIDState.PUBLIC)
