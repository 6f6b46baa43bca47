"""Writes, examines, renames and deletes files by one protocol of an RSE.

nsync speaks HTTP and WebDAV itself, through `client.storage`, which chooses the credential for each
request. Rucio's protocol for them verifies no certificate, asks for no checksum, and stalls when a
PUT is redirected. Each other scheme is left to Rucio's protocol.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Callable, Optional, Union

from rucio.common.exception import RSEChecksumUnavailable

from nsync.client.storage import StorageClient
from nsync.client.storage.facts import DIGITS, FileFacts, as_hex, checksum_wait_s, checksums_in, digests_in
from nsync.client.storage.failures import AccessRefused, ReplicaFailed
from nsync.client.storage.https import Answer
from nsync.client.upload.files import SMALL_BYTES, FileToUpload
from nsync.records.pfn import address

WAIT_S = 300
"""Limits the wait for an answer, as Rucio's WebDAV protocol does."""
NOTHING = FileFacts(None, {})
"""Stands for an answer that says nothing about a file."""

_WANT_DIGEST = {"Want-Digest": "adler32,md5;q=0.5", "Want-Repr-Digest": "adler=3, md5=2, sha-256=1"}
_BUSY = (429, 502, 503, 504)
_WRITTEN, _DELETED = (200, 201, 204), (200, 204, 404)
_NO_PROPERTIES = (200, 400, 404, 405, 501)
"""The answers to PROPFIND of a storage that does not know it, or not for folders."""
_NO_PARENT = (404, 409)
_FOLDER, _LENGTH = re.compile(rb"<(\w+:)?collection\b"), re.compile(rb"getcontentlength[^<>]*>\s*(\d+)")
_KEY_HEADERS = ("x-amz-server-side-encryption-aws-kms-key-id", "x-goog-encryption-kms-key-name")
"""The headers of an object whose ETag looks like its MD5, and is not."""

Sign = Callable[[str, str], str]
"""A function that gets an operation of Rucio and a PFN, and returns the signed URL."""


class UnexpectedStatus(ReplicaFailed):
    """Reports an answer whose status is none of those that the request may have."""

    def __init__(self, text: str = "", status: int = 0) -> None:
        super().__init__(text)
        self.status = status


class ByRucio:
    """Calls the public methods of one of Rucio's protocols, which is connected."""

    def __init__(self, protocol: Any, storage: StorageClient) -> None:
        self._protocol, self._storage = protocol, storage

    def can_rename_to(self, pfn: str) -> bool:
        """Tells whether a file can be written under another name, and then get this one."""
        return bool(self._protocol.renaming)

    def exists(self, pfn: str) -> bool:
        """Tells whether the storage has something under this name."""
        return bool(self._renewed(pfn).exists(pfn))

    def put(self, file: FileToUpload, pfn: str) -> FileFacts:
        """Sends a file. XRootD's protocol finds it only if the directory is named apart."""
        directory, name = os.path.split(os.path.realpath(file.path))
        self._renewed(pfn).put(name, pfn, directory, transfer_timeout=None)
        return NOTHING

    def stat(self, pfn: str, size: int) -> FileFacts:
        """Returns the size and the checksums. Some protocols give the size as text."""
        said = self._renewed(pfn).stat(pfn)
        texts = {kind: str(said[kind]) for kind in DIGITS if kind in said}
        return FileFacts(int(said["filesize"]), {kind: as_hex(kind, text) or text for kind, text in texts.items()})

    def rename(self, pfn: str, new_pfn: str) -> None:
        """Gives a file another name in its folder."""
        self._renewed(pfn).rename(pfn, new_pfn)

    def delete(self, pfn: str) -> None:
        """Deletes a file."""
        self._renewed(pfn).delete(pfn)

    def _renewed(self, pfn: str) -> Any:
        """Returns the protocol. If it has a token, it gets the present one: a large file outlives
        the token with which it was sent."""
        if self._protocol.auth_token:
            self._protocol.auth_token = self._storage.tokens.chosen(self._protocol.rse["rse"], pfn)
        return self._protocol


class ByWebDav:
    """Stands in for Rucio's protocols `webdav` and `gfal`, with the methods of `ByRucio`."""

    def __init__(self, rse: str, storage: StorageClient, renames: bool, needs_checksum: bool) -> None:
        self._rse, self._storage = rse, storage
        self._renames, self._needs_checksum = renames, needs_checksum

    def can_rename_to(self, pfn: str) -> bool:
        """Tells whether MOVE is sure to give a file this name. XRootD does not decode the header
        Destination, so it would store `a+b` as `a%2Bb`. Other storage needs that encoding."""
        return self._renames and "%" not in address(pfn)

    def exists(self, pfn: str) -> bool:
        """Tells whether the storage has a file of this name. Raises ReplicaFailed for anything that
        may be a folder: DELETE would take all files in it, and XRootD would never answer a request
        for its checksum."""
        answer = self._ask("HEAD", pfn, (200, 404))
        if "?" in pfn and answer.headers.get("Server", "").lower().startswith("xrootd"):
            raise ReplicaFailed("XRootD cuts a name at '?', and would mistake it for another file; rename the file")
        if answer.status == 404:
            return False
        if not self._is_file(pfn):
            raise ReplicaFailed("the storage has a folder of this name, or does not show that it is a file")
        return True

    def put(self, file: FileToUpload, pfn: str) -> FileFacts:
        """Sends a file. Most storage makes its folders, and the rest refuses it in various ways. So
        a small file is simply tried, and a large one is not sent before they are there."""
        if file.bytes <= SMALL_BYTES:
            with suppress(ReplicaFailed):
                return self._put(file, pfn)
        # A user may have the right to write only files. If a folder is missing, the PUT fails.
        with suppress(AccessRefused, UnexpectedStatus):
            self._make_folder(pfn.rpartition("/")[0])
        return self._put(file, pfn)

    def stat(self, pfn: str, size: int) -> FileFacts:
        """Returns the size, and the checksums that the storage offers."""
        try:
            headers = self._ask("HEAD", pfn, (200,), _WANT_DIGEST, wait_s=WAIT_S + checksum_wait_s(size)).headers
        except (AccessRefused, UnexpectedStatus) as error:
            if isinstance(error, UnexpectedStatus) and error.status in (404, *_BUSY):
                raise
            headers = self._ask("HEAD", pfn, (200,)).headers  # XRootD without checksums answers with an error
        checksums = checksums_in(headers, is_whole_file=True)
        if self._needs_checksum and not checksums:
            raise RSEChecksumUnavailable
        if "Content-Length" in headers:
            return FileFacts(int(headers["Content-Length"]), checksums)
        if (length := _LENGTH.search(self._properties(pfn))) is None:
            raise ReplicaFailed("the storage does not tell the size of the file")
        return FileFacts(int(length[1]), checksums)

    def rename(self, pfn: str, new_pfn: str) -> None:
        """Gives a file another name in its folder. That never replaces a folder of this name."""
        self._ask("MOVE", pfn, _WRITTEN, {"Destination": address(new_pfn), "Overwrite": "F"})

    def delete(self, pfn: str) -> None:
        """Deletes a file, and nothing that may be a folder."""
        if self.exists(pfn):
            self._ask("DELETE", pfn, _DELETED)

    def _is_file(self, pfn: str) -> bool:
        """Tells whether something that exists is proven to be a file. Its properties show that by a
        size and no type of a folder. Without them, as at nginx, only a folder is also found with a
        slash after its name."""
        properties = self._properties(pfn)
        if _FOLDER.search(properties):
            return False
        return bool(_LENGTH.search(properties)) or self._ask("HEAD", f"{pfn}/", (200, 404)).status == 404

    def _put(self, file: FileToUpload, pfn: str) -> FileFacts:
        answer = self._ask("PUT", pfn, _WRITTEN, body=Path(file.path), wait_s=WAIT_S + checksum_wait_s(file.bytes))
        if answer.body:  # Repr-Digest would describe that text
            return FileFacts(None, digests_in(answer.headers.get("Digest", "")))
        return FileFacts(None, checksums_in(answer.headers, is_whole_file=False))

    def _make_folder(self, folder: str) -> None:
        """Makes a folder and those above it. The status 405 says that it is there."""
        parent, made = folder.rpartition("/")[0], (*_WRITTEN, 405)
        if self._ask("MKCOL", f"{folder}/", (*made, *_NO_PARENT)).status in _NO_PARENT and parent.count("/") > 2:
            # The storage may refuse it because another thread has just made it.
            with suppress(UnexpectedStatus):
                self._make_folder(parent)
            self._ask("MKCOL", f"{folder}/", made)

    def _properties(self, pfn: str) -> bytes:
        """Returns the XML of PROPFIND, or nothing if the storage offers none."""
        answer = self._ask("PROPFIND", pfn, (207, *_NO_PROPERTIES), {"Depth": "0"})
        return answer.body if answer.status == 207 else b""

    def _ask(
        self,
        method: str,
        pfn: str,
        statuses: Collection[int],
        headers: Optional[Mapping[str, str]] = None,
        body: Optional[Path] = None,
        wait_s: float = WAIT_S,
    ) -> Answer:
        return _checked_request(self._storage, self._rse, method, pfn, statuses, headers, body, wait_s)


class BySignedUrls:
    """Writes to an object store, with the methods of `ByRucio` but `rename`: Rucio's server signs
    a URL only for GET, PUT or DELETE."""

    def __init__(self, rse: str, storage: StorageClient, sign: Sign) -> None:
        self._rse, self._storage, self._sign = rse, storage, sign

    def exists(self, pfn: str) -> bool:
        """Tells whether the storage has something under this name."""
        return self._first_byte(pfn, (200, 206, 404, 416)).status != 404

    def put(self, file: FileToUpload, pfn: str) -> FileFacts:
        """Sends a file. S3 compares it with its MD5, and keeps nothing if they differ."""
        md5 = base64.b64encode(bytes.fromhex(file.checksums()["md5"])).decode()

        def send(url: str) -> Answer:
            headers = {"Content-MD5": md5} if "X-Amz-Signature=" in url else {}  # it would break an older signature
            wait_s = WAIT_S + checksum_wait_s(file.bytes)
            return _checked_request(self._storage, self._rse, "PUT", url, _WRITTEN, headers, Path(file.path), wait_s)

        return FileFacts(None, _checksums_of_object(self._signed("write", pfn, send)))

    def stat(self, pfn: str, size: int) -> FileFacts:
        """Returns the size, and the checksums that the storage offers."""
        answer = self._first_byte(pfn, (200, 206, 416))
        if answer.status == 416:  # it has no first byte
            return FileFacts(0, {})
        length = answer.headers["Content-Range" if answer.status == 206 else "Content-Length"].rpartition("/")[2]
        return FileFacts(int(length), _checksums_of_object(answer))

    def delete(self, pfn: str) -> None:
        """Deletes a file."""
        self._ask("delete", "DELETE", pfn, _DELETED, {})

    def _first_byte(self, pfn: str, statuses: Collection[int]) -> Answer:
        return self._ask("read", "GET", pfn, statuses, {"Range": "bytes=0-0"})

    def _ask(
        self, operation: str, method: str, pfn: str, statuses: Collection[int], headers: Mapping[str, str]
    ) -> Answer:
        def send(url: str) -> Answer:
            return _checked_request(self._storage, self._rse, method, url, statuses, headers, None, WAIT_S)

        return self._signed(operation, pfn, send)

    def _signed(self, operation: str, pfn: str, send: Callable[[str], Answer]) -> Answer:
        """Sends a request to a URL that was just signed, and after a refusal to one more."""
        with suppress(AccessRefused):
            return send(self._sign(operation, pfn))
        return send(self._sign(operation, pfn))


Writer = Union[ByRucio, ByWebDav, BySignedUrls]


def _checksums_of_object(answer: Answer) -> dict[str, str]:
    checksums = checksums_in(answer.headers, is_whole_file=False)
    etag = re.fullmatch(r'"?([0-9a-fA-F]{32})"?', answer.headers.get("ETag", ""))
    if etag and not any(name in answer.headers for name in _KEY_HEADERS):
        checksums["md5"] = etag[1].lower()
    return checksums


def _checked_request(
    storage: StorageClient,
    rse: str,
    method: str,
    pfn: str,
    statuses: Collection[int],
    headers: Optional[Mapping[str, str]],
    body: Optional[Path],
    wait_s: float,
) -> Answer:
    """Sends a request, and returns its answer if that has one of `statuses`. Raises ReplicaFailed.
    All requests of an upload go through here, so that no error is read as an answer."""
    answer = storage.request({"rse": rse, "pfn": pfn}, method, headers, body, wait_s)
    if answer.status not in statuses:
        code = re.search(rb"<Code>(\w+)</Code>", answer.body)  # the rest of S3's error may repeat the signature
        cause = f" ({code[1].decode()})" if code else ""
        raise UnexpectedStatus(f"the storage answers {method} with HTTP {answer.status}{cause}", answer.status)
    return answer
