"""Does what users and daemons do to one Rucio database, with the functions of Rucio's core.

Users know only a few names, so they often meet. What Rucio refuses does not happen. The daemons
are Rucio's own (tests/support/scenarios/daemons.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional

from rucio.common.exception import UnsupportedOperation
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata, replica, rse, rule
from rucio.db.sqla import models
from rucio.db.sqla.constants import BadFilesStatus, DIDType, OpenDataDIDState, ReplicaState
from sqlalchemy import select

from nsync.core.namespace.keys import Did
from tests.support.databases.instances import REFUSALS, ROOT, Instance
from tests.support.scenarios import daemons

FILES, ARCHIVES, DATASETS, CONTAINERS = ("f1", "f2", "f3"), ("a1.zip",), ("d1", "d2"), ("c1", "c2")
DOIS = ("10.5072/ATLAS.1", "10.5072/CMS.1")
TAPE = "TAPE"
"""The name of the second RSE of each instance. It is non-deterministic."""

# ---- what users do


class Act(NamedTuple):
    """Describes what a user of the instance `who` does to the DID `on`."""

    who: str
    what: str
    on: Did
    other: Any = None


Action = Callable[[Instance, Did, Any], None]


def do(instance: Instance, act: Act) -> bool:
    """Does an action, which has one or more steps. If Rucio refuses a step, it does not happen.
    Tells whether the last step was done."""
    done = False
    for step in ACTIONS[act.what]:
        done = False
        with suppress(*REFUSALS):
            step(instance, act.on, act.other)
            done = True
    return done


def _key(did: Did) -> dict[str, Any]:
    return {"scope": InternalScope(did.scope), "name": did.name}


def _files(instance: Instance, did: Did, size: int) -> None:
    """Adds a replica, unless the file has another size. Rucio's function would accept another size,
    but an upload compares the sizes."""
    if _size(instance, did) in (None, size):
        instance.add_files(did.scope, [did.name], size, f"{size:08d}")


def _size(instance: Instance, did: Did) -> Optional[int]:
    known = instance.query(
        "SELECT bytes FROM dids WHERE scope = :scope AND name = :name", scope=did.scope, name=did.name
    )
    return known[0][0] if known else None


def _tape(instance: Instance, did: Did, size: int) -> None:
    if _size(instance, did) in (None, size):
        with instance.session() as session:
            file = {
                **_key(did),
                "bytes": size,
                "adler32": f"{size:08d}",
                "pfn": f"file://localhost:0/tape/{did.scope}/x/{did.name}",
            }
            replica.add_replicas(rse.get_rse_id(TAPE, session=session), [file], ROOT, session=session)


def _unreplicate(instance: Instance, did: Did, _: Any) -> None:
    _refuse_if_locked(instance, did)
    instance.delete_replicas(did.scope, [did.name])


def _refuse_if_locked(instance: Instance, did: Did) -> None:
    """Raises an error if a rule locks the file. Rucio's function would delete its replica, but the
    reaper never asks it to."""
    if instance.query("SELECT 1 FROM locks WHERE scope = :scope AND name = :name", scope=did.scope, name=did.name):
        raise UnsupportedOperation(f"{did} is locked")


def _untape(instance: Instance, did: Did, _: Any) -> None:
    _refuse_if_locked(instance, did)
    with instance.session() as session:
        replica.delete_replicas(rse.get_rse_id(TAPE, session=session), [_key(did)], session=session)


def _collection(instance: Instance, did: Did, _: Any) -> None:
    instance.add_did(did.scope, did.name, DIDType.CONTAINER if did.name in CONTAINERS else DIDType.DATASET)


def _monotonic(instance: Instance, did: Did, _: Any) -> None:
    with instance.session() as session:
        core_did.add_did(
            **_key(did), did_type=DIDType.DATASET, account=ROOT, statuses={"monotonic": True}, session=session
        )


def _made(instance: Instance, _: Did, child: Did) -> None:
    """Makes the child too, if this instance may write in its scope."""
    if child.scope in (instance.name, "atlas.shared", f"{instance.name}.private"):
        (_files if child.name in FILES else _collection)(instance, child, 1)


def _attach(instance: Instance, did: Did, child: Did) -> None:
    instance.attach(did.scope, did.name, [(child.scope, child.name)])


def _fill(instance: Instance, did: Did, names: Sequence[str]) -> None:
    for name in names:
        _files(instance, Did(did.scope, name), 1)
    instance.attach(did.scope, did.name, [(did.scope, name) for name in names])


def _close(instance: Instance, did: Did, _: Any) -> None:
    instance.set_open(did.scope, did.name, False)


def _draft(instance: Instance, did: Did, _: Any) -> None:
    instance.add_open_data(did.scope, did.name)


def _state(state: OpenDataDIDState) -> Action:
    return lambda instance, did, _: instance.set_open_data(did.scope, did.name, state=state)


def _record(instance: Instance, did: Did, number: int) -> None:
    with instance.session() as session:
        opendata.update_opendata_did(**_key(did), record_id=number, session=session)


def _document(instance: Instance, did: Did, document: dict[str, Any]) -> None:
    if instance.engine.dialect.name == "postgresql":
        with instance.session() as session:
            opendata.update_opendata_did(**_key(did), meta=document, session=session)


def _meta(instance: Instance, did: Did, said: tuple[str, Any]) -> None:
    with instance.session() as session:
        core_did.set_metadata(**_key(did), key=said[0], value=said[1], session=session)


def _forget(instance: Instance, did: Did, key: str) -> None:
    if instance.engine.dialect.name == "postgresql":
        with instance.session() as session:
            core_did.delete_metadata(**_key(did), key=key, session=session)


def _local_state(state: ReplicaState) -> Action:
    def action(instance: Instance, did: Did, _: Any) -> None:
        with instance.session() as session:
            at = rse.get_rse_id("DISK", session=session)
            replica.update_replicas_states([{**_key(did), "rse_id": at, "state": state}], session=session)

    return action


def _declare_bad(instance: Instance, did: Did, _: Any) -> None:
    """Declares a foreign replica bad, like a user who could not read it."""
    with instance.session() as session:
        at = [r for r in rse.list_rses(session=session) if "_" in r["rse"]]
        bad = [{**_key(did), "rse_id": one["id"], "rse": one["rse"]} for one in at[:1]]
        replica.declare_bad_file_replicas(bad, "unreadable", ROOT, BadFilesStatus.BAD, session=session)


def _move_door(instance: Instance, _: Did, number: int) -> None:
    with instance.session() as session:
        at = rse.get_rse_id("DISK", session=session)
        (door,) = rse.get_rse_protocols(at, session=session)["protocols"]
        data = {"prefix": f"/moved/{number}/"}
        rse.update_protocols(at, door["scheme"], data, door["hostname"], door["port"], session=session)


def _tombstone(instance: Instance, did: Did, _: Any) -> None:
    with instance.session() as session:
        replica.set_tombstone(rse.get_rse_id("DISK", session=session), **_key(did), session=session)


def _expire(instance: Instance, did: Did, _: Any) -> None:
    """Gives a DID a lifetime that ended a day ago, in the way of 'rucio did remove'."""
    with instance.session() as session:
        core_did.set_metadata(**_key(did), key="lifetime", value=-86_400, session=session)


def _unrule(instance: Instance, did: Did, _: Any) -> None:
    with instance.session() as session:
        for (rule_id,) in session.execute(select(models.ReplicationRule.id).filter_by(**_key(did)).limit(1)).all():
            rule.delete_rule(rule_id, session=session)


ACTIONS: Mapping[str, Sequence[Action]] = {
    "files": [_files],
    "tape": [_tape],
    "untape": [_untape],
    "collection": [_collection],
    "monotonic": [_monotonic],
    "dataset": [_collection, _fill],
    "publish": [_collection, _fill, _close, _draft, _state(OpenDataDIDState.PUBLIC)],
    "nest": [_collection, _made, _attach],
    "attach": [_attach],
    "pack": [lambda i, did, child: _files(i, did, 1), lambda i, did, child: _files(i, child, 1), _attach],
    "detach": [lambda i, did, child: i.detach(did.scope, did.name, [(child.scope, child.name)])],
    "close": [_close],
    "reopen": [lambda i, did, _: i.set_open(did.scope, did.name, True)],
    "draft": [_draft],
    "public": [_state(OpenDataDIDState.PUBLIC)],
    "suspended": [_state(OpenDataDIDState.SUSPENDED)],
    "doi": [_draft, lambda i, did, doi: i.set_open_data(did.scope, did.name, doi=doi)],
    "record": [_draft, _record],
    "document": [_draft, _document],
    "meta": [_meta],
    "forget": [_forget],
    "bad": [_local_state(ReplicaState.BAD)],
    "available": [_local_state(ReplicaState.AVAILABLE)],
    "declare bad": [_declare_bad],
    "move door": [_move_door],
    "tombstone": [_tombstone],
    "rule": [lambda i, did, _: i.add_rule(did.scope, did.name)],
    "unrule": [_unrule],
    "expire": [_expire],
    "delete": [lambda i, did, _: i.delete_did(did.scope, did.name)],
    "unreplicate": [_unreplicate],
}

# ---- what daemons do, once


def conveyor(instance: Instance) -> None:
    """Runs Rucio's conveyor, after the operator has allowed transfers from every RSE."""
    daemons.allow_transfers(instance)
    daemons.conveyor(instance)


def submitter(instance: Instance) -> None:
    """Begins the transfers as `conveyor` does, and leaves them under way."""
    daemons.allow_transfers(instance)
    daemons.submitter(instance)


abacus, judge_cleaner, judge_evaluator = daemons.abacus, daemons.judge_cleaner, daemons.judge_evaluator
reaper, transmogrifier, undertaker = daemons.reaper, daemons.transmogrifier, daemons.undertaker

DAEMONS: Mapping[str, Callable[[Instance], object]] = {**daemons.DAEMONS, "conveyor": conveyor, "submitter": submitter}
