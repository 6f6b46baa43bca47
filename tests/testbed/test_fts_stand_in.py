"""Tests the testbed's stand-in for FTS: it copies only right bytes, and only between the storages
of its testbed. tests/testbed/test_daemons.py has Rucio's conveyor as its client."""

from __future__ import annotations

import hashlib
import http.client
import json
import shutil
import socket
import threading
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from nsync.testbed import layout
from nsync.testbed.layout import LOOPBACK
from nsync.testbed.programs import copying, fts
from tests.support.plugins import left_out
from tests.support.programs import storage_servers
from tests.support.waiting import wait_until

BYTES = b"two muons"
ADLER32 = f"ADLER32:{zlib.adler32(BYTES):08x}"


class StandIn:
    """Holds a stand-in, a file at atlas, and a place for its copy at cms."""

    def __init__(self, bed: layout.Layout, port: int) -> None:
        self.port = port
        self.source, self.target = (instance.storage / "DISK" / "f" for instance in bed.instances)
        self.source.parent.mkdir(parents=True)
        self.source.write_bytes(BYTES)

    def ask(self, method: str, path: str, body: str = "") -> tuple[int, Any]:
        with closing(http.client.HTTPConnection(LOOPBACK, self.port, timeout=10)) as connection:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer.status, json.load(answer)

    def copy(
        self, sources: Sequence[object] = (), target: object = None, checksum: str = ADLER32, **params: Any
    ) -> Any:
        """Submits one file, and returns its report when the job has ended."""
        file = {
            "sources": [url(one) for one in sources or [self.source]],
            "destinations": [url(target or self.target)],
            "checksum": checksum,
        }
        job = "/jobs/" + self.ask("POST", "/jobs", json.dumps({"files": [file], "params": params}))[1]["job_id"]
        wait_until(lambda: self.ask("GET", job)[1][0]["job_state"] in ("FINISHED", "FAILED"), lambda: job)
        return self.ask("GET", job)[1][0]["files"][0]


def url(place: object) -> str:
    return f"file://{place}" if isinstance(place, Path) else str(place)


@pytest.fixture
def stand_in(tmp_path: Path) -> Iterator[StandIn]:
    bed = layout.plan(tmp_path, 2)
    with closing(fts.Jobs(bed.instances)) as jobs, fts.server(0, jobs, lambda: True) as server:
        assert server.server_address[0] == LOOPBACK
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield StandIn(bed, server.server_address[1])
        server.shutdown()


@pytest.mark.parametrize("checksum", [ADLER32, f"MD5:{hashlib.md5(BYTES, usedforsecurity=False).hexdigest()}"])
def test_a_damaged_source_costs_the_destination_and_the_next_one_is_taken(stand_in: StandIn, checksum: str) -> None:
    damaged = stand_in.source.with_name("damaged")
    damaged.write_bytes(BYTES.upper())
    stand_in.copy()
    assert "SOURCE No such file" in stand_in.copy([damaged.with_name("missing")], overwrite=True)["reason"]
    assert stand_in.target.exists()
    assert "DESTINATION CHECKSUM MISMATCH" in stand_in.copy([damaged], checksum=checksum, overwrite=True)["reason"]
    assert not stand_in.target.exists()
    report = stand_in.copy([damaged, damaged.with_name("missing"), stand_in.source], checksum=checksum)
    assert (report["file_state"], report["source_surl"]) == ("FINISHED", url(stand_in.source))
    assert stand_in.target.read_bytes() == BYTES


@pytest.mark.parametrize("tool", ["gfal2", "xrdcp"])
def test_between_xrootd_servers_rot_behind_a_stored_checksum_costs_the_destination(
    tool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if tool == "gfal2":
        left_out.program("gfal-copy", "gfal2-util-scripts gfal2-plugin-xrootd")
    with storage_servers.xrootd() as source, storage_servers.xrootd() as target:
        if tool == "xrdcp":
            monkeypatch.setattr(shutil, "which", lambda name: None)
        atlas, cms = layout.plan(tmp_path, 2, storage="xrootd").instances
        instances = [replace(atlas, storage_port=source.port), replace(cms, storage_port=target.port)]
        transfer = (instances, source.url("a/f"), target.url("b/f"), ADLER32, copying.CopyOptions(overwrite=True))
        source.put("a/f", BYTES)
        copying.copy(*transfer)
        assert (target.directory / "b/f").read_bytes() == BYTES

        source.rot("a/f")
        said = "(?is)gfal-copy.*checksum" if tool == "gfal2" else "DESTINATION CHECKSUM MISMATCH"
        with pytest.raises(copying.CopyFailed, match=said):
            copying.copy(*transfer)
        assert not (target.directory / "b/f").exists()


def test_a_file_is_overwritten_only_if_the_job_says_so(stand_in: StandIn) -> None:
    stand_in.target.parent.mkdir(parents=True)
    stand_in.target.write_bytes(b"old")
    assert "overwrite is not enabled" in stand_in.copy()["reason"]
    assert stand_in.target.read_bytes() == b"old"
    assert stand_in.copy(overwrite=True)["file_state"] == "FINISHED"
    assert stand_in.target.read_bytes() == BYTES


def test_nothing_outside_the_storages_is_read_or_written(stand_in: StandIn, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.write_bytes(b"mine")
    with socket.create_server((LOOPBACK, 0)) as other:
        climbing = stand_in.source.parent / ".." / ".." / ".." / "outside"
        for place in (outside, climbing, f"https://{LOOPBACK}:{other.getsockname()[1]}/f"):
            assert "is refused" in stand_in.copy([place], checksum="")["reason"]
            assert "is refused" in stand_in.copy(target=place, overwrite=True)["reason"]
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()
    assert outside.read_bytes() == b"mine"
    assert not stand_in.target.exists()


@pytest.mark.parametrize("storage", layout.STORAGES)
def test_the_address_of_another_host_names_no_place(tmp_path: Path, storage: str) -> None:
    (atlas,) = instances = layout.plan(tmp_path, 1, storage=storage).instances
    own = atlas.urls.get("storage", "file://localhost")
    assert copying.file_at(instances, f"{own}{atlas.storage}/f")
    for other in (own.replace(LOOPBACK, "a.invalid").replace("localhost", "a.invalid"), f"{own}@a.invalid", "x://["):
        with pytest.raises(copying.CopyFailed):
            copying.file_at(instances, f"{other}{atlas.storage}/f")


def test_a_cancelled_job_copies_no_file_that_has_not_begun(stand_in: StandIn) -> None:
    files = [{"sources": [url(stand_in.source)], "destinations": [url(stand_in.target)]}] * 2
    begun, go_on = threading.Event(), threading.Event()
    with patch.object(fts, "copy", side_effect=lambda *_: (begun.set(), go_on.wait(10))) as copy:
        job = "/jobs/" + stand_in.ask("POST", "/jobs", json.dumps({"files": files}))[1]["job_id"]
        wait_until(begun.is_set, "the transfer has begun")
        assert stand_in.ask("DELETE", job)[1]["job_state"] == "ACTIVE"
        go_on.set()
        wait_until(lambda: stand_in.ask("GET", job)[1][0]["job_state"] == "FINISHEDDIRTY", lambda: job)
    assert [file["file_state"] for file in stand_in.ask("GET", job)[1][0]["files"]] == ["FINISHED", "CANCELED"]
    assert copy.call_count == 1


def test_an_unknown_job_is_lost_in_the_words_that_rucio_knows(stand_in: StandIn) -> None:
    assert [job["http_status"] for job in stand_in.ask("GET", "/jobs/a,b?files=reason")[1]] == ["404 Not Found"] * 2
    for method in ("POST", "DELETE"):
        status, answer = stand_in.ask(method, "/jobs/a", "{}")
        assert status == 200
        assert "http_message" in answer


@pytest.mark.parametrize("body", ["", "[]", '{"files": []}', '{"files": [{"sources": [], "destinations": ["a"]}]}'])
def test_a_malformed_job_is_refused(stand_in: StandIn, body: str) -> None:
    assert stand_in.ask("POST", "/jobs", body)[0] == 400
