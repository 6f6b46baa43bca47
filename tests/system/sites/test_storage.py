"""Tests `verify`, `download` and `nsync://` with the same files and faults on each kind of storage.

XRootD and SeaweedFS are the real servers. The mocks answer as the sources of dCache and EOS do.

To add a storage, give it a row in `STORAGES`. The servers listen on loopback only, which is
verified at each start. XRootD has no option for that, so it gets its socket as from systemd.
SeaweedFS sends no telemetry, and gfal2 asks no BDII.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import pytest

from nsync.client import FilesMissing, download_files
from nsync.client.filesystem import NsyncFileSystem
from nsync.common import net
from nsync.core.namespace.keys import Did, Rse
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.probe import DAMAGED, MISSING, RIGHT, UNREADABLE, Prober
from nsync.preservation.verify.probe_pool import ProbePool
from nsync.preservation.verify.request import VerifyRequest
from nsync.rucio_access.tables.rse_rows import LocalRse
from tests.support.programs import storage_servers
from tests.support.programs.storage_mocks import mock_storage
from tests.support.programs.storage_servers import PAGE_CHECKSUMS, PUBLIC_FOLDER, SIGNED_FOLDER, S3Server
from tests.support.web.made_up_members import MadeUpFederation, members  # noqa: F401 - a fixture

DATA = random.Random(0).randbytes(300_000)
SOUND = {"right": DATA, "empty": b"", "odd ü+name": DATA}
BAD = {"gone": MISSING, "cut": DAMAGED, "rotten": DAMAGED}


class StoredFiles(NamedTuple):
    """Describes a storage with the files of SOUND, and with bad ones that should have DATA."""

    urls: dict[str, str]
    bad: dict[str, str]
    """What a check of all bytes must say of each bad file."""
    stores_checksums: bool
    """Whether a quick check may take a file with rot for right."""


def filled(server: Any, folder: str, url: Callable[[str], str]) -> dict[str, str]:
    """Writes the files that each storage has, and returns their addresses."""
    files = {**SOUND, "gone": DATA, "cut": DATA[:1000], "rotten": DATA}
    for name, data in files.items():
        server.put(f"{folder}/{name}", data)
    server.delete(f"{folder}/gone")
    server.rot(f"{folder}/rotten")
    return {name: url(f"{folder}/{name}") for name in files}


def on_xrootd(_: pytest.FixtureRequest, scheme: str, *directives: str) -> Iterator[StoredFiles]:
    with storage_servers.xrootd(*directives) as server:
        bad = {**BAD, "rotten": UNREADABLE} if PAGE_CHECKSUMS in directives else BAD
        yield StoredFiles(filled(server, "rse", partial(server.url, scheme=scheme)), bad, stores_checksums=True)


def on_seaweedfs(request: pytest.FixtureRequest, folder: str) -> Iterator[StoredFiles]:
    server = request.getfixturevalue("seaweedfs")
    url = server.signed_url if folder == SIGNED_FOLDER else server.url
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv(net.STORAGE_CA, str(server.authority))
        yield StoredFiles(filled(server, folder, url), BAD, stores_checksums=False)


def on_mock(_: pytest.FixtureRequest, kind: str) -> Iterator[StoredFiles]:
    with mock_storage(kind) as server:
        urls, bad = filled(server, "/rse", server.url), dict(BAD)
        for name, spoil in {
            "lost": server.lose_bytes,
            "rotten-and-noticed": partial(server.rot, is_noticed=True),
        }.items():
            server.put(f"/rse/{name}", DATA)
            spoil(f"/rse/{name}")
            urls[name], bad[name] = server.url(f"/rse/{name}"), UNREADABLE
        if kind == "eos":  # it sends the rest when the broken read goes on, so the wrong bytes are seen
            bad["rotten-and-noticed"] = DAMAGED
        yield StoredFiles(urls, bad, stores_checksums=kind != "s3")


STORAGES = {
    "xrootd": (on_xrootd, "root"),
    "xrootd-http": (on_xrootd, "dav"),
    "xrootd-page-checksums": (on_xrootd, "root", PAGE_CHECKSUMS),
    "seaweedfs": (on_seaweedfs, PUBLIC_FOLDER),
    "seaweedfs-signed": (on_seaweedfs, SIGNED_FOLDER),
    "mock-dcache": (on_mock, "dcache"),
    "mock-eos": (on_mock, "eos"),
    "mock-s3-signed": (on_mock, "s3"),
}


@pytest.fixture(scope="module")
def seaweedfs() -> Iterator[S3Server]:
    with storage_servers.seaweedfs() as server:
        yield server


@pytest.fixture(scope="module", params=STORAGES)
def stored(request: pytest.FixtureRequest) -> Iterator[StoredFiles]:
    start, *arguments = STORAGES[request.param]
    yield from start(request, *arguments)


# ---- verify


def replica(name: str, url: str) -> FileCopy:
    data = SOUND.get(name, DATA)
    row = {"is_available": True, "state": "A", "locks": 1, "version": "", "path": name, "agrees": True}
    return FileCopy(
        Did("s", name), "1", **row, bytes=len(data), adler32=f"{zlib.adler32(data):08x}", md5=None, pfns=(url,)
    )


def outcomes(stored: StoredFiles, by_reading: bool) -> dict[str, str]:
    rse, found = LocalRse("1", "SE", Rse("atlas", "SE"), False, False, {}), {}
    with (
        Prober(by_reading, again_s=0) as prober,
        closing(ProbePool((prober, prober), "atlas", VerifyRequest(), tick=lambda: None)) as pool,
    ):
        for name, url in stored.urls.items():
            probed = pool.answer(pool.ask(rse, replica(name, url), by_reading))
            assert probed.text.isprintable()
            assert "Signature" not in probed.text
            found[name] = probed.outcome
    return found


def test_reading_finds_each_bad_file_and_no_other(stored: StoredFiles) -> None:
    assert outcomes(stored, by_reading=True) == {**dict.fromkeys(SOUND, RIGHT), **stored.bad}


def test_the_quick_check_misses_only_rot_behind_a_stored_checksum(stored: StoredFiles) -> None:
    for name, outcome in outcomes(stored, by_reading=False).items():
        is_hidden = stored.stores_checksums and name.startswith("rotten") and outcome == RIGHT
        assert is_hidden or outcome == stored.bad.get(name, RIGHT), name


# ---- readers


@pytest.fixture
def publish(stored: StoredFiles, members: MadeUpFederation, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:  # noqa: F811
    """Provides a function that publishes the files as `s:d`, with this storage as the first."""

    def publish(has_mirror: bool) -> dict[str, bytes]:
        contents = {name: SOUND.get(name, DATA) for name in stored.urls}
        for name, file in members.publish("s:d", contents).items():
            _, at_mirror = file["replicas"]
            file["replicas"] = [{"rse": "SE", "instance": "atlas", "pfn": stored.urls[name]}]
            if has_mirror:
                file["replicas"].append(at_mirror)
        return contents

    monkeypatch.setenv("NSYNC_FROM", members.atlas.url)
    yield publish
    NsyncFileSystem.clear_instance_cache()


def downloaded(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (directory / "d").iterdir() if not path.name.endswith("~part")}


def test_a_download_keeps_only_right_files_and_gets_the_others_from_a_mirror(publish: Any, tmp_path: Path) -> None:
    publish(has_mirror=False)
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "right~part").write_bytes(DATA[:1001])  # of a download that was interrupted
    with pytest.raises(FilesMissing):
        download_files("s:d", directory=tmp_path)
    assert downloaded(tmp_path) == SOUND
    contents = publish(has_mirror=True)
    download_files("s:d", directory=tmp_path)
    assert downloaded(tmp_path) == contents


def test_streaming_gives_right_ranges_and_no_bad_file(stored: StoredFiles, publish: Any) -> None:
    publish(has_mirror=False)
    files = fsspec.filesystem("nsync")
    for name in stored.bad:
        with pytest.raises(OSError, match="cannot be read"):
            files.cat_file(f"s:{name}")
    assert {name: files.cat_file(f"s:{name}") for name in SOUND} == SOUND
    for start, end in [(0, 1), (4000, 200_000), (299_999, 400_000)]:
        assert files.cat_file("s:right", start, end) == DATA[start:end]


def test_streaming_goes_on_at_a_mirror(stored: StoredFiles, publish: Any) -> None:
    publish(has_mirror=True)
    files = fsspec.filesystem("nsync")
    assert [name for name in stored.bad if files.cat_file(f"s:{name}") != DATA] == []
