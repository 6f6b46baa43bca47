"""Fills atlas with shared data for Rucio's own client, and later mixes private data into them."""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute, get_rse_id
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, ReplicaState

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.rucio_access.tables import private_values
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web import stock_client
from tests.support.web.recording_storage import protocol
from tests.support.web.stock_client import LOCAL, StockClient

SHARED, PRIVATE = "atlas.shared", "atlas.private"
OPEN_FILES = {"open.f0": b"abc", "open.f1": b"defg", "open.f2": b"hijkl"}
PACKED = b"in an archive"


@contextmanager
def world(url: str, directory: Path) -> Iterator[StockClient]:
    """Runs atlas on the PostgreSQL database at `url`. cms may write in SHARED, and has quotas.
    belle2 has neither."""
    with closing(PostgresInstance(url, "atlas", [SHARED])) as atlas:
        _add_shared_data(atlas, directory / "storage")
        grant(atlas, "cms", *VERB_SETS["write"])
        with stock_client.running(atlas, directory, ("cms", "belle2")) as stock:
            for user in (LOCAL, "cms"):
                stock.set_quota(user, "LENT")
                stock.set_quota(user, "SECOND")
            yield stock


def grant(atlas: Instance, to: str, *verbs: str) -> None:
    atlas.bridge.publish_ops([encode_grant(Grant(to, SHARED, "", tuple(sorted(verbs)), None))], atlas.now_ms)
    atlas.work()


def _add_shared_data(atlas: Instance, storage: Path) -> None:
    atlas.add_scope(SHARED)
    for rse in ("LENT", "SECOND"):
        _add_rse(atlas, storage, rse, is_shared=True)
    _store(atlas, storage, "LENT", SHARED, OPEN_FILES)
    _store(atlas, storage, "SECOND", SHARED, {"open.f0": OPEN_FILES["open.f0"]})
    for dataset in ("open", "a/b+c", "record"):
        atlas.add_did(SHARED, dataset)
        atlas.attach(SHARED, dataset, [(SHARED, name) for name in OPEN_FILES])
    atlas.add_did(SHARED, "inbox")
    _pack(atlas, storage, "LENT", SHARED, "archive.zip", {"packed": PACKED})
    atlas.add_did(SHARED, "unpacked")
    atlas.attach(SHARED, "unpacked", [(SHARED, "packed")])
    atlas.set_open(SHARED, "record", False)
    atlas.add_open_data(SHARED, "record")
    atlas.set_open_data(SHARED, "record", doi="10.5072/ATLAS.RECORD")
    atlas.set_open_data(SHARED, "record", state=OpenDataDIDState.PUBLIC)
    atlas.add_did(SHARED, "all", DIDType.CONTAINER)
    atlas.attach(SHARED, "all", [(SHARED, "open"), (SHARED, "record")])
    with atlas.session() as session:
        core_did.set_metadata(InternalScope(SHARED), "open", "colour", "red", session=session)
    _note_dataset_replica(atlas, "LENT", OPEN_FILES)
    atlas.work()


def add_private_data(stock: StockClient) -> None:
    """Puts something private into, above and beside the shared data. Each name has `secret` or
    VAULT in it."""
    atlas, storage = stock.atlas, stock.directory / "storage"
    secrets = {f"secret.f{number}": b"secret" for number in range(40)}
    atlas.add_scope(PRIVATE)
    _add_rse(atlas, storage, "VAULT", is_shared=False)
    _store(atlas, storage, "VAULT", SHARED, OPEN_FILES)
    _store(atlas, storage, "LENT", PRIVATE, secrets)
    _store(atlas, storage, "SECOND", PRIVATE, secrets)
    _pack(atlas, storage, "SECOND", PRIVATE, "secret.zip", {"open.f1": OPEN_FILES["open.f1"]})
    atlas.attach(SHARED, "open", [(PRIVATE, name) for name in secrets])
    atlas.add_did(PRIVATE, "secret")
    atlas.attach(PRIVATE, "secret", [(SHARED, "open.f0"), (PRIVATE, "secret.f0")])
    atlas.set_open(PRIVATE, "secret", False)
    atlas.attach(SHARED, "all", [(PRIVATE, "secret")])
    with atlas.session() as session:
        private_values.store(session.connection(), ["secret_*"])
        core_did.set_metadata(InternalScope(SHARED), "open", "secret_key", "secret", session=session)
    for rse in ("LENT", "VAULT"):
        _note_dataset_replica(atlas, rse, {**OPEN_FILES, **secrets})


def _add_rse(atlas: Instance, storage: Path, name: str, is_shared: bool) -> None:
    (storage / name).mkdir(parents=True)
    with atlas.session() as session:
        id_ = add_rse(name, session=session)
        add_rse_attribute(id_, "lfn2pfn_algorithm", "identity", session=session)
        add_protocol(id_, protocol("file", 0, f"{storage / name}/", "posix", hostname="localhost"), session=session)
        if is_shared:
            add_rse_attribute(id_, "OpenData", True, session=session)


def _described(scope: str, files: dict[str, bytes]) -> list[dict[str, Any]]:
    return [
        {"scope": InternalScope(scope), "name": name, "bytes": len(data), "adler32": f"{zlib.adler32(data):08x}"}
        for name, data in files.items()
    ]


def _store(atlas: Instance, storage: Path, rse: str, scope: str, files: dict[str, bytes]) -> None:
    (storage / rse / scope).mkdir(exist_ok=True)
    for name, data in files.items():
        (storage / rse / scope / name).write_bytes(data)
    with atlas.session() as session:
        replica.add_replicas(get_rse_id(rse, session=session), _described(scope, files), ROOT, session=session)


def _pack(atlas: Instance, storage: Path, rse: str, scope: str, archive: str, files: dict[str, bytes]) -> None:
    """Stores an archive with files of SHARED."""
    with zipfile.ZipFile(packed := BytesIO(), "w") as zipped:
        for name, data in files.items():
            zipped.writestr(name, data)
    _store(atlas, storage, rse, scope, {archive: packed.getvalue()})
    with atlas.session() as session:
        core_did.attach_dids(InternalScope(scope), archive, _described(SHARED, files), ROOT, session=session)


def _note_dataset_replica(atlas: Instance, rse: str, files: dict[str, bytes]) -> None:
    """Notes that an RSE has all `files` of the dataset `open`, as the abacus does after a rule."""
    size = sum(map(len, files.values()))
    counts = {"length": len(files), "bytes": size, "available_replicas_cnt": len(files), "available_bytes": size}
    with atlas.session() as session:
        key = {"scope": InternalScope(SHARED), "name": "open", "rse_id": get_rse_id(rse, session=session)}
        session.merge(models.CollectionReplica(**key, **counts, did_type=DIDType.DATASET, state=ReplicaState.AVAILABLE))
