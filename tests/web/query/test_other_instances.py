"""Tests that one instance that hangs, lies or sends too much cannot keep back the answers of the
others."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Callable

import pytest

from nsync.cli.query import _fail_if_unanswered
from nsync.web.inner import ANSWER_BYTES_MAX
from nsync.web.limits import silence
from nsync.web.limits.silence import SilentServers
from nsync.web.query import other_instances
from nsync.web.query.other_instances import ANSWER_S_MAX, Question, ask
from tests.support.waiting import WAIT_S_MAX, wait_until

GOOD = b'{"scope": "atlas.open", "name": "d1"}\n'


class Handler(BaseHTTPRequestHandler):
    """Answers in the way that the path names."""

    def do_GET(self) -> None:
        with suppress(OSError):  # the client gives up
            WAYS[self.path.split("/")[1]][0](self)

    def log_message(self, format: str, *args: object) -> None:
        pass

    def send(self, *parts: bytes, status: int = 200, **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        for part in parts:
            self.wfile.write(part)


WAYS: dict[str, tuple[Callable[[Handler], None], str]] = {
    "never-ends": (lambda it: it.send(*[b" " * (1 << 20)] * ((ANSWER_BYTES_MAX >> 20) + 2)), "more than"),
    "redirects": (lambda it: it.send(status=302, Location="/good"), "HTTP 302"),
    "refuses": (lambda it: it.send(status=403, ExceptionMessage="no" * 999), "HTTP 403: nono"),
    "sends-html": (lambda it: it.send(b"<html>"), "cannot be read"),
    "nests": (lambda it: it.send(b"[" * 100_000), "cannot be read"),
    "compresses": (lambda it: it.send(b"\x1f\x8b", **{"Content-Encoding": "gzip"}), "cannot be read"),
}


def question(server: str) -> Question:
    return Question(server, "token", lambda get: get("/question"))


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Provides a server on the loopback address. Nothing watches it after the test."""
    is_over = threading.Event()
    silent = SilentServers(lambda server: is_over.is_set() or other_instances._answers(server))
    monkeypatch.setattr(other_instances, "_silent", silent)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    is_over.set()
    server.shutdown()
    thread.join()
    server.server_close()


def test_the_others_answer_in_time(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The slow servers never finish by themselves. The good one is asked after them, so it would
    have no time left if they were asked in turn."""
    has_returned = threading.Event()

    def drip(handler: Handler) -> None:
        handler.send()
        while not has_returned.wait(ANSWER_S_MAX / 10):
            handler.wfile.write(b" ")

    monkeypatch.setitem(WAYS, "hangs", (lambda _: has_returned.wait(), "no answer in"))
    monkeypatch.setitem(WAYS, "drips", (drip, "no answer in"))
    monkeypatch.setitem(WAYS, "good", (lambda it: it.send(GOOD), ""))
    monkeypatch.setitem(WAYS, "has-none", (lambda it: it.send(status=404, ExceptionClass="DataIdentifierNotFound"), ""))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        questions = {name: question(f"{url}/{name}") for name in WAYS}
        replies = ask({**questions, "is-down": question(f"http://127.0.0.1:{port}")})
    has_returned.set()
    assert [line["name"] for line in replies["good"].lines] == ["d1"]
    assert replies["has-none"].is_absent
    assert replies["has-none"].problem is None
    assert "cannot be reached" in str(replies["is-down"].problem)
    assert {name for name, reply in replies.items() if reply.state().get("timed_out")} == {"hangs", "drips"}
    for name, (_, problem) in WAYS.items():
        assert problem in (replies[name].problem or ""), name
        assert problem == "" or not replies[name].lines
        assert len(replies[name].problem or "") < 300


def test_a_silent_instance_is_waited_for_once(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in ((other_instances, "ANSWER_S_MAX", 0.6), (other_instances, "SLOW_S", 0.5)):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(silence, "PAUSE_S", 0.05)
    is_back, tokens = threading.Event(), []

    def answer(it: Handler) -> None:
        tokens.append(it.headers.get("X-Rucio-Auth-Token"))
        is_back.wait(WAIT_S_MAX)
        it.send(GOOD)

    monkeypatch.setitem(WAYS, "ill", (answer, ""))
    asked = {"ill": question(f"{url}/ill")}
    assert "no answer" in str(ask(asked)["ill"].problem)
    for _ in range(20):
        assert "queried again when its server answers" in str(ask(asked)["ill"].problem)
        assert other_instances.ask_instances(f"{url}/ill").problem is not None, "a login does not wait either"
        time.sleep(0.05)
    assert tokens.count("token") == 1
    is_back.set()
    wait_until(lambda: ask(asked)["ill"].problem is None, "the instance is queried again")


def test_a_busy_instance_is_asked_again_when_it_says(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    times: dict[str, list[float]] = {"1": [], "3600": []}

    def answer(it: Handler) -> None:
        wait = it.path.split("/")[1]
        times[wait].append(time.monotonic())
        it.send(GOOD) if times[wait][1:] else it.send(status=429, **{"Retry-After": wait})

    for wait in times:
        monkeypatch.setitem(WAYS, wait, (answer, ""))
    asked = {wait: question(f"{url}/{wait}") for wait in times}
    replies = ask(asked)
    assert replies["1"].lines
    assert times["1"][1] - times["1"][0] >= 1
    assert "HTTP 429" in str(replies["3600"].problem)
    assert "HTTP 429" in str(ask(asked)["3600"].problem)
    assert len(times["3600"]) == 1


@pytest.mark.parametrize(("kind", "is_list"), [("application/x-json-stream", True), ("text/html", False)])
def test_the_empty_answer_of_a_proxy_is_no_empty_list(kind: str, is_list: bool) -> None:
    reply = other_instances.reply_in(other_instances.Received(200, None, {"Content-Type": kind}))
    assert (reply.problem is None) == is_list


def test_only_a_query_that_timed_out_gets_the_advice_for_many_files(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        _fail_if_unanswered({"slow": {"problem": "a", "timed_out": True}, "down": {"problem": "b"}}, "files")
    assert ["use nsync files" in line for line in capsys.readouterr().err.splitlines()] == [True, False]
