"""Changes RSEs as an operator does, and asks Rucio itself what a client from outside sees.

`check_same` is the oracle: a peer answers as the origin, or the origin lists the RSE as not shared.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Optional
from unittest.mock import patch

from rucio.common.exception import InvalidRSEExpression
from rucio.common.types import InternalScope
from rucio.core import opendata, replica, rse
from rucio.db.sqla import models
from rucio.rse import rsemanager
from rucio.rse.translation import RSEDeterministicTranslation
from sqlalchemy import insert

from nsync.instance.checks import Subject
from nsync.instance.config import PublicSettings
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.storage import offers
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.signing import verify
from tests.support.bridge.curating import compare
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.databases.prepared import SHARED
from tests.support.fixed_keys import KEYS
from tests.support.scenarios.daemons import as_rucio

SCOPE = InternalScope("atlas")
CLASSES = {
    "davs": "gfal.Default",
    "srm": "gfal.Default",
    "gsiftp": "gfal.NoRename",
    "https": "webdav.Default",
    "http": "webdav.Default",
    "root": "xrootd.Default",
    "file": "posix.Default",
    "scp": "ssh.Default",
    "storm": "storm.Default",
    "magnet": "bittorrent.Default",
    "globus": "globus.GlobusRSEProtocol",
    "cache": "cache.Default",
    "mock": "mock.Default",
}
SRM = {"web_service_path": "/srm/managerv2?SFN=", "space_token": "SECRET"}
SOURCE_ATTRIBUTES = ("istape", "staging_required", "restricted_read", "verify_checksum", "supported_checksums")

FORGET_REPAIRS = "DELETE FROM nsync_kept WHERE name = 'repairs done'"
"""Makes a database look like one of an earlier release."""


def by_protocol(scope: str, name: str, _rse: str, _settings: Any, protocol: Any) -> str:
    """Makes paths as CMS does: by a rule in the extended attributes of the protocol."""
    extended = protocol.get("extended_attributes")
    return f"{extended.get('tfc', 'store') if isinstance(extended, dict) else 'store'}/{scope}/{name}"


def by_rse(scope: str, name: str, rse_name: str, settings: Any, _protocol: Any) -> str:
    return f"{rse_name}/{settings['rse_type']}/{scope}/{name}"


RSEDeterministicTranslation.register(by_protocol)
RSEDeterministicTranslation.register(by_rse)


def protocol(
    scheme: str, wan: Optional[int] = 1, lan: Optional[int] = None, tpc: Optional[int] = None, **more: Any
) -> dict[str, Any]:
    """Returns a protocol as `add_protocol` takes it. It may be written to, too."""
    writing = {"write": 1, "delete": 1}
    return {
        "scheme": scheme,
        "hostname": "se.atlas.invalid",
        "port": 443,
        "prefix": "/data/",
        "impl": f"rucio.rse.protocols.{CLASSES[scheme]}",
        "extended_attributes": SRM if scheme == "srm" else None,
        "domains": {
            "lan": {"read": lan, **writing},
            "wan": {"read": wan, **writing, "third_party_copy_read": tpc, "third_party_copy_write": 1},
        },
        **more,
    }


@contextmanager
def changing(at: Instance, name: str = "SE") -> Iterator[dict[str, Any]]:
    """Yields the arguments with which Rucio's core changes an RSE."""
    with at.session() as session:
        yield {"rse_id": rse.get_rse_id(name, include_deleted=False, session=session), "session": session}


def add_rse(at: Instance, *protocols: dict[str, Any], name: str = "SE", is_shared: bool = True, **columns: Any) -> None:
    with at.session() as session:
        rse_id = rse.add_rse(name, **columns, session=session)
        for one in protocols:
            rse.add_protocol(rse_id, dict(one), session=session)
        if is_shared:
            rse.add_rse_attribute(rse_id, "OpenData", True, session=session)


def set_attribute(at: Instance, key: str, value: Any, name: str = "SE") -> None:
    """Sets an attribute, or deletes it if `value` is None."""
    with changing(at, name) as its:
        if value is not None:
            rse.add_rse_attribute(key=key, value=value, **its)
        elif key in rse.list_rse_attributes(**its):  # `has_rse_attribute` misses the value False
            rse.del_rse_attribute(key=key, **its)


def update(at: Instance, rse_name: str = "SE", /, **columns: Any) -> None:
    with changing(at, rse_name) as its:
        rse.update_rse(parameters=columns, **its)


def copy(at: Instance, files: Sequence[str] = ("d.f0", "d.f1"), name: str = "SE", folder: Optional[str] = None) -> None:
    """Registers replicas of existing files, as after a transfer. With `folder` they have paths."""
    with changing(at, name) as its:
        row = {"rse_id": its["rse_id"], "scope": SCOPE, "bytes": 10, "adler32": "00000001", "state": "A"}
        rows = [{**row, "name": file, "path": folder and f"{folder}/{file}"} for file in files]
        its["session"].execute(insert(models.RSEFileAssociation.__table__), rows)


def restart(at: Instance, storage: Optional[StorageSettings] = None, **options: Any) -> None:
    old = at.bridge
    at.bridge = Bridge(
        at.engine, old.charter, old.me, KEYS[at.name].sign, verify, EXPRESSION, storage=storage, **options
    )
    at.bridge.share(SHARED[at.name])
    at.work()


@contextmanager
def subject_of(at: Instance) -> Iterator[Subject]:
    """Yields what the checks of `status` and `doctor` look at."""
    with at.engine.connect() as connection:
        settings = PublicSettings(at.bridge.me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0)
        yield Subject(connection, at.now_ms, settings)


# ---- what Rucio answers


def unshared(at: Instance) -> dict[str, str]:
    with at.engine.connect() as connection:
        return {one.name: one.reason for one in offers.stored(connection).values() if one.reason}


def addresses(at: Instance, names: dict[str, str], **asked: Any) -> dict[str, Any]:
    """Returns what `list_replicas` says of the files of `atlas:d` at the RSEs in `names`: states,
    and addresses in their order. `names` has the name of each RSE at its origin."""
    found = {}
    with as_rucio(at), patch.object(rsemanager.random, "shuffle"), at.session() as session:
        for file in replica.list_replicas([{"scope": SCOPE, "name": "d"}], by_rse_name=True, **asked, session=session):
            states = {names[name]: state for name, state in file["states"].items() if name in names}
            states = {name: "TEMPORARY_UNAVAILABLE" if state == "BAD" else state for name, state in states.items()}
            ranked = sorted(file["pfns"].items(), key=lambda pair: pair[1]["priority"])
            pfns = [
                (pfn, names[its["rse"]], its["type"], its["volatile"]) for pfn, its in ranked if its["rse"] in names
            ]
            if states:
                found[file["name"]] = (states, [(_one_slash(pfn), *rest) for pfn, *rest in pfns])
    return found


def _one_slash(pfn: str) -> str:
    """Some protocols keep the slash with which a stored path begins. It names the same file, unless
    it follows the host of an XRootD server: there a path without it is relative."""
    if after_host := re.fullmatch(r"(root://[^/]*//)/*(kept/.*)", pfn):
        return after_host[1] + after_host[2]
    return re.sub(r"//+(?=kept/)", "/", pfn)


def answers(at: Instance, names: dict[str, str], is_origin: bool) -> dict[str, Any]:
    """Returns all that is compared. A Rucio has a dataset replica only where a rule has made one,
    so the origin is asked to count the files."""
    found = {
        "best": addresses(at, names),
        "all schemes": addresses(at, names, schemes=list(CLASSES), all_states=True),
        "in spite of no downtime": addresses(at, names, ignore_availability=False),
    }
    with as_rucio(at), patch.object(rsemanager.random, "shuffle"), at.session() as session:
        numbers = ("state", "length", "bytes", "available_length", "available_bytes")
        datasets = replica.list_dataset_replicas(SCOPE, "d", deep=is_origin, session=session)
        found["datasets"] = {names[one["rse"]]: [one[n] for n in numbers] for one in datasets if one["rse"] in names}
        found["sources"] = {
            name: _as_a_source(rse.get_rse_id(here, session=session), session)
            for here, name in names.items()
            if name in found["datasets"]
        }
        found["open data"] = _listing(names, session)
    return found


def _listing(names: Collection[str], session: Any) -> dict[str, list[str]]:
    with patch.object(opendata, "config_get", lambda *_, **__: f"({EXPRESSION})&({'|'.join(names) or 'NONE'})"):
        try:
            files = opendata.get_opendata_did_files(scope=SCOPE, name="d", session=session)["files"]
        except InvalidRSEExpression:  # it selects nothing
            return {}
    return {file["name"]: list(map(_one_slash, file["uris"])) for file in files if file["uris"]}


def _as_a_source(rse_id: str, session: Any) -> tuple[Any, ...]:
    """Returns what the conveyor reads of a source."""
    info, attributes = rse.get_rse_protocols(rse_id, session=session), rse.list_rse_attributes(rse_id, session=session)
    copied = [(*map(one.get, ("scheme", "hostname")), one["domains"]["wan"]) for one in info["protocols"]]
    return (
        [(*at, wan["third_party_copy_read"]) for *at, wan in copied if wan["third_party_copy_read"] is not None],
        [info[key] for key in ("rse_type", "availability_read", "staging_area", "verify_checksum")],
        [attributes.get(key) for key in SOURCE_ATTRIBUTES],
    )


def foreign_names(peer: Instance) -> dict[str, str]:
    return {name: name[6:] for (name,) in peer.query("SELECT rse FROM rses") if name.startswith("ATLAS_")}


def differences(origin: Instance, peer: Instance) -> dict[str, tuple[Any, Any]]:
    """Returns the questions about `atlas:d` that the peer answers otherwise than the origin."""
    lent = "SELECT rse FROM rses s JOIN rse_attr_map a ON a.rse_id = s.id AND a.key = 'OpenData' WHERE NOT s.deleted"
    shared = {name: name for (name,) in origin.query(lent) if name not in unshared(origin)}
    if hasattr(peer, "bridge"):  # otherwise its node runs
        compare(peer)
    wanted, got = answers(origin, shared, True), answers(peer, foreign_names(peer), False)
    return {question: (wanted[question], got[question]) for question in wanted if wanted[question] != got[question]}


def check_same(origin: Instance, peer: Instance) -> None:
    assert differences(origin, peer) == {}
    assert peer.parked() == {}
    check_read_only(peer)
    for one in (origin, peer):
        with one.bridge.database.reading() as tx:
            assert list(Comparison(tx).differences(None)) == [], f"nsync diff at {one.name}"


def check_read_only(peer: Instance) -> None:
    writing = "coalesce(write_lan, write_wan, delete_lan, delete_wan, third_party_copy_write)"
    inner = "read_wan IS NULL AND third_party_copy_read IS NULL"
    assert not peer.query(
        "SELECT s.rse, p.scheme FROM rse_protocols p JOIN rses s ON s.id = p.rse_id"
        f" WHERE s.rse LIKE 'ATLAS%' AND ({writing} IS NOT NULL OR {inner} OR extended_attributes LIKE '%SECRET%')"
    )
