"""Tests that a token of a user of another instance is accepted exactly where and while it is
valid."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.charter.charter import Charter, Instance
from nsync.errors import NotAuthorised
from nsync.signing import SigningKey
from nsync.store.token_key import LIFETIME_S, TokenKey
from nsync.web.auth import tokens
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS

ATLAS, CMS = (CHARTER.by_name(name) for name in ("atlas", "cms"))


def now_s() -> int:
    """Returns the time when the test runs, which can be long after it was collected."""
    return int(time.time())


def day_key(name: str = "cms", left_s: int = LIFETIME_S, signer: SigningKey = KEYS["cms"]) -> TokenKey:
    key = SigningKey(bytes([7]) * 32)
    said = AUTHOR[name] + key.public + (now_s() + left_s).to_bytes(8, "big")
    return TokenKey(key.seed, said + signer.sign("token-key", said))


def token(key: TokenKey, algorithm: str = "EdDSA", secret: Any = None, **changed: Any) -> str:
    """Returns a token of alice at cms for atlas. A claim that is `changed` to None is left out."""
    claims = {
        "iss": "cms",
        "aud": "atlas",
        "sub": "alice",
        "iat": now_s(),
        "exp": now_s() + 3600,
        "jti": "1",
        **changed,
    }
    header = {"typ": "nsync", "cert": base64.urlsafe_b64encode(key.certificate).decode()}
    secret = Ed25519PrivateKey.from_private_bytes(key.seed) if secret is None else secret
    loaded = None if algorithm == "none" else jwt.Key.load(secret, algorithm)
    return jwt.encode({name: v for name, v in claims.items() if v is not None}, loaded, algorithm, header)


def accepted(text: str, me: Instance = ATLAS, charter: Charter = CHARTER) -> bool:
    try:
        return tokens.check(charter, me, text).name == "alice@cms"
    except NotAuthorised:
        return False


def test_a_token_is_valid_at_one_instance_for_an_hour() -> None:
    issued, until_s = tokens.issue(day_key(), "cms", "alice", "atlas")
    assert tokens.is_from_elsewhere(issued)
    assert len(issued) < 600
    assert accepted(issued)
    assert 3590 < until_s - time.time() <= 3600
    assert not accepted(issued, CMS)
    assert not accepted(issued, CHARTER.by_name("belle2"))


def test_the_opaque_form_is_valid_as_the_jwt_is() -> None:
    hidden = tokens.opaque(token(day_key()))
    assert "." not in hidden
    assert tokens.is_from_elsewhere(hidden)
    assert accepted(hidden)
    assert not accepted(hidden, CHARTER.by_name("belle2"))


REFUSED: dict[str, Callable[[], str]] = {
    "no signature": lambda: token(day_key(), "none", ""),
    "signed with the public key as a secret": lambda: token(
        day_key(), "HS256", day_key().certificate[16:48].ljust(64, b"\0")
    ),
    "certificate of another member": lambda: token(day_key("atlas")),
    "certificate signed by nobody in the federation": lambda: token(day_key(signer=SigningKey.generate())),
    "certificate that has ended": lambda: token(day_key(left_s=-70)),
    "certificate for years": lambda: token(day_key(left_s=10**8)),
    "longer than its certificate": lambda: token(day_key(left_s=1800)),
    "for another instance": lambda: token(day_key(), aud="belle2"),
    "for several instances": lambda: token(day_key(), aud=["atlas", "belle2"]),
    "by another issuer": lambda: token(day_key(), iss="belle2"),
    "valid for two hours": lambda: token(day_key(), exp=now_s() + 7200),
    "ended 61 s ago": lambda: token(day_key(), iat=now_s() - 3000, exp=now_s() - 61),
    "from a clock 70 s ahead": lambda: token(day_key(), iat=now_s() + 70),
    "an account that writes into the log": lambda: token(day_key(), sub="alice\nERROR"),
    **{f"without {claim}": lambda claim=claim: token(day_key(), **{claim: None}) for claim in tokens._CLAIMS},  # type: ignore[misc]
}


@pytest.mark.parametrize("make", REFUSED.values(), ids=REFUSED.keys())
def test_all_other_tokens_are_refused(make: Callable[[], str]) -> None:
    assert accepted(token(day_key())), "this test can fail"
    assert not accepted(make())
    assert not accepted(tokens.opaque(make()))


@pytest.mark.parametrize("moved", [{"iat": 50}, {"iat": -3000, "exp": -50}])
def test_clocks_may_differ_by_a_minute(moved: dict[str, int]) -> None:
    assert accepted(token(day_key(), **{claim: now_s() + seconds for claim, seconds in moved.items()}))


def test_a_revoked_key_and_a_member_that_left_end_all_tokens() -> None:
    issued = token(day_key())

    def charter(**changed: Any) -> Charter:
        one = CHARTER.organisation("cms")
        assert one is not None
        return replace(CHARTER, organisations=(replace(one, **changed), CHARTER.organisation("atlas")))

    assert accepted(issued, charter=charter())
    assert not accepted(issued, charter=charter(has_left=True))
    closed = replace(CMS, keys=(CMS.keys[0]._replace(ends=()),))
    assert not accepted(issued, charter=charter(instances=(closed,)))


@given(st.data())
def test_no_changed_byte_is_accepted(data: st.DataObject) -> None:
    """Another text can stand for the same bytes only in the last character of a part."""
    issued = token(day_key())
    place = data.draw(st.integers(0, len(issued) - 2).filter(lambda i: "." not in issued[i : i + 2]))
    other = data.draw(st.sampled_from("AZaz09-_.").filter(lambda c: c != issued[place]))
    assert not accepted(issued[:place] + other + issued[place + 1 :])


@given(st.one_of(st.text(), st.recursive(st.none() | st.text() | st.integers(), st.lists).map(json.dumps)))
def test_any_other_text_is_refused_and_never_fails(text: str) -> None:
    header = base64.urlsafe_b64encode(text.encode(errors="replace")).decode().rstrip("=")
    for one in (text, f"{header}.{header}.{header}", f"eyJ{text}", tokens.opaque(text)):
        tokens.is_from_elsewhere(one)
        assert not accepted(one)
