"""Issues and checks the tokens with which users of one instance work at another (R9.1).

A token is a JWT for one user and one other instance, and is valid for an hour. It contains the
certificate of the key that signed it (store.token_key). So the other instance needs only the
charter to check it, and does not ask the user's own instance.

Rucio's clients hand a token with two dots to every storage. So a user gets it in the opaque form,
which has a prefix, and `~` in place of each dot. Both forms are accepted.
"""

from __future__ import annotations

import json
import re
import time
import uuid
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import NamedTuple, Optional

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from nsync.core.charter.charter import Charter, Instance
from nsync.errors import NotAuthorised
from nsync.store.token_key import TokenKey, read_certificate
from nsync.web.limits.shares import GuestName

LIFETIME_S = 3600
"""How long a token is valid."""
LEEWAY_S = 60
"""How much the clocks of two instances may differ."""
TOKEN_CHARS_MAX = 2048
ACCOUNT = re.compile(r"[\w.-]{1,64}", re.ASCII)
"""The form of an account's name."""

_TYPE, _ALGORITHM = "nsync", "EdDSA"
_OPAQUE = "nsync~"
_CLAIMS = ("iss", "aud", "sub", "iat", "exp", "jti")


class Visitor(NamedTuple):
    """Names a user of another instance."""

    instance: Instance
    account: str
    """The user's account at her own instance."""
    until_s: int
    """When the token ends."""

    @property
    def name(self) -> str:
        return f"{self.account}@{self.instance.name}"


def issue(key: TokenKey, home: str, account: str, to: str) -> tuple[str, int]:
    """Signs a token with which `account` of the instance `home` can work at the instance `to`.

    Returns the token, and when it ends, in seconds since 1970.
    """
    now_s = int(time.time())
    until_s = min(now_s + LIFETIME_S, key.until_s)
    claims = {"iss": home, "aud": to, "sub": account, "iat": now_s, "exp": until_s, "jti": uuid.uuid4().hex}
    header = {"typ": _TYPE, "cert": urlsafe_b64encode(key.certificate).decode()}
    secret = jwt.Key.load(Ed25519PrivateKey.from_private_bytes(key.seed), _ALGORITHM)
    return jwt.encode(claims, secret, _ALGORITHM, header), until_s


def opaque(token: str) -> str:
    """Returns the form of a token that Rucio's clients do not take for a JWT."""
    return _OPAQUE + token.replace(".", "~")


def _as_jwt(token: str) -> str:
    return token.removeprefix(_OPAQUE).replace("~", ".") if token.startswith(_OPAQUE) else token


def is_from_elsewhere(token: str) -> bool:
    """Tells whether nsync has to check this token. Rucio itself checks all others."""
    if token.startswith(_OPAQUE):
        return True
    if not token.startswith("eyJ"):
        return False
    try:
        return jwt.get_unverified_header(token).get("typ") == _TYPE
    except jwt.PyJWTError:
        return False


def claimed(token: str) -> Optional[GuestName]:
    """Returns whom a token names, without any check; None if it names nobody."""
    try:
        claims = json.loads(urlsafe_b64decode(_as_jwt(token[:TOKEN_CHARS_MAX]).split(".")[1] + "=="))
        return GuestName(str(claims["iss"]), str(claims["sub"]))
    except (ValueError, LookupError, TypeError, RecursionError):
        return None


def check(charter: Charter, me: Instance, token: str) -> Visitor:
    """Checks a token for the instance `me`, and returns its user.

    Raises NotAuthorised; its text is for the log only.
    """
    if len(token) > TOKEN_CHARS_MAX:
        raise NotAuthorised(f"it has {len(token)} characters; at most {TOKEN_CHARS_MAX} are allowed")
    token = _as_jwt(token)
    try:
        encoded = jwt.get_unverified_header(token)["cert"]
        certificate = read_certificate(charter, urlsafe_b64decode(encoded), int(time.time()), LEEWAY_S)
        if certificate is None:
            raise NotAuthorised("no valid key of a member has signed its certificate, or the certificate has expired")
        home = certificate.instance
        if home.name == me.name:
            raise NotAuthorised("it is valid only at other instances, and this instance has issued it")
        claims = jwt.decode(
            token,
            jwt.Key.load(Ed25519PublicKey.from_public_bytes(certificate.public), _ALGORITHM),
            [_ALGORITHM],
            {"require": [*_CLAIMS], "strict_aud": True},
            audience=me.name,
            issuer=home.name,
            leeway=LEEWAY_S,
        )
        if not 0 < claims["exp"] - claims["iat"] <= LIFETIME_S or claims["exp"] > certificate.until_s:
            raise NotAuthorised(f"it is valid for longer than {LIFETIME_S} s, or than its certificate")
        if not ACCOUNT.fullmatch(claims["sub"]):
            raise NotAuthorised("its account has characters that no Rucio allows")
        return Visitor(home, claims["sub"], claims["exp"])
    except (jwt.PyJWTError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise NotAuthorised(f"{type(error).__name__}: {error}") from error
