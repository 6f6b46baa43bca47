"""Tests transfers from a real nginx that limits its readers, or always compresses."""

import gzip
import os
import random
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from nsync.client.filesystem import NsyncFileSystem
from tests.support.web import nginx_storage
from tests.support.web.downloading import download, here

HUNDRED = {f"f{number}": bytes([number]) * 99 for number in range(100)}
TEXT = random.Random(0).randbytes(400_000).hex().encode()


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def reading_from(served):
    with served as storage, mock.patch.dict(os.environ, storage.variables):
        try:
            yield storage
        finally:
            NsyncFileSystem.clear_instance_cache()


def test_all_files_come_from_storage_that_limits_its_rate():
    with reading_from(nginx_storage.limiting(HUNDRED, per_s=25, burst=15)):
        download("s:d")
    assert here() == {f"d/{name}": data for name, data in HUNDRED.items()}


@pytest.mark.long
def test_all_files_are_streamed_from_storage_that_limits_its_rate():
    with reading_from(nginx_storage.limiting(HUNDRED, per_s=25, burst=15)):
        parts = NsyncFileSystem().cat_ranges([f"s:{name}" for name in HUNDRED], 1, 5)
    assert parts == [data[1:5] for data in HUNDRED.values()]


def test_a_file_that_always_comes_compressed_is_unpacked():
    contents = {"text": TEXT, "begun": TEXT, "tiny": b"abc", "empty": b"", "packed.gz": gzip.compress(TEXT)}
    with reading_from(nginx_storage.serving(contents, "gzip_static always;")) as storage:
        for name, data in contents.items():
            (storage.home / f"files/{name}.gz").write_bytes(gzip.compress(data))
        Path("d").mkdir()
        Path("d/begun~part").write_bytes(TEXT[:1000])
        download("s:d")
        files = NsyncFileSystem()
        assert files.cat_file("s:text") == TEXT
        assert files.cat_file("s:text", -9) == TEXT[-9:]
        assert files.cat_ranges(["s:begun"] * 2, [5, 300_000], [9, 300_004]) == [TEXT[5:9], TEXT[300_000:300_004]]
        (storage.home / "files/tiny.gz").write_bytes(b"no gzip")
        assert "cannot be unpacked" in download("s:tiny", code=1)["tiny"]["reason"]
    assert here() == {f"d/{name}": data for name, data in contents.items()}


def test_a_packed_file_that_is_called_encoded_stays_packed():
    packed = gzip.compress(TEXT)
    with reading_from(nginx_storage.serving({"f": packed}, "add_header Content-Encoding gzip;")):
        download("s:d")
        assert NsyncFileSystem().cat_ranges(["s:f"] * 2, [5, 300_000], [9, 300_004]) == [
            packed[5:9],
            packed[300_000:300_004],
        ]
    assert here() == {"d/f": packed}
