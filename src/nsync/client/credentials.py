"""Decides which token a storage gets (R9.6, docs/reference/client.md).

    the user's token at Rucio is        storage vouched for             any other storage
    one of Rucio's own                  none                            none
    one for another instance            none                            none
    one of an identity provider         this token                      none

Without a token, Rucio's protocols use the X.509 proxy. With any token they do not (xrootd.py,
gfal.py).
"""

from __future__ import annotations

import json
import os
from base64 import urlsafe_b64decode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Optional

from rucio.common.config import config_remove_option, config_set
from rucio.common.exception import RucioException
from rucio.common.utils import wlcg_token_discovery
from rucio.rse import rsemanager

from nsync.client.storage.facts import user_proxy

_TOKEN_FILE = ("client", "auth_token_file_path")
_WITHOUT_DISCOVERY = {f"rucio.rse.protocols.{name}" for name in ("webdav", "xrootd", "posix")}
"""The protocols that send only the token which they are given."""


def looks_like_jwt(token: str) -> bool:
    """Tells whether Rucio's upload and download clients hand a token to storages."""
    return token.count(".") == 2


def is_for_storage(token: str) -> bool:
    """Tells whether a token is a JWT of an identity provider. One that nsync has signed for a guest
    is not (web.guests.tokens)."""
    if not looks_like_jwt(token):
        return False
    try:
        header = json.loads(urlsafe_b64decode(token.partition(".")[0] + "=="))
    except ValueError:
        return False
    return isinstance(header, dict) and header.get("typ") != "nsync"


def would_discover_token(protocol: object) -> bool:
    """Tells whether one of Rucio's protocols may now find a token by itself, and send it."""
    return type(protocol).__module__ not in _WITHOUT_DISCOVERY and wlcg_token_discovery() is not None


def no_discovery(directory: Path) -> dict[str, Optional[str]]:
    """Returns the environment in which the WLCG bearer token discovery finds nothing; None unsets
    a variable.

    After a missing or empty file the search goes on, up to /tmp/bt_uUID. It ends at a path that
    cannot be read as a file, such as `directory`. Rucio's client then reads its own token file.
    """
    return {"BEARER_TOKEN": None, "BEARER_TOKEN_FILE": str(directory)}


@contextmanager
def token_hidden(client: Any) -> Iterator[None]:
    """Hides the token that libraries would discover from this process and its children.

    gfal2 and the libraries below it look for a token by themselves, and send it to any storage.
    Rucio makes more clients meanwhile. These read the token of `client` from a private file.
    """
    if wlcg_token_discovery() is None:
        yield
        return
    with TemporaryDirectory(prefix="nsync-") as directory:
        file, hiding = Path(directory, "token"), no_discovery(Path(directory))
        file.write_text(client.auth_token, encoding="utf-8")
        before = {name: os.environ.get(name) for name in hiding}
        _set_environment(hiding)
        config_set(*_TOKEN_FILE, str(file))
        try:
            yield
        finally:
            _set_environment(before)
            if client.auth_token_file_path:
                config_set(*_TOKEN_FILE, client.auth_token_file_path)
            else:
                config_remove_option(*_TOKEN_FILE)


def _set_environment(variables: Mapping[str, Optional[str]]) -> None:
    """Sets variables of this process; None unsets one."""
    for name, value in variables.items():
        os.environ.pop(name, None)
        if value is not None:
            os.environ[name] = value


def allow_anonymous(rses: Iterable[str], vo: str) -> None:
    """Lets a user without an X.509 proxy read at RSEs that get no token.

    Rucio's WebDAV protocol refuses to connect without any credential, unless the RSE has signed
    URLs. So this is noted in the settings that the client has cached. A download reads them for
    nothing else.
    """
    if os.environ.get("X509_USER_PROXY") or user_proxy():
        return
    for rse in rses:
        with suppress(RucioException):  # the download asks again, and reports it
            settings = rsemanager.get_rse_info(rse, vo=vo)
            settings["sign_url"] = settings["sign_url"] or "anonymous"
