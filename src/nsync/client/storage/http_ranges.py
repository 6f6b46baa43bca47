"""Reads many ranges of one file over HTTP, in as few requests as its server allows.

    the server takes                                    the ranges are fetched
    several ranges (nginx, Apache, XRootD, dCache)      together (RFC 9110, 14.6)
    one range (S3)                                      in parallel
    none, or it always compresses                       in one pass over the file

A server shows its kind only by its answers. So the first request of each kind goes alone.
"""

from __future__ import annotations

import io
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Optional

from more_itertools import chunked

from nsync.client.storage.failures import Interrupted, ReplicaFailed, StorageBusy, StorageDown, origin
from nsync.client.storage.https import CHUNK_BYTES, Access, Connections, is_compressed
from nsync.client.storage.ranges import ByteRange, WantedRanges, check_size

RANGES_MAX = 64
"""Limits the ranges in one request. Apache takes 200, and every server limits a header's length."""
REQUESTS_AT_ONCE = 32
"""Limits the parallel requests of one read. Each time the storage is busy, they are halved."""
PART_HEADER_LINES_MAX, LINE_BYTES_MAX = 16, 1000
"""Limit what stands between two parts of an answer. It is usually five short lines."""

_CONTENT_RANGE = re.compile(r"bytes (\d{1,20})-(\d{1,20})/(\d{1,20}|\*)")


class HttpFile:
    """Is a `RemoteFile`. It remembers where a redirect has led: the front end of dCache or EOS
    selects a pool for each request that it gets."""

    def __init__(self, connections: Connections, url: str, access: Access, size: int) -> None:
        self._connections, self._url, self._access, self._size = connections, url, access, size
        self._host = origin(url)
        self._location: Optional[str] = None
        self._location_works_twice: Optional[bool] = None
        self._takes_ranges = False
        self._has_right_size = False
        self._at_once = REQUESTS_AT_ONCE

    def fill(self, wanted: WantedRanges) -> None:
        """Fetches what is missing. After a broken connection it goes on where it was."""
        self._connections.retries.repeat(lambda: self._fill_once(wanted), wanted.filled_bytes)

    def _fill_once(self, wanted: WantedRanges) -> None:
        """Asks once for each missing range. Raises Interrupted if one is still missing then."""
        if not wanted.missing():
            return
        try:
            self._fetch_missing(wanted)
        except StorageBusy:
            self._at_once = max(1, self._at_once // 2)
            raise
        if wanted.missing():
            raise Interrupted(f"{self._host} does not send the part of the file that was asked for")

    def close(self) -> None:
        """Does nothing, since the connections serve other files too."""

    # ---- choosing the requests

    def _fetch_missing(self, wanted: WantedRanges) -> None:
        """Fetches the missing ranges together if the server may take that, and otherwise one by
        one."""
        takes_several = self._connections.takes_several_ranges
        if len(wanted.missing()) == 1 or takes_several.get(self._host) is False:
            self._fetch_singly(wanted)
            return
        try:
            self._fetch_together(wanted)
        except ReplicaFailed as error:
            if isinstance(error, StorageDown) and not isinstance(error, Interrupted):
                raise
            # Servers refuse several ranges in many ways. Only if single ones work was that the
            # cause.
            self._fetch_singly(wanted)
            if not isinstance(error, Interrupted):
                takes_several[self._host] = False

    def _fetch_together(self, wanted: WantedRanges) -> None:
        missing = wanted.missing()
        requests = list(chunked(missing, RANGES_MAX))
        if self._host not in self._connections.takes_several_ranges:
            self._fetch(requests.pop(0), wanted)
        self._fetch_all(requests, wanted)
        if wanted.missing():
            raise ReplicaFailed(f"{self._host} sends only some of the ranges")
        self._connections.takes_several_ranges[self._host] = True

    def _fetch_singly(self, wanted: WantedRanges) -> None:
        if not self._takes_ranges and (missing := wanted.missing()):
            self._fetch([missing[0]], wanted)
        self._fetch_all([[rest] for rest in wanted.missing()], wanted)

    def _fetch_all(self, requests: Sequence[Sequence[ByteRange]], wanted: WantedRanges) -> None:
        if len(requests) == 1:
            self._fetch(requests[0], wanted)
            return
        with ThreadPoolExecutor(self._at_once) as pool:  # after a failure, `map` cancels those that wait
            list(pool.map(lambda ranges: self._fetch(ranges, wanted), requests))

    # ---- one request

    def _fetch(self, ranges: Sequence[ByteRange], wanted: WantedRanges) -> None:
        """Sends one request: to where the last redirect has led, or else to the file's own
        address."""
        header = "bytes=" + ",".join(f"{start}-{end - 1}" for start, end in ranges)
        if location := self._location:
            try:
                with self._connections.get(location, self._access._replace(rse=None), header) as (answer, _):
                    self._location_works_twice = True
                    self._take(answer, ranges, wanted)
                return
            except StorageBusy:
                raise
            except ReplicaFailed:  # it has expired, or its pool is gone
                self._location = None
                if self._location_works_twice is None:
                    self._location_works_twice = False
        with self._connections.get(self._url, self._access, header) as (answer, location):
            # A location never gets the token, since another host may have named it.
            needs_token = origin(location) == self._host and self._connections.has_token(location, self._access)
            if location != self._url and not needs_token and self._location_works_twice is not False:
                self._location = location
            self._take(answer, ranges, wanted)

    def _take(self, answer: Any, ranges: Sequence[ByteRange], wanted: WantedRanges) -> None:
        """Adds the bytes of an answer to `wanted`, in whichever form the server has sent them."""
        media_type = answer.headers.get("Content-Type", "").lower()
        if len(ranges) == 1 and (answer.status == 416 or is_compressed(answer, self._url, self._size)):
            self._take_unpacked(wanted)
            return
        if answer.status == 416:
            raise ReplicaFailed(f"it is damaged: it has fewer than {self._size} bytes")
        self._takes_ranges = answer.status == 206
        if answer.status == 200:
            if len(ranges) > 1:
                raise ReplicaFailed(f"{self._host} cannot send several parts of a file in one answer")
            self._take_from_start(answer, media_type, wanted)
        elif media_type.startswith("multipart/byteranges"):
            self._take_parts(answer, wanted)
        else:
            part = self._part_in(answer.headers.get("Content-Range", ""))
            if part.start > ranges[0].start:
                raise ReplicaFailed(f"{self._host} sends a different part of the file than requested")
            self._copy(answer, ByteRange(part.start, min(part.end, ranges[-1].end)), wanted)

    def _take_unpacked(self, wanted: WantedRanges) -> None:
        """Reads the whole of a replica that seems to have another size, if it comes compressed.
        Nothing is taken before its size is known to be right."""
        with self._connections.get(self._url, self._access, "bytes=0-0") as (answer, _):
            if answer.status == 416 or not is_compressed(answer, self._url, self._size):
                raise ReplicaFailed(f"it is damaged: it has fewer than {self._size} bytes")
        missing = wanted.missing()
        unchecked, offset = WantedRanges(missing), 0
        for chunk in self._connections.read(self._url, self._access, 0, self._size + 1, self._size):
            unchecked.add(offset, chunk)
            offset += len(chunk)
        check_size(offset, self._size)
        for part in missing:
            wanted.add(part.start, unchecked.bytes_of(part))
        wanted.moved_bytes += offset - unchecked.filled_bytes()

    def _take_from_start(self, answer: Any, media_type: str, wanted: WantedRanges) -> None:
        """Reads an answer that has the whole file, after checking its size, up to the last missing
        byte."""
        if answer.length_remaining is None and not media_type.startswith("text/html"):
            if not self._has_right_size:
                wanted.moved_bytes += self._size  # without ranges, measuring takes a pass of its own
            self._measure()
        elif answer.length_remaining != self._size:
            raise ReplicaFailed(f"{self._host} sends something other than the file, such as an error page")
        if missing := wanted.missing():
            self._copy(answer, ByteRange(0, missing[-1].end), wanted)

    def _take_parts(self, answer: Any, wanted: WantedRanges) -> None:
        """Reads an answer of several parts. A server may have joined, split or reordered them."""
        answer.auto_close = False  # urllib3 needs this below a buffer
        body, sent_bytes = io.BufferedReader(answer), 0
        try:
            while sent_bytes < self._size and (content_range := _next_content_range(body)):
                part = self._part_in(content_range)
                data = body.read(part.end - part.start)
                # A part that is shorter than it says would pass the next header off as data.
                if body.read(4) != b"\r\n--":
                    raise ReplicaFailed(f"{self._host} sends a part of the wrong length")
                wanted.add(part.start, data)
                sent_bytes += len(data)
        finally:
            body.detach()

    def _part_in(self, content_range: str) -> ByteRange:
        """Returns the range that a header names, and checks the size of the file in it."""
        match = _CONTENT_RANGE.fullmatch(content_range)
        if match and match[3] == "*":
            self._measure()
        elif match:
            check_size(int(match[3]), self._size)
        if not match or not int(match[1]) <= int(match[2]) < self._size:
            raise ReplicaFailed(f"{self._host} sends a different part of the file than requested")
        return ByteRange(int(match[1]), int(match[2]) + 1)

    def _measure(self) -> None:
        """Checks the size at a server that does not tell it, by reading across the file's end."""
        if not self._has_right_size:
            last = self._size - 1
            chunks = self._connections.read(self._url, self._access, last, last + 2, None)
            check_size(last + sum(map(len, chunks)), self._size)
            self._has_right_size = True

    def _copy(self, answer: Any, part: ByteRange, wanted: WantedRanges) -> None:
        offset = part.start
        while offset < part.end:
            if not (chunk := answer.read(min(CHUNK_BYTES, part.end - offset))):
                raise Interrupted(f"{self._host} sends only a part of the file")
            wanted.add(offset, chunk)
            offset += len(chunk)


def _next_content_range(body: io.BufferedIOBase) -> Optional[str]:
    """Reads up to the data of the next part, and returns its Content-Range; None after the last."""
    content_range = None
    for _line_number in range(PART_HEADER_LINES_MAX):
        line = body.readline(LINE_BYTES_MAX).decode("latin-1").strip()
        name, _, value = line.partition(":")
        if name.lower() == "content-range":
            content_range = value.strip()
        elif content_range and not line:
            return content_range
    return None
