"""Tests the check of one replica against mocks of the storage that sites run."""

from __future__ import annotations

import ssl
import zlib

import pytest

from nsync.client.storage import X509Files, xrootd
from nsync.preservation.verify.credentials import StorageAccess
from nsync.preservation.verify.probe import DAMAGED, DOWN, MISSING, RIGHT, UNCHECKABLE, UNREADABLE, Prober
from tests.support.programs.storage_mocks import KINDS, mock_storage
from tests.system.sites import servers

DATA = bytes(range(256)) * 20
ADLER32 = f"{zlib.adler32(DATA):08x}"


def probe(pfn, by_reading=False):
    with Prober(by_reading, again_s=0) as prober:
        return prober.probe("SE", [pfn], len(DATA), ADLER32, None, is_own=True)


@pytest.mark.parametrize("kind", ["dcache", "eos"])
def test_the_quick_check_opens_the_file_behind_the_name(kind):
    with mock_storage(kind) as storage:
        storage.put("/f", DATA)
        assert (probe(storage.url("/f")).outcome, storage.sent_bytes) == (RIGHT, 1)
        storage.disk["/f"] = DATA[:100]
        assert probe(storage.url("/f")).outcome != RIGHT
        storage.lose_bytes("/f")
        assert probe(storage.url("/f")).outcome == UNREADABLE


@pytest.mark.parametrize("by_reading", [False, True])
def test_a_file_that_dcache_has_only_on_tape_is_not_recalled(by_reading):
    with mock_storage("dcache") as storage:
        storage.put("/f", DATA)
        storage.move_to_tape("/f")
        assert (probe(storage.url("/f"), by_reading).outcome, storage.recalled) == (UNCHECKABLE, [])


def test_a_busy_storage_is_not_taken_for_one_without_tape(monkeypatch):
    """A proxy hides the name of dCache."""
    monkeypatch.setattr(KINDS["dcache"], "server_version", "proxy")
    monkeypatch.setattr(KINDS["dcache"], "propfind", lambda door, path: door.reply(503))
    with mock_storage("dcache") as storage:
        storage.put("/f", DATA)
        storage.move_to_tape("/f")
        assert (probe(storage.url("/f")).outcome, storage.recalled) == (DOWN, [])


def test_a_file_that_xrootd_calls_offline_is_not_recalled(monkeypatch):
    questions = []

    def xrdfs(server, login, question, wait_s):
        questions.append(question)
        return b"Size:   5120\nFlags:  24 (Offline|IsReadable)\n"

    monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    monkeypatch.setattr(xrootd, "is_installed", lambda: True)
    monkeypatch.setattr(xrootd, "_xrdfs", xrdfs)
    monkeypatch.delattr(xrootd, "read")
    assert (probe("root://127.0.0.1//f").outcome, questions) == (UNCHECKABLE, [["stat", "/f"]])


@pytest.mark.parametrize("by_reading", [False, True])
def test_bad_files_are_found_at_addresses_that_are_signed_for_get(by_reading):
    files = {"/right": DATA, "/rotten": DATA[::-1], "/cut": DATA[:9], "/empty": b"", "/page": b"<html>"}
    with mock_storage("s3") as storage:
        for path, data in files.items():
            storage.put(path, data)
        answers = [probe(storage.url(path), by_reading) for path in (*files, "/gone")]
    assert [answer.outcome for answer in answers] == [RIGHT, DAMAGED, DAMAGED, DAMAGED, UNCHECKABLE, MISSING]
    assert "Signature" not in str(answers)


def test_the_text_of_a_storage_is_cleaned():
    said = b"Server responded with an error: [3011] no\x1b such\r\nfile\0"
    assert str(xrootd._failure("root://se", 54, said)).endswith("[3011] no such file")


def test_a_renewed_proxy_is_used_within_a_run(tmp_path):
    made = []
    for name in ("old", "new"):
        (tmp_path / name / "etc").mkdir(parents=True)
        made.append(servers.certificates(tmp_path / name))
    old, new = made
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(new.host, new.key)
    tls.load_verify_locations(new.authority)
    tls.verify_mode = ssl.CERT_REQUIRED
    proxy, are_right = tmp_path / "proxy", []
    access = StorageAccess(X509Files(str(proxy), str(proxy)))
    with mock_storage("eos", tls) as storage, Prober(access=access) as prober:
        storage.put("/f", DATA)
        for certificates in (old, new):
            (tmp_path / "next").write_bytes(certificates.host.read_bytes() + certificates.key.read_bytes())
            (tmp_path / "next").replace(proxy)
            answer = prober.probe("SE", [storage.url("/f")], len(DATA), ADLER32, None, is_own=True)
            are_right.append(answer.outcome == RIGHT)
    assert are_right == [False, True]
