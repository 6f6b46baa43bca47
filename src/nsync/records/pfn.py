"""Turns the PFN of a replica into the URL that programs and browsers take."""

from __future__ import annotations

import re
from urllib.parse import quote

WEB_SCHEMES = {"http": "http", "https": "https", "dav": "http", "davs": "https"}
"""Gives the scheme of the URL for that of a PFN."""
XROOTD_SCHEMES = ("root", "roots", "xroot", "xroots")
_PFN = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/]*)(.*)", re.DOTALL)
_SIGNED = re.compile(r"https?://.*\?(.*&)?(X-Amz-Signature|Signature|temp_url_sig)=")
"""Matches a URL that Rucio has signed for S3, Google or Swift."""


def scheme_of(pfn: str) -> str:
    """Returns the scheme of a PFN in small letters, or "" if it has none."""
    match = _PFN.fullmatch(pfn)
    return match[1].lower() if match else ""


def is_signed(pfn: str) -> bool:
    """Tells whether Rucio has signed an address. It is then a secret, and good only for GET."""
    return _SIGNED.match(pfn) is not None


def without_signature(pfn: str) -> str:
    """Returns an address as it may be shown and stored."""
    return pfn.partition("?")[0] if is_signed(pfn) else pfn


def address(pfn: str) -> str:
    """Returns the URL of a PFN as curl, ROOT and coffea take it.

    Rucio puts a name into a PFN as it is, also with `#`, `?` or `%`. So all after the host is path,
    unless Rucio has signed the URL.
    """
    match = _PFN.fullmatch(pfn)
    if not match or match[1].lower() not in WEB_SCHEMES or is_signed(pfn):
        return pfn
    path = quote(match[3], safe="/:@!$&'()*,=", errors="replace")
    return f"{WEB_SCHEMES[match[1].lower()]}://{match[2]}{path}"
