"""Tests `nsync://` with fsspec's own functions, caches and tests, and with uproot."""

from __future__ import annotations

import hashlib
import io
import multiprocessing
import os
import pickle
import random
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import pytest
import uproot
from fsspec.tests import abstract

from nsync.client.filesystem import NsyncFileSystem, lookup
from tests.support.web.made_up_members import MadeUpFederation, Said, members  # noqa: F401 - a fixture

D1, A = "atlas.open:d1", "atlas.open:a.root"
DATA = random.Random(1).randbytes(600_000)
CONTENTS = {"a.root": DATA, "MC/a.root": b"mc", "/lead/b.root": b"lead", "empty": b""}
ODD = ["a:b", "a#b?c=%41", "a b+é", "a//b", "a/b", "a/b/", "x[1]", "d1/a.root"]
DIDS = sorted(f"atlas.open:{name}" for name in CONTENTS)


@pytest.fixture
def bed(members: MadeUpFederation, monkeypatch: pytest.MonkeyPatch) -> Iterator[MadeUpFederation]:  # noqa: F811
    members.publish(D1, CONTENTS, doi="10.5072/open/d1", record_id=7)
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    fsspec.get_filesystem_class("simplecache").clear_instance_cache()  # it keeps the members of an earlier test
    yield members
    NsyncFileSystem.clear_instance_cache()


@pytest.fixture
def fs(bed: MadeUpFederation) -> NsyncFileSystem:
    return fsspec.filesystem("nsync")


def read(url: str, **options: Any) -> bytes:
    with fsspec.open(url, **options) as file:
        return file.read()


@pytest.mark.parametrize("pfn", ["srm://example.org/f", "file:///data/f"])
def test_a_protocol_that_is_not_read_names_the_command_that_reads_it(bed: MadeUpFederation, pfn: str) -> None:
    for replica in bed.publish("atlas.open:d2", {"f": b"1"})["f"]["replicas"]:
        replica["pfn"] = pfn
    with pytest.raises(OSError, match="nsync download") as raised:
        read("nsync://atlas.open:d2/f")
    assert "needs an account" not in str(raised.value), "an account does not let nsync:// read it"


@pytest.mark.parametrize(
    "path", [D1, f"nsync://{D1}/", "10.5072/open/d1", "nsync://https://doi.org/10.5072/OPEN/D1", "7"]
)
def test_a_collection_is_a_directory_of_all_its_files(bed: MadeUpFederation, fs: Any, path: str) -> None:
    assert sorted(fs.ls(path, detail=False)) == fs.find(path) == fs.glob(f"{path.rstrip('/')}/*") == DIDS
    assert fs.isdir(path)
    assert fs.info(path)["did"] == D1
    assert fs.du(path) == len(DATA) + 6
    assert [files for _, _, files in fs.walk(path)] == [DIDS]
    before = len(bed.ska.requests)
    assert {did.split(":")[1]: read(f"nsync://{did}") for did in DIDS} == CONTENTS
    assert len(bed.ska.requests) == before, "what was listed is opened without a request"


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        (f"{D1}/*.root", ["/lead/b.root", "MC/a.root", "a.root"]),
        (f"{D1}/**/*.root", ["/lead/b.root", "MC/a.root", "a.root"]),
        (f"{D1}/MC/*", ["MC/a.root"]),
        (f"{D1}/[b].roo?", ["/lead/b.root"]),
        (f"{D1}/MC/a.root", ["MC/a.root"]),
        (f"{D1}/*.txt", []),
        ("atlas.open:d?", ["d1"]),
        ("atlas.open:d*/e*", ["empty"]),
    ],
)
def test_a_pattern_finds_files(fs: Any, pattern: str, names: list[str]) -> None:
    assert fs.glob(pattern) == [f"atlas.open:{name}" for name in names]


def test_a_pattern_in_no_collection_says_so(fs: Any) -> None:
    with pytest.raises(FileNotFoundError, match=r"no data match atlas\.open:none/"):
        fs.glob("atlas.open:none/*.root")


def test_any_name_opens_its_own_file_before_and_after_a_listing(bed: MadeUpFederation, fs: Any) -> None:
    bed.publish("atlas.open:/odd/names#1", {name: name.encode() for name in ODD})
    for _ in range(2):
        assert [read(f"nsync://atlas.open:{name}").decode() for name in ODD] == ODD
        assert [fs.cat(f"atlas.open:{name}").decode() for name in ODD] == ODD
        fs.invalidate_cache()
        assert len(fs.ls(D1)) == 4
        assert len(fsspec.open_files("nsync://atlas.open:/odd/names#1/*")) == len(ODD)


def test_ranges_are_those_of_slices(fs: Any) -> None:
    ends = [None, 0, 1, 300_000, len(DATA), len(DATA) + 9, -1, -len(DATA) - 9]
    pairs = [(start, end) for start in ends for end in ends]
    assert fs.cat_ranges([A] * len(pairs), *zip(*pairs)) == [DATA[start:end] for start, end in pairs]
    with fs.open(A, block_size=1000) as file:
        file.seek(-10, os.SEEK_END)
        assert pickle.loads(pickle.dumps(file)).read() == file.read(99) == DATA[-10:]


def test_two_files_of_a_list_are_not_copied_to_one_path(bed: MadeUpFederation, fs: Any, tmp_path: Path) -> None:
    bed.publish("atlas.open:d2", {"/lead/a.root": b"lead"})
    with pytest.raises(FileExistsError, match="would both be"):
        fs.get(["atlas.open:MC/a.root", "atlas.open:/lead/a.root"], f"{tmp_path}/")


def test_single_ranges_are_fetched_in_parallel(bed: MadeUpFederation, fs: Any) -> None:
    fs.cat_ranges([A] * 2, [0, 2], [1, 3])
    together = threading.Barrier(4, timeout=60)
    bed.atlas.fault = lambda route, asked: together.wait() and None
    assert b"".join(fs.cat_ranges([A] * 4, [0, 2, 4, 6], [1, 3, 5, 7])) == DATA[:8:2]
    assert not together.broken


@pytest.mark.parametrize("fault", ["down", "lost", "longer", "shorter", "breaks"])
@pytest.mark.parametrize("end", [500_000, None])
def test_the_next_replica_goes_on(bed: MadeUpFederation, fs: Any, fault: str, end: Any, caplog: Any) -> None:
    if fault == "down":
        bed.atlas.stop()
    elif fault == "breaks":
        first = [Said(body=DATA, cut_at=400_000)]
        bed.atlas.fault = lambda route, asked: first.pop() if first else Said(500)
    else:
        bed.atlas.stored["/data/a.root"] = {"lost": None, "longer": b"x" + DATA, "shorter": DATA[1:]}[fault]
    assert fs.cat_file(A, 0, end) == DATA[:end]
    if fault == "breaks" and end:
        assert bed.cms.sent_bytes < 300_000, "what has come is not fetched again"
    assert fs.cat_file(A, 5, 9) == DATA[5:9]
    (said,) = caplog.messages
    assert said.startswith(f"{A}: ATLAS_DISK: ")
    assert said.endswith("; continuing at CMS_DISK")


@pytest.mark.parametrize("sums", [{}, {"adler32": None, "md5": hashlib.md5(DATA).hexdigest().upper()}])
def test_a_damaged_file_gets_into_no_cache(bed: MadeUpFederation, tmp_path: Path, sums: Any) -> None:
    bed.ska.files[A][0].update(sums)
    options = {"simplecache": {"cache_storage": str(tmp_path)}}
    bed.atlas.stored["/data/a.root"] = bed.cms.stored["/data/a.root"] = DATA[::-1]
    with pytest.raises(OSError, match=r"ATLAS_DISK: it is damaged: its (adler32|md5) .*; CMS_DISK: it is damaged"):
        read(f"simplecache::nsync://{A}", **options)
    assert list(tmp_path.iterdir()) == []
    bed.cms.stored["/data/a.root"] = DATA
    assert read(f"simplecache::nsync://{A}", **options) == DATA


LEAKS = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")
"""Marks fsspec's block cache, which leaves its own file open."""


@pytest.mark.parametrize("cache", ["simplecache", "filecache", pytest.param("blockcache", marks=LEAKS)])
def test_a_cache_in_front_fetches_once(bed: MadeUpFederation, tmp_path: Path, cache: str, monkeypatch: Any) -> None:
    monkeypatch.delenv("NSYNC_FROM")
    options = {cache: {"cache_storage": str(tmp_path)}, "nsync": {"url": bed.ska.url}}
    for _ in range(2):
        assert read(f"{cache}::nsync://{A}", **options) == DATA
        files = fsspec.open_files(f"{cache}::nsync://{D1}/*.root", **options)
        for file, data in zip(files, [b"lead", b"mc", DATA]):
            with file as opened:
                assert opened.read() == data
                assert len(files) == 3
    assert bed.atlas.sent_bytes < 1.1 * len(DATA)


def test_each_refusal_has_its_cause(bed: MadeUpFederation, fs: Any) -> None:
    bed.publish("atlas.open:old", {"gone": b"x"}, state="SUSPENDED")
    bed.ska.files[A][0].update(replicas=[], problem="tape")
    for path, error, said in [
        (A, OSError, "cannot be read: it is only on tape"),
        (D1, IsADirectoryError, f"its files are {D1}/"),
        (f"{D1}/none", FileNotFoundError, f"{D1} has no file named none"),
        ("muons", OSError, r"\[Errno 22\] 'muons' has no scope"),
        ("atlas.open:gone", PermissionError, "is SUSPENDED.* add allow_suspended=True"),
    ]:
        for reading in (fs.open, fs.cat_file, lambda one: fs.cat_ranges([one] * 2, 0, 1)):
            with pytest.raises(error, match=said):
                reading(path)
    assert isinstance(fs.cat_ranges([A], 0, 1, on_error="return")[0], OSError)
    assert read("nsync://atlas.open:gone", allow_suspended=True) == b"x"
    assert not fs.exists("atlas.open:none")
    for member in bed:
        member.stop()
    with pytest.raises(ConnectionError, match="no member answers"):
        fs.exists("atlas.open:none")


def test_nothing_can_be_written(fs: Any) -> None:
    for write in (
        *(lambda: fs.open(A, "w"), lambda: fs.pipe(A, b"x"), lambda: fs.put(__file__, A), lambda: fs.touch(A)),
        *(lambda: fs.rm(A), lambda: fs.mv(A, D1), lambda: fs.cp(A, D1), lambda: fs.mkdir(D1)),
    ):
        with pytest.raises(PermissionError, match="read-only"):
            write()


def test_old_answers_serve_only_while_no_member_does(bed: MadeUpFederation, fs: Any, monkeypatch: Any) -> None:
    fs.ls(D1)
    monkeypatch.setattr(lookup, "FRESH_S", 0)
    bed.ska.records[A]["state"] = "SUSPENDED"
    with pytest.raises(PermissionError):
        fs.cat(A)
    for member in bed:
        member.fault = lambda route, asked: None if route.startswith("/data/") else Said(500)
    assert fs.cat("atlas.open:MC/a.root") == b"mc"


def test_one_request_opens_a_file(bed: MadeUpFederation, fs: Any) -> None:
    (bed.ska.records[A]["file"],) = bed.ska.files[A]
    assert fs.cat_file(A, 5, 9) == DATA[5:9]
    assert bed.ska.asked("record", "files") == bed.atlas.asked("/data/a.root") == 1


@pytest.mark.parametrize("end", [9, None])
def test_busy_storage_is_waited_for(bed: MadeUpFederation, fs: Any, monkeypatch: Any, end: Any) -> None:
    monkeypatch.delenv("NSYNC_PATIENCE")
    monkeypatch.setattr("nsync.client.storage.retries.PAUSE_S_MIN", 0.001)
    del bed.cms.stored["/data/a.root"]
    refusals = [Said(status) for status in (500, 429, 503, 429, 429)]
    bed.atlas.fault = lambda route, asked: refusals.pop() if refusals else None
    assert fs.cat_file(A, 0, end) == DATA[:end]


def test_storage_without_ranges_costs_one_pass_and_then_a_warning(bed: MadeUpFederation, fs: Any, caplog: Any) -> None:
    bed.atlas.fault = lambda route, asked: Said(body=DATA)
    starts = list(range(0, len(DATA), 10_000))
    for warnings in (0, 0, 1, 1):
        assert b"".join(fs.cat_ranges([A] * 60, starts, [start + 1 for start in starts])) == DATA[::10_000]
        assert caplog.text.count("more than twice its size") == warnings
    assert bed.atlas.asked("/data/a.root") == 1 + 4


def test_a_replica_that_is_new_is_found(bed: MadeUpFederation, fs: Any) -> None:
    replicas = bed.ska.files[A][0]["replicas"]
    later = replicas.pop()
    fs.ls(D1)
    bed.atlas.stop()
    replicas.append(later)
    assert fs.cat(A) == DATA


def test_no_name_leaves_the_target_folder(bed: MadeUpFederation, fs: Any, tmp_path: Path) -> None:
    bed.publish("atlas.open:up", {"a/../../out": b"x"})
    with pytest.raises((PermissionError, ValueError), match=r"outside the destination|leads out"):
        fs.get("atlas.open:up", str(tmp_path / "in"), recursive=True)
    with pytest.raises(PermissionError, match="leads out"):
        fs.get_file("atlas.open:a/../../out", tmp_path / "in/a/../../out")
    assert list(tmp_path.iterdir()) == []
    fs.get(D1, str(tmp_path), recursive=True)
    assert sorted(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()) == sorted(CONTENTS.values())
    fs.get_file(A, target := io.BytesIO())
    assert target.getvalue() == DATA


def _read_in_child(fs: Any, start: int) -> bytes:
    os.environ.pop("NSYNC_FROM", None)
    return b"".join(fs.cat_file(A, at, at + 10) for at in range(start, start + 200, 10))


@pytest.mark.filterwarnings("ignore:.*use of fork.*:DeprecationWarning")
def test_forked_workers_read_beside_each_other(fs: Any) -> None:
    assert fs.cat_file(A, 0, 5) == DATA[:5]
    with multiprocessing.get_context("fork").Pool(3) as pool:
        parts = pool.starmap(_read_in_child, [(fs, start) for start in range(0, 1200, 200)])
    assert b"".join(parts) == DATA[:1200] == fs.cat_file(A, 0, 1200)


def test_uproot_fetches_only_the_branch_that_it_reads(bed: MadeUpFederation, tmp_path: Path) -> None:
    branches = {name: np.random.default_rng(ord(name)).random(20_000) for name in "abcde"}
    with uproot.recreate(tmp_path / "f.root") as file:
        file.mktree("Events", dict.fromkeys(branches, "f8")).extend(branches)
    data = (tmp_path / "f.root").read_bytes()
    bed.publish("atlas.open:trees", {"run/1.root": data, "run/2.root": data, "README": b""}, doi="10.5072/trees")
    with uproot.open("nsync://atlas.open:run/1.root:Events") as tree:
        assert (tree["c"].array(library="np") == branches["c"]).all()
    assert bed.atlas.sent_bytes < len(data) / 3
    for prefix in ("", "simplecache::"):
        found = uproot.concatenate(f"{prefix}nsync://10.5072/trees/*.root:Events", ["a"], library="np")
        assert (found["a"] == np.tile(branches["a"], 2)).all()


class TestFsspec(abstract.AbstractFixtures):
    """Runs those of fsspec's own tests that write nothing, and expect no directory in another."""

    @pytest.fixture
    def fs(self, bed: MadeUpFederation) -> Any:
        return fsspec.filesystem("nsync")

    @pytest.fixture
    def local_fs(self) -> Any:
        """Replaces one that pytest refuses in older releases of fsspec."""
        return fsspec.filesystem("file", auto_mkdir=True)

    @pytest.fixture
    def fs_bulk_operations_scenario_0(self, bed: MadeUpFederation) -> str:
        names = ("file1", "file2", "subdir/subfile1", "subdir/subfile2", "subdir/nesteddir/nestedfile")
        bed.publish("atlas.open:source", {f"source/{name}": b"" for name in names})
        return "atlas.open:source"

    @pytest.fixture
    def fs_10_files_with_hashed_names(self, bed: MadeUpFederation) -> str:
        numbers = [str(number).encode() for number in range(10)]
        bed.publish("atlas.open:source", {f"{hashlib.md5(one).hexdigest()}.txt": one for one in numbers})
        return "atlas.open:source"

    _get = abstract.AbstractGetTests
    test_file_to_existing_directory = _get.test_get_file_to_existing_directory
    test_file_to_new_directory = _get.test_get_file_to_new_directory
    test_file_to_file_in_existing_directory = _get.test_get_file_to_file_in_existing_directory
    test_file_to_file_in_new_directory = _get.test_get_file_to_file_in_new_directory
    test_list_of_files_to_existing_directory = _get.test_get_list_of_files_to_existing_directory
    test_list_of_files_to_new_directory = _get.test_get_list_of_files_to_new_directory
    test_source_and_destination_as_list = _get.test_get_with_source_and_destination_as_list
