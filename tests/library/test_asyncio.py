"""Tests that a service on asyncio embeds a `Namespace`, and ends cleanly."""

from __future__ import annotations

import asyncio
import gc
import json
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest

from nsync import ConfigError, Namespace, TransportError, dataset, opendata
from nsync.testbed.layout import free_ports
from tests.support.waiting import until, wait_until

SERVICE = Path(__file__).parents[2] / "examples" / "service.py"
# A shell lets its background jobs ignore SIGINT.
WITH_CTRL_C = (
    "import runpy, signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler);"
    " del sys.argv[0]; runpy.run_path(sys.argv[0], run_name='__main__')"
)

# Before 3.11, asyncio warns of each TLS connection that the other side has ended, although its
# socket is closed.
WARNINGS = ["error", *(["ignore:unclosed transport <asyncio.sslproto"] if sys.version_info < (3, 11) else [])]
pytestmark = [pytest.mark.filterwarnings(rule) for rule in WARNINGS[1:]]


def member(name):
    return {"name": name, "url": f"https://127.0.0.1:{free_ports(1)[0]}", "scopes": [f"{name}."]}


@pytest.fixture(autouse=True)
def no_open_socket():
    yield
    gc.collect()  # a warning fails the test


@pytest.fixture
def lab(tmp_path):
    with Namespace.found(tmp_path / "lab", **member("lab")) as namespace, namespace.gossip():
        yield namespace


@contextmanager
def service(*arguments, ending=signal.SIGINT):
    """Runs the example, and requires that the signal ends it without a warning."""
    command = [sys.executable, *(f"-W{rule}" for rule in WARNINGS), "-c", WITH_CTRL_C, SERVICE, *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield
            process.send_signal(ending)
            said, logged = process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, said) == (0, "stopped\n"), logged
    assert "Warning" not in logged
    assert "Traceback" not in logged


@pytest.mark.long
def test_the_example_ends_while_it_waits_and_later_joins_and_follows(lab, tmp_path):
    (port,) = free_ports(1)
    arguments = (tmp_path / "portal", "portal", member("portal")["url"], port, lab.invite())

    def records():
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/records") as answer:
            return json.load(answer)
        return None

    with service(*arguments):
        wait_until(lab.proposals, "the request")
    lab.approve(*lab.proposals())
    lab.publish(dataset("lab.open:d"), opendata("lab.open:d", "PUBLIC", doi=None))
    with service(*arguments, ending=signal.SIGTERM):
        wait_until(lambda: records() == {"lab.open:d": {"doi": None, "origin": "lab"}}, "the record")
        lab.publish(opendata("lab.open:d", "SUSPENDED"))
        wait_until(lambda: records() == {}, "the suspension")


def test_a_cancellation_ends_a_join_whose_inviter_is_silent(tmp_path):
    me = member("lab")
    with Namespace.found(tmp_path / "lab", **me) as lab:
        invitation = lab.invite()

    async def join_and_cancel(silent):
        joining = asyncio.ensure_future(Namespace.join_async(tmp_path / "portal", invitation, **member("portal")))
        connection, _ = await asyncio.get_running_loop().sock_accept(silent)
        with connection:
            joining.cancel()
            await asyncio.wait([joining])
            assert joining.cancelled()
            await until(lambda: set(threading.enumerate()) <= threads, "the end of its thread")

    threads = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", int(me["url"].rpartition(":")[2]))) as silent:
        silent.setblocking(False)
        asyncio.run(join_and_cancel(silent))


def test_an_awaited_join_gives_up_after_its_wait(lab, tmp_path):
    with pytest.raises(TransportError, match="approve portal"):
        asyncio.run(Namespace.join_async(tmp_path / "portal", lab.invite(), **member("portal"), wait=0))


def test_nobody_founds_a_second_federation_while_a_join_waits(lab, tmp_path):
    join = partial(Namespace.join, tmp_path / "portal", lab.invite(), **(me := member("portal")), wait=0)
    with pytest.raises(TransportError):
        join()
    with pytest.raises(ConfigError, match=r"call join\(\) again"):
        Namespace.found(tmp_path / "portal", **me)
    lab.approve(*lab.proposals())
    with join(wait=30) as portal:
        assert portal.log.charter.by_name("lab") is not None


@pytest.mark.parametrize("argument", ["name", "url", "invitation", "wait"])
def test_an_argument_of_a_wrong_type_is_named(tmp_path, argument):
    with Namespace.found(tmp_path / "lab", **member("lab")) as lab:
        arguments = {**member("portal"), "invitation": lab.invite(), argument: None}
    with pytest.raises(TypeError, match=f"^{argument}="):
        Namespace.join(tmp_path / "portal", **arguments)
    assert not (tmp_path / "portal").exists()


def test_async_with_ends_the_gossip_and_closes(tmp_path):
    async def use(me):
        async with Namespace.found(tmp_path, **me) as namespace:
            await namespace.gossip().__aenter__()
        return namespace

    me = member("lab")
    for _ in range(2):  # the port is free again
        with pytest.raises(ValueError, match="closed"):
            asyncio.run(use(me)).cursor()


def test_a_tilde_is_the_home_folder_unless_an_earlier_release_has_its_keys_there(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    me = member("lab")
    with Namespace.found(tmp_path / "~" / "old", **me) as old:
        old.publish(dataset("lab.open:d"))
    with Namespace.found("~/old", **me) as old, Namespace.found("~/new", **me):
        assert "lab.open:d" in old
    assert [path.name for path in (tmp_path / "home").iterdir()] == ["new"]
    assert [path.name for path in (tmp_path / "~").iterdir()] == ["old"]
