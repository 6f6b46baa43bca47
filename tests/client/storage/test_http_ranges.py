"""Tests ranges at servers that redirect, or that answer several ranges in unusual ways."""

from __future__ import annotations

import pytest

from nsync.client.storage import ReplicaFailed, StorageClient
from nsync.client.storage.ranges import ByteRange, WantedRanges
from tests.support.web.made_up_members import Said, members  # noqa: F401 - a fixture

DATA = bytes(range(100))
RANGES = [ByteRange(0, 10), ByteRange(50, 60)]


@pytest.fixture
def bed(members):  # noqa: F811
    members.atlas.stored["/f"] = members.cms.stored["/f"] = DATA
    return members


@pytest.fixture
def read(bed):
    def read_and_compare(ranges):
        wanted = WantedRanges(ranges)
        storage.read_ranges({"rse": "DISK", "pfn": f"{bed.atlas.url}/f"}, wanted, len(DATA))
        assert list(map(wanted.bytes_of, ranges)) == [DATA[start:end] for start, end in ranges]

    with StorageClient(lambda rse: "secret") as storage:
        yield read_and_compare


def multipart(*ranges, size=100, lacking=0):
    body = b""
    for start, end in ranges:
        body += f"\r\n--B\r\ncontent-range: bytes {start}-{end - 1}/{size}\r\n\r\n".encode()
        body += DATA[start : end - lacking]
    return Said(206, body + b"\r\n--B--\r\n", {"Content-Type": "multipart/byteranges; boundary=B"})


ANSWERS = {
    "as asked": (multipart(*RANGES), 1),
    "reordered and split": (multipart((50, 55), (55, 60), (0, 10)), 1),
    "joined": (Said(206, DATA[:60], {"Content-Range": "bytes 0-59/100"}), 1),
    "without a size": (multipart(*RANGES, size="*"), 2),
    "only the first": (Said(206, DATA[:10], {"Content-Range": "bytes 0-9/100"}), 2),
    "short parts": (multipart(*RANGES, lacking=2), 3),
    "cut": (multipart(*RANGES)._replace(cut_at=45), 3),
    "ignored": (Said(200, DATA), 3),
    **{str(status): (Said(status), 3) for status in (400, 416, 501)},
}


@pytest.mark.parametrize(("answer", "requests"), ANSWERS.values(), ids=list(ANSWERS))
def test_any_answer_to_several_ranges_gives_the_right_bytes(bed, read, answer, requests):
    answers = [answer]
    bed.atlas.fault = lambda route, asked: answers.pop() if answers else None
    read(RANGES)
    assert bed.atlas.asked("/f") == requests


def test_parts_of_a_file_of_another_size_are_refused(bed, read):
    bed.atlas.fault = lambda route, asked: multipart(*RANGES, size=101)
    with pytest.raises(ReplicaFailed, match="it has more than 100 bytes"):
        read(RANGES)


def test_a_door_is_asked_again_only_when_its_redirect_has_expired(bed, read):
    bed.atlas.fault = lambda route, asked: Said(302, headers={"Location": f"{bed.cms.url}/f"})
    for door_requests in (1, 2):
        for _ in range(3):
            read(RANGES[:1])
        assert bed.atlas.asked("/f") == door_requests
        bed.cms.fault = lambda route, asked: Said(403) if bed.atlas.asked("/f") == 1 else None
    assert not any("Authorization" in headers for headers in bed.cms.headers)


def test_a_redirect_that_works_only_once_is_not_kept(bed, read):
    bed.atlas.fault = lambda route, asked: Said(302, headers={"Location": f"{bed.cms.url}/f?n={bed.atlas.asked('/f')}"})
    bed.cms.fault = lambda route, asked: Said(403) if bed.cms.requests.count((route, asked)) > 1 else None
    for _ in range(5):
        read(RANGES[:1])
    assert bed.cms.asked("/f") == 5 + 1
