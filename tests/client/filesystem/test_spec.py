"""Tests `nsync://tree/` with fsspec's own tests, and with the libraries that read directories."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import fsspec
import numpy as np
import pytest
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.tests import abstract

from nsync.client import DataIncomplete, local_names
from nsync.client.filesystem import NsyncFileSystem, lookup
from tests.support.web.made_up_members import Said, drop_checksum, members, trusted  # noqa: F401 - fixtures

ROOT = "tree/10.5072/d1"
CONTENTS = {"README": b"read me", "mc/a.root": b"a", "mc/2012/b.root": b"b"}


@pytest.fixture
def bed(members, monkeypatch):  # noqa: F811
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    members.ska.page = 1000
    fsspec.get_filesystem_class("simplecache").clear_instance_cache()  # it keeps the members of an earlier test
    yield members
    NsyncFileSystem.clear_instance_cache()


@pytest.fixture
def fs(bed):
    return fsspec.filesystem("nsync")


def publish(bed, contents, did="s:d1", prefix="eos--", doi="10.5072/d1"):
    """Publishes files as an import does: their names are not their paths."""
    names = {path: prefix + path.replace("/", "--") for path in contents}
    files = bed.publish(did, {names[path]: data for path, data in contents.items()}, doi=doi, record_id=7)
    for path, name in names.items():
        files[name]["path"] = path


def contents_of(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("root", [ROOT, "tree/7", "tree/s:%2FMu%2FAOD%231"])
def test_a_record_is_a_tree_of_its_true_names(bed, fs, root):
    publish(bed, CONTENTS, "s:/Mu/AOD#1")
    assert fs.ls(f"nsync://{root}/", detail=False) == [f"{root}/README", f"{root}/mc"]
    before = len(bed.ska.requests)
    walked = [f"{folder}/{name}" for folder, _, names in fs.walk(root) for name in names]
    assert fs.find(root) == sorted(walked) == sorted(f"{root}/{path}" for path in CONTENTS)
    assert dict(fs.get_mapper(root)) == CONTENTS
    assert DirFileSystem(root, fs).glob("mc/*.root") == ["mc/a.root"]
    assert fs.info(f"{root}/mc/a.root")["did"] == "s:eos--mc--a.root"
    assert fs.isdir(f"{root}/mc/2012")
    assert not fs.exists(f"{root}/mc/none")
    assert len(bed.ska.requests) == before, "one listing answers everything"


@pytest.mark.parametrize(("stored", "typed"), [("e\u0301", "\xe9"), ("\xe9", "e\u0301")])
def test_an_accent_is_found_in_either_form(bed, fs, tmp_path, stored, typed):
    bed.publish("s:d1", {"f": b"1"}, doi="10.5072/d1")["f"]["path"] = f"{stored}/{stored}.csv"
    assert fs.cat(f"{ROOT}/{typed}/{stored}.csv") == fs.cat(f"s:d1/{typed}/{typed}.csv") == b"1"
    assert fs.glob(f"{ROOT}/{typed}/*.csv") == fs.glob(f"{ROOT}/**/{typed}.*") == [f"{ROOT}/{stored}/{stored}.csv"]
    assert (fs.glob(f"s:d1/{typed}*"), fs.glob(f"{ROOT}/\xe8/*")) == (["s:f"], [])
    fs.get(f"{ROOT}/{typed}", str(tmp_path / "in"), recursive=True)
    assert contents_of(tmp_path / "in") == {f"{stored}.csv": b"1"}


def test_released_spellings_take_true_names_and_give_dids(bed, fs, tmp_path):
    publish(bed, CONTENTS)
    assert fs.cat("10.5072/d1/README") == b"read me"
    before = len(bed.ska.requests)
    assert fs.cat("10.5072/d1/mc/a.root") == fs.cat("10.5072/d1/eos--mc--a.root") == b"a"
    assert len(bed.ska.requests) == before
    assert fs.glob("10.5072/d1/a*.root") == fs.glob("s:d1/mc/a*") == ["s:eos--mc--a.root"]
    assert fs.ls("7", detail=False) == ["s:eos--README", "s:eos--mc--2012--b.root", "s:eos--mc--a.root"]
    fs.get("s:eos--README", f"{tmp_path}/")
    fs.get("nsync://s:eos--README", f"{tmp_path}/new/")
    assert contents_of(tmp_path) == {"eos--README": b"read me", "new/eos--README": b"read me"}


def test_each_file_has_a_place_in_the_folder_whatever_its_name(bed, fs, tmp_path):
    names = ["a", "a/b", "a//b", "c/", "d", "/d", "e/../../out", "..\\out", "s%3Aa", "/lead/f"]
    for number, file in enumerate(bed.publish("s:odd", {name: name.encode() for name in names}).values()):
        bed.atlas.stored[f"/{number}"] = file["name"].encode()
        file["replicas"][0]["pfn"] = f"{bed.atlas.url}/{number}"
    fs.get("tree/s:odd", str(tmp_path / "in"), recursive=True)
    copied = {path: data.decode() for path, data in contents_of(tmp_path / "in").items()}
    assert sorted(copied.values()) == sorted(names)
    assert [copied[path] for path in ("a/b", "lead/f", "s%3Ad")] == ["a/b", "/lead/f", "d"]


def test_a_failure_is_no_empty_folder_and_listed_files_stay_readable(bed, fs, monkeypatch):
    publish(bed, CONTENTS)
    fs.ls(ROOT)
    monkeypatch.setattr(lookup, "FRESH_S", 0)
    for member in bed:
        member.fault = lambda route, asked: None if route.startswith("/data/") else Said(500)
    for ask in (fs.ls, fs.find, fs.exists, lambda path: list(fs.walk(path)), lambda path: fs.glob(f"{path}/*")):
        with pytest.raises(ConnectionError):
            ask(f"{ROOT}/mc")
    assert fs.cat_file(f"{ROOT}/README") == b"read me"


def test_an_absent_record_is_told(bed, fs):
    with pytest.raises(FileNotFoundError, match="does not name a record"):
        fs.glob("tree/s:/Mu/AOD/*")
    assert not fs.exists("tree/10.7910/DVN/NONE/a b.csv")
    assert not fs.exists("10.7910/DVN/NONE/a b.csv")


@pytest.mark.parametrize("tree", ["", "tree/"])
@pytest.mark.parametrize(
    "record",
    ["10.7910/DVN/AB1", "doi:10.7910/dvn/ab1", "https://doi.org/10.7910/DVN/AB1", "\ufeffs:/Mu/AOD", "s:/Mu/AOD"],
)
def test_both_kinds_of_path_take_a_record_as_it_is_pasted(bed, fs, tree, record):
    publish(bed, CONTENTS, "s:/Mu/AOD", doi="10.7910/DVN/AB1")
    root = tree + record
    assert len(fs.glob(f"{root}/mc/a*.root")) == 1
    assert len(fs.find(root)) == len(CONTENTS)
    assert fs.cat(f"{root}/README") == b"read me"
    assert not fs.exists(f"{root}/none")
    before = len(bed.ska.requests)
    assert fs.exists(f"{root}/mc/a.root")
    assert not tree or len(bed.ska.requests) == before


def test_the_doi_of_a_version_can_begin_with_that_of_its_record(bed, fs):
    publish(bed, CONTENTS)
    publish(bed, {"README": b"second"}, "s:d2", "two--", doi="10.5072/d1/v2")
    publish(bed, {"README": b"third"}, "s:d3", "three--", doi="10.5072/d1/3.0")
    assert fs.ls(f"{ROOT}/v2", detail=False) == [f"{ROOT}/v2/README"]
    assert fs.glob(f"{ROOT}/3.0/*") == [f"{ROOT}/3.0/README"]
    assert [fs.cat(f"{ROOT}/{version}README") for version in ("", "v2/", "3.0/")] == [b"read me", b"second", b"third"]
    before = len(bed.ska.requests)
    assert not fs.exists(f"{ROOT}/zarr.json")
    assert not fs.exists(f"{ROOT}/v2/.zarray")
    assert len(bed.ska.requests) == before


@pytest.mark.parametrize("tree", ["", "tree/"])
@pytest.mark.parametrize(
    "record", ["muons", "10.5072", "doi:10.5072 d1", "*:d1", "https://portal.example.org/record/7"]
)
def test_a_path_that_is_not_understood_is_never_absent(bed, fs, tree, record):
    path = tree + record
    for ask in (fs.exists, fs.isdir, fs.ls, fs.find, lambda path: list(fs.walk(path)), fs.glob):
        with pytest.raises(OSError) as raised:
            ask(f"{path}/*" if ask == fs.glob else path)
        assert raised.value.errno == errno.EINVAL
    assert not bed.ska.requests


def test_a_tree_has_one_record(bed, fs):
    with pytest.raises(OSError, match="a tree has only one record"):
        fs.glob("tree/s:d*/README")


def test_parts_of_a_file_and_of_its_correction_are_not_mixed(bed, fs, monkeypatch):
    monkeypatch.setattr(lookup, "FRESH_S", 0)
    publish(bed, {"f": b"old"})
    assert fs.cat_file(f"{ROOT}/f", 0, 1) == b"o"
    publish(bed, {"f": b"NEW"}, prefix="corrected--")
    assert fs.cat_file(f"{ROOT}/f", 1, 2) == b"l"
    for member in bed:
        del member.records["s:eos--f"]
    with pytest.raises(ConnectionError, match="open it again"):
        fs.cat_file(f"{ROOT}/f", 2, 3)
    assert fs.cat_file(f"{ROOT}/f") == b"NEW"


# ---- the libraries

ROWS = [{"mass": 91, "year": 2011}, {"mass": 125, "year": 2012}]


@pytest.fixture
def table(bed, tmp_path):
    """Publishes Parquet files whose column `year` stands only in the names of their folders."""
    pytest.importorskip("pandas").DataFrame(ROWS).to_parquet(tmp_path, partition_cols=["year"])
    publish(bed, contents_of(tmp_path))
    return f"nsync://{ROOT}"


def test_pyarrow_reads_a_partitioned_table(fs, table):
    dataset = pytest.importorskip("pyarrow.dataset").dataset(ROOT, filesystem=fs, partitioning="hive")
    assert dataset.to_table().to_pylist() == ROWS


@pytest.mark.parametrize("root", [ROOT, "tree/s:d1"])
def test_pandas_reads_a_partitioned_table(table, root):
    assert pytest.importorskip("pandas").read_parquet(f"nsync://{root}").to_dict("records") == ROWS


def test_dask_reads_a_partitioned_table(table):
    frame = pytest.importorskip("dask.dataframe").read_parquet(table)
    assert frame.compute(scheduler="sync").to_dict("records") == ROWS


def test_duckdb_reads_a_partitioned_table(fs, table):
    with pytest.importorskip("duckdb").connect(config={"autoinstall_known_extensions": False}) as database:
        database.register_filesystem(fs)
        found = database.sql(f"SELECT mass, year FROM '{table}/**/*.parquet' ORDER BY year")
        assert found.fetchall() == [(91, 2011), (125, 2012)]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # dask leaves the file of a cache open
@pytest.mark.parametrize("cache", ["", "filecache::"])
def test_no_library_reads_an_incomplete_table_but_each_reads_a_named_file(bed, fs, table, cache):
    pandas, dask = pytest.importorskip("pandas"), pytest.importorskip("dask.dataframe")
    bed.ska.records["s:d1"]["incomplete"] = "1 file is lost"
    named = NsyncFileSystem(allow_incomplete=True).find(ROOT)[0]
    for read in (pandas.read_parquet, lambda url: dask.read_parquet(url).compute(scheduler="sync")):
        with pytest.raises(DataIncomplete):
            read(cache + table)
        assert read(f"{cache}nsync://{named}")["mass"].tolist() == [91]
    with pytest.importorskip("duckdb").connect(config={"autoinstall_known_extensions": False}) as database:
        database.register_filesystem(fs)
        with pytest.raises(Exception, match="1 file is lost"):
            database.sql(f"SELECT * FROM '{table}/**/*.parquet'")


def test_zarr_fills_no_lost_chunk(bed, tmp_path):
    zarr = pytest.importorskip("zarr")
    zarr.create_array(tmp_path / "sky", data=np.arange(1, 5), chunks=(2,))
    (tmp_path / "sky/c/1").unlink()
    publish(bed, contents_of(tmp_path))
    bed.ska.records["s:d1"]["incomplete"] = "1 file is lost"
    with pytest.raises(DataIncomplete):
        zarr.open_array(f"nsync://{ROOT}/sky", mode="r", zarr_format=3)[:]


def test_a_cache_that_checks_its_files_trusts_no_earlier_copy_without_a_checksum(bed, tmp_path, trusted):  # noqa: F811
    drop_checksum(bed.publish("s:d", {"none": b"1", "adler": b"1"})["none"], b"1", trusted)
    for _ in range(2):
        options = {"cache_storage": str(tmp_path), "check_files": True, "skip_instance_cache": True}
        cache = fsspec.filesystem("filecache", target_protocol="nsync", **options)
        assert [cache.cat(did) for did in ("s:none", "s:adler", "s:none")] == [b"1"] * 3
        NsyncFileSystem.clear_instance_cache()  # as in a new process
    assert (trusted.asked("/data/none"), bed.atlas.asked("/data/adler")) == (2, 1)


def test_zarr_reads_a_group_without_consolidated_metadata(bed, tmp_path):
    zarr, pixels = pytest.importorskip("zarr"), np.arange(16).reshape(4, 4)
    zarr.open_group(tmp_path / "sky.zarr").create_array("image", data=pixels, chunks=(2, 2))
    publish(bed, contents_of(tmp_path))
    group = zarr.open_group(f"nsync://{ROOT}/sky.zarr", mode="r")
    assert list(group) == ["image"]
    assert (group["image"][:] == pixels).all()


def test_uproot_reads_the_files_of_a_pattern(bed, tmp_path):
    uproot = pytest.importorskip("uproot")
    for year in (2011, 2012):
        with uproot.recreate(tmp_path / str(year) / "f.root") as file:
            file.mktree("Events", {"year": "i8"}).extend({"year": np.array([year])})
    publish(bed, contents_of(tmp_path))
    for url in (f"nsync://{ROOT}", "simplecache::nsync://tree/s:d1"):
        assert uproot.concatenate(f"{url}/**/*.root:Events", library="np")["year"].tolist() == [2011, 2012]


class TestFsspec(abstract.AbstractGetTests, abstract.AbstractFixtures):
    """Runs fsspec's own tests of reading. Their files are written to disk, and then published."""

    @pytest.fixture
    def fs(self, bed):
        return fsspec.filesystem("nsync")

    @pytest.fixture
    def local_fs(self):
        """Replaces one that pytest refuses in older releases of fsspec."""
        return fsspec.filesystem("file", auto_mkdir=True)

    @pytest.fixture
    def published(self, bed, local_fs, tmp_path_factory):
        def publish_scenario(write):
            folder = tmp_path_factory.mktemp("scenario")
            source = write(local_fs, os.path.join, str(folder))
            publish(bed, contents_of(folder))
            return f"{ROOT}/{Path(source).name}"

        return publish_scenario

    @pytest.fixture
    def fs_bulk_operations_scenario_0(self, published):
        return published(self._bulk_operations_scenario_0)

    @pytest.fixture
    def fs_glob_edge_cases_files(self, published):
        return published(self._glob_edge_cases_files)

    @pytest.fixture
    def fs_dir_and_file_with_same_name_prefix(self, published):
        return published(self._dir_and_file_with_same_name_prefix)

    @pytest.fixture
    def fs_10_files_with_hashed_names(self, published):
        return published(self._10_files_with_hashed_names)

    @pytest.fixture
    def fs_path(self, bed, fs, monkeypatch):
        """Serves the one test that makes its file by itself."""
        monkeypatch.setattr(fs, "mkdir", lambda path: None)
        monkeypatch.setattr(fs, "touch", lambda path: publish(bed, {path.removeprefix(f"{ROOT}/"): b""}))
        return ROOT


@pytest.mark.parametrize(
    ("platform", "name", "said"),
    [
        ("win32", "aux.txt", "does not allow"),
        ("win32", "a<b", "does not allow"),
        ("darwin", "readme", "would both be"),
    ],
)
def test_get_refuses_names_that_the_system_cannot_hold(bed, fs, tmp_path, monkeypatch, platform, name, said):
    publish(bed, {"README": b"a", name: b"b"})
    monkeypatch.setattr(local_names, "sys", SimpleNamespace(platform=platform))
    with pytest.raises(OSError, match=said):
        fs.get(ROOT, str(tmp_path / "copy"), recursive=True)


def test_the_tree_of_a_release_names_the_parts_that_it_leaves_out(bed, fs):
    bed.publish("s:release", {}, document={"relations": [{"type": "isParentOf", "recid": "8"}]})
    with pytest.raises(DataIncomplete, match=r"has 1 part \(s:record-8\)"):
        fs.ls("tree/s:release")
