"""Tests what the real storages of tests/sites/test_uploads.py do not show."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from rucio.rse.protocols import gfal
from rucio.rse.protocols.protocol import RSEProtocol

from nsync.client.storage.failures import ReplicaFailed
from nsync.client.storage.https import Answer
from nsync.client.storage.tokens import TOKEN_S, Tokens
from nsync.client.upload.files import FileToUpload
from nsync.client.upload.protocols import ByRucio, BySignedUrls, ByWebDav
from nsync.client.upload.sender import _as_webdav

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
