"""Tests of signed requests: each one is valid once, for one instance, within a minute, and only as
its author signed it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.charter.charter import FederationId, InstanceKey, Place
from nsync.errors import NotAuthorised
from nsync.signing import SigningKey
from nsync.transport.protocol import request_signature
from nsync.transport.protocol.request_signature import (
    NONCES_PER_PEER_MAX,
    WINDOW_MS,
    RequestVerifier,
    authorization,
    body_digest,
)
from tests.support.simulator.federation import bare, instance

KEYS = {name: SigningKey(bytes([i]) * 32) for i, name in enumerate("abx", 1)}
A, B, STRANGER = (instance(n, k.public, f"http://{n}") for n, k in KEYS.items())
CHARTER = bare([A, B])
NOW_MS = 1_700_000_000_000
PATH = "/nsync/v1/pull"
BODY = b"body"


def header(**changes: Any) -> str:
    """Returns the header of a request from a to b, with `changes` in what is signed."""
    fields: dict[str, Any] = {
        "signer": KEYS["a"],
        "federation": CHARTER.federation,
        "author": A.author,
        "audience": B.author,
        "method": "POST",
        "path": PATH,
        "body": BODY,
        "now_ms": NOW_MS,
        "nonce": bytes(16),
    }
    return authorization(**{**fields, **changes})


def check(
    value: str, verifier: RequestVerifier | None = None, method: str = "POST", path: str = PATH, now_ms: int = NOW_MS
) -> request_signature.Caller:
    return (verifier or RequestVerifier(CHARTER, B)).check(value, method, path, now_ms)


def refuse(text: str, *args: Any, **kwargs: Any) -> None:
    with pytest.raises(NotAuthorised, match=text):
        check(*args, **kwargs)


def test_a_good_request_names_its_caller() -> None:
    caller = check(header())
    assert caller == (A, body_digest(BODY))
    assert caller.body_digest != body_digest(BODY + b"x")
    assert len(header()) < request_signature.HEADER_LENGTH_MAX


def test_a_retired_instance_and_a_revoked_key_are_refused() -> None:
    end = Place(7, b"h" * 16)
    ended = InstanceKey(A.author, A.key, (end,))
    refuse("whose key is revoked", header(), RequestVerifier(bare([replace(A, keys=(ended,)), B]), B))
    anew = instance("a", KEYS["x"].public, A.url, ended)
    follows = RequestVerifier(bare([anew, B]), B)
    refuse("whose key is revoked", header(), follows)
    assert check(header(author=anew.author, signer=KEYS["x"]), follows).instance == anew


def test_the_header_is_pinned() -> None:
    digest = "0" * 32
    assert re.sub(r"signature=[0-9a-f]{128}$", "signature=…", header()) == (
        f"nsync author={A.author.hex()}, audience={B.author.hex()}, created={NOW_MS}, "
        f"nonce={digest}, body={body_digest(BODY).hex()}, signature=…"
    )


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"author": STRANGER.author, "signer": KEYS["x"]}, "no manifest that is known here names author"),
        ({"signer": KEYS["x"]}, "signature is not valid"),
        ({"signer": KEYS["b"]}, "signature is not valid"),
        ({"author": B.author}, "signature is not valid"),
        ({"audience": A.author}, "this is"),
        ({"federation": FederationId(b"g" * 16)}, "signature is not valid"),
        ({"method": "GET"}, "signature is not valid"),
        ({"path": "/nsync/v1/push"}, "signature is not valid"),
        ({"now_ms": NOW_MS - WINDOW_MS - 1}, "60001 ms ago"),
        ({"now_ms": NOW_MS + WINDOW_MS + 1}, f"{-60001} ms ago"),
    ],
)
def test_a_request_signed_for_something_else_is_refused(changes: dict[str, Any], text: str) -> None:
    refuse(text, header(**changes))


@pytest.mark.parametrize("now_ms", [NOW_MS - WINDOW_MS, NOW_MS + WINDOW_MS])
def test_the_edges_of_the_window_belong_to_it(now_ms: int) -> None:
    check(header(now_ms=now_ms))


@pytest.mark.parametrize(
    "other",
    [
        lambda: header(author=B.author, signer=KEYS["b"]),
        lambda: header(audience=A.author),
        lambda: header(now_ms=NOW_MS + 1),
        lambda: header(nonce=b"\1" * 16),
        lambda: header(body=b"other"),
    ],
)
def test_no_field_can_be_replaced_after_signing(other: Callable[[], str]) -> None:
    """The header has the fields of another valid request, with the signature of this one."""
    fields, signature = other().rsplit(" ", 1)[0], header().rsplit(" ", 1)[1]
    refuse(".", f"{fields} {signature}")


@given(st.integers(0, 10_000), st.sampled_from("0123456789abcdef, =xZ\n\0é"))
def test_no_character_can_be_replaced(position: int, character: str) -> None:
    good = header()
    position %= len(good)
    changed = good[:position] + character + good[position + 1 :]
    if changed != good:
        refuse(".", changed)


@given(st.text() | st.from_regex(r"nsync author=[0-9a-f]{32}, .*"))
def test_anything_else_is_refused(text: str) -> None:
    refuse(".", text)


@pytest.mark.parametrize(
    "text", ["", "Bearer x", header() + " ", " " + header(), header() + "\n", header().upper(), header() * 2]
)
def test_malformed_headers_are_refused(text: str) -> None:
    refuse("no nsync Authorization header", text)


def test_method_and_path_are_the_servers() -> None:
    refuse("signature", header(), method="PUT")
    refuse("signature", header(), path="/nsync/v1/push")


def test_a_replay_is_refused_for_as_long_as_it_is_in_the_window() -> None:
    """The request is signed one minute ahead of the clock here. So it is in the window for two
    minutes."""
    verifier = RequestVerifier(CHARTER, B)
    late = header(now_ms=NOW_MS + WINDOW_MS)
    check(late, verifier, now_ms=NOW_MS)
    for later_ms in (0, 1, WINDOW_MS, 2 * WINDOW_MS):
        refuse("twice", late, verifier, now_ms=NOW_MS + later_ms)
    refuse("ms ago", late, verifier, now_ms=NOW_MS + 2 * WINDOW_MS + 1)


def test_nonces_are_one_peers_own() -> None:
    verifier = RequestVerifier(CHARTER, A)
    check(header(audience=A.author, author=B.author, signer=KEYS["b"]), verifier)
    check(header(audience=A.author, author=A.author, signer=KEYS["a"]), verifier)


def test_a_refused_request_leaves_no_trace() -> None:
    verifier = RequestVerifier(CHARTER, B)
    refuse("signature", header(signer=KEYS["x"]), verifier)
    check(header(), verifier)


def test_the_nonces_of_a_peer_are_bounded_and_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_signature, "verify", lambda *_: True)  # 10 000 signatures would take a second
    verifier = RequestVerifier(CHARTER, B)
    signer = Unsigned()
    for n in range(NONCES_PER_PEER_MAX):
        check(header(nonce=n.to_bytes(16, "big"), signer=signer), verifier)
    one_more = NONCES_PER_PEER_MAX.to_bytes(16, "big")
    refuse("more than 10000 requests", header(nonce=one_more, signer=signer), verifier)
    later_ms = NOW_MS + 2 * WINDOW_MS + 1
    check(header(nonce=one_more, signer=signer, now_ms=later_ms), verifier, now_ms=later_ms)


class Unsigned:
    def sign(self, purpose: str, message: bytes) -> bytes:
        return bytes(64)


def test_another_key_is_another_author() -> None:
    moved = instance("b", bytes(32), B.url)
    assert moved.author != B.author
    refuse("this is", header(), RequestVerifier(bare([A, moved]), moved))
