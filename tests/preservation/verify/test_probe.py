"""Tests that a replica is called bad only if it is, whatever its storage does.
tests/testbed/test_probing.py asks real servers."""

from __future__ import annotations

import base64
import gzip
import hashlib
import os
import random
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Optional

import pytest

from nsync.client.storage import https
from nsync.errors import ConfigError
from nsync.preservation.verify.credentials import StorageAccess, find_x509
from nsync.preservation.verify.probe import (
    DAMAGED,
    DOWN,
    MISSING,
    REFUSED,
    RIGHT,
    UNCHECKABLE,
    UNREADABLE,
    Probed,
    Prober,
    why_unmounted,
)
from tests.support.web.recording_storage import WebDav, webdav

DATA = next(one for n in count() if zlib.adler32(one := random.Random(n).randbytes(5000)) < 1 << 24)
"""Holds bytes whose adler32 begins with zeros."""
ROTTEN = DATA[:-1] + bytes([DATA[-1] ^ 1])
ADLER32, MD5 = f"{zlib.adler32(DATA):08x}", hashlib.md5(DATA).hexdigest()
PAGE = b"<!DOCTYPE html>\n<html><body>Please log in</body></html>"
PATH = "/rse/scope/f"


class Reply(NamedTuple):
    body: bytes = DATA
    headers: dict[str, Optional[str]] = {}  # noqa: RUF012 - never changed
    status: int = 200
    cut_at: Optional[int] = None


ABSENT = Reply(b"", status=404)
Script = Callable[[str, str], Optional[Reply]]
"""Answers a method and a path. None stands for what a storage without files says."""


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Any

    def do_GET(self) -> None:
        self.server.asked.append((self.command, self.path, self.headers.get("Authorization")))
        reply = self.server.script(self.command, self.path) or ABSENT
        headers = {"Content-Length": str(len(reply.body)), **reply.headers}
        self.send_response(reply.status)
        for key, value in headers.items():
            if value is not None:
                self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(reply.body[: reply.cut_at])
            self.close_connection = reply.cut_at is not None or headers["Content-Length"] is None

    do_HEAD = do_GET  # noqa: N815

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def log_message(self, *args: Any) -> None:
        """Keeps the output clean."""


@pytest.fixture
def server() -> Iterator[Any]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as made:
        made.asked, made.url = [], f"http://127.0.0.1:{made.server_port}"
        thread = threading.Thread(target=made.serve_forever, args=(0.002,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def dav(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebDav]:
    with webdav(tmp_path_factory.mktemp("dav")) as made:
        (made.directory / "f #?%").write_bytes(DATA)
        yield made


def probe(*pfns: str, by_reading: bool = False, access: Optional[StorageAccess] = None, **changes: Any) -> Probed:
    asked = {"size": len(DATA), "adler32": ADLER32, "md5": None, "is_own": True, **changes}
    with Prober(by_reading, access, again_s=0) as prober:
        return prober.probe("DISK", pfns, **asked)


def play(server: Any, script: Script, **changes: Any) -> Probed:
    server.script = script
    server.asked.clear()
    return probe(f"{server.url}{PATH}", **changes)


def has(reply: Reply, sends: Optional[Reply] = None) -> Script:
    return lambda method, path: None if path != PATH else sends if sends and method == "GET" else reply


def digest(value: str, body: bytes = DATA) -> Script:
    return has(Reply(body, {"Digest": value}))


def gets(server: Any) -> int:
    return sum(method == "GET" for method, _, _ in server.asked)


def in_base64(value: str) -> str:
    return base64.b64encode(bytes.fromhex(value)).decode()


@pytest.mark.parametrize(
    "header",
    [
        f"adler32={ADLER32}",
        f"ADLER32={ADLER32.upper()}",
        f"adler32={ADLER32.lstrip('0')}",
        f"adler32={in_base64(ADLER32)}",
        f"md5={in_base64(MD5)}",
        f"md5={in_base64(MD5).rstrip('=')}",
        f"MD5={MD5}",
        f"sha-256=AAAA, md5={in_base64(MD5)},adler32={ADLER32}",
    ],
)
def test_each_spelling_of_a_checksum_spares_the_reading(header: str, server: Any) -> None:
    assert play(server, digest(header), adler32=ADLER32.lstrip("0").upper(), md5=MD5) == Probed(RIGHT, "checksum")
    assert gets(server) == 1, "it is only opened"


@pytest.mark.parametrize("header", ["", "adler32=", "adler32=é?", "crc32c=00000000", "adler32=deadbeef", f"md5={MD5}"])
def test_without_the_right_checksum_the_bytes_decide(header: str, server: Any) -> None:
    counted: list[int] = []
    found = play(server, digest(header), on_bytes=counted.append)
    assert (found.outcome, found.method, sum(counted)) == (RIGHT, "read", len(DATA))
    assert ("deadbeef" in found.text) == ("deadbeef" in header)
    assert play(server, digest(header, ROTTEN)).outcome == DAMAGED


def test_only_reading_finds_rot_behind_a_stored_checksum(server: Any) -> None:
    stored = digest(f"adler32={ADLER32}", ROTTEN)
    assert play(server, stored).outcome == RIGHT
    assert (play(server, stored, by_reading=True).outcome, gets(server)) == (DAMAGED, 2)
    assert play(server, digest(f"adler32={ADLER32}", DATA[:9])).outcome == DAMAGED, "the size is wrong"


def other_bytes_each_time() -> Script:
    return lambda method, path: Reply(os.urandom(len(DATA))) if path == PATH else None


def login(status: int) -> Script:
    return lambda _, path: Reply(PAGE, status=status) if path == "/in" else Reply(b"", {"Location": "/in"}, 302)


UNTOLD = {"Content-Length": None}
STORAGES: dict[str, tuple[Script, str]] = {
    "has a flipped bit": (has(Reply(ROTTEN)), DAMAGED),
    "has half of it": (has(Reply(DATA[:2500])), DAMAGED),
    "has none of its bytes": (has(Reply(b"")), DAMAGED),
    "has more": (has(Reply(DATA * 2)), DAMAGED),
    "has stored a page": (digest(f"adler32={zlib.adler32(PAGE):x},md5={hashlib.md5(PAGE).hexdigest()}", PAGE), DAMAGED),
    "does not have it": (has(ABSENT), MISSING),
    "does not have it, and lists no directory": (lambda _, path: Reply(status=403) if path != PATH else None, MISSING),
    "lists it, and does not send it": (has(Reply(), ABSENT), UNREADABLE),
    "lists it, and fails to read it": (has(Reply(), Reply(PAGE, status=500)), UNREADABLE),
    "knows no HEAD": (has(Reply(status=405), Reply()), RIGHT),
    "fails": (has(Reply(PAGE, status=500)), DOWN),
    "is busy": (has(Reply(PAGE, {"Retry-After": "0"}, 503)), DOWN),
    "limits us": (has(Reply(PAGE, {"Retry-After": "0"}, 429)), DOWN),
    "will send it later": (has(Reply(b"", status=202)), DOWN),
    "requires a login": (has(Reply(PAGE, status=401)), REFUSED),
    "refuses": (has(Reply(PAGE, status=403)), REFUSED),
    "redirects to a login page": (login(200), DOWN),
    "redirects to a lost page": (login(404), MISSING),
    "answers all with text of the file's size": (lambda method, path: Reply(b"x" * len(DATA)), DOWN),
    "answers 200 with a page": (has(Reply(PAGE)), UNCHECKABLE),
    "answers 200 with JSON": (has(Reply(b'{"error": 1}', {"Content-Type": "application/json"})), UNCHECKABLE),
    "has a pool that answers with text": (has(Reply(), Reply(b"pool offline")), DOWN),
    "cuts the stream": (has(Reply(cut_at=100)), DOWN),
    "cuts a stream without a length": (has(Reply(), Reply(DATA[:100], UNTOLD)), DOWN),
    "cuts it, and never tells a size": (has(Reply(DATA[:100], UNTOLD)), UNCHECKABLE),
    "compresses": (has(Reply(gzip.compress(DATA), {"Content-Encoding": "gzip"})), UNCHECKABLE),
    "compresses, and HEAD does not tell": (has(Reply(), Reply(gzip.compress(DATA))), DOWN),
    "labels it as compressed": (has(Reply(DATA, {"Content-Encoding": "gzip"})), RIGHT),
    "sends different bytes each time": (other_bytes_each_time(), DOWN),
}


@pytest.mark.parametrize("kind", STORAGES)
def test_the_outcome_at_a_storage_that(kind: str, server: Any) -> None:
    script, outcome = STORAGES[kind]
    for by_reading in (False, True):
        for sums in ({}, {"adler32": None, "md5": MD5}):
            found = play(server, script, by_reading=by_reading, **sums)
            assert found.outcome == outcome, found
            assert outcome == RIGHT or found.text.startswith("DISK: ")


@pytest.mark.parametrize("kind", STORAGES)
def test_nothing_is_fetched_from_tape_at_a_storage_that(kind: str, server: Any) -> None:
    script, outcome = STORAGES[kind]
    found = play(server, script, by_reading=True, may_read=False)
    assert gets(server) == 0
    assert found.outcome == MISSING if outcome == MISSING else found.outcome in (DOWN, REFUSED, UNCHECKABLE)


def test_a_file_on_tape_is_right_by_its_checksum(server: Any) -> None:
    assert play(server, digest(f"adler32={ADLER32}"), by_reading=True, may_read=False) == Probed(RIGHT, "checksum")


@pytest.mark.parametrize("wrong", [ABSENT, Reply(ROTTEN), Reply(cut_at=0), Reply(b"", {"Retry-After": "0"}, 503)])
def test_one_wrong_answer_makes_no_file_bad(wrong: Reply, server: Any) -> None:
    for by_reading in (False, True):
        for at in range(1, 4):
            found = play(
                server,
                lambda m, p, at=at: wrong if len(server.asked) == at else has(Reply())(m, p),
                by_reading=by_reading,
            )
            assert found.outcome in (RIGHT, DOWN)


def test_a_slow_storage_is_down(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(https, "SILENCE_S", 0.05)
    ended = threading.Event()
    assert play(server, lambda method, path: ended.wait(5) and None).outcome == DOWN
    ended.set()


@pytest.mark.parametrize(
    ("size", "adler32", "stored", "outcome"),
    [
        (0, None, Reply(b""), RIGHT),
        (0, "00000001", Reply(b"", UNTOLD), RIGHT),
        (0, "00000001", Reply(b"x"), DAMAGED),
        (0, None, ABSENT, MISSING),
        (len(DATA), None, Reply(ROTTEN), UNCHECKABLE),
        (len(DATA), "unknown", Reply(), UNCHECKABLE),
        (len(DATA), None, Reply(DATA[:9]), DAMAGED),
        (len(DATA), None, ABSENT, MISSING),
    ],
)
def test_without_a_checksum_the_size_decides(
    size: int, adler32: Optional[str], stored: Reply, outcome: str, server: Any
) -> None:
    assert play(server, has(stored), size=size, adler32=adler32).outcome == outcome


def test_all_protocols_are_asked_before_a_file_is_bad(server: Any) -> None:
    doors = {"right": Reply(), "rotten": Reply(ROTTEN), "summed": Reply(DATA, {"Digest": f"adler32={ADLER32}"})}
    server.script = lambda method, path: {**doors, "broken": Reply(status=500)}.get(path[1:])

    def through(*names: str) -> Probed:
        return probe(*(f"{server.url}/{name}" for name in names))

    assert through("right", "summed") == Probed(RIGHT, "checksum")
    assert [through(first, "right").outcome for first in ("absent", "rotten", "broken")] == [RIGHT] * 3
    assert (through("absent", "rotten").outcome, through("broken", "absent").outcome) == (DAMAGED, MISSING)
    assert probe("srm://example.org/f", f"{server.url}/absent").outcome == MISSING
    assert probe("srm://example.org/f").outcome == probe().outcome == UNCHECKABLE


def test_the_caller_counts_the_bytes_and_can_stop(server: Any) -> None:
    def stop(_: int) -> None:
        raise InterruptedError

    counted: list[int] = []
    play(server, has(Reply(ROTTEN)), on_bytes=counted.append)
    assert sum(counted) == 2 * len(DATA)
    with pytest.raises(InterruptedError):
        play(server, has(Reply()), on_bytes=stop)


# ---- credentials


def test_only_own_storage_with_tls_gets_a_token(dav: WebDav, server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(dav.proxy))
    access, pfn = StorageAccess(token_for={"DISK": "secret"}.get), f"davs://127.0.0.1:{dav.port}/f #?%"
    for is_own, sent in ((True, "Bearer secret"), (False, "")):
        dav.requests.clear()
        for by_reading in (False, True):
            assert probe(pfn, access=access, is_own=is_own, by_reading=by_reading).outcome == RIGHT
        assert {token for _, _, token in dav.requests} == {sent}
    play(server, has(Reply()), access=access)
    assert {token for _, _, token in server.asked} == {None}


def test_a_storage_that_cannot_prove_its_name_is_not_asked(dav: WebDav) -> None:
    dav.requests.clear()
    found = probe(f"davs://localhost:{dav.port}/absent", access=StorageAccess(token_for={"DISK": "secret"}.get))
    assert (found.outcome, dav.requests) == (REFUSED, [])
    assert "X509_CERT_DIR" in found.text


def test_another_organisation_cannot_name_this_machine(server: Any, tmp_path: Path) -> None:
    found = play(server, has(Reply()), is_own=False, access=StorageAccess(own_url="https://nsync.example.org"))
    assert (found.outcome, server.asked) == (DOWN, [])
    assert "local address" in found.text
    (tmp_path / "f").write_bytes(DATA)
    assert probe(f"file://{tmp_path}/f", is_own=False).outcome == UNCHECKABLE


def test_the_certificate_is_found_where_rucio_has_it(dav: WebDav, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("X509_USER_PROXY", "X509_USER_CERT", "X509_USER_KEY"):
        monkeypatch.delenv(name, raising=False)
    assert find_x509(__file__) == (__file__, __file__)
    for name in ("X509_USER_CERT", "X509_USER_PROXY"):
        monkeypatch.setenv(name, __file__)
        with pytest.raises(ConfigError, match=f"{name} names"):
            find_x509(None)
        monkeypatch.setenv(name, str(dav.proxy))
        assert find_x509(__file__) == (str(dav.proxy), str(dav.proxy))


# ---- mounted storage


def test_a_mounted_file_is_read(tmp_path: Path) -> None:
    (folder := tmp_path / "rse/scope").mkdir(parents=True)
    (folder / "right #?%").write_bytes(DATA)
    (folder / "rotten").write_bytes(ROTTEN)
    (folder / (long := "n" * 250)).write_bytes(ROTTEN)
    os.mkfifo(folder / "pipe")
    expected = {"right #?%": RIGHT, "rotten": DAMAGED, long: DAMAGED, "gone": MISSING, "a/b": MISSING, "pipe": DOWN}
    found = {name: probe(f"file://localhost:0{folder}/{name}") for name in expected}
    assert {name: one.outcome for name, one in found.items()} == expected


def test_a_missing_mount_is_no_missing_file(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    found = probe(f"file://{tmp_path}/link/scope/f")
    assert found.outcome == DOWN
    assert "is broken" in found.text
    (fstab := tmp_path / "fstab").write_text(f"# none\n/dev/a / ext4 defaults 0 1\nse:/x {tmp_path}/empty nfs ro 0 0\n")
    assert "is not mounted" in why_unmounted(tmp_path / "empty/f", fstab)
    assert why_unmounted(tmp_path / "f", fstab) is None


def test_bytes_that_are_read_must_have_the_md5_too(server: Any) -> None:
    right, forged, adler32 = b"bdb", b"cbc", f"{zlib.adler32(b'bdb'):08x}"
    known = {"size": 3, "adler32": adler32, "md5": hashlib.md5(right).hexdigest(), "by_reading": True}
    assert play(server, digest(f"adler32={adler32}", right), **known).outcome == RIGHT
    found = play(server, digest(f"adler32={adler32}", forged), **known)
    assert found.outcome == DAMAGED
    assert "its md5 is" in found.text
    assert gets(server) == 2, "the storage's right adler32 does not confirm the damage"
