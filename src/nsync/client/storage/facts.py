"""Defines what a storage says of a file, and the certificate that it is shown."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple, Optional

DIGITS = {"adler32": 8, "md5": 32}
"""Gives the hex digits of each checksum that Rucio knows. The one that it prefers is first."""
_ALL_DIGITS = {**DIGITS, "sha1": 40, "sha256": 64, "sha512": 128}
"""Adds the checksums that only storage knows, by their names in `hashlib`."""
_OTHER_NAMES = {"adler": "adler32", "sha": "sha1"}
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
    digits, value = _ALL_DIGITS[algorithm], (value or "").strip()
    if re.fullmatch(rf"[0-9A-Fa-f]{{1,{digits}}}", value):
        return value.lower().zfill(digits)
    try:
        decoded = base64.b64decode(value + "=" * (-len(value) % 4), validate=True).hex()
    except ValueError:
        return None
    return decoded if len(decoded) == digits else None


def digests_in(header: str, kinds: Collection[str] = DIGITS) -> dict[str, str]:
    """Returns the checksums of these kinds in a list of `NAME=VALUE` (RFC 3230), `NAME=:VALUE:`
    (RFC 9530) or `NAME:VALUE` (ownCloud)."""
    pairs = re.findall(r"([\w-]{1,20}) ?[=:][ :]?([\w+/=]+)", header)
    values = {_OTHER_NAMES.get(name.lower(), name.lower().replace("-", "")): value for name, value in pairs}
    return {name: checksum for name in kinds if (checksum := as_hex(name, values.get(name)))}


def checksums_in(headers: Mapping[str, str], is_whole_file: bool) -> dict[str, str]:
    """Returns all checksums of a file in the headers of an answer. Content-MD5 is that of the
    answer's body, so it counts only with `is_whole_file`."""
    lists = [headers.get(name, "") for name in ("OC-Checksum", "Repr-Digest", "Digest")]
    of_body = f"md5={headers.get('Content-MD5', '')}" if is_whole_file else ""
    return digests_in(",".join([of_body, *lists]), _ALL_DIGITS)
