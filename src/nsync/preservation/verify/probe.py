"""Says whether one replica is right, by the storage's checksum and one byte, or by all its bytes.

    with Prober(access=operator_access()) as prober:
        prober.probe("DISK", ["davs://example.org/data/f"], 5, "062c0215", None, is_own=True)

A replica that is called MISSING or DAMAGED may be declared bad. So this module says that only when
the storage has repeated it, and no fault of the storage or the network explains it. Whether a
failure is that of the file or of its storage, `probe_pool` finds out with other files.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Callable, NamedTuple, Optional, Protocol

from nsync.client.storage import (
    AccessRefused,
    FileAbsent,
    FileFacts,
    ReplicaFailed,
    Retries,
    StorageClient,
    StorageDown,
    https,
    why_unreadable,
    xrootd,
)
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum
from nsync.preservation.verify.credentials import StorageAccess
from nsync.records.pfn import is_signed, scheme_of, without_signature

# ---- Defines what can be found out about one replica.


RIGHT = "right"
MISSING = "missing"
DAMAGED = "damaged"
UNREADABLE = "unreadable"
"""The storage works, but does not send this file."""
DOWN = "down"
"""The storage gives no answer that can be believed."""
REFUSED = "refused"
"""The storage does not let us in, or cannot prove who it is."""
UNCHECKABLE = "uncheckable"
"""Trying again will not help: there is no protocol or checksum, or the file is on tape."""

BY_CHECKSUM, BY_READING = "checksum", "read"


@dataclass(frozen=True)
class Probed:
    """What was found out about one replica."""

    outcome: str
    method: str
    """Whether the outcome rests on the storage's checksum, or on all bytes."""
    rse: str = ""
    """The name of the RSE, if there is a reason."""
    reason: str = ""
    """Why, for people. It is empty if there is nothing to tell."""
    is_silent: bool = False
    """Tells whether the storage has not even answered whether it has the file."""

    @property
    def text(self) -> str:
        """Returns the reason, after the name of the RSE; empty if there is nothing to tell."""
        return f"{self.rse}: {self.reason}" if self.reason else ""


# ---- Asks for a file through one protocol: over the network, or in a mounted file system.


READ_BYTES = 1 << 20
"""Limits one read of a mounted file."""
FSTAB = Path("/etc/fstab")


class ProtocolClient(Protocol):
    """Stands for one protocol of an RSE. All methods raise ReplicaFailed."""

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what the storage says of a file."""

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file."""

    def read_one_byte(self, pfn: str, size: int) -> None:
        """Opens a file on its disk."""


class NetworkClient(NamedTuple):
    """Reaches an RSE by HTTP, WebDAV or XRootD."""

    client: StorageClient
    rse: str

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what the storage says of a file."""
        return self.client.stat({"rse": self.rse, "pfn": pfn}, algorithm, size)

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file."""
        return self.client.read({"rse": self.rse, "pfn": pfn})

    def read_one_byte(self, pfn: str, size: int) -> None:
        """Opens a file on its disk."""
        self.client.read_one_byte({"rse": self.rse, "pfn": pfn}, size)


class FileSystemClient:
    """Reaches an RSE that is mounted on this machine."""

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns the size of a file. A file system has no checksums."""
        with self._path(pfn) as path:
            status = path.stat()
        return FileFacts(status.st_size if stat.S_ISREG(status.st_mode) else None, {})

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file: those on the disk, and not those in the kernel's cache."""
        with self._path(pfn) as path:
            if not stat.S_ISREG(path.stat().st_mode):  # a pipe would never end
                raise StorageDown(f"{path} is not a regular file")
            with path.open("rb", buffering=0) as file:
                with suppress(AttributeError, OSError):  # not every system can
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                while chunk := file.read(READ_BYTES):
                    yield chunk

    def read_one_byte(self, pfn: str, size: int) -> None:
        """Opens a file on its disk."""
        with closing(self.read(pfn)) as chunks:
            next(chunks, None)

    @contextmanager
    def _path(self, pfn: str) -> Iterator[Path]:
        path = Path("/", "".join(pfn.split("/", 3)[3:]).lstrip("/"))
        try:
            try:
                yield path
            except FileNotFoundError:
                if why := why_unmounted(path, FSTAB):
                    raise StorageDown(why) from None
                raise FileAbsent(f"{path} does not exist") from None
        except OSError as error:
            kind = AccessRefused if isinstance(error, PermissionError) else StorageDown
            raise kind(f"{path} cannot be read ({error.strerror})") from error


def why_unmounted(path: Path, fstab: Path) -> Optional[str]:
    """Returns why the file system of an absent path seems not to be mounted; None if it is."""
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
    if not nearest.exists():
        return f"the link {nearest} is broken; is its file system mounted?"
    mount_points = _mount_points(fstab)
    for folder in (real := nearest.resolve(), *real.parents):
        if str(folder) in mount_points and not os.path.ismount(folder):
            return f"{folder} is in {fstab}, but is not mounted"
    return None


def _mount_points(fstab: Path) -> set[str]:
    """Returns the mount points in an fstab, without bind mounts, which `ismount` may not see."""
    try:
        lines = fstab.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return set()
    mount_points = set()
    for line in lines:
        columns = line.split()
        if len(columns) < 4:
            continue
        device, mount_point, _, options = columns[:4]
        if not device.startswith("#") and not re.search(r"\br?bind\b", options):
            mount_points.add(mount_point.replace("\\040", " ").rstrip("/"))
    return mount_points


# ---- Decides what the answers of a storage mean for one replica.
#
# | the storage                                            | outcome     |
# |--------------------------------------------------------|-------------|
# | gives the right checksum, no wrong size, and one byte  | RIGHT       |
# | sends the right bytes                                  | RIGHT       |
# | says that a file of 0 bytes has 0 bytes                | RIGHT       |
# | says twice that it has no such file                    | MISSING     |
# | lists the file, and twice answers a read with an error | UNREADABLE  |
# | says that no working disk has the file                 | UNREADABLE  |
# | says that the file is only on tape                     | UNCHECKABLE |
# | sends wrong bytes, and repeats them or their checksum  | DAMAGED     |
# |     and also has a file that nobody has written        | DOWN        |
# |     and not as many as it says                         | DOWN        |
# |     which are compressed, or are a web page            | UNCHECKABLE |
# | has the right size of a file that has no checksum      | UNCHECKABLE |
# | gives no right checksum of a file that may not be read | UNCHECKABLE |


AGAIN_S = 0.5
"""How long to wait before a missing file is asked for again. A rename is over by then."""
HEAD_BYTES = 1024
"""Limits the first bytes in which a web page is recognised."""
NO_SUCH_FILE = ".nsync-no-such-file"
"""The suffix that makes the name of a file which no storage should have."""

_ORDER = (RIGHT, DAMAGED, UNCHECKABLE, UNREADABLE, MISSING, DOWN, REFUSED)
"""If protocols disagree, the earliest of these outcomes counts. For example, a file that one of
them finds is not missing."""
_OFFLINE = "the storage does not have the file on disk, and nothing is recalled from tape"
_NO_CHECKSUM = "its size is right, but Rucio has no checksum of it"
_LOST = "the storage lists the file, but reports that no working disk has it"
_HTML = re.compile(rb"<(!doctype html|html|head|body|title)[\s>]", re.IGNORECASE)
_TEXT = re.compile(r"text/.*|.*[/+](json|xml)")


class _Reading(NamedTuple):
    """Describes the bytes that came. Reading ends one byte after the wanted size."""

    size: int
    wrong: dict[str, str]
    """Gives those of their checksums that are not the wanted ones, by name."""
    head: bytes


class Examination:
    """Checks one replica, through one protocol after another."""

    def __init__(
        self,
        rse: str,
        expected: ExpectedFile,
        may_read: bool,
        on_bytes: Optional[Callable[[int], None]],
        again_s: float,
    ) -> None:
        self._rse, self._expected = rse, expected
        self._may_read, self._on_bytes, self._again_s = may_read, on_bytes, again_s
        self._method = BY_CHECKSUM

    def run(self, addresses: Sequence[tuple[ProtocolClient, str]], by_reading: bool) -> Probed:
        """Returns the outcome for a replica with these addresses. All of them are asked for a
        checksum before any is read, since reading costs far more."""
        trusts_checksum = not (by_reading and self._may_read)
        self._method = BY_CHECKSUM if trusts_checksum else BY_READING
        outcomes: list[Probed] = []
        undecided: list[tuple[ProtocolClient, str, Optional[FileFacts]]] = []
        for client, pfn in addresses:
            try:
                facts = self._first_facts(client, pfn, trusts_checksum)
            except StorageDown as error:
                outcomes.append(replace(self._failed(error), is_silent=True))
                continue
            try:
                final = None if facts is None else self._judge_by_facts(client, pfn, facts, trusts_checksum)
            except StorageDown as error:
                outcomes.append(self._failed(error))
                continue
            if final is not None:
                return final
            undecided.append((client, pfn, facts))

        for client, pfn, facts in undecided:
            try:
                outcome = self._examine(client, pfn, facts)
            except ReplicaFailed as error:
                outcome = self._failed(error)
            outcomes.append(outcome)
            if outcome.outcome == RIGHT:
                break
        return _decisive(outcomes)

    def _first_facts(self, client: ProtocolClient, pfn: str, with_checksum: bool) -> Optional[FileFacts]:
        """Returns what the storage says of a file, or None if it answers with an error: it may
        still send the file. Raises StorageDown."""
        try:
            return self._facts(client, pfn) if with_checksum else client.stat(pfn)
        except StorageDown:
            raise
        except ReplicaFailed:
            return None

    def _judge_by_facts(
        self, client: ProtocolClient, pfn: str, facts: FileFacts, trusts_checksum: bool
    ) -> Optional[Probed]:
        """Returns the outcome for all addresses, if what the storage says decides it; None if the
        file must be examined further. Raises StorageDown."""
        if facts.is_offline and self._may_read:  # no other protocol may recall it either
            return self._outcome(UNCHECKABLE, _OFFLINE)
        if facts.is_lost:
            return self._outcome(UNREADABLE, _LOST)
        if not (trusts_checksum and self._vouches(facts)):
            return None
        if self._may_read:
            try:
                # dCache and EOS give the checksum from their name space, even if the disk is lost.
                client.read_one_byte(pfn, self._expected.size)
            except StorageDown:
                raise
            except ReplicaFailed:  # reading all of it tells more
                return None
        return Probed(RIGHT, BY_CHECKSUM)

    def only_open(self, addresses: Sequence[tuple[ProtocolClient, str]]) -> Probed:
        """Returns RIGHT if the file has its size, and a byte of it comes."""
        failures = []
        for client, pfn in addresses:
            facts = None
            try:
                facts = client.stat(pfn)
                if facts.is_offline or facts.is_lost or self._mismatch(facts):
                    return self._outcome(UNCHECKABLE, "the correct file is not on disk")
                client.read_one_byte(pfn, self._expected.size)
                return self._outcome(RIGHT, "")
            except ReplicaFailed as error:
                is_silent = facts is None and isinstance(error, StorageDown)
                failures.append(replace(self._failed(error), is_silent=is_silent))
        return _decisive(failures)

    def _examine(self, client: ProtocolClient, pfn: str, facts: Optional[FileFacts]) -> Probed:
        """Judges a file, and does so once more if the storage answers with an error. Only the
        second error makes it UNREADABLE or MISSING."""
        try:
            return self._judge(client, pfn, facts)
        except (StorageDown, AccessRefused):
            raise
        except ReplicaFailed:
            time.sleep(self._again_s)
        try:
            return self._judge(client, pfn, client.stat(pfn))
        except (StorageDown, AccessRefused):
            raise
        except ReplicaFailed as error:
            if self._has(client, pfn):
                self._check_honest(client, pfn)
                return self._outcome(UNREADABLE, f"the storage lists the file, but does not send it: {error.reason}")
            if not isinstance(error, FileAbsent):
                raise
            return self._outcome(MISSING, error.reason)

    def _judge(self, client: ProtocolClient, pfn: str, facts: Optional[FileFacts]) -> Probed:
        """Judges a file at one address, by reading it if that can tell. Raises ReplicaFailed."""
        expected = self._expected
        if not (expected.checksums and self._may_read):
            facts = facts or client.stat(pfn)
            if (outcome := self._judge_by_size(client, pfn, facts)) is not None:
                return outcome
        reading = self._read(client, pfn)
        if reading.size != expected.size or reading.wrong:
            return self._confirm_damage(client, pfn, reading)
        if not expected.checksums:
            self._check_honest(client, pfn)
            if expected.size:
                return self._outcome(UNCHECKABLE, _NO_CHECKSUM)
        mismatch = None if facts is None else self._mismatch(facts)
        return self._outcome(RIGHT, f"its bytes are right, but {mismatch}" if mismatch else "")

    def _judge_by_size(self, client: ProtocolClient, pfn: str, facts: FileFacts) -> Optional[Probed]:
        """Judges a file that has no checksum or may not be read. Returns None if the storage gives
        a wrong size or none, and reading can settle that."""
        if facts.size == self._expected.size == 0:
            self._check_honest(client, pfn)
            return self._outcome(RIGHT, "")
        if not self._may_read:
            why = self._mismatch(facts) or "there is no checksum to compare"
            return self._outcome(UNCHECKABLE, f"{why}, and the file is not read from tape unless you ask")
        if facts.size == self._expected.size:
            client.read_one_byte(pfn, self._expected.size)
            return self._outcome(UNCHECKABLE, _NO_CHECKSUM)
        return None

    def _confirm_damage(self, client: ProtocolClient, pfn: str, reading: _Reading) -> Probed:
        """Judges a file of which wrong bytes have come. It is DAMAGED only when every other
        explanation is ruled out, and the storage has confirmed these bytes."""
        size = self._expected.size
        facts = self._facts(client, pfn)
        self._check_honest(client, pfn)
        if facts.is_encoded:
            return self._outcome(UNCHECKABLE, "the file is sent compressed; disable compression at the storage")
        has_wrong_size = reading.size != size
        is_confirmed = any(facts.checksums.get(name) == value for name, value in reading.wrong.items())
        if not is_confirmed and has_wrong_size and _is_page(reading, facts):
            return self._outcome(
                UNCHECKABLE, f"the storage sends a web page in place of the file; look at {without_signature(pfn)}"
            )
        if facts.size is None and has_wrong_size:
            return self._outcome(UNCHECKABLE, "the storage sends the wrong number of bytes, and reports no size")
        if facts.size is not None and min(facts.size, size + 1) != reading.size:  # `_read` stops at size + 1
            return self._outcome(
                DOWN, f"the storage reports that the file has {facts.size} bytes, but sends a different number"
            )
        if not is_confirmed and self._read(client, pfn) != reading:  # last, since it reads the file again
            return self._outcome(DOWN, "the storage sends different bytes each time")
        if has_wrong_size:
            return self._outcome(DAMAGED, f"it has {facts.size} bytes, and should have {size}")
        name, value = next(iter(reading.wrong.items()))
        return self._outcome(DAMAGED, f"its {name} is {value}, and should be {self._expected.checksums[name]}")

    # ---- what the storage says

    def _facts(self, client: ProtocolClient, pfn: str) -> FileFacts:
        """Asks for one checksum after another, since XRootD takes no list."""
        for algorithm in self._expected.checksums or [None]:
            facts = client.stat(pfn, algorithm, self._expected.size)
            if facts.checksums.keys() & self._expected.checksums.keys():
                break
        return facts

    def _vouches(self, facts: FileFacts) -> bool:
        """Tells whether the storage gives an expected checksum, and nothing that is wrong."""
        return bool(facts.checksums.keys() & self._expected.checksums.keys()) and self._mismatch(facts) is None

    def _mismatch(self, facts: FileFacts) -> Optional[str]:
        """Says which size or checksum of the storage is not the expected one; None if none is."""
        if facts.size not in (None, self._expected.size):
            return f"the storage gives its size as {facts.size} and not {self._expected.size}"
        for name, right in self._expected.checksums.items():
            if facts.checksums.get(name, right) != right:
                return f"the storage gives its {name} as {facts.checksums[name]} and not {right}"
        return None

    def _has(self, client: ProtocolClient, pfn: str) -> bool:
        try:
            client.stat(pfn)
        except FileAbsent:
            return False
        return True

    def _check_honest(self, client: ProtocolClient, pfn: str) -> None:
        """Raises StorageDown for a storage that has every name, as a page for logging in does."""
        if is_signed(pfn):  # the signature is good for no other name
            return
        try:
            client.stat(f"{pfn[: -len(NO_SUCH_FILE)] if _is_long(pfn) else pfn}{NO_SUCH_FILE}")
        except (FileAbsent, AccessRefused):
            return
        raise StorageDown(f"it also answers for a file that does not exist, perhaps with a login page; look at {pfn}")

    def _read(self, client: ProtocolClient, pfn: str) -> _Reading:
        """Reads a file and computes its checksums. It stops one byte after the expected size, which
        is enough to know that the file is too long."""
        checksum, bytes_max, head = RunningChecksum(self._expected), self._expected.size + 1, b""
        with closing(client.read(pfn)) as chunks:
            for received in chunks:
                chunk = received[: bytes_max - checksum.size]
                checksum.add(chunk)
                head += chunk[: HEAD_BYTES - len(head)]
                if self._on_bytes:
                    self._on_bytes(len(chunk))
                if checksum.size == bytes_max:
                    break
        self._method = BY_READING
        return _Reading(checksum.size, checksum.wrong(), head)

    def _outcome(self, outcome: str, reason: str) -> Probed:
        return Probed(outcome, self._method, self._rse if reason else "", reason)

    def _failed(self, error: ReplicaFailed) -> Probed:
        return self._outcome(REFUSED if isinstance(error, AccessRefused) else DOWN, error.reason)


def _decisive(outcomes: Sequence[Probed]) -> Probed:
    """Returns the outcome that counts of those of several protocols."""
    return min(outcomes, key=lambda probed: (probed.is_silent, _ORDER.index(probed.outcome)))


def _is_long(pfn: str) -> bool:
    """Tells whether a longer name could be too long for a file system."""
    return len(pfn.rpartition("/")[2].encode(errors="replace")) + len(NO_SUCH_FILE) > 255


def _is_page(reading: _Reading, facts: FileFacts) -> bool:
    """Tells whether the bytes that came look like a web page or an error message of a server."""
    return bool(_HTML.search(reading.head) or (_TEXT.fullmatch(facts.media_type) and not facts.has_version))


# ---- The choice of a client for each address


class Prober:
    """Checks replicas over connections that stay open. Threads can share it.

    With `by_reading` it reads all bytes, also where the storage has a checksum. Without `access` it
    shows no credential. `again_s` is the wait before a missing file is asked for again.
    """

    def __init__(
        self, by_reading: bool = False, access: Optional[StorageAccess] = None, again_s: float = AGAIN_S
    ) -> None:
        access = access or StorageAccess()
        self._by_reading, self._again_s, self._signed_anew = by_reading, again_s, access.signed_anew
        self._own = StorageClient(
            access.token_for, x509=access.x509, is_strict=True, retries=Retries(0, backs_off=False)
        )
        self._foreign = StorageClient(
            member=access.own_url, x509=access.x509, is_strict=True, retries=Retries(0, backs_off=False)
        )

    def __enter__(self) -> Prober:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections."""
        for client in (self._own, self._foreign):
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
    ) -> Probed:
        """Checks one replica. `pfns` are its addresses, the best first.

        Only an RSE that `is_own` gets a token, and only its `file://` is opened. Without `may_read`
        no byte is asked for, so nothing is fetched from tape. `on_bytes` gets the number of new
        bytes as they come, and may sleep or raise.
        """
        expected = ExpectedFile.of(size, adler32, md5) if size else ExpectedFile(0, {})  # then the size says all
        examination = Examination(rse, expected, may_read, on_bytes, self._again_s)
        return self._outcome(rse, pfns, is_own, lambda addresses: examination.run(addresses, self._by_reading))

    def only_open(self, rse: str, pfns: Sequence[str], size: int, *, is_own: bool) -> Probed:
        """Asks whether a storage serves a replica that is not empty. It compares no checksum."""
        examination = Examination(rse, ExpectedFile(size, {}), True, None, self._again_s)
        return self._outcome(rse, pfns, is_own, examination.only_open)

    def _outcome(
        self, rse: str, pfns: Sequence[str], is_own: bool, examine: Callable[[list[tuple[ProtocolClient, str]]], Probed]
    ) -> Probed:
        """Examines a replica, and after a refusal once more with new signatures. Otherwise a file
        whose URL has expired would be UNREADABLE beside one that was signed later."""
        if not (addresses := self._addresses(rse, pfns, is_own)):
            return _without_address(rse, pfns, is_own)
        probed = examine(addresses)
        if probed.outcome == REFUSED and any(map(is_signed, pfns)):
            renewed = [self._signed_anew(rse, pfn) if is_signed(pfn) else pfn for pfn in pfns]
            return examine(self._addresses(rse, renewed, is_own))
        return probed

    def _addresses(self, rse: str, pfns: Sequence[str], is_own: bool) -> list[tuple[ProtocolClient, str]]:
        """Returns the addresses that can be checked from this machine, each with its client."""
        return [
            (self._client_for(rse, pfn, is_own), pfn) for pfn in dict.fromkeys(pfns) if _why_closed(pfn, is_own) is None
        ]

    def _client_for(self, rse: str, pfn: str, is_own: bool) -> ProtocolClient:
        if scheme_of(pfn) == "file":
            return FileSystemClient()
        return NetworkClient(self._own if is_own else self._foreign, rse)


def _without_address(rse: str, pfns: Sequence[str], is_own: bool) -> Probed:
    """Returns the outcome for a replica none of whose addresses can be checked."""
    whys = dict.fromkeys(str(_why_closed(pfn, is_own)) for pfn in pfns)
    return Probed(UNCHECKABLE, BY_CHECKSUM, rse, "; ".join(whys) or "it has no protocol for reading")


def _why_closed(pfn: str, is_own: bool) -> Optional[str]:
    """Returns why an address cannot be checked from this machine; None if it can."""
    scheme = scheme_of(pfn)
    if scheme == "file":
        return None if is_own else "its protocol is file, which cannot reach another organisation"
    if scheme in https.SCHEMES | xrootd.SCHEMES:
        return why_unreadable(pfn)
    return f"its protocol is {scheme or 'unknown'}, and only https, davs, root and file can be verified"
