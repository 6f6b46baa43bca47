"""Reads the address of a member's Rucio server in the forms that people paste, and caches the
addresses of the other members."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from nsync.client.reader.errors import WrongRequest
from nsync.common.files import replacing

VARIABLE = "NSYNC_FROM"

_ROUTES = re.compile(r"/nsync/public(/.*)?$")
_HOST = re.compile(r"(\[[0-9a-f:.]+\]|[\w-]{1,63}(\.[\w-]{1,63})*\.?)(:[0-9]{1,5})?")


def base_url(text: str) -> str:
    """Returns SCHEME://HOST[:PORT][/PATH] of a server, also for a link to one of its public pages.
    Without a scheme, it is https."""
    bare = text.strip().removeprefix("<").removesuffix(">")
    wrong = WrongRequest(f"{bare[:200]!r} is not an address of a Rucio server; write https://HOST[:PORT]")
    try:
        parts = urlsplit(bare if "://" in bare else f"https://{bare}")
        is_wrong = parts.port == 0 or not bare.isprintable() or " " in parts.path
    except ValueError:
        raise wrong from None
    if "@" in parts.netloc:
        raise WrongRequest("the address contains a user name; leave it out, since open data are read without a login")
    if is_wrong or parts.scheme not in ("http", "https") or not _HOST.fullmatch(parts.netloc.lower()):
        raise wrong
    return f"{parts.scheme}://{parts.netloc.lower()}{_ROUTES.sub('', parts.path).rstrip('/')}"


def base_urls(text: str) -> list[str]:
    """Returns the addresses in a list with commas. A link's query can have commas of its own."""
    separator = r",\s*(?=<?https?://)" if "?" in text else ","
    addresses = [address for address in re.split(separator, text) if address.strip()]
    return list(dict.fromkeys(map(base_url, addresses or [text])))  # `base_url` refuses an empty text


# ---- the addresses of members, stored in the user's cache directory
#
# A file that cannot be read or written is no error: then only the members that the user names are
# known at the start.

MEMBERS_MAX = 100
"""Limits the addresses that are taken from a server. Each may be tried."""

_NO_FILE = (OSError, RuntimeError, KeyError)
"""What is raised for a file, and for a user without a home directory."""


def usable_addresses(named: Iterable[object], given: Sequence[str]) -> list[str]:
    """Returns those of the `named` addresses that are valid. One without TLS is valid only if the
    user has `given` none with TLS."""
    urls = []
    for text in named:
        with suppress(WrongRequest):
            urls.append(base_url(text if isinstance(text, str) else ""))
    needs_tls = any(url.startswith("https://") for url in given)
    return [url for url in dict.fromkeys(urls) if url.startswith("https://") or not needs_tls][:MEMBERS_MAX]


def recall_members(given: Sequence[str]) -> list[str]:
    """Returns the addresses that were learnt from the `given` members."""
    named = []
    for member in given:
        with suppress(*_NO_FILE, ValueError):
            stored = json.loads(_cache_file(member).read_bytes())
            named += stored if isinstance(stored, list) else []
    return usable_addresses(named, given)


def remember_members(member: str, others: Sequence[str]) -> None:
    """Stores the addresses to try when `member` is down. Others see all of them or none."""
    with suppress(*_NO_FILE):
        path, text = _cache_file(member), json.dumps(others).encode()
        if path.is_file() and path.read_bytes() == text:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            file.write(text)


def _cache_file(member: str) -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME", ""))
    folder = cache if cache.is_absolute() else Path.home() / ".cache"
    return folder / "nsync" / "members" / f"{hashlib.sha256(member.encode()).hexdigest()[:32]}.json"
