"""Signs and verifies requests: who calls whom for what, and when, in one Authorization header.

    Authorization: nsync author=…, audience=…, created=…, nonce=…, body=…, signature=…

The signature (purpose "request") covers the federation, the five fields, the method and the path.
So a request cannot be changed, sent to another instance, or used in another federation. The header
holds the digest of the body. So the server knows that a member calls before it reads the body, and
then only has to compare digests.

A request is accepted only once, and only while its time differs from the server's clock by at most
WINDOW_MS. The server remembers its nonce as long as the request could be sent again. It forgets the
nonces when it restarts. A request that is repeated then can only repeat segments, which are stored
once.

Pure: the time and the nonce are passed in. Every failure raises NotAuthorised with a reason for the
local log, which the caller does not get. Answers are not signed, because the caller relies only on
what the author of a log has signed.
"""

from __future__ import annotations

import hashlib
import re
from collections import OrderedDict
from typing import NamedTuple, Protocol

import msgpack

from nsync.core.charter.charter import ID_BYTES, AuthorId, Charter, FederationId, Instance
from nsync.errors import NotAuthorised
from nsync.signing import SIGNATURE_BYTES, verify

WINDOW_MS = 60_000
"""How far the clocks of two peers may differ, with the time that the request needs."""

NONCE_BYTES = 16
NONCES_PER_PEER_MAX = 10_000
"""How many requests one peer may make within 2 × WINDOW_MS: about 80 a second for two
minutes."""

HEADER_LENGTH_MAX = 512
"""The length of the Authorization header's value."""


class Signer(Protocol):
    """Signs with the instance's key: `nsync.signing.SigningKey`, or a device that holds the key."""

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Returns the signature of `message` for `purpose`, 64 bytes."""


class Caller(NamedTuple):
    """Says who made a request, and which digest its body must have."""

    instance: Instance
    body_digest: bytes


class _Fields(NamedTuple):
    author: bytes
    audience: bytes
    created_ms: int
    nonce: bytes
    body_digest: bytes

    def message(self, federation: FederationId, method: str, path: str) -> bytes:
        packed: bytes = msgpack.packb([federation, *self, method, path])
        return packed


_HEADER = re.compile(
    rf"nsync author=([0-9a-f]{{{2 * ID_BYTES}}}), audience=([0-9a-f]{{{2 * ID_BYTES}}}),"
    r" created=(0|[1-9][0-9]{0,15}), "
    rf"nonce=([0-9a-f]{{{2 * NONCE_BYTES}}}), body=([0-9a-f]{{{2 * ID_BYTES}}}),"
    rf" signature=([0-9a-f]{{{2 * SIGNATURE_BYTES}}})"
)


def body_digest(body: bytes) -> bytes:
    """Returns the digest of a body, as the header holds it."""
    return hashlib.blake2b(body, digest_size=ID_BYTES, person=b"nsync body").digest()


def authorization(
    signer: Signer,
    federation: FederationId,
    author: AuthorId,
    audience: AuthorId,
    method: str,
    path: str,
    body: bytes,
    now_ms: int,
    nonce: bytes,
) -> str:
    """Returns the value of the Authorization header for one request of `author` to `audience`."""
    fields = _Fields(author, audience, now_ms, nonce, body_digest(body))
    signature = signer.sign("request", fields.message(federation, method, path))
    return (
        f"nsync author={author.hex()}, audience={audience.hex()}, created={now_ms}, "
        f"nonce={nonce.hex()}, body={fields.body_digest.hex()}, signature={signature.hex()}"
    )


class RequestVerifier:
    """Verifies the requests to this instance, and remembers them to refuse repeated ones."""

    def __init__(self, charter: Charter, me: Instance) -> None:
        self._charter = charter
        self._me = me
        self._nonces: dict[str, OrderedDict[bytes, int]] = {i.name: OrderedDict() for i in charter.instances}

    def check(self, header: str, method: str, path: str, now_ms: int) -> Caller:
        """Returns the caller of a request, whose body is not compared yet. Raises NotAuthorised."""
        fields, signature = _parse(header)
        instance, key = self._charter.by_author(fields.author), self._charter.key_of(fields.author)
        if instance is None or key is None:
            raise NotAuthorised(f"no manifest that is known here names author {fields.author.hex()}")
        if key.ends is not None:
            raise NotAuthorised(f"{instance.name} calls as author {fields.author.hex()}, whose key is revoked")
        if all(fields.audience != mine.author for mine in self._me.keys):
            raise NotAuthorised(
                f"{instance.name} calls author {fields.audience.hex()}, this is {self._me.author.hex()}"
            )
        if abs(fields.created_ms - now_ms) > WINDOW_MS:
            raise NotAuthorised(
                f"{instance.name} signed the request {now_ms - fields.created_ms} ms ago; compare the clocks"
            )
        if not verify(key.key, "request", fields.message(self._charter.federation, method, path), signature):
            raise NotAuthorised(f"{instance.name}: the signature is not valid; compare its key and the federation id")
        self._check_nonce(instance.name, fields.nonce, now_ms)
        return Caller(instance, fields.body_digest)

    def _check_nonce(self, name: str, nonce: bytes, now_ms: int) -> None:
        """Remembers `nonce` for 2 × WINDOW_MS, when its request has surely expired. Raises
        NotAuthorised if the nonce is known."""
        seen = self._nonces[name]
        while seen and now_ms - next(iter(seen.values())) > 2 * WINDOW_MS:
            seen.popitem(last=False)
        if nonce in seen:
            raise NotAuthorised(f"{name} sent the request with nonce {nonce.hex()} twice")
        if len(seen) >= NONCES_PER_PEER_MAX:
            raise NotAuthorised(f"{name} made more than {NONCES_PER_PEER_MAX} requests within {2 * WINDOW_MS} ms")
        seen[nonce] = now_ms


def _parse(header: str) -> tuple[_Fields, bytes]:
    match = _HEADER.fullmatch(header) if len(header) <= HEADER_LENGTH_MAX else None
    if match is None:
        raise NotAuthorised("no nsync Authorization header")
    author, audience, created, nonce, body, signature = match.groups()
    fields = _Fields(
        bytes.fromhex(author), bytes.fromhex(audience), int(created), bytes.fromhex(nonce), bytes.fromhex(body)
    )
    return fields, bytes.fromhex(signature)
