"""Tests what the real storages of tests/system/sites/test_uploads.py do not show."""

from __future__ import annotations

import hashlib
from base64 import b64encode
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Optional
from unittest.mock import Mock

import pytest
from rucio.rse.protocols import gfal
from rucio.rse.protocols.protocol import RSEProtocol

from nsync.client.storage.failures import AccessRefused, ReplicaFailed
from nsync.client.storage.https import Answer
from nsync.client.storage.tokens import TOKEN_S, Tokens
from nsync.client.upload import sender
from nsync.client.upload.files import SMALL_BYTES, FileToUpload
from nsync.client.upload.protocols import ByRucio, BySignedUrls, ByWebDav
from nsync.client.upload.sender import NotStored, Sender, _as_webdav

PFN, MD5 = "https://storage.invalid:443/rse/f", "900150983cd24fb0d6963f7d28e17f72"
SIZED = Answer(200, {"Content-Length": "3"}, b"")


def answering(*answers: Answer) -> Any:
    return SimpleNamespace(request=Mock(side_effect=answers))


def webdav(*answers: Answer) -> ByWebDav:
    return ByWebDav("SE", answering(*answers), renames=True, needs_checksum=False)


def test_xrootd_is_asked_about_a_large_file_with_the_token_of_that_moment() -> None:
    now_s, pfn = Mock(return_value=0), "root://storage.invalid:1094//f"
    storage: Any = SimpleNamespace(tokens=Tokens(Mock(side_effect=["old", "new"]), now_s))
    protocol = Mock(auth_token="old", rse={"rse": "SE"}, **{"stat.return_value": {"filesize": "3"}})
    writer = ByRucio(protocol, storage)
    writer.put(FileToUpload("f", "f", 3, 0), pfn)
    assert protocol.auth_token == "old"
    now_s.return_value = TOKEN_S
    assert (writer.stat(pfn, 3).size, protocol.auth_token) == (3, "new")


def test_a_protocol_that_was_given_no_token_gets_none() -> None:
    storage: Any = SimpleNamespace(tokens=Tokens(lambda rse: "token"))
    protocol = Mock(auth_token=None, rse={"rse": "SE"})
    ByRucio(protocol, storage).exists("root://storage.invalid:1094//f")
    assert protocol.auth_token is None


@pytest.mark.parametrize(
    ("changed", "pfn"),
    [
        ({}, "davs://storage.invalid:8443/rse/f"),
        ({"port": 0, "prefix": "rse"}, "davs://storage.invalid:443/rse/f"),
        ({"hostname": "davs://storage.invalid"}, "davs://storage.invalid:8443/rse/f"),
        ({"extended_attributes": {"web_service_path": "/dav"}}, "davs://storage.invalid:8443/dav/rse/f"),
    ],
)
def test_webdav_in_place_of_gfal_writes_where_gfal_would(changed: dict[str, Any], pfn: str) -> None:
    usual = {"scheme": "davs", "hostname": "storage.invalid", "port": 8443, "prefix": "/rse/"}
    protocol = {**usual, "impl": "rucio.rse.protocols.gfal.Default", "extended_attributes": None, **changed}
    file = {"scope": "s", "name": "f", "path": "f"}
    assert RSEProtocol.lfns2pfns(SimpleNamespace(attributes=_as_webdav(protocol)), file) == {"s:f": pfn}
    assert gfal.Default.lfns2pfns(SimpleNamespace(attributes=protocol), file) == {"s:f": pfn.replace(":443", "")}


def test_a_size_that_head_does_not_tell_is_read_from_the_properties() -> None:
    without, properties = Answer(200, {}, b""), Answer(207, {}, b"<lp1:getcontentlength>2</lp1:getcontentlength>")
    assert webdav(without, properties).stat(PFN, 3).size == 2
    with pytest.raises(ReplicaFailed, match="size"):
        webdav(without, without).stat(PFN, 3)


FILE = Answer(207, {}, b"<D:getcontentlength>3</D:getcontentlength>")
FOLDER = Answer(207, {}, FILE.body + b"<D:resourcetype><D:collection/></D:resourcetype>")
NOT_TOLD = Answer(207, {}, b"<D:resourcetype/><D:status>HTTP/1.1 500 Internal Server Error</D:status>")


@pytest.mark.parametrize(
    ("properties", "with_slash", "is_deleted"),
    [
        (FILE, 200, True),
        (FOLDER, 404, False),
        (NOT_TOLD, 200, False),
        (Answer(200, {}, FILE.body), 200, False),  # a page, and no answer to PROPFIND
        *((Answer(error, {}, b""), 404, False) for error in (423, 429, 500, 503)),
        (Answer(404, {}, b""), 200, False),
        (Answer(405, {}, b""), 404, True),
        (Answer(501, {}, b""), 404, True),
        (Answer(405, {}, b""), 200, False),
        (Answer(405, {}, b""), 503, False),
    ],
)
def test_only_what_is_proven_to_be_a_file_is_deleted(properties: Answer, with_slash: int, is_deleted: bool) -> None:
    answers = {
        ("HEAD", PFN): SIZED,
        ("PROPFIND", PFN): properties,
        ("HEAD", f"{PFN}/"): Answer(with_slash, {}, b""),
        ("DELETE", PFN): Answer(204, {}, b""),
    }
    storage: Any = Mock(**{"request.side_effect": lambda replica, method, *more: answers[method, replica["pfn"]]})
    with nullcontext() if is_deleted else pytest.raises(ReplicaFailed):
        ByWebDav("SE", storage, renames=True, needs_checksum=False).delete(PFN)
    assert ("DELETE" in [call.args[1] for call in storage.request.call_args_list]) == is_deleted


def test_a_large_file_is_sent_although_its_folder_could_not_be_made() -> None:
    """Another thread may have made it."""
    file, stored = FileToUpload("f", "f", SMALL_BYTES + 1, 0), Answer(201, {"Digest": f"md5={MD5}"}, b"")
    assert webdav(Answer(500, {}, b""), stored).put(file, PFN).checksums == {"md5": MD5}


def test_a_busy_storage_is_not_taken_for_one_without_checksums() -> None:
    assert webdav(Answer(405, {}, b""), SIZED).stat(PFN, 3).size == 3
    with pytest.raises(ReplicaFailed, match="503"):
        webdav(Answer(503, {}, b""), SIZED).stat(PFN, 3)


@pytest.mark.parametrize(
    ("headers", "checksums"),
    [
        ({"ETag": f'"{MD5}"'}, {"md5": MD5}),
        ({"ETag": MD5}, {"md5": MD5}),
        ({"ETag": f'"{MD5}-2"'}, {}),
        ({"ETag": f'"{MD5}"', "x-amz-server-side-encryption-aws-kms-key-id": "key"}, {}),
    ],
    ids=["s3", "swift", "in parts", "encrypted"],
)
def test_an_etag_counts_only_where_it_is_an_md5(headers: dict[str, str], checksums: dict[str, str]) -> None:
    storage = answering(Answer(206, {"Content-Range": "bytes 0-0/3", **headers}, b"a"))
    facts = BySignedUrls("SE", storage, lambda operation, pfn: pfn).stat(PFN, 3)
    assert (facts.size, facts.checksums) == (3, checksums)


@pytest.mark.parametrize(
    ("signature", "headers"), [("X-Amz-Signature", {"Content-MD5": "kAFQmDzST7DWlj99KOF/cg=="}), ("Signature", {})]
)
def test_the_md5_is_sent_only_where_the_signature_allows_it(
    signature: str, headers: dict[str, str], tmp_path: Path
) -> None:
    (path := tmp_path / "f").write_bytes(b"abc")
    storage = answering(Answer(200, {}, b""))
    writer = BySignedUrls("SE", storage, lambda operation, pfn: f"{pfn}?{signature}=0")
    writer.put(FileToUpload("f", str(path), 3, path.stat().st_mtime_ns), PFN)
    assert storage.request.call_args.args[1:3] == ("PUT", headers)


class MemoryDav:
    """Stands in for WebDAV that overwrites nothing, and tells `headers` of each file."""

    def __init__(self, headers: dict[str, str], after_move: Optional[bytes] = b"abc") -> None:
        self.headers, self.after_move = headers, after_move
        self.files: dict[str, bytes] = {}
        self.methods: list[str] = []

    def request(self, replica: Any, method: str, headers: Any, body: Any, wait_s: float) -> Answer:
        self.methods.append(method)
        name = replica["pfn"].rpartition("/")[2]
        if method == "PUT":
            if name in self.files:
                raise AccessRefused("it exists")
            self.files[name] = body.read_bytes()
        if name not in self.files:
            return Answer(404, {}, b"")
        if method == "HEAD":
            return Answer(200, {"Content-Length": str(len(self.files[name])), **self.headers}, b"")
        if method in ("MOVE", "DELETE"):
            del self.files[name]
        if method == "MOVE" and self.after_move is not None:
            self.files["f"] = self.after_move
        return Answer(200, {}, b"")


@pytest.fixture
def send(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provides a function that uploads the bytes `abc` as the file `f`."""
    (path := tmp_path / "f").write_bytes(b"abc")
    protocol = {"scheme": "https", "hostname": "storage.invalid"}
    settings = {"rse": "SE", "domain": ["wan"], "deterministic": True, "verify_checksum": True}
    monkeypatch.setattr(sender, "config_get_int", lambda *option, **more: 0)
    monkeypatch.setattr(Sender, "protocols", lambda self, operation: [protocol])

    def run(storage: Any, **attributes: Any) -> None:
        writer = ByWebDav("SE", storage, renames=True, needs_checksum=False)
        monkeypatch.setattr(Sender, "_using", lambda *given: given[-1](writer, lambda file: PFN))
        Sender(settings, attributes, "s", storage, Mock()).send(
            [FileToUpload("f", str(path), 3, path.stat().st_mtime_ns)], list
        )

    return run


def in_base64(kind: str, data: bytes) -> str:
    return b64encode(hashlib.new(kind, data).digest()).decode()


@pytest.mark.parametrize(
    ("header", "right", "wrong"),
    [
        ("Content-MD5", in_base64("md5", b"abc"), in_base64("md5", b"abd")),
        ("Repr-Digest", f"md5=:{in_base64('md5', b'abc')}:", f"md5=:{in_base64('md5', b'abd')}:"),
        ("Repr-Digest", "crc32c=:AAAAAA==:, adler=:Ak0BJw==:", "crc32c=:AAAAAA==:, adler=:Ak4BKA==:"),
        ("Repr-Digest", f"sha-256=:{in_base64('sha256', b'abc')}:", f"sha-256=:{in_base64('sha256', b'abd')}:"),
        ("Digest", f"SHA={in_base64('sha1', b'abc')}", f"SHA={in_base64('sha1', b'abd')}"),
        ("OC-Checksum", f"MD5:{MD5} ADLER32:024d0127", f"MD5:{MD5} ADLER32:024e0128"),
    ],
)
def test_a_checksum_counts_in_each_header(send: Any, header: str, right: str, wrong: str) -> None:
    with pytest.raises(NotStored, match="damaged"):
        send(damaging := MemoryDav({header: wrong}))
    send(sound := MemoryDav({header: right}))
    assert (damaging.files, sound.files) == ({}, {"f": b"abc"})


def test_the_checksum_of_the_text_that_answers_a_put_does_not_count(tmp_path: Path) -> None:
    (path := tmp_path / "f").write_bytes(b"abc")
    file, of_text = FileToUpload("f", str(path), 3, 0), in_base64("md5", b"Created")
    for answer in (
        Answer(201, {"Repr-Digest": f"md5=:{of_text}:"}, b"Created"),
        Answer(201, {"Content-MD5": MD5}, b""),
    ):
        assert webdav(answer).put(file, PFN).checksums == {}


@pytest.mark.parametrize(("after_move", "cause"), [(b"ab", "2 bytes, not 3"), (None, "HTTP 404")])
def test_a_file_that_the_renaming_cuts_or_loses_is_not_stored(send: Any, after_move: Any, cause: str) -> None:
    with pytest.raises(NotStored, match=cause):
        send(storage := MemoryDav({}, after_move))
    assert storage.files == {}


def test_a_small_file_takes_five_requests_or_three_without_asking(send: Any) -> None:
    send(asked := MemoryDav({}))
    send(unasked := MemoryDav({}), skip_upload_stat=True)
    assert (asked.methods, unasked.methods) == (["HEAD", "PUT", "HEAD", "MOVE", "HEAD"], ["HEAD", "PUT", "MOVE"])


def test_a_part_that_cannot_be_overwritten_is_deleted(send: Any) -> None:
    storage = MemoryDav({})
    storage.files["f.rucio.upload"] = b"a"
    send(storage)
    assert storage.files == {"f": b"abc"}
