"""Stores the key with which this instance's Rucio servers sign tokens for its users (R9.1).

The signing key of the instance never leaves the node. So the node makes a second key, the token
key, and signs a certificate for it. It replaces the token key every 12 hours. Rucio's servers read
both from the database, and put the certificate into each token. So another instance needs only the
charter to check a token.
"""

from __future__ import annotations

from typing import Callable, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.charter.charter import ID_BYTES, AuthorId, Charter, Instance
from nsync.signing import PUBLIC_BYTES, SIGNATURE_BYTES, SigningKey, verify
from nsync.store.sql import named_values

LIFETIME_S = 24 * 3600
"""How long a token key is valid."""
RENEW_S = LIFETIME_S // 2
"""How long before its end a token key is replaced. So the servers still have a valid key when
the node is down for half a day."""

_NAME, _PURPOSE, _TIME_BYTES = "token key", "token-key", 8
CERTIFICATE_BYTES = ID_BYTES + PUBLIC_BYTES + _TIME_BYTES + SIGNATURE_BYTES


class Certificate(NamedTuple):
    """Says which token key an instance uses, and until when it is valid."""

    instance: Instance
    public: bytes
    until_s: int


class TokenKey(NamedTuple):
    """A token key with its certificate."""

    seed: bytes
    certificate: bytes

    @property
    def author(self) -> AuthorId:
        """Returns the author who has signed the certificate."""
        return AuthorId(self.certificate[:ID_BYTES])

    @property
    def until_s(self) -> int:
        return _until_s(self.certificate)


def load(connection: Connection) -> Optional[TokenKey]:
    """Returns the stored token key, also if it has ended; None if the node has never run here."""
    value = named_values.read(connection, _NAME)
    return None if value is None else TokenKey(value[:PUBLIC_BYTES], value[PUBLIC_BYTES:])


def renew(
    connection: Connection, author: AuthorId, sign: Callable[[str, bytes], bytes], now_s: int, has_users: bool = True
) -> None:
    """Makes a token key if there is none, or if the stored one ends soon.

    Also replaces a token key whose certificate another signing key of the instance has signed, and
    one that ends too late because the clock was wrong.

    An instance without users needs only the certificate, by which its routes know their instance.
    Its private key is not stored, since other programs may read that database.
    """
    present = load(connection)
    if present is not None and present.author == author and RENEW_S < present.until_s - now_s <= LIFETIME_S:
        return
    key = SigningKey.generate()
    said = author + key.public + (now_s + LIFETIME_S).to_bytes(_TIME_BYTES, "big")
    seed = key.seed if has_users else bytes(len(key.seed))
    named_values.write(connection, _NAME, seed + said + sign(_PURPOSE, said))


def read_certificate(charter: Charter, certificate: bytes, now_s: int, leeway_s: int) -> Optional[Certificate]:
    """Returns what a certificate says; None if it must not be trusted.

    It is trusted if it is valid now, and if a member has signed it with a key that is not revoked.
    The clocks of two instances may differ by `leeway_s`.
    """
    if len(certificate) != CERTIFICATE_BYTES:
        return None
    said, signature = certificate[:-SIGNATURE_BYTES], certificate[-SIGNATURE_BYTES:]
    key, instance = charter.key_of(said[:ID_BYTES]), charter.by_author(said[:ID_BYTES])
    if key is None or instance is None or key.ends is not None:
        return None
    organisation = charter.organisation(instance.organisation)
    if organisation is None or organisation.has_left or not verify(key.key, _PURPOSE, said, signature):
        return None
    until_s = _until_s(certificate)
    if not -leeway_s <= until_s - now_s <= LIFETIME_S + leeway_s:
        return None
    return Certificate(instance, said[ID_BYTES : ID_BYTES + PUBLIC_BYTES], until_s)


def _until_s(certificate: bytes) -> int:
    start = ID_BYTES + PUBLIC_BYTES
    return int.from_bytes(certificate[start : start + _TIME_BYTES], "big")
