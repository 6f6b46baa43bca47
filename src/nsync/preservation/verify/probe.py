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
from nsync.records.pfn import WEB_SCHEMES, is_signed, scheme_of, without_signature

# ---- Defines what can be found out about one replica.


RIGHT = "right"
MISSING = "missing"
DAMAGED = "damaged"
UNREADABLE = "unreadable"
"""Says that the storage works, and does not send this file."""
DOWN = "down"
"""Says that the storage gives no answer that can be believed."""
REFUSED = "refused"
"""Says that the storage does not let us in, or cannot prove who it is."""
UNCHECKABLE = "uncheckable"
"""Says that trying again will not help: there is no protocol or checksum, or the file is on
tape."""

BY_CHECKSUM, BY_READING = "checksum", "read"


@dataclass(frozen=True)
class Probed:
    """Holds what was found out about one replica."""

    outcome: str
    method: str
    """Whether the outcome rests on the storage's checksum, or on all bytes."""
    text: str = ""
    """Why, for people. It is empty if there is nothing to tell."""
    bytes_read: int = 0
    is_silent: bool = False
    """Tells whether the storage has not even answered whether it has the file."""


# ---- Asks for a file through one protocol: over the network, or in a mounted file system.


READ_BYTES = 1 << 20
"""Limits one read of a mounted file."""
FSTAB = Path("/etc/fstab")


class StorageDoor(Protocol):
    """Stands for one protocol of an RSE. All methods raise ReplicaFailed."""

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what the storage says of a file."""

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file."""

    def read_one_byte(self, pfn: str, size: int) -> None:
        """Opens a file on its disk."""


class NetworkDoor(NamedTuple):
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


class FileDoor(NamedTuple):
    """Reaches an RSE that is mounted on this machine."""

    rse: str

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns the size of a file. A file system has no checksums."""
        with self._path(pfn) as path:
            found = path.stat()
        return FileFacts(found.st_size if stat.S_ISREG(found.st_mode) else None, {})

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file: those on the disk, and not those in the kernel's cache."""
        with self._path(pfn) as path:
            if not stat.S_ISREG(path.stat().st_mode):  # a pipe would never end
                raise StorageDown(f"{self.rse}: {path} is not a regular file")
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
                    raise StorageDown(f"{self.rse}: {why}") from None
                raise FileAbsent(f"{self.rse}: {path} does not exist") from None
        except OSError as error:
            kind = AccessRefused if isinstance(error, PermissionError) else StorageDown
            raise kind(f"{self.rse}: {path} cannot be read ({error.strerror})") from error


def why_unmounted(path: Path, fstab: Path) -> Optional[str]:
    """Returns why the file system of an absent path seems not to be mounted; None if it is."""
    there = next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
    if not there.exists():
        return f"the link {there} is broken; is its file system mounted?"
    listed = _mount_points(fstab)
    for folder in (real := there.resolve(), *real.parents):
        if str(folder) in listed and not os.path.ismount(folder):
            return f"{folder} is in {fstab}, but is not mounted"
    return None


def _mount_points(fstab: Path) -> set[str]:
    try:
        rows = [line.split() for line in fstab.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return set()
    whole = (row for row in rows if len(row) > 3 and row[0][0] != "#" and not re.search(r"\br?bind\b", row[3]))
    return {row[1].replace("\\040", " ").rstrip("/") for row in whole}  # `ismount` may not see a bind mount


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
"""Ends a name that no storage should have."""

_ORDER = (RIGHT, DAMAGED, UNCHECKABLE, UNREADABLE, MISSING, DOWN, REFUSED)
"""Orders the outcomes of several protocols. The first counts: what one has is not missing."""
_OFFLINE = "the storage does not have the file on disk, and nothing is recalled from tape"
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
        wanted: ExpectedFile,
        may_read: bool,
        on_bytes: Optional[Callable[[int], None]],
        again_s: float,
    ) -> None:
        self._rse, self._wanted = rse, wanted
        self._may_read, self._on_bytes, self._again_s = may_read, on_bytes, again_s
        self._method, self._bytes_read = BY_CHECKSUM, 0

    def run(self, doors: Sequence[tuple[StorageDoor, str]], by_reading: bool) -> Probed:
        """Returns the outcome. A checksum from any protocol is tried before bytes are read."""
        asks = not (by_reading and self._may_read)
        self._method = BY_CHECKSUM if asks else BY_READING
        found: list[Probed] = []
        left: list[tuple[StorageDoor, str, Optional[FileFacts]]] = []
        for door, pfn in doors:
            try:
                facts = self._facts(door, pfn) if asks else door.stat(pfn)
            except StorageDown as error:
                found.append(replace(self._failed(error), is_silent=True))
                continue
            except ReplicaFailed:  # it may still send the file
                facts = None
            if facts and facts.is_offline and self._may_read:  # no other protocol may recall it either
                return self._found(UNCHECKABLE, _OFFLINE)
            if facts and facts.is_lost:
                return self._found(UNREADABLE, _LOST)
            try:
                if asks and facts and self._vouches(facts):
                    if self._may_read:  # dCache and EOS give the checksum from their name space
                        door.read_one_byte(pfn, self._wanted.size)
                    return Probed(RIGHT, BY_CHECKSUM)
            except StorageDown as error:
                found.append(self._failed(error))
                continue
            except ReplicaFailed:  # reading all of it tells more
                pass
            left.append((door, pfn, facts))
        for door, pfn, facts in left:
            try:
                found.append(self._examine(door, pfn, facts))
            except ReplicaFailed as error:
                found.append(self._failed(error))
            if found[-1].outcome == RIGHT:
                break
        return replace(_decisive(found), bytes_read=self._bytes_read)

    def only_open(self, doors: Sequence[tuple[StorageDoor, str]]) -> Probed:
        """Returns RIGHT if the file has its size, and a byte of it comes."""
        found = []
        for door, pfn in doors:
            facts = None
            try:
                facts = door.stat(pfn)
                if facts.is_offline or facts.is_lost or self._doubt(facts):
                    return self._found(UNCHECKABLE, "the correct file is not on disk")
                door.read_one_byte(pfn, self._wanted.size)
                return self._found(RIGHT, "")
            except ReplicaFailed as error:
                is_silent = facts is None and isinstance(error, StorageDown)
                found.append(replace(self._failed(error), is_silent=is_silent))
        return _decisive(found)

    def _examine(self, door: StorageDoor, pfn: str, facts: Optional[FileFacts]) -> Probed:
        """Judges a file, and does so once more if the storage answers with an error."""
        try:
            return self._judge(door, pfn, facts)
        except (StorageDown, AccessRefused):
            raise
        except ReplicaFailed:
            time.sleep(self._again_s)
        try:
            return self._judge(door, pfn, door.stat(pfn))
        except (StorageDown, AccessRefused):
            raise
        except ReplicaFailed as error:
            if self._has(door, pfn):
                self._check_honest(door, pfn)
                why = str(error).removeprefix(f"{self._rse}: ")
                return self._found(UNREADABLE, f"the storage lists the file, but does not send it: {why}")
            if not isinstance(error, FileAbsent):
                raise
            return Probed(MISSING, self._method, str(error))

    def _judge(self, door: StorageDoor, pfn: str, facts: Optional[FileFacts]) -> Probed:
        wanted = self._wanted
        if not (wanted.checksums and self._may_read):
            facts = facts or door.stat(pfn)
            if facts.size == wanted.size == 0:
                self._check_honest(door, pfn)
                return self._found(RIGHT, "")
            if not self._may_read:
                why = self._doubt(facts) or "there is no checksum to compare"
                return self._found(UNCHECKABLE, f"{why}, and the file is not read from tape unless you ask")
            if facts.size == wanted.size:
                door.read_one_byte(pfn, wanted.size)
                return self._found(UNCHECKABLE, "its size is right, but Rucio has no checksum of it")
        reading = self._read(door, pfn)
        if reading.size != wanted.size or reading.wrong:
            return self._confirm(door, pfn, reading)
        if not wanted.checksums:
            self._check_honest(door, pfn)
            if wanted.size:
                return self._found(UNCHECKABLE, "its size is right, but Rucio has no checksum of it")
        doubt = facts and self._doubt(facts)
        return self._found(RIGHT, f"its bytes are right, but {doubt}" if doubt else "")

    def _confirm(self, door: StorageDoor, pfn: str, reading: _Reading) -> Probed:
        """Tells whether the wrong bytes that came are those that the storage holds."""
        size, facts = self._wanted.size, self._facts(door, pfn)
        self._check_honest(door, pfn)
        if facts.is_encoded:
            return self._found(UNCHECKABLE, "the file is sent compressed; disable compression at the storage")
        is_repeated = any(facts.checksums.get(name) == value for name, value in reading.wrong.items())
        if not is_repeated and reading.size != size and _is_page(reading, facts):
            return self._found(
                UNCHECKABLE, f"the storage sends a web page in place of the file; look at {without_signature(pfn)}"
            )
        if facts.size is None and reading.size != size:
            return self._found(UNCHECKABLE, "the storage sends the wrong number of bytes, and reports no size")
        if facts.size is not None and min(facts.size, size + 1) != reading.size:
            return self._found(
                DOWN, f"the storage reports that the file has {facts.size} bytes, but sends a different number"
            )
        if not is_repeated and self._read(door, pfn) != reading:
            return self._found(DOWN, "the storage sends different bytes each time")
        if reading.size != size:
            return self._found(DAMAGED, f"it has {facts.size} bytes, and should have {size}")
        name, value = next(iter(reading.wrong.items()))
        return self._found(DAMAGED, f"its {name} is {value}, and should be {self._wanted.checksums[name]}")

    # ---- what the storage says

    def _facts(self, door: StorageDoor, pfn: str) -> FileFacts:
        """Asks for one checksum after another, since XRootD takes no list."""
        for algorithm in self._wanted.checksums or [None]:
            facts = door.stat(pfn, algorithm, self._wanted.size)
            if facts.checksums.keys() & self._wanted.checksums.keys():
                break
        return facts

    def _vouches(self, facts: FileFacts) -> bool:
        return bool(facts.checksums.keys() & self._wanted.checksums.keys()) and self._doubt(facts) is None

    def _doubt(self, facts: FileFacts) -> Optional[str]:
        if facts.size not in (None, self._wanted.size):
            return f"the storage gives its size as {facts.size} and not {self._wanted.size}"
        for name, right in self._wanted.checksums.items():
            if facts.checksums.get(name, right) != right:
                return f"the storage gives its {name} as {facts.checksums[name]} and not {right}"
        return None

    def _has(self, door: StorageDoor, pfn: str) -> bool:
        try:
            door.stat(pfn)
        except FileAbsent:
            return False
        return True

    def _check_honest(self, door: StorageDoor, pfn: str) -> None:
        """Raises StorageDown for a storage that has every name, as a page for logging in does."""
        if is_signed(pfn):  # the signature is good for no other name
            return
        try:
            door.stat(f"{pfn[: -len(NO_SUCH_FILE)] if _is_long(pfn) else pfn}{NO_SUCH_FILE}")
        except (FileAbsent, AccessRefused):
            return
        raise StorageDown(f"{self._rse}: it gives an answer for any name, such as a login page; look at {pfn}")

    def _read(self, door: StorageDoor, pfn: str) -> _Reading:
        checksum, most, head = RunningChecksum(self._wanted), self._wanted.size + 1, b""
        with closing(door.read(pfn)) as chunks:
            for whole in chunks:
                chunk = whole[: most - checksum.size]
                checksum.add(chunk)
                head += chunk[: HEAD_BYTES - len(head)]
                self._bytes_read += len(chunk)
                if self._on_bytes:
                    self._on_bytes(len(chunk))
                if checksum.size == most:
                    break
        self._method = BY_READING
        return _Reading(checksum.size, checksum.wrong(), head)

    def _found(self, outcome: str, text: str) -> Probed:
        return Probed(outcome, self._method, text and f"{self._rse}: {text}")

    def _failed(self, error: ReplicaFailed) -> Probed:
        return Probed(REFUSED if isinstance(error, AccessRefused) else DOWN, self._method, str(error))


def _decisive(found: Sequence[Probed]) -> Probed:
    """Returns the outcome that counts of those of several protocols."""
    return min(found, key=lambda probed: (probed.is_silent, _ORDER.index(probed.outcome)))


def _is_long(pfn: str) -> bool:
    """Tells whether a longer name could be too long for a file system."""
    return len(pfn.rpartition("/")[2].encode(errors="replace")) + len(NO_SUCH_FILE) > 255


def _is_page(reading: _Reading, facts: FileFacts) -> bool:
    return bool(_HTML.search(reading.head) or (_TEXT.fullmatch(facts.media_type) and not facts.has_version))


# ---- Chooses the door for each address.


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
        self._with_token = StorageClient(
            access.token_for, x509=access.x509, is_strict=True, retries=Retries(0, backs_off=False)
        )
        self._own = StorageClient(x509=access.x509, is_strict=True, retries=Retries(0, backs_off=False))
        self._foreign = StorageClient(
            member=access.own_url, x509=access.x509, is_strict=True, retries=Retries(0, backs_off=False)
        )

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
    ) -> Probed:
        """Checks one replica. `pfns` are its addresses, the best first.

        Only an RSE that `is_own` gets a token, and only its `file://` is opened. Without `may_read`
        no byte is asked for, so nothing is fetched from tape. `on_bytes` gets the number of new
        bytes as they come, and may sleep or raise.
        """
        if not (doors := self._doors(rse, pfns, is_own)):
            return _without_door(rse, pfns, is_own)
        wanted = ExpectedFile.of(size, adler32, md5) if size else ExpectedFile(0, {})  # then the size says all
        return Examination(rse, wanted, may_read, on_bytes, self._again_s).run(doors, self._by_reading)

    def only_open(self, rse: str, pfns: Sequence[str], size: int, *, is_own: bool) -> Probed:
        """Asks whether a storage serves a replica that is not empty. It compares no checksum."""
        if not (doors := self._doors(rse, pfns, is_own)):
            return _without_door(rse, pfns, is_own)
        return Examination(rse, ExpectedFile(size, {}), True, None, self._again_s).only_open(doors)

    def _doors(self, rse: str, pfns: Sequence[str], is_own: bool) -> list[tuple[StorageDoor, str]]:
        return [(self._door(rse, pfn, is_own), pfn) for pfn in dict.fromkeys(pfns) if _why_closed(pfn, is_own) is None]

    def _door(self, rse: str, pfn: str, is_own: bool) -> StorageDoor:
        scheme = scheme_of(pfn)
        if scheme == "file":
            return FileDoor(rse)
        if not is_own:
            return NetworkDoor(self._foreign, rse)
        return NetworkDoor(self._with_token if WEB_SCHEMES.get(scheme) == "https" else self._own, rse)


def _without_door(rse: str, pfns: Sequence[str], is_own: bool) -> Probed:
    whys = dict.fromkeys(str(_why_closed(pfn, is_own)) for pfn in pfns)
    return Probed(UNCHECKABLE, BY_CHECKSUM, f"{rse}: {'; '.join(whys) or 'it has no protocol for reading'}")


def _why_closed(pfn: str, is_own: bool) -> Optional[str]:
    """Returns why an address cannot be checked from this machine; None if it can."""
    scheme = scheme_of(pfn)
    if scheme == "file":
        return None if is_own else "its protocol is file, which cannot reach another organisation"
    if scheme in https.SCHEMES | xrootd.SCHEMES:
        return why_unreadable(pfn)
    return f"its protocol is {scheme or 'unknown'}, and only https, davs, root and file can be verified"
