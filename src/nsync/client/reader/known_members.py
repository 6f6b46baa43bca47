"""Remembers the addresses of a federation's members in the user's cache directory.

A file that cannot be read or written is no error: then only the members that the user names are
known at the start.
"""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from nsync.client.reader.addresses import base_url
from nsync.client.reader.errors import WrongRequest

MEMBERS_MAX = 100
"""Limits the addresses that are taken from a server. Each may be tried."""

_NO_FILE = (OSError, RuntimeError, KeyError)
"""Holds what is raised for a file, and for a user without a home directory."""


def usable(named: Iterable[object], given: Sequence[str]) -> list[str]:
    """Returns those of the `named` addresses that are valid. One without TLS is valid only if the
    user has `given` none with TLS."""
    found = []
    for text in named:
        with suppress(WrongRequest):
            found.append(base_url(text if isinstance(text, str) else ""))
    needs_tls = any(url.startswith("https://") for url in given)
    return [url for url in dict.fromkeys(found) if url.startswith("https://") or not needs_tls][:MEMBERS_MAX]


def recall(given: Sequence[str]) -> list[str]:
    """Returns the addresses that were learnt from the `given` members."""
    named = []
    for member in given:
        with suppress(*_NO_FILE, ValueError):
            stored = json.loads(_path(member).read_bytes())
            named += stored if isinstance(stored, list) else []
    return usable(named, given)


def remember(member: str, others: Sequence[str]) -> None:
    """Stores the addresses to try when `member` is down. Others see all of them or none."""
    with suppress(*_NO_FILE):
        path, text = _path(member), json.dumps(others).encode()
        if path.is_file() and path.read_bytes() == text:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor, draft = tempfile.mkstemp(dir=path.parent)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(text)
            Path(draft).replace(path)
        finally:
            Path(draft).unlink(missing_ok=True)


def _path(member: str) -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME", ""))
    folder = cache if cache.is_absolute() else Path.home() / ".cache"
    return folder / "nsync" / "members" / f"{hashlib.sha256(member.encode()).hexdigest()[:32]}.json"
