"""Tests that commands wait for a node that is restarting. Their time is virtual."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import pytest

from nsync.common.net import DIRECT
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError, TransportError
from nsync.federation import admission, stored
from nsync.transport import restarts
from nsync.transport.protocol import messages


class Peer:
    url, pins, tls = "https://peer.invalid", (), ()

    def __init__(self):
        self.now_s, self.starts_s, self.answers = 0.0, math.inf, 0
        self.notes = []
        self.dialogue = SimpleNamespace(note=self.notes.append)
        self.error = TransportError("connection refused")

    async def sleep(self, seconds):
        self.now_s += seconds

    async def answer(self, *_):
        if self.now_s < self.starts_s:
            raise self.error
        self.answers += 1
        return messages.encode_documents((), ())


@pytest.fixture
def peer(monkeypatch):
    peer = Peer()
    monkeypatch.setattr(restarts, "time", SimpleNamespace(monotonic=lambda: peer.now_s))
    monkeypatch.setattr(asyncio, "sleep", peer.sleep)
    for module in (admission, stored):
        monkeypatch.setattr(module, "ask_unauthenticated", peer.answer)
    return peer


def join(peer, wait_s=math.inf):
    admission.Admission(peer, KnownDocuments, DIRECT, peer.dialogue, wait_s).send(KnownDocuments())


def leave(peer):
    stored.send(KnownDocuments(), [peer], peer.dialogue)


@pytest.mark.parametrize("command", [join, leave])
@pytest.mark.parametrize(("starts_s", "notes"), [(0, 0), (1, 0), (25, 1)])
def test_a_node_that_restarts_is_asked_again_and_a_long_wait_is_told(peer, command, starts_s, notes):
    peer.starts_s = starts_s
    command(peer)
    assert peer.answers == 1
    assert peer.now_s <= starts_s + 2
    assert ["connection refused" in note for note in peer.notes] == [True] * notes


@pytest.mark.parametrize("command", [join, leave])
def test_the_wait_ends_with_the_cause(peer, command):
    with pytest.raises(TransportError, match="connection refused"):
        command(peer)
    assert peer.now_s == 30


def test_a_program_can_ask_for_a_short_wait(peer):
    with pytest.raises(TransportError, match="connection refused"):
        join(peer, wait_s=0)
    assert (peer.now_s, peer.notes) == (4, [])


def test_a_refused_join_is_not_repeated(peer):
    peer.error = ConfigError("it does not know the secret")
    with pytest.raises(ConfigError):
        join(peer)
    assert peer.now_s == 0
