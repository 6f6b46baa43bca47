"""Tests that no way to read gives a part of the data as the whole, and that each says how to take a
part on purpose. Each file holds a number, and a program sums them."""

from __future__ import annotations

import asyncio
import gc
import json
import pickle
import re
from urllib.request import urlopen

import fsspec
import pytest
from fsspec.implementations.asyn_wrapper import AsyncFileSystemWrapper

from nsync.client import DataIncomplete, Download, FilesMissing, Reader, download_files
from nsync.client.filesystem import NsyncFileSystem
from tests.support import cli
from tests.support.web.downloading import download, here
from tests.support.web.made_up_members import Said, members  # noqa: F401 - a fixture

CACHES = ("simplecache", "filecache", "blockcache")
WITH_GAPS = ("s:lost", "s:parent")


def parts(*names):
    """Returns `related` as a server gives it. None stands for a part that is not public."""
    return [{"relation": "HasPart", "scope": name and "s", "name": name, "recid": "9"} for name in names]


@pytest.fixture(autouse=True)
def bed(members, monkeypatch, tmp_path):  # noqa: F811
    members.publish("s:whole", {"w.csv": b"1", "x.csv": b"20"}, related=[])
    members.publish("s:lost", {"a.csv": b"300"}, incomplete="it has lost 1 of its files")
    members.publish("s:parent", {"p.csv": b"4000"}, related=parts("whole"))
    members.publish("s:of-lost", {"p.csv": b"4000"}, related=parts("parent", "lost"))
    members.publish("s:of-hidden", {"p.csv": b"4000"}, related=parts("whole", None))
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    monkeypatch.chdir(tmp_path)
    yield members
    for protocol in ("nsync", *CACHES):
        fsspec.get_filesystem_class(protocol).clear_instance_cache()


def sum_of_streams(url, **options):
    with fsspec.open_files(url, **options) as files:
        return sum(int(file.read()) for file in files)


def sum_by_reader(did, **options):
    total = 0
    with Reader() as reader:
        for file in reader.files(did, **options):
            with urlopen(file["replicas"][0]["pfn"].replace("dav", "http", 1)) as answer:
                total += int(answer.read())
    return total


SUMS = {
    "tree": lambda did, **options: sum_of_streams(f"nsync://tree/{did}/**/*.csv", **options),
    "flat": lambda did, **options: sum_of_streams(f"nsync://{did}/*.csv", **options),
    "cache": lambda did, **options: sum_of_streams(f"simplecache::nsync://tree/{did}/**/*.csv", nsync=options),
    "reader": sum_by_reader,
    "download": lambda did, **options: sum(int(path.read_bytes()) for path in download_files(did, **options)),
}


@pytest.mark.parametrize("way", SUMS)
def test_a_sum_is_right_or_an_error(way):
    add = SUMS[way]
    assert add("s:whole") == 21
    assert (add("s:parent", with_parts=True), add("s:parent", with_parts=False)) == (4021, 4000)
    for did, with_parts, cause in [
        ("s:lost", None, "s:lost is incomplete"),
        ("s:parent", None, "s:parent has 1 part"),
        ("s:of-lost", True, "s:lost is incomplete"),
        ("s:of-hidden", True, "its part 9 is not public"),
    ]:
        with pytest.raises(DataIncomplete, match=cause) as raised:
            add(did, with_parts=with_parts)
        assert pickle.loads(pickle.dumps(raised.value)).incomplete == raised.value.incomplete != []


LISTINGS = {
    "ls": lambda fs, root: fs.ls(root),
    "find": lambda fs, root: fs.find(root),
    "glob": lambda fs, root: fs.glob(f"{root}/*"),
    "walk": lambda fs, root: list(fs.walk(root)),
    "du": lambda fs, root: fs.du(root),
    "get": lambda fs, root: fs.get(root, "out", recursive=True),
    "cat": lambda fs, root: fs.cat(f"{root}/*", on_error="omit"),
    "expand_path": lambda fs, root: fs.expand_path(root, recursive=True),
    "mapper": lambda fs, root: list(fs.get_mapper(root)),
}


def file_system(cache):
    return fsspec.filesystem(cache, target_protocol="nsync") if cache else fsspec.filesystem("nsync")


@pytest.mark.parametrize("cache", [None, *CACHES])
@pytest.mark.parametrize("form", ["tree/", ""])
def test_each_listing_with_a_gap_raises(form, cache):
    fs = file_system(cache)
    for listing in LISTINGS.values():
        for did in WITH_GAPS:
            with pytest.raises(DataIncomplete):
                listing(fs, form + did)
    assert here() == {}


@pytest.mark.parametrize("cache", [None, *CACHES])
def test_a_record_that_is_gone_does_not_look_empty(cache):
    for name in ("ls", "find", "glob", "walk", "du", "mapper"):
        for root in ("tree/s:gone", "s:gone"):
            with pytest.raises(FileNotFoundError):
                LISTINGS[name](file_system(cache), root)


@pytest.mark.parametrize("cache", [None, *CACHES])
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the block cache leaves its file open
@pytest.mark.parametrize("root", ["tree/s:lost", "s:lost"])
def test_a_named_file_opens_and_no_other_name_is_absent(root, cache):
    fs = file_system(cache)
    assert (fs.exists(f"{root}/a.csv"), fs.info(f"{root}/a.csv")["size"], fs.isdir(root)) == (True, 3, True)
    assert fs.cat(f"{root}/a.csv") == b"300"
    on_error = "raise" if cache == "blockcache" else "omit"  # that cache omits any file, if it is told to
    for ask in (fs.info, fs.isdir, lambda path: fs.cat([path], on_error=on_error)):
        with pytest.raises(DataIncomplete):
            ask(f"{root}/b.csv")
    for is_there in (fs.exists, fs.isfile):
        with pytest.raises(DataIncomplete):
            [fs.open(path) for path in [f"{root}/b.csv"] if is_there(path)]
        assert not is_there("tree/s:whole/b.csv")
    gc.collect()


def test_a_directory_with_a_gap_has_no_totals():
    fs = NsyncFileSystem()
    assert [fs.info(did)["length"] for did in ("s:whole", *WITH_GAPS)] == [2, None, None]
    assert "has lost 1" in fs.info("s:lost")["incomplete"]


def test_the_asynchronous_wrapper_passes_the_error_on():
    async def walk():
        return [step async for step in AsyncFileSystemWrapper(NsyncFileSystem())._walk("tree/s:lost")]

    with pytest.raises(DataIncomplete):
        asyncio.run(walk())


def test_the_advice_works_when_it_is_pasted(capsys):
    def advice(way, pattern):
        with pytest.raises(DataIncomplete) as raised:
            SUMS[way]("s:lost")
        return eval(f"dict({re.search(pattern, str(raised.value))[0]})")  # as a user pastes it

    assert SUMS["tree"]("s:lost", **advice("tree", r"allow_\w+=\w+")) == 300
    assert sum_of_streams("filecache::nsync://s:lost/*", **advice("cache", "nsync={.*}")) == 300
    assert sum_by_reader("s:lost", **advice("reader", r"on_\w+=\w+")) == 300
    assert "s:lost is incomplete" in capsys.readouterr().out
    worker = pickle.loads(pickle.dumps(NsyncFileSystem(allow_incomplete=True)))
    assert (worker.ls("s:lost", detail=False), worker.exists("s:lost/b.csv")) == (["s:a.csv"], False)


def test_a_part_that_is_not_public_is_named_by_its_did(bed):
    bed.publish("s:top", {"t.csv": b"1"}, related=[{"relation": "HasPart", "name": None, "did": "s:gone"}])
    with pytest.raises(DataIncomplete, match="its part s:gone is not public here"):
        sum_by_reader("s:top", with_parts=True)


def test_parts_are_folders_of_a_tree():
    found = NsyncFileSystem(with_parts=True).find("tree/s:parent")
    assert found == ["tree/s:parent/p.csv", "tree/s:parent/whole/w.csv", "tree/s:parent/whole/x.csv"]


@pytest.mark.parametrize("command", ["download", "files"])
@pytest.mark.parametrize(
    ("words", "code", "count"),
    [
        ("s:parent", 1, 1),
        ("s:parent --without-parts", 0, 1),
        ("s:parent --with-parts", 0, 3),
        ("s:parent s:whole", 0, 3),
        ("s:parent --filter-name *.csv", 0, 1),
        ("s:lost --filter-name a.csv", 1, 1),
        ("s:of-lost --with-parts", 1, 4),
        ("s:of-hidden --with-parts", 1, 3),
        ("s:whole --filter-name w.csv,y.csv", 1, 1),
        ("s:whole --filter-name w.csv,y*,", 0, 1),
        ("s:whole s:parent --filter-name w.csv,p.csv", 0, 2),
    ],
)
def test_a_command_gives_what_it_can_and_ends_with_0_only_for_the_whole(command, words, code, count):
    done = cli.run(command, *words.split())
    assert (done.returncode, len(done.stdout.splitlines())) == (code, count), done.stderr


def test_a_limit_chooses_against_parts_only_if_it_is_reached(bed):
    assert [cli.run("download", "s:parent", "--limit", limit).returncode for limit in "12"] == [0, 1]
    assert bed.atlas.asked("/data/w.csv", "/data/x.csv") == 0


def test_a_plain_name_can_have_a_comma_or_be_either_name_of_a_file(bed):
    bed.publish("s:d", {"eos--f": b"1", "a,b": b"2"})["eos--f"]["path"] = "f"
    assert list(download("s:d", "--filter-name", "a,b")) == ["a,b"]
    assert list(download("s:d", "--filter-name", "eos--f,f")) == ["eos--f"]


def test_a_container_does_not_lack_the_parts_that_are_in_it(bed):
    bed.publish("s:all", {"whole": b"1"}, did_type="CONTAINER", related=parts("whole"))
    assert cli.run("files", "s:all").returncode == 0


def test_a_container_has_the_parts_of_the_records_in_it(bed):
    bed.publish("s:all", {"p.csv": b"4000"}, did_type="CONTAINER", inner_parts=parts("whole"))
    with pytest.raises(DataIncomplete, match="s:all has 1 part"):
        SUMS["tree"]("s:all")
    assert SUMS["tree"]("s:all", with_parts=True) == 4021


def test_a_container_is_searched_for_parts_only_if_the_server_says_nothing_of_them(bed):
    def nest(**told):
        """Publishes s:all, which holds s:inner, which holds s:parent."""
        bed.publish("s:all", {"p.csv": b"4000"}, did_type="CONTAINER", **told)
        bed.publish("s:inner", {"p.csv": b"4000"}, did_type="CONTAINER", **told)
        inside = {"all": bed.ska.records["s:inner"], "inner": bed.ska.records["s:parent"]}
        bed.ska.fault = lambda route, asked: (
            Said(body={route: [inside[asked["name"]]], "next": None}) if route == "content" else None
        )

    nest(inner_parts=[])
    assert (sum_by_reader("s:all"), bed.ska.asked("content")) == (4000, 0)
    nest()
    for way in ("tree", "reader", "download"):
        with pytest.raises(DataIncomplete, match=r"s:all has 1 part \(s:whole\)"):
            SUMS[way]("s:all")
    assert [sum_by_reader("s:all", with_parts=wanted) for wanted in (True, False)] == [4021, 4000]


def test_an_incomplete_record_is_found_in_a_container_of_which_the_server_says_nothing(bed):
    bed.publish("s:all", {"p.csv": b"4000"}, did_type="CONTAINER")
    content = Said(body={"content": [bed.ska.records["s:lost"]], "next": None})
    bed.ska.fault = lambda route, asked: content if route == "content" else None
    for wanted in (None, True, False):
        with pytest.raises(DataIncomplete, match="s:lost is incomplete"):
            sum_by_reader("s:all", with_parts=wanted)


def test_a_fileset_and_a_query_fail_for_a_gap():
    for did in ("s:whole", *WITH_GAPS):
        for words in (("files", did, "--fileset", "Events"), ("query", did, "--show", "files", "--json")):
            done = cli.run(*words)
            assert (done.returncode, bool(json.loads(done.stdout))) == (int(did in WITH_GAPS), True)
    assert [cli.run("query", "s:lost", "--show", part).returncode for part in ("content", "did")] == [1, 0]
    assert cli.run("query", "s:whole", "--show", "files", "--filter", "a=1").returncode == 2
    with Reader() as reader, pytest.raises(DataIncomplete):
        reader.content("s:lost")


def test_a_download_raises_after_its_last_result():
    with Reader() as reader, Download(reader, ["s:lost"]) as job:
        results = job.fetch()
        assert next(results).state == "DONE"
        with pytest.raises(FilesMissing, match="has lost 1"):
            next(results)


@pytest.mark.parametrize(("way", "requests"), [("reader", 3), ("download", 3), ("flat", 3), ("tree", 4)])
def test_a_complete_record_costs_no_request_for_its_check(bed, way, requests):
    """These are the members, the record and its files, and for a tree one lookup."""
    SUMS[way]("s:whole")
    assert len(bed.ska.requests) == requests, bed.ska.requests


@pytest.mark.parametrize(("cache", "option"), [("", r"with_parts=True"), ("simplecache::", r"nsync={.*?}")])
def test_the_advice_about_parts_leads_to_the_right_sum(cache, option):
    url = f"{cache}nsync://tree/s:parent/*.csv"
    with pytest.raises(DataIncomplete) as raised:
        sum_of_streams(url)
    options = eval(f"dict({re.search(option, str(raised.value))[0]})")  # as a user pastes it
    with pytest.raises(DataIncomplete, match=r"leaves out s:w\.csv") as raised:
        sum_of_streams(url, **options)
    assert sum_of_streams(cache + re.search(r"nsync://\S+\*\*\S+csv", str(raised.value))[0], **options) == 4021


def test_a_pattern_fails_only_if_the_folder_of_a_part_hides_a_match(bed):
    bed.publish("s:part", {"data/b.csv": b"20", "both.txt": b"300"})
    bed.publish("s:top", {"data/a.csv": b"1", "both.txt": b"300", "é.md": b"4000"}, related=parts("part"))
    for pattern, total in {"*.md": 4000, "é*": 4000, "*.txt": 300, "part/data/*": 20, "**/data/*": 21}.items():
        assert sum_of_streams(f"nsync://tree/s:top/{pattern}", with_parts=True) == total
    for pattern in ("data/*.csv", "data/**", "part/*.txt"):
        with pytest.raises(DataIncomplete):
            sum_of_streams(f"nsync://tree/s:top/{pattern}", with_parts=True)
    assert NsyncFileSystem(with_parts=True).glob("tree/s:parent/*/") == ["tree/s:parent/whole"]


@pytest.mark.parametrize("way", SUMS)
def test_a_file_of_a_record_and_of_its_parts_counts_once(bed, way):
    bed.publish("s:twin", {"x.csv": b"20", "y.csv": b"300"})
    bed.publish("s:top", {"p.csv": b"4000", "w.csv": b"1"}, related=parts("whole", "twin"))
    assert SUMS[way]("s:top", with_parts=True) == 4321


@pytest.mark.parametrize("named", [("s:top", "s:whole"), ("s:whole", "s:top")])
def test_each_record_that_is_named_gets_its_copy_of_a_file(bed, named):
    bed.publish("s:top", {"w.csv": b"1"}, related=parts("whole"))
    download_files(*named, with_parts=True)
    assert sorted(here()) == ["top/w.csv", "whole/w.csv", "whole/x.csv"]


@pytest.mark.parametrize("way", SUMS)
def test_a_record_and_its_parts_are_compared_with_its_document(bed, way):
    def add(did, files, size):
        document = {"distribution": {"number_files": files, "size": size}}
        bed.publish(did, {"t.csv": b"50000"}, related=parts("parent"), document=document)
        return SUMS[way](did, with_parts=True)

    assert add("s:sums", 4, 12) == add("s:own", 1, 5) == add("s:archive", 9, 12) == add("s:old", 4, 99) == 54021
    with pytest.raises(DataIncomplete, match="s:short is incomplete: with its parts it has 4 of 5 files"):
        add("s:short", 5, 13)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the block cache leaves its file open
@pytest.mark.parametrize("block_size", [4, 100])
@pytest.mark.parametrize("harm", ["refused", "rotten", "only the end is read"])
def test_the_block_cache_keeps_only_what_was_fetched(bed, monkeypatch, harm, block_size):
    def run(start=0):
        """Reads as a new process does."""
        fs = fsspec.filesystem("blockcache", target_protocol="nsync", cache_storage="c", skip_instance_cache=True)
        with fs.open("s:n.csv", block_size=block_size) as file:
            file.seek(start)
            return file.read(3) + file.read()

    monkeypatch.setenv("NSYNC_PATIENCE", "0")
    bed.publish("s:d", {"n.csv": b"12345678"})
    if harm == "only the end is read":
        assert run(4) == b"5678"
    else:
        bed.atlas.stored["/data/n.csv"] = bed.cms.stored["/data/n.csv"] = b"02345678" if harm == "rotten" else None
        with pytest.raises(OSError, match=r"s:n\.csv"):
            run()
        bed.atlas.stored["/data/n.csv"] = bed.cms.stored["/data/n.csv"] = b"12345678"
    assert run() == b"12345678"
    gc.collect()
