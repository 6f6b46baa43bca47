"""Tests that whatever reads all bytes of a file refuses others that have its size and adler32."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest

from nsync.client import FilesMissing, download_files
from nsync.client.filesystem import NsyncFileSystem
from tests.support import cli
from tests.support.web.made_up_members import MadeUpFederation, members  # noqa: F401 - a fixture

RIGHT, FORGED = b"bdb\n" + b"line\n" * 9, b"cbc\n" + b"line\n" * 9
assert zlib.adler32(RIGHT) == zlib.adler32(FORGED)


@pytest.fixture
def bed(members: MadeUpFederation, tmp_path: Path, monkeypatch: Any) -> Iterator[MadeUpFederation]:  # noqa: F811
    """Provides the file s:f. Its first replica is forged."""
    members.publish("s:d", {"f": RIGHT})["f"]["md5"] = hashlib.md5(RIGHT).hexdigest()
    members.atlas.stored["/data/f"] = FORGED
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    monkeypatch.chdir(tmp_path)
    yield members
    NsyncFileSystem.clear_instance_cache()


def read(url: str) -> bytes:
    with fsspec.open(url, skip_instance_cache=True) as file:
        return file.read()


WHOLE = {
    "download": lambda: download_files("s:f")[0].read_bytes(),
    "cat": lambda: NsyncFileSystem().cat("s:f"),
    "get": lambda: NsyncFileSystem().get("s:f", "copy") or Path("copy").read_bytes(),
    "open": lambda: read("nsync://s:f"),
    "cache": lambda: read("simplecache::nsync://s:f"),
}


@pytest.mark.parametrize("way", WHOLE)
def test_only_a_replica_with_the_right_md5_is_taken(bed: MadeUpFederation, way: str) -> None:
    bed.cms.stored["/data/f"] = FORGED
    with pytest.raises((OSError, FilesMissing), match="its md5 is"):
        WHOLE[way]()
    bed.cms.stored["/data/f"] = RIGHT
    assert WHOLE[way]() == RIGHT


@pytest.mark.parametrize(("name", "data"), [("f", FORGED), ("f~part", FORGED), ("f~part", FORGED[:9])])
def test_forged_bytes_on_the_disk_are_not_kept(bed: MadeUpFederation, name: str, data: bytes) -> None:
    bed.atlas.stored["/data/f"] = RIGHT
    (path,) = download_files("s:f")
    path.unlink()
    path.with_name(name).write_bytes(data)
    assert cli.run("download", "s:f", "--verify").returncode == 1
    assert WHOLE["download"]() == RIGHT


@pytest.mark.parametrize("cache_type", ["readahead", "none", "bytes", "blockcache"])
def test_a_file_that_is_read_in_pieces_is_compared_at_its_end(bed: MadeUpFederation, cache_type: str) -> None:
    def lines() -> bytes:
        with NsyncFileSystem().open("s:f", block_size=8, cache_type=cache_type) as file:
            file.seek(-3, 2)
            file.read()  # as a reader of a footer does
            file.seek(0)
            return b"".join(file)

    with pytest.raises(OSError, match="the data read from s:f are damaged: its md5"):
        lines()
    assert lines() == RIGHT, "the second try takes the other replica"
