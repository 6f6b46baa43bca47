"""Finds a user's token for storage, and hands it to Rucio's protocols (R9.6,
docs/reference/client.md). `storage.tokens` decides which request carries it.

    the user's token at Rucio is        storage vouched for                 any other storage
    one of an identity provider         this token                          none
    one of Rucio's own                  the one that gfal2 would find       none
    one for another instance            none                                none

Of Rucio's protocols only XRootD's gets a token. WebDAV's verifies no certificate, and nsync cannot
see where gfal2 follows a redirect.
"""

from __future__ import annotations

import json
import logging
import os
import re
import time
from base64 import urlsafe_b64decode
from collections.abc import Callable, Mapping
from contextlib import closing, nullcontext, suppress
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any, Optional, TypeVar
from urllib.parse import quote

from rucio.common.config import config_get
from rucio.common.exception import RSEAccessDenied, RucioException, ServiceUnavailable
from rucio.common.utils import wlcg_token_discovery
from rucio.rse import rsemanager

from nsync.client.reader.own_server import OwnServer
from nsync.client.storage import Retries, StorageClient
from nsync.client.storage.facts import X509Files, user_proxy
from nsync.client.storage.tokens import Tokens, libraries_find, without_token
from nsync.client.storage.unverified import xrootd_advice
from nsync.records.pfn import WEB_SCHEMES
from nsync.rucio_access.host.vouching import VOUCHED, is_vouched_for

VOUCHING_S = 300
"""Limits how long the attributes of an RSE count before the server is asked again."""

_PROTOCOLS = "rucio.rse.protocols"
_WITHOUT_DISCOVERY = {f"{_PROTOCOLS}.{name}" for name in ("webdav", "xrootd", "posix")}
"""The protocols that send only the token which they are given."""
_XROOTD_REFUSES = re.compile(r"Auth failed|\[30[13]0\]")
"""What XRootD's commands print for a failed login, kXR_NotAuthorized and kXR_AuthFailed."""

log = logging.getLogger("nsync.client")
_T = TypeVar("_T")


def looks_like_jwt(token: str) -> bool:
    """Tells whether Rucio's upload and download clients hand a token to storages."""
    return token.count(".") == 2


def is_for_storage(token: str) -> bool:
    """Tells whether a token is a JWT of an identity provider. One that nsync has signed for a guest
    is not (web.auth.tokens)."""
    if not looks_like_jwt(token):
        return False
    try:
        header = json.loads(urlsafe_b64decode(token.partition(".")[0] + "=="))
    except ValueError:
        return False
    return isinstance(header, dict) and header.get("typ") != "nsync"


def user_storage(client: Any, retries: Optional[Retries] = None) -> StorageClient:
    """Returns a client for storage with the credentials of the user of a client of Rucio."""
    tokens, x509 = _UserTokens(client), None if user_proxy() else _other_x509()
    return StorageClient(tokens.token_for, x509=x509, retries=retries, why_withheld=tokens.why_withheld)


def _other_x509() -> Optional[X509Files]:
    """Returns the certificate that Rucio's protocol for gfal2 takes in place of the usual proxy."""
    if certificate := os.environ.get("X509_USER_CERT"):
        return X509Files(certificate, os.environ.get("X509_USER_KEY") or certificate)
    proxy = os.path.expandvars(config_get("client", "client_x509_proxy", raise_exception=False, default=""))
    return X509Files(proxy, proxy) if Path(proxy).is_file() else None


def renew_login(client: Any) -> None:
    """Lets a client of Rucio read its OIDC token again, which the user's agent may have renewed."""
    if client.auth_type == "oidc":
        client._BaseClient__read_token()  # no public method does it, and a new client would log in again


class _UserTokens:
    """Looks up the token for an RSE, by the table in the header."""

    def __init__(self, client: Any) -> None:
        self._client, server = client, OwnServer(client)
        self._cached = lru_cache(lambda path, period: server.read(f"{server.host}/rses/{path}").json())
        self._own_organisation = lru_cache(server.organisation)

    def token_for(self, rse: str) -> Optional[str]:
        try:
            token = self._users_token(rse)
            return token if token and self._takes_token(rse) else None
        except RucioException as error:
            log.warning(f"your token is not sent to {rse}, since its owner is unknown: {error}")
            return None

    def why_withheld(self, rse: str) -> Optional[str]:
        with suppress(RucioException):  # `token_for` has warned of it
            if self._users_token(rse) and not is_vouched_for(self._about(rse, "/attr/"), self._own_organisation):
                advice = f"if your Rucio's operator trusts that RSE, she can set its attribute {VOUCHED}"
                return f"your Rucio does not list {rse} as trusted; {advice}"
        return None

    def _users_token(self, rse: str) -> Optional[str]:
        """Returns the token that an RSE gets if it is vouched for."""
        client = self._client
        renew_login(client)
        if is_for_storage(client.auth_token):
            return str(client.auth_token)
        is_guest = "/nsync/at/" in client.auth_host  # cli.login
        token: Optional[str] = None if is_guest else wlcg_token_discovery()
        has_gfal = token and any(".gfal." in protocol["impl"] for protocol in self._about(rse)["protocols"])
        return token if has_gfal else None

    def _takes_token(self, rse: str) -> bool:
        attributes = self._about(rse, "/attr/")
        if not is_vouched_for(attributes, self._own_organisation):
            return False
        # An object store has no use for a token, also at an address that is not signed.
        return not attributes.get("sign_url") or any(
            protocol["scheme"] not in WEB_SCHEMES for protocol in self._about(rse)["protocols"]
        )

    def _about(self, rse: str, part: str = "") -> Any:
        return self._cached(quote(rse, safe="") + part, time.monotonic() // VOUCHING_S)


def with_protocol(
    tokens: Tokens,
    settings: Mapping[str, Any],
    operation: str,
    scheme: str,
    work: Callable[[Any], _T],
    domain: str = "wan",
    impl: Optional[str] = None,
) -> _T:
    """Calls `work` with one of Rucio's protocols, connected with the credentials that it may have.

    XRootD's protocol shows a token or the X.509 proxy, never both, and has one error for all
    causes. So after a failure with a token, `work` is called again with the next credential.
    """
    own_settings = deepcopy(dict(settings))  # Rucio passes the token on within them
    if not (os.environ.get("X509_USER_PROXY") or user_proxy()) and operation == "read":
        # Rucio's WebDAV protocol connects without any credential only to an RSE with signed URLs.
        own_settings["sign_url"] = own_settings["sign_url"] or "anonymous"
    protocol = rsemanager.create_protocol(own_settings, operation, scheme, domain, logger=_debug, impl=impl)
    module, failures = type(protocol).__module__, []
    is_xrootd = module == f"{_PROTOCOLS}.xrootd"
    for token in tokens.tries(settings["rse"], f"{scheme}://", ends_without=True) if is_xrootd else [None]:
        protocol.auth_token = token
        try:
            with nullcontext() if module in _WITHOUT_DISCOVERY else libraries_find(None):
                protocol.connect()
                with closing(protocol):
                    return work(protocol)
        except (RSEAccessDenied, ServiceUnavailable) as error:
            failures.append(error.with_traceback(None))  # its frames would hold an open connection
    server = f"{scheme}://{protocol.attributes['hostname']}:{protocol.attributes['port']}"
    if is_xrootd and "TLS error" in str(failures[0]) and (advice := xrootd_advice(server)):
        raise RSEAccessDenied(advice)
    if is_xrootd and _XROOTD_REFUSES.search(str(failures[0])) and (why := tokens.why_withheld(settings["rse"])):
        raise RSEAccessDenied(without_token(str(failures[0]).strip(), why))
    raise failures[0]


def _debug(level: int, text: object, *values: object, **options: Any) -> None:
    log.debug(text, *values)
