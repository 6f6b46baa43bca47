"""Says whether one replica is right, by the storage's checksum or by reading its bytes.

    with Prober(access=operator_access()) as prober:
        prober.probe("DISK", ["davs://example.org/data/f"], 5, "062c0215", None, is_own=True)

A replica that is called MISSING or DAMAGED may be declared bad. So `judging` says that only when
the storage has repeated it, and no fault of the storage or the network explains it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Callable, Optional

from nsync.client.storage import StorageClient, https, why_unreadable, xrootd
from nsync.client.storage.checksums import ExpectedFile
from nsync.preservation.verify.credentials import StorageAccess
from nsync.preservation.verify.doors import FileDoor, NetworkDoor, StorageDoor
from nsync.preservation.verify.judging import AGAIN_S, Examination
from nsync.preservation.verify.results import BY_CHECKSUM, DAMAGED, DOWN, MISSING, REFUSED, RIGHT, UNCHECKABLE, Probed
from nsync.records.pfn import WEB_SCHEMES, scheme_of

__all__ = ["DAMAGED", "DOWN", "MISSING", "REFUSED", "RIGHT", "UNCHECKABLE", "Probed", "Prober", "StorageAccess"]


class Prober:
    """Checks replicas over kept connections. Threads can share it.

    With `by_reading` it reads all bytes, also where the storage has a checksum. Without `access` it
    shows no credential. `again_s` is the wait before a missing file is asked for again.
    """

    def __init__(
        self, by_reading: bool = False, access: Optional[StorageAccess] = None, again_s: float = AGAIN_S
    ) -> None:
        access = access or StorageAccess()
        self._by_reading, self._again_s = by_reading, again_s
        self._with_token = StorageClient(access.token_for, x509=access.x509, is_strict=True)
        self._own = StorageClient(x509=access.x509, is_strict=True)
        self._foreign = StorageClient(member=access.own_url, x509=access.x509, is_strict=True)

    def __enter__(self) -> Prober:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the kept connections."""
        for client in (self._with_token, self._own, self._foreign):
            client.close()

    def probe(
        self,
        rse: str,
        pfns: Sequence[str],
        size: int,
        adler32: Optional[str],
        md5: Optional[str],
        on_bytes: Optional[Callable[[int], None]] = None,
        *,
        is_own: bool,
        may_read: bool = True,
        prefixes: Sequence[str] = (),
    ) -> Probed:
        """Checks one replica. `pfns` are its addresses, the best first.

        Only an RSE that `is_own` gets a token, and only its `file://` is opened. Without `may_read`
        no byte is asked for, so nothing is fetched from tape. `prefixes` are those of the RSE's
        protocols: no file is missing while their directory is. `on_bytes` gets the number of new
        bytes as they come, and may sleep or raise.
        """
        whys = {pfn: _why_closed(pfn, is_own) for pfn in pfns}
        doors = [(self._door(rse, pfn, is_own), pfn) for pfn, why in whys.items() if why is None]
        if not doors:
            why = "; ".join(dict.fromkeys(filter(None, whys.values()))) or "it has no protocol for reading"
            return Probed(UNCHECKABLE, BY_CHECKSUM, f"{rse}: {why}")
        wanted = ExpectedFile.of(size, adler32, md5) if size else ExpectedFile(0, {})  # then the size says all
        return Examination(rse, wanted, prefixes, may_read, on_bytes, self._again_s).run(doors, self._by_reading)

    def _door(self, rse: str, pfn: str, is_own: bool) -> StorageDoor:
        scheme = scheme_of(pfn)
        if scheme == "file":
            return FileDoor(rse)
        if not is_own:
            return NetworkDoor(self._foreign, rse)
        return NetworkDoor(self._with_token if WEB_SCHEMES.get(scheme) == "https" else self._own, rse)


def _why_closed(pfn: str, is_own: bool) -> Optional[str]:
    """Returns why an address cannot be checked from this machine; None if it can."""
    scheme = scheme_of(pfn)
    if scheme == "file":
        return None if is_own else "its protocol is file, which reaches no other organisation"
    if scheme in https.SCHEMES | xrootd.SCHEMES:
        return why_unreadable(pfn)
    return f"its protocol is {scheme or 'unknown'}, and only https, davs, root and file can be checked"
