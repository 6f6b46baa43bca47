"""Makes one release of open data at one Rucio instance, with the stock client only.

Each step first asks Rucio what is there. So an order can be interrupted at any moment and carried
out again, also by another machine: it goes on where the last try ended, and makes nothing twice.
"""

from __future__ import annotations

import os
import random
import re
import threading
import uuid
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import md5
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from more_itertools import chunked

from nsync.errors import NsyncError
from nsync.producer import profiles
from nsync.producer.profiles import PROFILES, Release

if TYPE_CHECKING:
    from rucio.client import Client

BULK, UPLOAD, NO_BYTES = "bulk", "upload", "no-bytes"
"""The ways in which files get into Rucio.

- BULK: the storage gets the files, then one call registers all of them, as production systems do
- UPLOAD: `UploadClient` registers and uploads each file, as the command `rucio upload` does
- NO_BYTES: Rucio gets the names and sizes of large files that exist nowhere
"""

OPEN_DATA = "OpenData=True"
"""The expression for the RSEs that store open data."""

FILES_A_CALL = 500
"""Rucio's schema accepts 1000 files in one call, and SQLite fails with so many."""

_NO_JSON = re.compile(r"\(sqlite3\.\w+\) Error binding parameter")
"""Matches what Rucio answers on SQLite when it is to store JSON."""

_ONE_SITE = threading.Lock()

LARGE_BYTES_MIN, LARGE_BYTES_MAX = 10**9, 10**10


@dataclass(frozen=True)
class Site:
    """Names an instance, and the environment variables with which the stock client reaches it."""

    name: str
    environment: Mapping[str, str]


@dataclass(frozen=True)
class ReleaseOrder:
    """Says which release to make at which site, and how."""

    site: Site
    profile: str
    seed: int
    number: int
    file_count: int
    events: int
    via: str = BULK
    is_flat: bool = True
    """Gives the record a flat name. The policies of CMS and Belle II refuse it."""

    @property
    def release(self) -> Release:
        return profiles.release(self.site.name, self.profile, self.seed, self.number, self.file_count, self.is_flat)


@dataclass(frozen=True)
class Made:
    """Counts what one try added. Both numbers are 0 if the release was complete before."""

    files: int
    bytes: int
    lacks_document: bool = False


def make(order: ReleaseOrder) -> Made:
    """Makes the release of `order`, and publishes it. Raises RucioException or NsyncError."""
    with client_of(order.site) as client:
        from rucio.common.exception import InvalidObject

        try:
            return _publish(client, order, order.release)
        except InvalidObject as error:
            raise NsyncError(
                f"the policy package of {order.site.name} refuses a name of this record; choose another --profile"
            ) from error


def takes_flat_names(order: ReleaseOrder) -> bool:
    """Tells whether the site accepts the flat name of the record, and makes the record if so.

    Raises NsyncError if it does not, and its server cannot publish the experiment's own names.
    """
    own = replace(order, is_flat=False).release
    if own == order.release:
        return True
    with client_of(order.site) as client:
        from rucio.common import exception

        with suppress(exception.InvalidObject):
            with suppress(exception.DataIdentifierAlreadyExists):
                client.add_container(own.scope, order.release.record)
            return True
        try:
            with suppress(exception.OpenDataDataIdentifierNotFound):
                client.get_opendata_did(scope=own.scope, name=own.record)
        except exception.RucioException as error:
            raise NsyncError(
                "its policy demands names with slashes, and its server cannot publish them; that needs"
                " 'AllowEncodedSlashes NoDecode' and RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE=True"
            ) from error
        return False


def _publish(client: Client, order: ReleaseOrder, release: Release) -> Made:
    """Makes the dataset, its containers and the record's open data, unless the record is PUBLIC.
    The state comes last, so a PUBLIC record is complete."""
    from rucio.common.exception import OpenDataDataIdentifierAlreadyExists, OpenDataDataIdentifierNotFound

    record = {"scope": release.scope, "name": release.record}
    with suppress(OpenDataDataIdentifierNotFound):
        if client.get_opendata_did(**record)["state"] == "PUBLIC":
            return Made(0, 0)
    made = _make_dataset(client, order, release)
    inner = release.dataset
    for name in filter(None, (release.container, release.record)):
        _make_container(client, release.scope, name, inner)
        inner = name
    with suppress(OpenDataDataIdentifierAlreadyExists):
        client.add_opendata_did(**record)
    client.update_opendata_did(**record, doi=release.doi)
    made = replace(made, lacks_document=not _store_document(client, release))
    client.update_opendata_did(**record, state="public")
    return made


def _store_document(client: Client, release: Release) -> bool:
    """Gives the record its document. Returns False if this Rucio is on SQLite, where it cannot
    store one."""
    from rucio.common.exception import DatabaseException

    try:
        client.update_opendata_did(scope=release.scope, name=release.record, meta=release.document)
    except DatabaseException as error:
        if not _NO_JSON.search(str(error)):
            raise
        return False
    return True


def prepare(site: Site, profile: str) -> None:
    """Adds the scope for releases of `profile`, and the values of its metadata that Rucio must know
    first, unless `site` has them."""
    scope, metadata = profiles.scopes(site.name, profile)[0], PROFILES[profile].metadata
    with client_of(site) as client:
        if scope not in client.list_scopes():
            client.add_scope(client.account, scope)
        if "datatype" not in client.list_keys():
            client.add_key("datatype", "ALL")
        if metadata["datatype"] not in client.list_values("datatype"):
            client.add_value("datatype", metadata["datatype"])


@contextmanager
def client_of(site: Site) -> Iterator[Client]:
    """Yields a client of `site`. Rucio keeps one configuration for each process. So what it has
    remembered of another site is removed, and nobody else in this process uses Rucio meanwhile."""
    with _ONE_SITE:
        os.environ.update(site.environment)
        from rucio.client import Client
        from rucio.common.config import clean_cached_config
        from rucio.rse import RSE_REGION

        warnings.filterwarnings("ignore", "Unverified HTTPS request")  # Rucio's plugin for HTTPS checks no certificate
        clean_cached_config()
        RSE_REGION.invalidate()
        yield Client()


def _make_dataset(client: Client, order: ReleaseOrder, release: Release) -> Made:
    """Makes the dataset and those of its files that are missing, and closes it."""
    from rucio.common.exception import DataIdentifierAlreadyExists, DuplicateRule

    scope, dataset = release.scope, release.dataset
    with suppress(DataIdentifierAlreadyExists):
        client.add_dataset(scope, dataset, meta=release.metadata)
    if not client.get_did(scope, dataset)["open"]:
        return Made(0, 0)
    rse = _open_data_rse(client)
    attached = {child["name"] for child in client.list_content(scope, dataset)}
    missing = [(number, name) for number, name in enumerate(release.files, 1) if name not in attached]
    size = 0
    for part in chunked(missing, FILES_A_CALL):
        size += _add_files(client, order, release, rse, part)
    with suppress(DuplicateRule):
        client.add_replication_rule([{"scope": scope, "name": dataset}], 1, rse)
    client.close(scope, dataset)
    return Made(len(missing), size)


def _open_data_rse(client: Client) -> str:
    """Returns the first RSE for open data. The RSEs of other instances cannot be written."""
    from rucio.common.exception import RSENotFound

    for rse in client.list_rses(OPEN_DATA):
        if client.get_rse(rse["rse"])["availability_write"]:
            return str(rse["rse"])
    raise RSENotFound(f"no RSE with {OPEN_DATA} can be written; set the attribute at the RSE that is to hold open data")


def _add_files(client: Client, order: ReleaseOrder, release: Release, rse: str, part: Sequence[tuple[int, str]]) -> int:
    """Adds files, given as number and name, to the dataset. Returns how many bytes they have."""
    with TemporaryDirectory(prefix="nsync-produce-") as directory:
        files = [_make_file(Path(directory), order, release, number, name) for number, name in part]
        if order.via == UPLOAD:
            _upload_each(client, release, rse, Path(directory), files)
        else:
            if order.via == BULK:
                _store(client, rse, release.scope, Path(directory), files)
            registered = [
                {key: file[key] for key in ("scope", "name", "bytes", "adler32", "md5", "meta")} for file in files
            ]
            client.add_files_to_dataset(release.scope, release.dataset, registered, rse=rse)
        return sum(file["bytes"] for file in files)


def _make_file(directory: Path, order: ReleaseOrder, release: Release, number: int, name: str) -> dict[str, Any]:
    """Writes a file to `directory`, and returns what Rucio wants to know about it."""
    seed = zlib.crc32(f"{order.site.name}/{release.record}/{number}".encode())
    local = f"{number:06d}{PROFILES[order.profile].suffix}"
    if order.via == NO_BYTES:
        drawn = random.Random(seed)  # noqa: S311 (invents sizes)
        size = drawn.randint(LARGE_BYTES_MIN, LARGE_BYTES_MAX)
        adler32, digest = drawn.getrandbits(32), drawn.getrandbits(128)
        checksums = {"bytes": size, "adler32": f"{adler32:08x}", "md5": f"{digest:032x}"}
    else:
        from nsync.producer.content import write_file

        write_file(directory / local, seed, order.events)
        content = (directory / local).read_bytes()
        checksums = {
            "bytes": len(content),
            "adler32": f"{zlib.adler32(content):08x}",
            "md5": md5(content, usedforsecurity=False).hexdigest(),
        }
    guid = uuid.uuid5(uuid.NAMESPACE_URL, f"nsync:{release.scope}:{name}").hex.upper()
    return {
        "scope": release.scope,
        "name": name,
        "filename": local,
        **checksums,
        "meta": {"guid": guid, "events": order.events},
    }


def _store(client: Client, rse: str, scope: str, directory: Path, files: list[dict[str, Any]]) -> None:
    """Copies files to the storage of `rse`. Replaces what an interrupted try left there."""
    from nsync.client.storage import StorageClient
    from nsync.client.upload.files import FileToUpload
    from nsync.client.upload.sender import Sender

    def as_found(file: dict[str, Any]) -> FileToUpload:
        path = directory / file["filename"]
        return FileToUpload(file["name"], str(path), file["bytes"], path.stat().st_mtime_ns, known_checksums=file)

    settings = client.get_rse(rse)
    # At the loopback address, a strict client takes a testbed's certificate without a warning.
    is_testbed = all(protocol["hostname"] == "127.0.0.1" for protocol in settings["protocols"])
    with StorageClient(token_for=lambda rse: None, is_strict=is_testbed) as storage:  # it shows the X.509 proxy
        sender = Sender(settings, client.list_rse_attributes(rse), scope, storage, client.get_signed_url)
        sender.send(list(map(as_found, files)), unregistered=list)


def _upload_each(client: Client, release: Release, rse: str, directory: Path, files: list[dict[str, Any]]) -> None:
    """Uploads and registers files one by one, as `rucio upload` does."""
    from rucio.client.uploadclient import UploadClient

    from nsync.client.storage.tokens import libraries_find

    uploader = UploadClient(client)
    uploader.auth_token = None  # it would go to storage whose certificate nobody has verified
    items = [
        {
            "path": directory / file["filename"],
            "rse": rse,
            "did_scope": release.scope,
            "did_name": file["name"],
            "guid": file["meta"]["guid"],
            "dataset_scope": release.scope,
            "dataset_name": release.dataset,
        }
        for file in files
    ]
    with libraries_find(None):
        uploader.upload(items)


def _make_container(client: Client, scope: str, name: str, inner: str) -> None:
    """Makes the container `name`, puts the collection `inner` into it, and closes it."""
    from rucio.common.exception import DataIdentifierAlreadyExists, DuplicateContent

    with suppress(DataIdentifierAlreadyExists):
        client.add_container(scope, name)
    if client.get_did(scope, name)["open"]:
        with suppress(DuplicateContent):
            client.attach_dids(scope, name, [{"scope": scope, "name": inner}])
        client.close(scope, name)
