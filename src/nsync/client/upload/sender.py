"""Stores files at an RSE, by the settings that Rucio's `UploadClient` honours (R9.3).

docs/reference/client.md lists them. A file is written under a temporary name, compared with all
that the storage says of it, renamed, and compared again. What fails a comparison is deleted.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Callable, Optional

from rucio.common.config import config_get_int
from rucio.common.exception import (
    DataIdentifierAlreadyExists,
    InputValidationError,
    RSEChecksumUnavailable,
    RSEProtocolNotSupported,
    RucioException,
    ServiceUnavailable,
)
from rucio.rse import rsemanager

from nsync.client.credentials import with_protocol
from nsync.client.site import NO_SITE, user_site
from nsync.client.storage import StorageClient
from nsync.client.storage.facts import FileFacts
from nsync.client.storage.failures import AccessRefused, ReplicaFailed, StorageDown
from nsync.client.upload.files import READ_BYTES, FileToUpload, UploadRefused
from nsync.client.upload.protocols import ByRucio, BySignedUrls, ByWebDav, Writer
from nsync.common.wording import one_line
from nsync.errors import NsyncError
from nsync.records.pfn import WEB_SCHEMES

LOG = logging.getLogger(__name__)

TEMPORARY = ".rucio.upload"
"""The ending of a file that is not checked yet. Each client removes what the other has left."""
TEMPORARY_BESIDE_NAMES = "~rucio.upload"
"""That ending where paths are names, so that the usual one may be another file. No name has a ~."""
_WEBDAV, _GFAL = "rucio.rse.protocols.webdav", "rucio.rse.protocols.gfal"
_LASTING = (AccessRefused, StorageDown, ServiceUnavailable, RSEChecksumUnavailable, NotImplementedError)
"""The errors of `stat` after which it is not repeated."""

ProtocolSettings = Mapping[str, Any]
SignAt = Callable[[str, str, str, str], str]
"""Rucio's `get_signed_url`, which gets the RSE, the service, the operation and a PFN."""
Unregistered = Callable[[Sequence[FileToUpload]], Collection[FileToUpload]]
"""A function that returns those files of which Rucio knows no replica at the RSE."""
PfnOf = Callable[[FileToUpload], str]


class NotStored(NsyncError, RucioException):  # type: ignore[misc]  # Rucio has no types
    """Reports a file that the RSE does not take. The same upload continues when that is fixed."""

    def __str__(self) -> str:
        return str(self.args[0])


class Sender:
    """Stores the files of one scope at one RSE. Threads can share it.

    Making it raises an error if the settings of the RSE forbid an upload from this site.
    """

    def __init__(
        self,
        settings: Mapping[str, Any],
        attributes: Mapping[str, Any],
        scope: str,
        storage: StorageClient,
        sign: SignAt,
    ) -> None:
        self._settings, self._rse, self._scope = settings, settings["rse"], scope
        self._storage, self._sign = storage, sign
        self._asks_afterwards = not attributes.get("skip_upload_stat")
        self._once_damaged: set[str] = set()
        site = user_site() or NO_SITE
        self._domain = "lan" if "lan" in settings["domain"] and attributes.get("site") == site else "wan"
        if not settings["deterministic"]:
            raise InputValidationError(f"{self._rse} is not a deterministic RSE; use 'rucio upload --pfn'")
        for operation in ("write", "read"):
            if not self.protocols(operation):
                advice = "unset SITE_NAME to use the WAN" if self._domain == "lan" else "choose another RSE"
                raise NotStored(
                    f"{self._rse} has no protocol to {operation} through the {self._domain.upper()}; {advice},"
                    " or ask its operator"
                )

    def protocols(self, operation: str) -> list[ProtocolSettings]:
        """Returns the protocols for an operation from this site, the best one first."""
        try:
            return list(rsemanager.get_protocols_ordered(self._settings, operation, domain=self._domain))
        except RSEProtocolNotSupported:
            return []

    def send(self, files: Sequence[FileToUpload], unregistered: Unregistered, log_level: int = logging.WARNING) -> None:
        """Tries each protocol for writing, until all files are stored. Raises NotStored, or
        UploadRefused for a file that has changed."""
        unsent, causes = list(files), list[str]()
        for protocol in self.protocols("write"):
            if causes:
                LOG.log(log_level, "%s; trying the next protocol", causes[-1])
            try:
                return self._using(protocol, "write", partial(self._store_all, unsent, unregistered, protocol))
            except (UploadRefused, DataIdentifierAlreadyExists):  # the file has changed, or its name is taken
                raise
            except Exception as error:  # Rucio's protocols raise errors of any class
                unsent[0].check_unchanged()  # then the storage is not the cause
                failed = f"{unsent[0].did_in(self._scope)} was not stored at {self._rse}"
                causes.append(f"{failed} by {protocol['scheme']}://{protocol['hostname']}: {_cause(error)}")
        raise NotStored(f"{causes[-1]}. Nothing was registered; run the upload again to continue it")

    def _using(self, protocol: ProtocolSettings, operation: str, work: Callable[[Writer, PfnOf], None]) -> None:
        """Calls `work` with a writer for exactly this protocol, and with its way to name files."""
        scheme = protocol["scheme"]
        replaces_gfal = scheme in WEB_SCHEMES and protocol["impl"].startswith(f"{_GFAL}.")
        settings = deepcopy({**self._settings, "protocols": [_as_webdav(protocol) if replaces_gfal else protocol]})
        of_rucio = rsemanager.create_protocol(settings, operation, scheme, self._domain, logger=LOG.log)

        def pfn_of(file: FileToUpload) -> str:
            scope, _, name = file.did_in(self._scope).partition(":")
            (pfn,) = of_rucio.lfns2pfns({"scope": scope, "name": name}).values()
            return str(pfn)

        def by_rucio(connected: Any) -> None:
            work(ByRucio(connected, self._storage), pfn_of)

        if scheme == "https" and settings["sign_url"]:
            work(BySignedUrls(self._rse, self._storage, partial(self._sign, self._rse, settings["sign_url"])), pfn_of)
        elif scheme in WEB_SCHEMES and of_rucio.put.__module__ in (_WEBDAV, _GFAL):
            # gfal refuses a file for which the storage has no checksum. webdav asks for none.
            is_gfal = replaces_gfal or of_rucio.put.__module__ == _GFAL  # a site may derive its own class
            needs_checksum = is_gfal and settings["verify_checksum"]
            work(ByWebDav(self._rse, self._storage, of_rucio.renaming, needs_checksum), pfn_of)
        else:
            with_protocol(self._storage.tokens, settings, operation, scheme, by_rucio, self._domain)

    def _store_all(
        self,
        unsent: list[FileToUpload],
        unregistered: Unregistered,
        protocol: ProtocolSettings,
        writer: Writer,
        pfn_of: PfnOf,
    ) -> None:
        """Takes each file out of `unsent` when it is stored, so a second call continues."""
        pfns = {file.name: pfn_of(file) for file in unsent}
        existing = [file for file in unsent if writer.exists(pfns[file.name])]
        unproven = [file for file in existing if not _is_proven(writer, file, pfns[file.name])]
        # An upload that never ended has left them, unless somebody has registered them meanwhile.
        left_over = unregistered(unproven) if unproven else ()
        for file in list(unsent):
            delete = partial(self._delete, protocol["scheme"], file)
            is_damaged = file.shared is not None and file in unproven and self._differs(writer, file, pfns[file.name])
            if file in left_over or is_damaged:
                delete("")
            if file in left_over or is_damaged or file not in existing:
                self._store(writer, file, pfns[file.name], _temporary_ending(file, pfn_of), delete)
            unsent.remove(file)

    def _differs(self, writer: Writer, file: FileToUpload, pfn: str) -> bool:
        """Tells whether the storage describes other bytes. Raises an error without an answer."""
        if not self._asks_afterwards:
            return False
        facts = writer.stat(pfn, file.bytes)
        if self._settings["verify_checksum"] is False:
            facts = facts._replace(checksums={})
        return _difference(file, facts) is not None

    def _store(
        self, writer: Writer, file: FileToUpload, pfn: str, temporary: str, delete: Callable[[str], None]
    ) -> None:
        """Sends a file whose name is free. `delete` gets the ending of the name to delete."""
        renamer = writer if not isinstance(writer, BySignedUrls) and writer.can_rename_to(pfn) else None
        ending = temporary if renamer else ""
        try:
            answers = [_put(writer, file, pfn + ending, partial(delete, ending) if renamer else None)]
            if self._asks_afterwards:
                answers.append(_stat(writer, file, pfn + ending))
            file.check_unchanged()
            self._compare(file, answers)
            if renamer:
                renamer.rename(pfn + ending, pfn)
                ending = ""  # only now is the file under the final name ours to delete
                if self._asks_afterwards:  # some storage renames by copying
                    self._compare(file, [*answers, _stat(writer, file, pfn)])
        except Exception:
            _clean_up(writer, pfn + ending, partial(delete, ending))
            raise

    def _compare(self, file: FileToUpload, answers: Sequence[FileFacts]) -> None:
        """Raises ReplicaFailed if the storage describes other bytes. Once a checksum of a file was
        wrong, a protocol that tells none would only hide the damage."""
        if self._settings["verify_checksum"] is False:
            answers = [facts._replace(checksums={}) for facts in answers]
        for facts in answers:
            if difference := _difference(file, facts):
                if facts.checksums:
                    self._once_damaged.add(file.name)
                raise ReplicaFailed(f"the stored copy is damaged: {difference}")
        if file.name in self._once_damaged and not any(facts.checksums for facts in answers):
            raise ReplicaFailed("an earlier copy was damaged, and this protocol cannot verify the new one")

    def _delete(self, scheme: str, file: FileToUpload, ending: str) -> None:
        """Deletes by the best protocol for deleting, and prefers the scheme of the upload."""
        protocols = self.protocols("delete")
        if not protocols:
            raise ReplicaFailed(f"{file.name}{ending} must be deleted there, and the RSE has no protocol for that")
        protocol = next((protocol for protocol in protocols if protocol["scheme"] == scheme), protocols[0])
        self._using(protocol, "delete", lambda writer, pfn_of: writer.delete(pfn_of(file) + ending))


def _as_webdav(protocol: ProtocolSettings) -> ProtocolSettings:
    """Returns a protocol of WebDAV with the addresses of one of gfal, whose class needs gfal2."""
    service = (protocol["extended_attributes"] or {}).get("web_service_path", "")
    return {
        **protocol,
        "impl": f"{_WEBDAV}.NoRename" if protocol["impl"].endswith(".NoRename") else f"{_WEBDAV}.Default",
        "hostname": protocol["hostname"].rpartition("://")[2],
        "port": protocol["port"] or (443 if protocol["scheme"].endswith("s") else 80),
        "prefix": f"{service}/{protocol['prefix'].removeprefix('/')}",
    }


def _temporary_ending(file: FileToUpload, pfn_of: PfnOf) -> str:
    namesake = file._replace(name=file.name + TEMPORARY)
    return TEMPORARY_BESIDE_NAMES if pfn_of(namesake) == pfn_of(file) + TEMPORARY else TEMPORARY


def _put(writer: Writer, file: FileToUpload, pfn: str, delete: Optional[Callable[[], None]]) -> FileFacts:
    """Sends a file, and after a failure once more. Some storage overwrites nothing, so `delete`
    removes in between what an earlier attempt has left under a temporary name."""
    try:
        return writer.put(file, pfn)
    except Exception as error:
        if delete and _is_there(writer, pfn):
            delete()
        elif isinstance(error, AccessRefused):  # it has had its second try
            raise
        LOG.debug("sending %s again, after: %s", file.name, error)
        return writer.put(file, pfn)


def _stat(writer: Writer, file: FileToUpload, pfn: str) -> FileFacts:
    """Asks about a file that was just sent. For a while, storage may miss it or call it empty."""
    for attempt in range(config_get_int("client", "protocol_stat_retries", raise_exception=False, default=6)):
        try:
            facts = writer.stat(pfn, file.bytes)
            if facts.size or not file.bytes:
                return facts
        except _LASTING:
            raise
        except Exception as error:
            LOG.debug("asking for %s again, after: %s", file.name, error)
        time.sleep(2**attempt)
    return writer.stat(pfn, file.bytes)


def _is_proven(writer: Writer, file: FileToUpload, pfn: str) -> bool:
    """Tells whether a checksum shows that the storage has this file. Its size alone does not."""
    try:
        facts = writer.stat(pfn, file.bytes)
    except Exception as error:
        LOG.debug("%s cannot be compared: %s", file.name, error)
        return False
    return bool(facts.checksums) and _difference(file, facts) is None


def _difference(file: FileToUpload, facts: FileFacts) -> Optional[str]:
    """Says in what the storage's facts differ from a file; None if in nothing."""
    if facts.size not in (None, file.bytes):
        return f"it has {facts.size} bytes, not {file.bytes}"
    known = file.checksums()
    for kind, checksum in facts.checksums.items():
        expected = known.get(kind) or _hash_of(file.path, file.changed_ns, kind)
        if checksum != expected:
            return f"its {kind} is {checksum}, not {expected}"
    return None


@lru_cache
def _hash_of(path: str, changed_ns: int, kind: str) -> str:
    """Computes a checksum that Rucio does not know, once for each version of a file."""
    digest = hashlib.new(kind)
    with Path(path).open("rb") as file:
        while chunk := file.read(READ_BYTES):
            digest.update(chunk)
    return digest.hexdigest()


def _is_there(writer: Writer, pfn: str) -> bool:
    """Tells whether the storage is known to have a file, which may then be deleted. After an error
    nothing is: a file that stays is not registered, and the next upload replaces it."""
    with suppress(Exception):
        return writer.exists(pfn)
    return False


def _clean_up(writer: Writer, pfn: str, delete: Callable[[], None]) -> None:
    """Deletes what a failed attempt has written. Raises nothing that would hide that failure."""
    try:
        if _is_there(writer, pfn):
            delete()
    except Exception as error:
        LOG.warning("%s may be damaged; ask the RSE's operator to delete it, since this failed: %s", pfn, _cause(error))


def _cause(error: Exception) -> str:
    if isinstance(error, RSEChecksumUnavailable):
        return (
            "the storage gives no checksum; its operator can set the RSE attribute verify_checksum=False or"
            " skip_upload_stat=True"
        )
    if isinstance(error, ReplicaFailed):
        return error.reason
    return one_line(" ".join(str(error).split())).rstrip(".") or type(error).__name__
