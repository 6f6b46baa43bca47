"""Checks that a peer answers as the origin, for any RSEs and any history of changes to them."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rucio.core import replica, rse
from rucio.db.sqla import models
from rucio.db.sqla.constants import ReplicaState, RSEType
from sqlalchemy import delete, update

from tests.support.bridge import storage
from tests.support.bridge.storage import CLASSES, SCOPE, SRM, changing, check_same, protocol, unshared
from tests.support.databases import polled
from tests.support.databases.instances import REFUSALS, Instance
from tests.support.databases.prepared import Prepared
from tests.support.plugins.repetitions import sampled, times

Step = tuple[Any, ...]
"""The name of a change, the name of an RSE, and the arguments of the change."""

NAMES = st.sampled_from(["SE", "SE", "SE", "SE2"])
FILES = st.lists(st.sampled_from(["d.f0", "d.f1", "d.f2"]), min_size=1, unique=True)
PRIORITIES = st.sampled_from([None, 0, 1, 2, 70_000])
EXTENDED = st.sampled_from([SRM, {**SRM, "tfc": "pnfs"}, {**SRM, "web_service_path": "/v2?SFN="}, {**SRM, "user": "u"}])
CHANGED = {
    "prefix": st.sampled_from(["/data/", "//eos/open", "plain", "/", None]),
    "extended_attributes": EXTENDED | st.none(),
}
PROTOCOLS = st.builds(
    protocol,
    st.sampled_from(list(CLASSES)),
    PRIORITIES,
    PRIORITIES,
    PRIORITIES,
    hostname=st.sampled_from(["se.atlas.invalid", "DOOR.atlas.invalid", "[2001:db8::1]"]),
    port=st.sampled_from([0, 443]),
    **CHANGED,
).filter(lambda one: one["scheme"] != "srm" or one["extended_attributes"])
COLUMNS = {
    "rse_type": st.sampled_from(RSEType),
    **dict.fromkeys(("deterministic", "volatile", "staging_area", "availability_read"), st.booleans()),
}
ATTRIBUTES = {
    "OpenData": [True, True, None],
    "lfn2pfn_algorithm": ["hash", "identity", "by_protocol", "by_rse", "unknown", None],
    "sign_url": ["s3", None, None],
    "simulate_multirange": ["4", None],
    "supported_checksums": ["md5", "none", None],
    **{key: [True, False, None] for key in ("istape", "verify_checksum", "restricted_read", "staging_required")},
}
ATTRIBUTE = st.sampled_from([(key, value) for key, values in ATTRIBUTES.items() for value in values])
FOLDERS = st.sampled_from([None, None, "/kept", "kept"])
NEW = st.tuples(st.lists(PROTOCOLS, max_size=4), st.fixed_dictionaries({}, optional=COLUMNS), FILES, FOLDERS)
STEPS = st.one_of(
    st.tuples(st.just("add"), NAMES, NEW),
    st.tuples(st.just("copy"), NAMES, FILES, FOLDERS),
    st.tuples(st.just("lose"), NAMES, FILES),
    st.tuples(st.just("state"), st.just("DISK"), st.sampled_from([ReplicaState.BAD, ReplicaState.AVAILABLE])),
    st.tuples(st.just("attribute"), NAMES, ATTRIBUTE),
    st.tuples(
        st.just("attribute"), NAMES, st.tuples(st.just("lfn2pfn_algorithm"), st.sampled_from(["by_protocol", "by_rse"]))
    ),
    st.tuples(st.just("update"), NAMES, st.fixed_dictionaries({}, optional=COLUMNS)),
    st.tuples(st.just("update"), st.sampled_from(["SE", "SE2"]), st.fixed_dictionaries({"name": NAMES})),
    st.tuples(st.just("add protocol"), NAMES, PROTOCOLS),
    st.tuples(st.just("change protocol"), NAMES, st.integers(0, 3), st.fixed_dictionaries({}, optional=CHANGED)),
    st.tuples(st.just("delete protocol"), NAMES, st.integers(0, 3)),
    st.tuples(st.just("delete"), NAMES),
)
HISTORIES = st.tuples(NEW, st.lists(st.lists(STEPS, min_size=1, max_size=3), min_size=1, max_size=5)).map(
    lambda drawn: [[("add", "SE", drawn[0])], *drawn[1]]
)


def _add(at: Instance, name: str, new: tuple[Any, ...]) -> None:
    protocols, columns, files, folder = new
    storage.add_rse(at, *{(p["scheme"], p["hostname"], p["port"]): p for p in protocols}.values(), name=name, **columns)
    _copy(at, name, files, folder)


def _copy(at: Instance, name: str, files: Sequence[str], folder: Any) -> None:
    storage.copy(at, files, name, folder)


def _lose(at: Instance, name: str, files: Sequence[str]) -> None:
    with changing(at, name) as its:
        replica.delete_replicas(files=[{"scope": SCOPE, "name": file} for file in files], **its)


def _set_state(at: Instance, name: str, state: ReplicaState) -> None:
    with changing(at, name) as its:
        one = update(models.RSEFileAssociation).filter_by(rse_id=its["rse_id"], name="d.f2")
        its["session"].execute(one.values(state=state))


def _at_protocol(change: Callable[..., None]) -> Callable[..., None]:
    def run(at: Instance, name: str, index: int, *data: Any) -> None:
        with changing(at, name) as its:
            for one in rse.get_rse_protocols(**its)["protocols"][index : index + 1]:
                where = {key: one[key] for key in ("scheme", "hostname", "port")}
                change(**where, **({"data": dict(data[0])} if data else {}), **its)

    return run


def _add_protocol(at: Instance, name: str, one: dict[str, Any]) -> None:
    with changing(at, name) as its:
        rse.add_protocol(parameter=dict(one), **its)


def _delete(at: Instance, name: str) -> None:
    with changing(at, name) as its:
        its["session"].execute(delete(models.RSEFileAssociation).filter_by(rse_id=its["rse_id"]))
        rse.del_rse(**its)


CHANGES: dict[str, Callable[..., None]] = {
    "add": _add,
    "copy": _copy,
    "lose": _lose,
    "state": _set_state,
    "attribute": lambda at, name, pair: storage.set_attribute(at, *pair, name),
    "update": lambda at, name, columns: storage.update(at, name, **columns),
    "add protocol": _add_protocol,
    "change protocol": _at_protocol(rse.update_protocols),
    "delete protocol": _at_protocol(rse.del_protocols),
    "delete": _delete,
}


def play(history: Sequence[Sequence[Step]], instances: Sequence[Instance], is_polled: bool = False) -> None:
    """Makes the changes of each round, and then compares. A poll finds deleted replicas only by an
    audit, so only rounds that delete some get one."""
    atlas, cms = instances[:2]
    atlas.publish_dataset("atlas", "d")
    if is_polled:
        polled.poll(atlas)
    for steps in history:
        for change, *arguments in steps:
            with suppress(*REFUSALS):
                CHANGES[change](atlas, *arguments)
        if is_polled and any(step[0] in ("lose", "delete") for step in steps):
            polled.ask_for_audit(atlas)
        polled.work(atlas) if is_polled else atlas.work()
        cms.fetch(atlas)
        polled.work(cms)
        if not _has_replicas_without_path(atlas):
            check_same(atlas, cms)
        assert "DISK" not in unshared(atlas)


def _has_replicas_without_path(at: Instance) -> bool:
    """Tells whether an RSE without an algorithm has a replica without a path. Rucio lists it
    without an address, and nsync does not share it."""
    return bool(
        at.query("SELECT 1 FROM replicas r JOIN rses s ON s.id = rse_id AND NOT deterministic AND path IS NULL")
    )


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=[pytest.mark.postgres, pytest.mark.long])])
@pytest.mark.timeout(3600)  # Rucio's own listings take several seconds for each history on PostgreSQL
@settings(max_examples=times(2, 150), suppress_health_check=list(HealthCheck))
@given(history=HISTORIES, is_polled=st.booleans())
def test_a_peer_answers_as_the_origin(
    request: pytest.FixtureRequest, kind: str, history: list[list[Step]], is_polled: bool
) -> None:
    prepared: Prepared = request.getfixturevalue(f"prepared_{kind}")
    two = prepared._replace(places={name: prepared.places[name] for name in ("atlas", "cms")})
    with tempfile.TemporaryDirectory() as directory, two.copied(Path(directory)) as instances:
        play(history, instances, is_polled)


def new(*protocols: dict[str, Any], folder: Any = None, **columns: Any) -> list[Step]:
    return [("add", "SE", (protocols or [protocol("davs")], columns, ["d.f0", "d.f1"], folder))]


def attribute(key: str, value: Any) -> list[Step]:
    return [("attribute", "SE", (key, value))]


def renamed(old: str, name: str) -> list[Step]:
    return [("update", old, {"name": name})]


TFC = {"extended_attributes": {"tfc": "pnfs"}}
ALONE: dict[str, tuple[list[list[Step]]]] = {
    "priorities": (
        [new(protocol("file", None, lan=1), protocol("davs", 0), protocol("root", 1), protocol("https", None, tpc=0))],
    ),
    "srm": (
        [
            new(protocol("srm"), protocol("davs", 2)),
            [("change protocol", "SE", 1, {"extended_attributes": {"web_service_path": "/v2?SFN="}})],
        ],
    ),
    "tape": ([new(rse_type=RSEType.TAPE) + attribute("istape", True) + attribute("verify_checksum", False)],),
    "downtime": (
        [new(), [("update", "SE", {"availability_read": False})], [("update", "SE", {"availability_read": True})]],
    ),
    "signed": ([new(protocol("https")), attribute("sign_url", "s3"), attribute("sign_url", None)],),
    "paths by protocol": (
        [
            new(protocol("davs", **TFC)) + attribute("lfn2pfn_algorithm", "by_protocol"),
            [("add protocol", "SE", protocol("root"))],
            [("delete protocol", "SE", 0)],
        ],
    ),
    "another algorithm": ([new(), attribute("lfn2pfn_algorithm", "identity")],),
    "stored paths": ([new(folder="/kept", deterministic=False), [("update", "SE", {"deterministic": True})]],),
    "renamed": ([new(), renamed("SE", "SE2"), [("lose", "SE2", ["d.f0"])], renamed("SE2", "SE")],),
    "deleted": ([new(), [("delete", "SE")]],),
}
KNOWN = [history for (history,) in ALONE.values()]


@pytest.mark.parametrize("history", sampled(KNOWN[::4], KNOWN), ids=ALONE)
def test_a_known_history(history: list[list[Step]], sqlite_pair: list[Instance]) -> None:
    play(history, sqlite_pair)


@pytest.mark.parametrize("is_polled", [False, True])
def test_a_later_replica_without_a_single_path_is_told_before_the_node_is_idle(
    sqlite_pair: list[Instance], is_polled: bool
) -> None:
    two_algorithms = new(protocol("davs"), protocol("cache", 2), folder="kept")
    play([two_algorithms, [("copy", "SE", ["d.f2"], None)]], sqlite_pair, is_polled)
    assert "atlas:d.f2 has no path there" in unshared(sqlite_pair[0])["SE"]


def test_a_root_address_that_would_lose_a_slash_is_withheld_until_its_prefix_has_it(
    sqlite_pair: list[Instance],
) -> None:
    atlas, cms = sqlite_pair
    play([new(protocol("root"), folder="/kept", deterministic=False)], sqlite_pair)
    for prefix, pfns in (("/", []), ("//", ["root://se.atlas.invalid:443//kept/d.f0"])):
        CHANGES["change protocol"](atlas, "SE", 0, {"prefix": prefix})
        atlas.work()
        cms.fetch(atlas)
        cms.work()
        check_same(atlas, cms)
        _, listed = storage.addresses(cms, {"ATLAS_SE": "SE"}).get("d.f0", ({}, []))
        assert [pfn for pfn, *_ in listed] == pfns
        assert ("root:// needs the prefix '//'" in unshared(atlas).get("SE", "")) == (not pfns)


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize("is_polled", [False, True])
def test_changes_that_leave_no_stamp(prepared_postgresql: Prepared, tmp_path: Path, is_polled: bool) -> None:
    history = [
        new(protocol("davs"), protocol("root", 2)) + attribute("istape", True),
        attribute("istape", None),
        [("delete protocol", "SE", 0)],
        renamed("SE", "SE2"),
    ]
    with prepared_postgresql.copied(tmp_path) as instances:
        play(history, instances, is_polled)
