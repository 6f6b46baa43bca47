"""Defines what a storage says of a file, and the certificate that it is shown."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, Optional

DIGITS = {"adler32": 8, "md5": 32}
"""Gives the hex digits of each checksum that Rucio knows. The one that it prefers is first."""
SUMMED_BYTES_PER_S = 20_000_000
"""How slowly a busy storage may compute a checksum that it has not stored."""


class FileFacts(NamedTuple):
    """Holds what a storage says of a file without sending it."""

    size: Optional[int]
    checksums: Mapping[str, str]
    """Gives each checksum by its name, as `as_hex` writes it."""
    media_type: str = ""
    is_encoded: bool = False
    """Tells whether the bytes would come compressed."""
    has_version: bool = False
    """Tells whether it has ETag or Last-Modified, as files do and error pages do not."""
    is_offline: bool = False
    """Tells whether the file is on no disk, so that opening it would recall it from tape."""
    is_lost: bool = False
    """Tells whether the storage knows that none of its working disks and tapes has the file."""


class X509Files(NamedTuple):
    """Names a certificate and its key. A proxy has both in one file."""

    certificate: str
    key: str


def user_proxy() -> Optional[X509Files]:
    """Returns the X.509 proxy where Rucio looks for it; None if there is none."""
    path = os.environ.get("X509_USER_PROXY")
    if not path and hasattr(os, "geteuid"):  # Windows has no usual path
        path = f"/tmp/x509up_u{os.geteuid()}"  # noqa: S108
    return X509Files(path, path) if path and Path(path).exists() else None


def checksum_wait_s(size: int) -> int:
    """Returns how long a storage may compute the checksum of a file."""
    return size // SUMMED_BYTES_PER_S


def as_hex(algorithm: str, value: Optional[str]) -> Optional[str]:
    """Returns a checksum in small hex digits with all leading zeros. It takes hex and base64, and
    returns None for all else."""
    digits, value = DIGITS[algorithm], (value or "").strip()
    if re.fullmatch(rf"[0-9A-Fa-f]{{1,{digits}}}", value):
        return value.lower().zfill(digits)
    try:
        decoded = base64.b64decode(value + "=" * (-len(value) % 4), validate=True).hex()
    except ValueError:
        return None
    return decoded if len(decoded) == digits else None


def digests_in(header: str) -> dict[str, str]:
    """Returns the checksums in a header `Digest` (RFC 3230) that Rucio knows."""
    parts = (part.partition("=") for part in header.split(","))
    values = {name.strip().lower(): value for name, _, value in parts}
    return {name: checksum for name in DIGITS if (checksum := as_hex(name, values.get(name)))}
