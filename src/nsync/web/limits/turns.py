"""Applies the limits of this process to the present request.

A guest above her limit gets 429 with `Retry-After`. But Rucio's own client ends its command at a
429, and one upload of many files is above every rate. So its requests wait for their turn, within
the threads of their instance. If these are taken, it gets 503, which it tries twice more.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Optional

import flask

from nsync.errors import ConfigError
from nsync.instance import server_limits
from nsync.web.limits.shares import COPIES, READERS, GuestName, ThreadShares

LOG = logging.getLogger(__name__)

SHORT_BYTES_MAX = 16 << 10
"""An answer of this size fits into the buffer of a socket, so a slow reader occupies no
thread."""

_TURN = "nsync.turn"
"""The key in the WSGI environment. An inner request inherits it, and is not counted again."""


class GuestTurn:
    """Occupies a thread for one request of a guest."""

    def __init__(self, caller: GuestName, begins_s: float) -> None:
        self._shares, self._caller, self._has_ended = shares(), caller, False
        self._begins_s = begins_s
        self.environ: Optional[object] = flask.request.environ
        """The request whose end ends the turn; None if the end of its answer does."""

    def end(self) -> None:
        """Gives the thread back. Does nothing the second time."""
        if not self._has_ended:
            self._has_ended = True
            self._shares.leave(self._caller, time.monotonic() - self._begins_s)

    def end_after(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yields an answer, and then gives the thread back."""
        try:
            yield from chunks
        finally:
            self.end()


@cache
def shares() -> ThreadShares:
    """Returns the counters of this process. A wrong option does not stop Rucio's server."""
    try:
        return ThreadShares(server_limits.read())
    except ConfigError as error:
        LOG.error("%s; until the next restart, guests and readers have the default limits", error)
        return ThreadShares(server_limits.defaults())


def is_stock_client() -> bool:
    """Tells whether Rucio's own client has sent the request. Programs can give it another name, and
    it always names their script. The client of nsync adds its own name."""
    agent = flask.request.headers.get("User-Agent", "")
    return (agent.startswith("rucio-clients") or "X-Rucio-Script" in flask.request.headers) and " nsync/" not in agent


def check(claimed: Optional[GuestName]) -> None:
    """Raises OverLimit before a token is verified, so that a refusal costs no signature and no
    query. It counts nothing: a forged token must not use up the limit of others."""
    if claimed is not None and _TURN not in flask.request.environ:
        shares().check(claimed, time.monotonic(), is_stock_client())


def begin(caller: GuestName) -> None:
    """Counts a request of a guest, and waits for its turn. Raises OverLimit."""
    if _TURN not in flask.request.environ:
        wait_s = shares().enter(caller, time.monotonic(), is_stock_client())
        flask.request.environ[_TURN] = GuestTurn(caller, time.monotonic() + wait_s)
        if wait_s:
            time.sleep(wait_s)


def begin_reader() -> None:
    """Counts a request without a login. Raises OverLimit.

    The address is the one that the nearest proxy has seen. Without a proxy a reader can name any
    address, and still has only the share of all readers.
    """
    request = flask.request
    address = request.headers.get("X-Forwarded-For", "").rpartition(",")[2].strip() or request.remote_addr
    caller = GuestName(READERS, f"at {address}"[:64])
    shares().enter(caller, time.monotonic(), can_wait=False)
    request.environ[_TURN] = GuestTurn(caller, time.monotonic())


def begin_copy() -> None:
    """Counts a reader who gets the copy of a page. Raises OverLimit."""
    shares().enter(COPIES, time.monotonic(), can_wait=False)
    flask.request.environ[_TURN] = GuestTurn(COPIES, time.monotonic())


def occupy_while_sent(response: flask.Response) -> None:
    """Lets the turn last until a long answer is sent. A stream does most of its work then."""
    turn = _own_turn()
    if turn is not None and (response.is_streamed or (response.content_length or 0) > SHORT_BYTES_MAX):
        turn.environ = None
        response.response = turn.end_after(response.iter_encoded())
        response.call_on_close(turn.end)  # if the stream never begins


def end(error: Optional[BaseException]) -> None:
    """Ends the turn with its request, also after an error."""
    turn = _own_turn()
    if turn is not None:
        turn.end()


def _own_turn() -> Optional[GuestTurn]:
    turn: Optional[GuestTurn] = flask.request.environ.get(_TURN)
    return turn if turn is not None and turn.environ is flask.request.environ else None


@contextmanager
def question() -> Iterator[None]:
    """Lets this thread wait for other instances. Raises OverLimit."""
    counted = shares()
    counted.begin_question()
    try:
        yield
    finally:
        counted.end_question()
