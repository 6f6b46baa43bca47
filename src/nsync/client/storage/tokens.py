"""Chooses the token for each request to storage, whichever library sends it (R9.6).

    a token is sent only                    who sees to it
    to an RSE that is vouched for           the function that `Tokens` is given
    never with a signed URL                 `may_get_token`
    over TLS that was verified              `may_get_token`, then `https` or XRootD's login `ztn`

Libraries also look for a token by themselves. `libraries_find` decides what they find.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Optional

from nsync.records.pfn import XROOTD_SCHEMES, is_signed, scheme_of

TOKEN_S = 60
"""Limits how long a token is used before it is looked up again. Tokens live for some minutes."""

TokenFor = Callable[[str], Optional[str]]
"""A function that looks up the present token for an RSE, or None if it must get none."""


def may_get_token(pfn: str) -> bool:
    """Tells whether an address needs a token at all, and can be reached with TLS."""
    return scheme_of(pfn) in ("https", "davs", *XROOTD_SCHEMES) and not is_signed(pfn)


def without_token(refusal: object, why: str) -> str:
    """Adds to the text of a refusal why the storage did not get the user's token."""
    return f"{refusal}, and gets no token, since {why}"


class Tokens:
    """Holds the token of each RSE for a short time. Threads can share it.

    `why_withheld` says why an RSE does not get a token that the user has, or returns None.
    """

    def __init__(
        self,
        token_for: Optional[TokenFor] = None,
        now_s: Callable[[], float] = time.monotonic,
        why_withheld: Callable[[str], Optional[str]] = lambda rse: None,
    ) -> None:
        self.why_withheld = why_withheld
        self._token_for, self._now_s, self._lock = token_for, now_s, threading.Lock()
        self._known: dict[str, tuple[float, Optional[str]]] = {}

    def chosen(self, rse: str, pfn: str) -> Optional[str]:
        """Returns the token for the first try of a request."""
        return self._current(rse) if may_get_token(pfn) else None

    def tries(self, rse: str, pfn: str, *, ends_without: bool) -> Iterator[Optional[str]]:
        """Yields the token for each try of a request. Take the next one only after a refusal.

        A token may have expired, so a renewed one follows. With `ends_without`, None comes last:
        storage that lets anybody read may still refuse a token that it does not know.
        """
        token = self.chosen(rse, pfn)
        yield token
        if token is None:
            return
        if (renewed := self._current(rse, refused=token)) not in (token, None):
            yield renewed
        if ends_without:
            yield None

    def _current(self, rse: str, refused: Optional[str] = None) -> Optional[str]:
        if self._token_for is None:
            return None
        with self._lock:
            expires_s, token = self._known.get(rse, (self._now_s(), None))
            if self._now_s() >= expires_s or (refused is not None and token == refused):
                token = self._token_for(rse)
                self._known[rse] = (self._now_s() + TOKEN_S, token)
            return token


# ---- the token that libraries find by themselves (WLCG Bearer Token Discovery)


def discovery(token: Optional[str]) -> dict[str, Optional[str]]:
    """Returns the variables with which a library finds this token, or none. None unsets one.

    After a missing or empty file the search goes on, up to /tmp/bt_uUID. It ends at a path that
    cannot be read as a file.
    """
    return {"BEARER_TOKEN": token, "BEARER_TOKEN_FILE": os.sep}


class _LibraryEnvironment:
    """Changes the environment of the C libraries in this process, and of its children.

    `os.environ` stays as it is, so Rucio's client goes on finding the user's token, also a renewed
    one. Threads that want the same token work side by side, and the others wait.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._token: Optional[str] = None
        self._threads: list[int] = []

    @contextmanager
    def showing(self, token: Optional[str]) -> Iterator[None]:
        """Lets libraries find `token` in place of the user's. If she has none, nothing changes."""
        if not _has_token():
            yield
            return
        thread = threading.get_ident()
        with self._changed:
            # A thread cannot wait for itself, so within its own context it changes nothing.
            self._changed.wait_for(lambda: not self._threads or self._token == token or thread in self._threads)
            if not self._threads:
                self._token = token
                _put(discovery(token))
            self._threads.append(thread)
        try:
            yield
        finally:
            with self._changed:
                self._threads.remove(thread)
                if not self._threads:
                    _put({name: os.environ.get(name) for name in discovery(None)})
                    self._changed.notify_all()


libraries_find = _LibraryEnvironment().showing


def _has_token() -> bool:
    """Tells whether a library may find a token in the user's own environment."""
    if any(map(os.environ.get, discovery(None))):
        return True
    folders = filter(None, (os.environ.get("XDG_RUNTIME_DIR"), "/tmp"))  # noqa: S108
    return hasattr(os, "geteuid") and any(os.access(Path(folder, f"bt_u{os.geteuid()}"), os.R_OK) for folder in folders)


def _put(variables: Mapping[str, Optional[str]]) -> None:
    for name, value in variables.items():
        if value is None:
            os.unsetenv(name)
        else:
            os.putenv(name, value)
