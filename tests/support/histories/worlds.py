"""Lists the small worlds: who takes part, how each begins, and what can happen in it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Optional

from nsync.core.charter.verbs import VERB_SETS
from tests.support.histories.acts import OTHER, SECOND

Acts = tuple[str, ...]


class World(NamedTuple):
    start: str
    """The history that leads to the starting state."""
    acts: Acts
    void_acts: Acts = ()
    """Further acts, of an instance that never becomes a writer."""
    grant: tuple[str, ...] = ()
    """The verbs that cms is granted in the home's scope at the start."""
    runs_after_removals: bool = False
    """Whether the nodes run after each removal at cms, before other acts can blur its traces."""
    is_on_postgresql: bool = False
    is_polled: bool = False
    files_max: Optional[int] = None
    """The publish limit."""
    has_parts: bool = False
    """Whether a withdrawal takes a changeset for each link."""
    release: str = ""
    """The commit that the home runs until the act `upgrade`."""

    @property
    def all_acts(self) -> Acts:
        return self.acts + self.void_acts


def each(verbs: str, objects: str, at: str = "") -> Acts:
    """Returns each verb with each object, which is a name or a pair of names."""
    prefix = f"{at}: " if at else ""
    return tuple(f"{prefix}{verb} {names}" for verb in verbs.split() for names in objects.split(", "))


def without(name: str, acts: Acts) -> Acts:
    return tuple(act for act in acts if name not in act.split())


LINKING, STATES = "attach detach", "close reopen publish suspend"
DIDS = "c1, d1, d2, f1, f2"
SHAPE = each(LINKING, "c1 d1, c1 d2, d1 f1, d1 f2, d2 f1, d2 f2") + each(STATES, "c1, d1, d2")
WITHDRAWALS = each("withdraw undo", DIDS)
ERASURES = each("erase create", DIDS)
DETAILS = each("set unset", "d1, f1") + each("tape untape", "f1") + each("draft undraft", "d1")
EVERYTHING = SHAPE + WITHDRAWALS + ERASURES + DETAILS

MADE = "create c1, create d1, create d2, create f1, create f2, attach d1 f1"
DATASET = f"{MADE}, close d1, publish d1"
CONTAINER = f"{MADE}, attach c1 d1, close c1, publish c1"
TWO = f"{MADE}, attach d2 f2, close d1, close d2, publish d1, publish d2, run, suspend d2"

STARTS: Mapping[str, World] = {
    "private": World(f"{MADE}, attach c1 d1, close d1, close c1", EVERYTHING),
    "dataset": World(DATASET, EVERYTHING),
    "container": World(CONTAINER, EVERYTHING),
    "two": World(TWO, EVERYTHING),
    "shared-container": World(f"share, {CONTAINER}", EVERYTHING),
    "shared-two": World(f"share, {TWO}", EVERYTHING),
}
"""The worlds of one writer, in which all short histories are tried."""

NARROW: Mapping[str, World] = {
    "shape": World(CONTAINER, SHAPE),
    "taking-back": World(CONTAINER, without("d2", SHAPE + WITHDRAWALS)),
    "moving": World(TWO, without("c1", SHAPE)),
}
"""Worlds with fewer acts, in which a search gets deeper."""


def _writing(at: str) -> Acts:
    """Returns the acts of a second writer, which has the file f3."""
    return each(LINKING, "d1 f3, d2 f3", at) + each("close reopen", "d1, d2", at) + each("set unset", "f2", at)


_BESIDE_A_WRITER = without("c1", SHAPE) + each("withdraw undo", "f1") + each("set unset", "f1")
_PUBLISHING = each("publish suspend", "d1, d2", OTHER)
_FOREIGN_CONTAINER = each(LINKING, "x1 d1, x1 d2", OTHER) + each(STATES, "x1", OTHER)
_OF_THE_HEIR = _writing(SECOND) + each("publish suspend", "d1, d2", SECOND)
_OF_A_TREE = each(LINKING, "c1 d1, c1 c2, c1 d2, c2 d1, c2 d2, c2 c1, d2 f2") + each(STATES, "c1, c2")
_WRITE, _PUBLISH = VERB_SETS["write"], VERB_SETS["publish"]

_TOGETHER = f"{CONTAINER}, attach d2 f2, close d2, publish d2, set d2, run, cms: create f3, cms: put d2 f3"
_CURATING = each("put detach", "d1 f2, d2 f1") + each("publish suspend", "c1, d2") + each("set unset", "d2, f1")
_EDITING = (
    each("put detach", "d1 f3, d2 f3, d2 f4, d2 f2", OTHER)
    + each("set unset", "d2, f1, f3", OTHER)
    + each("publish suspend", "d2", OTHER)
    + ("cms: create f4",)
)
_GRANTING = ("grant-write", "grant-publish", "grant-remove", "grant-replica", "revoke", "audit", "restart", "repair")
_ITS_RECORD = "cms: create d4, cms: create f4, cms: attach d4 f4, cms: set d4, close d4, publish d4"
_ITS_DAEMONS = each("expire", "d1, d2, d4, f3, f4, f5", OTHER) + each("reap lose", "f3, f4, f5", OTHER)

OF_GRANTEES: Mapping[str, World] = {
    "grants": World(f"share, {_TOGETHER}", _CURATING + _EDITING + _GRANTING, grant=_WRITE, runs_after_removals=True),
    "granted-mirror": World(
        f"{_TOGETHER}, cms: mirror d2",
        without("detach", _CURATING) + without("f2", _EDITING) + _GRANTING + ("cms: mirror c1",),
        grant=("replica",),
        runs_after_removals=True,
    ),
    "grantee-daemons": World(
        f"share, {_TOGETHER}, {_ITS_RECORD}, cms: create f5",
        (*_CURATING, *_ITS_DAEMONS, *each("detach", "d2 f3, d4 f4", OTHER), "grant-remove", "audit", "repair"),
        grant=_WRITE,
        runs_after_removals=True,
    ),
    "held-rows": World(
        f"share, {_TOGETHER}",
        _CURATING + _EDITING + _GRANTING + each("hold", "d2") + each("hold", "d2, f1", OTHER),
        grant=_WRITE,
        runs_after_removals=True,
        is_on_postgresql=True,
    ),
}
"""The worlds in which not each change of a grantee's rows is meant."""

WALKED: Mapping[str, World] = {
    "grantee": World(f"share, {TWO}, cms: create f3", _BESIDE_A_WRITER + _writing(OTHER) + _PUBLISHING, grant=_WRITE),
    "publisher": World(
        f"{TWO}, cms: create f3", _BESIDE_A_WRITER + _writing(OTHER) + _PUBLISHING, grant=_WRITE + _PUBLISH
    ),
    "stranger": World(
        f"{TWO}, cms: create x1, cms: attach x1 d2, cms: close x1, cms: publish x1",
        SHAPE + WITHDRAWALS,
        ("cms: create x1", *_FOREIGN_CONTAINER, *_PUBLISHING, "cms: reopen d1", *each(LINKING, "d1 f1, d1 f2", OTHER)),
    ),
    "heir": World(f"share, {TWO}, atlas-2: create f3", _BESIDE_A_WRITER + _OF_THE_HEIR),
    "second": World(
        f"{TWO}, atlas-2: create f3",
        _BESIDE_A_WRITER + _OF_THE_HEIR + ("atlas-2: detach d1 f1", "atlas-2: withdraw d2"),
    ),
    "unshared": World(f"share, {CONTAINER}, erase f2, unshare, create f2", (*EVERYTHING, "share", "unshare")),
    "two-scopes": World(
        f"{DATASET}, create d9, create f9",
        without("d2", EVERYTHING) + each(LINKING, "c1 d9, d9 f1, d9 f2, d1 f9") + each(f"{STATES} withdraw undo", "d9"),
    ),
    "restore": World(f"{TWO}, back-up", (*SHAPE, *each("withdraw", "d1, f2"), "set f1", "back-up", "restore")),
    "upgrade": World(TWO, (*SHAPE, *WITHDRAWALS, "upgrade"), release="c8210b59"),
    "mirror": World(
        f"{TWO}, cms: mirror d1", SHAPE + WITHDRAWALS + DETAILS, each("mirror", "d1, d2, c1", OTHER), ("replica",)
    ),
    "archive": World(
        f"create a1.zip, {CONTAINER}, attach a1.zip f2",
        without("d2", EVERYTHING)
        + each("attach", "a1.zip f1, a1.zip f2")
        + each(LINKING, "d1 a1.zip")
        + each("withdraw undo erase create", "a1.zip"),
    ),
    "mixed": World(
        f"{CONTAINER}, create c2, attach c2 d2, attach d2 f2",
        _OF_A_TREE + each("withdraw undo erase create", "c1, c2, d1"),
    ),
    "documents": World(
        f"{CONTAINER}, draft d1",
        without("d2", EVERYTHING) + each("set-json unset-json", "d1, f1, f2") + each("document doi", "c1, d1"),
        is_on_postgresql=True,
    ),
    "polling": World(TWO, EVERYTHING, is_polled=True),
    "limit": World(
        f"{CONTAINER}, create f3, create f4, attach d2 f2, attach d2 f3, attach d2 f4, close d2",
        (*without("f2", SHAPE), "set f2", "allow"),
        files_max=2,
    ),
    "parts": World(
        f"{CONTAINER}, attach d1 f2",
        SHAPE + WITHDRAWALS + each("begin-withdrawal begin-undo", "c1, d1"),
        has_parts=True,
    ),
    **OF_GRANTEES,
}
"""The worlds that only random walks visit."""

WORLDS: Mapping[str, World] = {**STARTS, **NARROW, **WALKED}
