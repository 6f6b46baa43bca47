"""Uploads one file by Rucio's client or by nsync's: `both_uploads CLIENT RSE SCOPE PATH [damage]`.

As a program it ends with 3 if the upload is refused.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest.mock import patch

from rucio.client import uploadclient
from rucio.common.exception import RucioException

from nsync.client import NsyncClient

REFUSED = 3


def damage(path: Path) -> None:
    """Changes the first byte of a file, and neither its size nor its time. After a client has read
    the checksums, that is what a faulty line or disk does."""
    before = path.stat()
    path.write_bytes(b"X" + path.read_bytes()[1:])
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def by_rucio(rse: str, scope: str, path: Path, is_damaged: bool) -> None:
    def last_checksum(name: str) -> str:
        checksum = md5(name)
        if is_damaged:
            damage(path)
        return str(checksum)

    md5, location = uploadclient.md5, {"site": os.environ.get("SITE_NAME", "ROAMING")}
    # Rucio's own function would look for this machine's public address.
    with patch.multiple(uploadclient, md5=last_checksum, detect_client_location=lambda: location):
        item = {"path": str(path), "rse": rse, "did_scope": scope, "register_after_upload": True}
        client = uploadclient.UploadClient()
        client.tracing = False
        client.upload([item])


def by_nsync(rse: str, scope: str, path: Path, is_damaged: bool) -> None:
    def progress(step: str, done: int, total: int) -> None:
        if is_damaged and (step, done) == ("reserving", 0):
            damage(path)

    NsyncClient().upload(rse, scope, "d", [path], progress=progress)


def exit_code(client: str, rse: str, scope: str, path: str, *options: str) -> int:
    try:
        {"rucio": by_rucio, "nsync": by_nsync}[client](rse, scope, Path(path), "damage" in options)
    except RucioException as error:
        print(client, "refuses:", error)
        return REFUSED
    return 0


if __name__ == "__main__":
    sys.exit(exit_code(*sys.argv[1:]))
