"""Tests that the wire format has not changed: the bytes of each vector still say the same, and the
same is still encoded to these bytes.

If a test fails here, the wire format is another one. Then it needs a new version, and not only new
vectors.
"""

from __future__ import annotations

import json
from typing import Any, Callable

import msgpack
import pytest

from nsync.core.charter.charter import AuthorId, author_id
from nsync.core.log.admission import admit, check_deps, check_segment
from nsync.core.log.segment import EMPTY, Dep, body_hash, decode_frame, decode_header, encode_header, header_hash
from nsync.core.namespace.keys import from_key_bytes, key_bytes
from nsync.core.namespace.ops import count_ops, decode_op, decode_ops
from nsync.errors import RejectedSegment
from nsync.signing import verify
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.protocol.messages import Roster
from nsync.transport.protocol.request_signature import RequestVerifier, authorization, body_digest
from tests.conformance import make
from tests.conformance.vocabulary import describe, describe_key, encoded, plain
from tests.support.fixed_keys import KEYS, load

pytestmark = pytest.mark.quick


VECTORS: dict[str, Any] = {
    name: json.loads((make.DIRECTORY / f"{name}.json").read_text(encoding="ascii")) for name in make.FILES
}


def rows(name: str) -> Any:
    return pytest.mark.parametrize("row", VECTORS[name], ids=lambda row: row["name"])


@pytest.mark.parametrize("name", make.FILES)
def test_this_code_makes_the_same_vectors(name: str) -> None:
    assert json.loads(json.dumps(make.FILES[name]())) == VECTORS[name]


@rows("keys")
def test_keys(row: Any) -> None:
    raw = bytes.fromhex(row["bytes"])
    assert describe_key(from_key_bytes(raw)) == row["key"]
    assert key_bytes(from_key_bytes(raw)) == raw


@rows("ops")
def test_ops(row: Any) -> None:
    raw = bytes.fromhex(row["bytes"])
    said = decode_op(raw)
    assert [describe(s) for s in said] == row["statements"]
    assert not said or encoded(said) == raw


@rows("sheets")
def test_sheets(row: Any) -> None:
    raw = bytes.fromhex(row["bytes"])
    assert [[describe(one) for one in said] for said in decode_ops(raw)] == row["ops"]
    assert count_ops(raw) == len(row["ops"])


@rows("segments")
def test_segments(row: Any) -> None:
    raw = bytes.fromhex(row["header_bytes"])
    header = decode_header(raw)
    assert make.describe_header(header) == row["header"]
    assert encode_header(header) == raw
    assert header_hash(raw).hex() == row["hash"]
    segment = decode_frame(bytes.fromhex(row["frame"]))
    assert (segment.header, segment.header_bytes, segment.hash.hex()) == (header, raw, row["hash"])
    assert [op.hex() for op in segment.ops] == row["ops"]
    assert body_hash(segment.ops) == header.body
    assert segment.frame.hex() == row["frame"]
    assert verify(bytes.fromhex(row["key"]), "segment", raw, bytes.fromhex(row["signature"]))


def test_the_segments_are_two_logs_of_whole_changesets() -> None:
    charter = load(VECTORS["charter"]["document"])
    seen, one, two, *_ = (decode_frame(bytes.fromhex(row["frame"])) for row in VECTORS["segments"])
    for segment in (seen, one, two):
        check_segment(segment, charter, verify)
    assert admit(seen, EMPTY).open_segments == 0
    middle = admit(one, EMPTY)
    assert middle.open_segments == 1
    assert admit(two, middle).open_segments == 0
    (dep,) = one.header.deps
    assert dep == Dep(seen.header.author, 1, seen.hash)
    check_deps(one.header, {dep: seen.header.stamp}, lambda dep: False)


def test_charter_names_federation_and_authors() -> None:
    row = VECTORS["charter"]
    charter = load(row["document"])
    assert charter.federation.hex() == row["federation"]
    assert {i.name: i.author.hex() for i in charter.instances} == {
        name: ids["author"] for name, ids in row["authors"].items()
    }
    for name, ids in row["authors"].items():
        assert author_id(bytes.fromhex(ids["key"])).hex() == ids["author"]
        assert charter.name_of(bytes.fromhex(ids["author"])) == name


@rows("messages")
def test_messages(row: Any) -> None:
    raw = bytes.fromhex(row["bytes"])
    roster = Roster(load(VECTORS["charter"]["document"]))
    assert plain(msgpack.unpackb(raw)) == row["says"]
    decode: dict[str, Callable[[bytes], Any]] = {
        "hello": messages.decode_hello,
        "hello reply": lambda data: messages.decode_hello_reply(data, roster),
        "tell": messages.decode_tell,
        "tell reply": messages.decode_tell_reply,
        "pull": messages.decode_have,
        "receipt": messages.decode_receipt,
    }
    message = decode[row["kind"]](raw)
    if row["kind"] == "pull":
        assert plain([3, [[author, places[::-1]] for author, places in message.items()]]) == row["says"]
    elif row["kind"] == "tell":
        assert plain([3, message]) == row["says"]
    elif row["kind"] == "hello reply" and message.heads:
        version, heads, changed = row["says"]
        named = [[plain(roster.authors[author]) if type(author) is int else author, *rest] for author, *rest in heads]
        assert plain(message) == [version, named, changed]
    else:
        assert plain(message) == row["says"]
    if "digest" in row:
        assert sync_plan.digest(message.heads).hex() == row["digest"]


def test_request_header() -> None:
    row = VECTORS["request"]
    charter = load(VECTORS["charter"]["document"])
    atlas, cms = (AuthorId(bytes.fromhex(VECTORS["charter"]["authors"][name]["author"])) for name in ("atlas", "cms"))
    body, nonce = bytes.fromhex(row["body"]), bytes.fromhex(row["nonce"])
    made = authorization(
        KEYS["atlas"], charter.federation, atlas, cms, row["method"], row["path"], body, row["now_ms"], nonce
    )
    assert made == row["authorization"]
    caller = RequestVerifier(charter, charter.by_name("cms")).check(
        row["authorization"], row["method"], row["path"], row["now_ms"]
    )
    assert (caller.instance.name, caller.body_digest) == ("atlas", body_digest(body))


@rows("refused")
def test_what_must_be_refused_is(row: Any) -> None:
    decode = decode_op if row["kind"] == "op" else decode_frame
    with pytest.raises(RejectedSegment) as caught:
        decode(bytes.fromhex(row["bytes"]))
    assert str(caught.value).startswith(row["error"])
