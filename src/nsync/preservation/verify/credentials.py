"""Finds the credentials with which the host of a Rucio operator reaches storage.

| credential  | where: the first that is set                                   | who gets it    |
|-------------|----------------------------------------------------------------|----------------|
| certificate | X509_USER_PROXY, as the reaper; X509_USER_CERT, X509_USER_KEY; | every storage  |
|             | `[conveyor] usercert`; /tmp/x509up_uUID                        |                |
| token       | BEARER_TOKEN; BEARER_TOKEN_FILE; Rucio's client of the issuer, | own RSEs with  |
|             | as the reaper, but for `storage.read` alone                    | `oidc_support` |

A token goes only to storage that the site vouches for (R9.6), and `client.storage.tokens` decides
which request carries it. A certificate cannot be used by the storage that sees it.
"""

from __future__ import annotations

import logging
import os
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Callable, Optional

from nsync.client.storage.facts import X509Files, user_proxy
from nsync.common import files
from nsync.errors import ConfigError
from nsync.rucio_access.host.vouching import VOUCHED

_log = logging.getLogger("nsync.storage")


@dataclass(frozen=True)
class StorageAccess:
    """The credentials for storage."""

    x509: Optional[X509Files] = None
    token_for: Optional[Callable[[str], Optional[str]]] = None
    """Returns the token for an own RSE. It is never called for a foreign one."""
    own_url: Optional[str] = None
    """Names this instance. Unless that is a loopback address, no foreign RSE may name one."""
    signed_anew: Callable[[str, str], str] = lambda rse, pfn: pfn
    """Gets an RSE and a signed URL, and returns that URL with a new signature if it can."""


def operator_access(own_url: Optional[str] = None) -> StorageAccess:
    """Returns the credentials of the environment and of Rucio's configuration. Raises ConfigError
    for a certificate that is named and cannot be used."""
    from nsync.instance.config import rucio_option

    return StorageAccess(find_x509(rucio_option("conveyor", "usercert")), _rucios_token, own_url, _signed_anew)


def find_x509(of_conveyor: Optional[str]) -> Optional[X509Files]:
    """Returns the certificate of this host; None if it has none. Raises ConfigError."""
    if proxy := os.environ.get("X509_USER_PROXY"):
        return _usable(X509Files(proxy, proxy), "X509_USER_PROXY")
    if certificate := os.environ.get("X509_USER_CERT"):
        return _usable(X509Files(certificate, os.environ.get("X509_USER_KEY") or certificate), "X509_USER_CERT")
    if of_conveyor and os.access(of_conveyor, os.R_OK):  # it may be on the conveyor's host alone
        return X509Files(of_conveyor, of_conveyor)
    return user_proxy()


def _usable(x509: X509Files, variable: str) -> X509Files:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(*x509, password="")
    except OSError as error:
        raise ConfigError(
            f"{variable} names {x509.certificate}, which cannot be used ({error.strerror}); name a certificate whose"
            " key has no password, or unset it"
        ) from None
    return x509


def _rucios_token(rse: str) -> Optional[str]:
    """Returns a token for reading, as the reaper gets one for deleting."""
    from rucio.core import oidc
    from rucio.core import rse as rses
    from sqlalchemy.orm import Session

    from nsync.rucio_access.host.engine import any_engine
    from nsync.rucio_access.tables import own_instance

    with Session(any_engine()) as session:
        rse_id = rses.get_rse_id(rse, session=session)
        if rses.get_rse_attribute(rse_id, "oidc_support", session=session) is not True:
            return None
        if not own_instance.vouches_for(session, rse_id):
            _log.warning(
                f"{rse} has oidc_support, but nsync sends it no token; if you trust that storage, set its attribute "
                f"{VOUCHED}"
            )
            return None
    token: Optional[str] = _given_token() or oidc.request_token(
        rses.determine_audience_for_rse(rse_id), rses.determine_scope_for_rse(rse_id, ["storage.read"])
    )
    if not token:
        _log.warning(f"{rse} has oidc_support, and Rucio gets no token for it; set BEARER_TOKEN_FILE if it needs one")
    return token


def _signed_anew(rse: str, pfn: str) -> str:
    from rucio.core import rse as rses
    from sqlalchemy.orm import Session

    from nsync.preservation.verify.local_copies import Addresses
    from nsync.rucio_access.host.engine import any_engine

    try:
        with Session(any_engine()) as session:
            return Addresses(session, rses.get_rse_id(rse, session=session)).signed(pfn)
    except Exception as error:  # each service signs with its own library
        _log.warning(f"Rucio signs no new URL for {rse}: {error}")
        return pfn


def _given_token() -> Optional[str]:
    token, path = os.environ.get("BEARER_TOKEN", ""), os.environ.get("BEARER_TOKEN_FILE")
    try:
        token = (token or (files.read_text(Path(path)) if path else "")).strip()
    except files.UnreadableText as error:
        raise ConfigError(f"BEARER_TOKEN_FILE names {path}, which {error.problem}") from None
    if not all("!" <= character <= "~" for character in token):
        raise ConfigError("BEARER_TOKEN or BEARER_TOKEN_FILE should hold one token, and nothing else")
    return token or None
