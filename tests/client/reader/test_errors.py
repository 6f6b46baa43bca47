"""Tests that no failure of a member or a storage looks like absent data: a result is right, or an
error. tests/web/test_reader.py does the same with an account."""

from __future__ import annotations

import json
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any, Optional

import fsspec
import pytest

from nsync.client import DataIncomplete, DataNotFound, Reader, WrongRequest, cite, download_files
from nsync.client.filesystem import NsyncFileSystem
from nsync.client.reader.members import Members
from nsync.errors import NsyncError, TransportError
from tests.support import cli
from tests.support.web.made_up_members import FAILURES, MadeUpFederation, Said, members  # noqa: F401 - a fixture

DOI, CONTENTS = "10.5072/d", {"a": b"0123456789", "b": b"b", "c": b"c"}
DIDS = ["s:a", "s:b", "s:c"]
KINDS = {**FAILURES, "cut": Said(body=b"0123456789", cut_at=0), "busy": Said(429, headers={"Retry-After": "999"})}


@pytest.fixture
def bed(members: MadeUpFederation, tmp_path: Path, monkeypatch: Any) -> Iterator[MadeUpFederation]:  # noqa: F811
    members.publish("s:d", CONTENTS, doi=DOI)
    members.publish("s:d2", {"e": b"e"})
    monkeypatch.setenv("NSYNC_FROM", ",".join(member.url for member in members))
    monkeypatch.setattr("nsync.common.net.HttpPolicy.STORAGE.wait_s_max", 0)
    monkeypatch.setattr("ssl.SSLContext.load_verify_locations", lambda *_, **__: None)  # slow, and not used
    monkeypatch.chdir(tmp_path)
    yield members
    end_program()


def end_program() -> None:
    for thread in threading.enumerate():
        if thread.name == "nsync-request":
            thread.join()
    NsyncFileSystem.clear_instance_cache()
    shutil.rmtree("out", ignore_errors=True)


def names(method: str, *what: str) -> list[str]:
    with Reader() as reader:
        return [one["name"] for one in getattr(reader, method)(*what)]


def cached(fs: Any) -> Any:
    return fsspec.filesystem("simplecache", fs=fs, cache_storage="out", skip_instance_cache=True)


def printed(key: str, *words: str) -> list[str]:
    if (done := cli.run(*words, "--json")).returncode:
        raise NsyncError(done.stderr)
    return [one["name"] for one in json.loads(done.stdout)[key]]


USES: dict[str, tuple[Callable[[Any], Any], Any]] = {
    "exists": (lambda fs: fs.exists("s:a") and fs.isdir(DOI), True),
    "walk": (lambda fs: [files for _, _, files in fs.walk("s:d")], [DIDS]),
    "glob": (lambda fs: fs.glob("s:d*/*"), [*DIDS, "s:e"]),
    "open_files": (lambda fs: [file.path for file in fsspec.open_files(f"nsync://{DOI}/*")], DIDS),
    "range": (lambda fs: fs.cat_ranges(["s:a"], 2, 5), [b"234"]),
    "omit": (lambda fs: fs.cat(["s:b"], on_error="omit"), {"s:b": b"b"}),
    "mapper": (lambda fs: fsspec.get_mapper("nsync://s:d").getitems(["b"], on_error="omit"), {"b": b"b"}),
    "cache": (lambda fs: cached(fs).get_mapper("s:d").getitems(["b"], on_error="omit"), {"b": b"b"}),
    "search": (lambda fs: names("search"), ["d", "d2"]),
    "content": (lambda fs: names("content", "s:d"), [*CONTENTS]),
    "cite": (lambda fs: [one.did for one in cite("s:a")], ["s:d"]),
    "download": (lambda fs: [path.read_bytes() for path in download_files("s:b", directory="out")], [b"b"]),
    "files": (lambda fs: printed("files", "files", "s:d"), [*CONTENTS]),
    "query": (lambda fs: printed("dids", "query", DOI), ["d"]),
}
"""Holds what readers do, with the right result."""


def succeeds(use: str) -> bool:
    """Runs a new program. Returns False if it ends with an error that does not mean absence."""
    run, right = USES[use]
    try:
        assert run(NsyncFileSystem()) == right
    except (FileNotFoundError, DataNotFound):
        raise
    except (OSError, NsyncError):
        return False
    finally:
        end_program()
    return True


def fail_requests(bed: MadeUpFederation, said: Optional[Said], failing: range) -> Iterator[int]:
    numbers = count()
    for member in bed:
        member.fault = lambda route, asked: said if next(numbers) in failing else None
    return numbers


CASES = [
    pytest.param(use, kind, marks=() if kind == "stalled" or use in ("range", "content", "query") else pytest.mark.long)
    for use in USES
    for kind in KINDS
]
"""Holds each use with each failure. Three uses reach all routes and the storage."""


@pytest.mark.parametrize(("use", "kind"), CASES)
def test_each_failure_at_each_request_gives_the_right_result_or_an_error(
    bed: MadeUpFederation, use: str, kind: str
) -> None:
    numbers = fail_requests(bed, None, range(0))
    assert succeeds(use)
    for at in range(next(numbers)):
        fail_requests(bed, KINDS[kind], range(at, at + 1))
        assert succeeds(use) or kind == "slow", f"nobody else was asked after request {at}"
        fail_requests(bed, KINDS[kind], range(at, 1000))
        assert not succeeds(use), at


@pytest.mark.parametrize("use", USES)
def test_a_member_that_is_behind_does_not_answer_for_a_home_that_fails(bed: MadeUpFederation, use: str) -> None:
    bed.atlas.fault = lambda route, asked: Said(500)
    for member in (bed.cms, bed.ska):
        member.behind, member.records = {"atlas"}, {did: member.records[did] for did in ("s:d2", "s:e")}
        is_right = succeeds(use)
    assert not is_right


@pytest.mark.parametrize("use", USES)
def test_a_member_that_is_behind_is_not_believed_when_it_is_named_first(bed, use, monkeypatch):
    monkeypatch.setenv("NSYNC_FROM", bed.cms.url)
    for member in (bed.cms, bed.ska):
        member.behind, member.records = {"atlas"}, {did: member.records[did] for did in ("s:d2", "s:e")}
    assert succeeds(use)
    bed.atlas.stop()
    assert not succeeds(use)


def test_the_files_of_a_collection_come_from_a_member_that_has_all_changes(bed, monkeypatch, caplog):
    monkeypatch.setenv("NSYNC_FROM", bed.cms.url)
    bed.cms.behind = bed.ska.behind = {"atlas"}
    bed.cms.records["s:d"] = {**bed.cms.records["s:d"], "length": 1, "did_type": "CONTAINER"}
    bed.cms.files["s:d"] = bed.cms.files["s:d"][:1]
    assert succeeds("open_files")
    bed.atlas.stop()
    assert not succeeds("open_files")
    assert names("files", "s:d2") == ["e"]
    assert "s:d2 is read from a member that may lack" in caplog.text


@pytest.mark.parametrize("use", ["open_files", "content"])
@pytest.mark.parametrize("current", ["atlas", "ska"])
def test_a_member_that_is_cut_off_gives_way_to_a_current_one(bed, monkeypatch, use, current):
    monkeypatch.setenv("NSYNC_FROM", bed.cms.url)
    bed.cms.cut_off, bed.ska.cut_off = True, current != "ska"
    for stale in [member for member in bed if member.cut_off]:
        stale.records["s:d"], stale.files["s:d"] = {**stale.records["s:d"], "length": 1}, stale.files["s:d"][:1]
    if current == "ska":
        bed.atlas.stop()
    assert succeeds(use)


def test_a_container_comes_from_a_member_that_is_current_in_each_of_its_scopes(bed):
    """cms is the home of the container, and lacks a file that atlas has added within it."""
    bed.publish("c:all", {"a": b"1", "b": b"2"}, did_type="CONTAINER", inner_parts=[], inner_scopes=["s"])
    bed.cms.records["c:all"] = {**bed.cms.records["c:all"], "length": 1}
    bed.cms.files["c:all"], bed.cms.behind = bed.cms.files["c:all"][:1], {"atlas"}
    current = bed.atlas.answer("instances", {})
    bed.cms.fault = lambda route, asked: current if (route, asked.get("scope")) == ("instances", "c") else None
    with Reader(bed.cms.url) as reader:
        assert len(list(reader.files("c:all"))) == 2


def test_the_data_of_a_home_that_is_gone_stay_readable(bed, monkeypatch):
    monkeypatch.setenv("NSYNC_FROM", bed.cms.url)
    bed.cms.cut_off, bed.ska.cut_off, bed.ska.records = True, True, {}
    bed.atlas.stop()
    with Reader() as reader:
        assert len(list(reader.files("s:*"))) == len(bed.cms.files["s:d"]) + 1
    assert [route for route, _ in bed.ska.requests] == ["instances"], "it is asked once, and not for each record"


def test_a_member_that_is_too_old_to_say_if_it_is_cut_off_is_passed_over(bed):
    listed = Said(body={"instances": [{"name": "cms", "rucio": bed.cms.url, "me": True}]})
    bed.cms.fault = lambda route, asked: listed if route == "instances" else None
    with Reader(bed.cms.url) as reader, pytest.raises(TransportError, match="too old"):
        reader.record("s:d")
    with Reader(f"{bed.cms.url},{bed.ska.url}") as reader:
        assert reader.record("s:d")["name"] == "d"


def test_a_search_that_may_be_incomplete_gives_its_results_and_says_so(bed):
    bed.atlas.behind, bed.cms.behind, bed.ska.behind = {"cms"}, {"ska"}, {"cms"}
    done = cli.run("query", "--json")
    answer = json.loads(done.stdout)
    assert done.returncode == 5
    assert len(answer["dids"]) == 2
    assert "problem" in answer["instances"]["cms"]
    assert printed("dids", "query", "s:*") == ["d", "d2"], "only the home of the scope counts"


def test_a_busy_member_answers_though_it_always_lacks_some_change(bed, monkeypatch):
    def write(route, asked):
        bed.atlas.behind = {"ska"} if bed.atlas.behind == {"cms"} else {"cms"}

    monkeypatch.setattr("nsync.client.reader.backlog.CATCH_UP_S", 30)
    bed.atlas.fault = write
    assert succeeds("search")
    assert not bed.cms.requests
    assert not bed.ska.requests


def test_absence_is_told_while_the_failed_member_cannot_have_the_data(bed: MadeUpFederation) -> None:
    fs = NsyncFileSystem()
    bed.ska.fault, bed.atlas.behind, bed.cms.behind = lambda route, asked: Said(500), {"ska"}, {"ska"}
    assert not fs.exists("s:none"), "ska is not the home"
    assert fs.cat(f"{DOI}/b") == b"b", "though ska could have a record with this DOI"
    bed.atlas.stop()
    assert not fs.exists("s:none"), "cms has all changes of the home"
    assert fs.get_mapper("s:d").getitems(["b", "none"], on_error="omit") == {"b": b"b"}


def test_the_home_is_asked_after_another_thread_has_turned_to_it(bed: MadeUpFederation) -> None:
    del bed.cms.records["s:d"]
    asked = ("record", "scope=s&name=d")
    with closing(Members([bed.cms.url])) as asking:
        with suppress(DataNotFound):
            asking.ask(*asked)
        (other := threading.Thread(target=asking.ask_home, args=(*asked, lambda record: [record]))).start()
        other.join()
        assert asking.ask_home(*asked, lambda record: [record])
        end_program()


def test_what_was_listed_does_not_become_absent(bed: MadeUpFederation) -> None:
    fs = NsyncFileSystem()
    fs.ls("s:d")
    for member in bed:
        member.stored.clear()
        del member.records["s:a"]
        member.records["hidden"] = member.records.pop("s:d2")  # a search still finds it
    with pytest.raises(OSError, match=r"Errno 5.*HTTP 404"):
        fs.cat("s:a")
    with pytest.raises(ConnectionError, match="just changed"):
        fs.glob("s:d*/*")


def test_a_name_is_not_absent_from_an_incomplete_record_nor_if_it_has_two_meanings(bed: MadeUpFederation) -> None:
    bed.atlas.records["s:d"].update(incomplete="1 file is lost", record_id=7)
    bed.atlas.records["s:d2"].update(record_id=7)
    for path, error, said in [("s:d/x", DataIncomplete, "1 file is lost"), ("7", OSError, "name one")]:
        with pytest.raises(error, match=said):
            NsyncFileSystem().exists(path)


def test_programs_still_get_the_errors_that_they_ask_for(bed: MadeUpFederation, caplog: Any) -> None:
    fail_requests(bed, FAILURES["stalled"], range(1000))
    assert isinstance(NsyncFileSystem().cat(["s:a"], on_error="return")["s:a"], ConnectionError)
    assert "no member answers" in caplog.text
    for error in (WrongRequest, TransportError):
        with pytest.raises(error):
            names("search", "muon")
