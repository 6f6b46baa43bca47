"""Writes, examines, renames and deletes files by one protocol of an RSE.

nsync speaks HTTP and WebDAV itself, through `client.storage`, which chooses the credential for each
request. Rucio's protocol for them verifies no certificate, asks for no checksum, and stalls when a
PUT is redirected. Each other scheme is left to Rucio's protocol.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Callable, Literal, Optional, Union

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
_KEY_HEADERS = ("x-amz-server-side-encryption-aws-kms-key-id", "x-goog-encryption-kms-key-name")
"""The headers of an object whose ETag looks like its MD5, and is not."""

Sign = Callable[[str, str], str]
"""A function that gets an operation of Rucio and a PFN, and returns the signed URL."""


class ByRucio:
    """Calls the public methods of one of Rucio's protocols, which is connected."""

    def __init__(self, protocol: Any, storage: StorageClient) -> None:
        self._protocol, self._storage = protocol, storage
        self.renames = bool(protocol.renaming)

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
        self.renames, self._needs_checksum = renames, needs_checksum

    def exists(self, pfn: str) -> bool:
        """Tells whether the storage has a file of this name. Raises ReplicaFailed for a folder,
        since XRootD would never answer a request for its checksum."""
        if _expect(self._ask("HEAD", pfn), "HEAD", 200, 404).status == 404:
            return False
        self._refuse_folder(pfn)
        return True

    def put(self, file: FileToUpload, pfn: str) -> FileFacts:
        """Sends a file. Most storage makes its folders, and the rest refuses it in various ways. So
        a small file is simply tried, and a large one is not sent before they are there."""
        if file.bytes <= SMALL_BYTES:
            with suppress(ReplicaFailed):
                return self._put(file, pfn)
        with suppress(AccessRefused):  # a user may have the right to write only files
            self._make_folder(pfn.rpartition("/")[0])
        return self._put(file, pfn)

    def stat(self, pfn: str, size: int) -> FileFacts:
        """Returns the size, and the checksums that the storage offers."""
        answer = None
        with suppress(AccessRefused):
            answer = self._ask("HEAD", pfn, _WANT_DIGEST, wait_s=WAIT_S + checksum_wait_s(size))
        if answer is None or answer.status not in (200, 404, *_BUSY):  # so XRootD answers without checksums
            answer = self._ask("HEAD", pfn)
        headers = _expect(answer, "HEAD", 200).headers
        checksums = checksums_in(headers, is_whole_file=True)
        if self._needs_checksum and not checksums:
            raise RSEChecksumUnavailable
        if "Content-Length" in headers:
            return FileFacts(int(headers["Content-Length"]), checksums)
        length = re.search(rb"getcontentlength[^<>]*>\s*(\d+)", self._properties(pfn))
        if length is None:
            raise ReplicaFailed("the storage does not tell the size of the file")
        return FileFacts(int(length[1]), checksums)

    def rename(self, pfn: str, new_pfn: str) -> None:
        """Gives a file another name in its folder. That never replaces a folder of this name."""
        _expect(self._ask("MOVE", pfn, {"Destination": address(new_pfn), "Overwrite": "F"}), "MOVE", 200, 201, 204)

    def delete(self, pfn: str) -> None:
        """Deletes a file, and no folder: DELETE would take all files in it."""
        self._refuse_folder(pfn)
        _expect(self._ask("DELETE", pfn), "DELETE", 200, 204, 404)

    def _refuse_folder(self, pfn: str) -> None:
        if re.search(rb"<(\w+:)?collection\b", self._properties(pfn)):
            raise ReplicaFailed("the storage has a folder of this name")

    def _put(self, file: FileToUpload, pfn: str) -> FileFacts:
        answer = self._ask("PUT", pfn, body=Path(file.path), wait_s=WAIT_S + checksum_wait_s(file.bytes))
        if _expect(answer, "PUT", 200, 201, 204).body:  # Repr-Digest would describe that text
            return FileFacts(None, digests_in(answer.headers.get("Digest", "")))
        return FileFacts(None, checksums_in(answer.headers, is_whole_file=False))

    def _make_folder(self, folder: str) -> None:
        """Makes a folder and those above it. If that fails, the next PUT tells the cause."""
        parent = folder.rpartition("/")[0]
        if self._ask("MKCOL", f"{folder}/").status in (404, 409) and parent.count("/") > 2:
            self._make_folder(parent)
            self._ask("MKCOL", f"{folder}/")

    def _properties(self, pfn: str) -> bytes:
        return self._ask("PROPFIND", pfn, {"Depth": "0"}).body

    def _ask(
        self,
        method: str,
        pfn: str,
        headers: Optional[Mapping[str, str]] = None,
        body: Optional[Path] = None,
        wait_s: float = WAIT_S,
    ) -> Answer:
        return self._storage.request({"rse": self._rse, "pfn": pfn}, method, headers, body, wait_s)


class BySignedUrls:
    """Writes to an object store, with the methods of `ByRucio` but `rename`: Rucio's server signs
    a URL only for GET, PUT or DELETE."""

    renames: Literal[False] = False

    def __init__(self, rse: str, storage: StorageClient, sign: Sign) -> None:
        self._rse, self._storage, self._sign = rse, storage, sign

    def exists(self, pfn: str) -> bool:
        """Tells whether the storage has something under this name."""
        return _expect(self._first_byte(pfn), "GET", 200, 206, 404, 416).status != 404

    def put(self, file: FileToUpload, pfn: str) -> FileFacts:
        """Sends a file. S3 compares it with its MD5, and keeps nothing if they differ."""
        md5 = base64.b64encode(bytes.fromhex(file.checksums()["md5"])).decode()

        def send(url: str) -> Answer:
            headers = {"Content-MD5": md5} if "X-Amz-Signature=" in url else {}  # it would break an older signature
            wait_s = WAIT_S + checksum_wait_s(file.bytes)
            return self._storage.request({"rse": self._rse, "pfn": url}, "PUT", headers, Path(file.path), wait_s)

        return FileFacts(None, _checksums_of_object(_expect(self._signed("write", pfn, send), "PUT", 200, 201, 204)))

    def stat(self, pfn: str, size: int) -> FileFacts:
        """Returns the size, and the checksums that the storage offers."""
        answer = _expect(self._first_byte(pfn), "GET", 200, 206, 416)
        if answer.status == 416:  # it has no first byte
            return FileFacts(0, {})
        length = answer.headers["Content-Range" if answer.status == 206 else "Content-Length"].rpartition("/")[2]
        return FileFacts(int(length), _checksums_of_object(answer))

    def delete(self, pfn: str) -> None:
        """Deletes a file."""
        _expect(self._ask("delete", "DELETE", pfn, {}), "DELETE", 200, 204, 404)

    def _first_byte(self, pfn: str) -> Answer:
        return self._ask("read", "GET", pfn, {"Range": "bytes=0-0"})

    def _ask(self, operation: str, method: str, pfn: str, headers: Mapping[str, str]) -> Answer:
        def send(url: str) -> Answer:
            return self._storage.request({"rse": self._rse, "pfn": url}, method, headers, wait_s=WAIT_S)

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


def _expect(answer: Answer, method: str, *statuses: int) -> Answer:
    """Returns an answer that has one of these statuses. Raises ReplicaFailed."""
    if answer.status not in statuses:
        code = re.search(rb"<Code>(\w+)</Code>", answer.body)  # the rest of S3's error may repeat the signature
        cause = f" ({code[1].decode()})" if code else ""
        raise ReplicaFailed(f"the storage answers {method} with HTTP {answer.status}{cause}")
    return answer
