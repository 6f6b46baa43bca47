"""Makes the test vectors that fix the wire format: `python -m tests.conformance.make`. Run it only
when a format gets a new version.

Each file is a table. A row has a name, the bytes in hex, and what they say. Everything is signed
with the fixed keys of tests/support/fixed_keys, so every machine makes the same bytes. Another
implementation needs only these files: values are JSON, and byte strings are {"hex": …}.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Optional

from nsync.core.charter.charter import Place
from nsync.core.charter.documents import FORMAT as CHARTER_FORMAT
from nsync.core.log.heads import BEGINNING, Head, Receipt, Refusal, RefusalCode
from nsync.core.log.segment import (
    EMPTY,
    FORMAT,
    NO_HASH,
    Dep,
    Header,
    Segment,
    Tip,
    body_hash,
    build_changeset,
    encode_header,
)
from nsync.core.namespace import codec
from nsync.core.namespace.ops import count_ops, encode_op
from nsync.crdt.clock import Stamp
from nsync.signing import SigningKey
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.protocol.messages import Roster
from nsync.transport.protocol.request_signature import authorization
from tests.conformance import sheets
from tests.conformance.vocabulary import OP_ROWS, UNKNOWN_OP, make_keys, make_ops, plain, refused_ops
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS, ROOTS, charter_document

DIRECTORY = Path(__file__).parent / "vectors"

NOW_MS = 1_700_000_000_000


def describe_header(header: Header) -> Any:
    """Returns a header as JSON, with names for its parts."""
    deps = [{name: plain(part) for name, part in dep._asdict().items()} for dep in header.deps]
    return {
        **{name: plain(part) for name, part in header._asdict().items()},
        "stamp": header.stamp._asdict(),
        "deps": deps,
    }


def describe_segment(name: str, author: str, segment: Segment) -> Any:
    """Returns a segment as JSON, with what its receiver computes from it."""
    return {
        "name": name,
        "key": KEYS[author].public.hex(),
        "frame": segment.frame.hex(),
        "header_bytes": segment.header_bytes.hex(),
        "header": describe_header(segment.header),
        "signature": segment.signature.hex(),
        "hash": segment.hash.hex(),
        "ops": [op.hex() for op in segment.ops],
    }


def sealed(author: str, /, ops: Sequence[bytes], key: Optional[SigningKey] = None, **changes: Any) -> Segment:
    """Returns a segment that `author` has signed, or the given `key`. `changes` replace fields of
    its header."""
    fields: dict[str, Any] = {
        "format": FORMAT,
        "federation": CHARTER.federation,
        "author": AUTHOR[author],
        "first": 1,
        "n": sum(map(count_ops, ops)),
        "prev": NO_HASH,
        "stamp": Stamp(NOW_MS, 0),
        "deps": (),
        "body": body_hash(ops),
        "commit": True,
    }
    header = Header(**{**fields, **changes})
    raw = encode_header(header)
    return Segment(header, raw, (key or KEYS[author]).sign("segment", raw), tuple(ops))


def first_of_cms() -> Segment:
    """Returns a changeset of cms with one segment."""
    ops = [encode_op(OP_ROWS["rse with its doors"])]
    only, *others = build_changeset(
        ops,
        federation=CHARTER.federation,
        author=AUTHOR["cms"],
        tip=EMPTY,
        stamp=Stamp(NOW_MS - 1000, 0),
        deps=(),
        sign=KEYS["cms"].sign,
    )
    assert not others
    return only


def changeset() -> list[Segment]:
    """Returns a changeset of atlas with two segments. It has seen the one of cms."""
    seen = first_of_cms()
    dep = Dep(seen.header.author, seen.header.last, seen.hash)
    ops = [encode_op(statements) for statements in OP_ROWS.values()]
    one = sealed("atlas", ops[:5], deps=(dep,), commit=False)
    two = sealed("atlas", [*ops[5:], UNKNOWN_OP], first=6, prev=one.hash, stamp=Stamp(NOW_MS, 1))
    return [one, two]


def with_sheets() -> Segment:
    """Returns a segment with two sheets. It has four entries, and takes 44 numbers of its log."""
    two = sheets.ROWS["two files in a dataset at an RSE"]
    return sealed("atlas", [encode_op(OP_ROWS["dataset"]), sheets.COMPRESSED, two, UNKNOWN_OP])


def make_segments() -> list[Any]:
    one, two = changeset()
    return [
        describe_segment("a changeset of one segment", "cms", first_of_cms()),
        describe_segment("the first segment of a changeset, with a dep", "atlas", one),
        describe_segment("its second and last segment", "atlas", two),
        describe_segment(
            "the greatest numbers",
            "belle2",
            sealed("belle2", [UNKNOWN_OP], first=1 << 62, stamp=Stamp(1 << 48, 1 << 48)),
        ),
        describe_segment("sheets of 40 and of 2 files between two ops", "atlas", with_sheets()),
    ]


def make_charter() -> Any:
    return {
        "document": charter_document(),
        "format": CHARTER_FORMAT,
        "federation": CHARTER.federation.hex(),
        "roots": {name: key.public.hex() for name, key in ROOTS.items()},
        "authors": {i.name: {"key": i.key.hex(), "author": i.author.hex()} for i in CHARTER.instances},
    }


def make_request() -> Any:
    method, path, body, nonce = "POST", "/nsync/v1/pull", b"body", bytes(range(16))
    value = authorization(
        KEYS["atlas"], CHARTER.federation, AUTHOR["atlas"], AUTHOR["cms"], method, path, body, NOW_MS, nonce
    )
    return {
        "method": method,
        "path": path,
        "body": body.hex(),
        "nonce": nonce.hex(),
        "now_ms": NOW_MS,
        "authorization": value,
    }


def make_messages() -> Any:
    """Returns the kind of each message, its bytes, and what they say; for heads also their
    digest."""
    atlas, cms = sorted((AUTHOR["atlas"], AUTHOR["cms"]))
    heads = [Head(atlas, 300, b"a" * 16), Head(cms, 7, b"b" * 16), Head(cms, 9, b"c" * 16)]
    have = {atlas: [], cms: [Place(9, b"c" * 16), Place(8, b"d" * 16), Place(7, b"b" * 16), BEGINNING]}
    digest = sync_plan.digest(heads)
    pull = [3, [[author, sorted(places)] for author, places in have.items()]]
    roster, since, reply = Roster(CHARTER), sync_plan.digest([]), messages.HelloReply(3, heads)
    one = messages.HelloReply(3, heads[:1], True)
    numbered = [[roster.authors.index(head.author), *head[1:]] for head in heads]
    return [
        _message(
            "hello",
            messages.encode_hello(digest, roster.digest),
            [3, 3, digest, roster.digest, None],
            name="the first one",
        ),
        _message(
            "hello",
            messages.encode_hello(digest, roster.digest, since),
            [3, 3, digest, roster.digest, since],
            name="later",
        ),
        _message(
            "hello reply",
            messages.encode_hello_reply(messages.HelloReply(3, None)),
            [3, None, False],
            name="the same heads",
        ),
        _message(
            "hello reply",
            messages.encode_hello_reply(reply),
            [3, heads, False],
            name="other heads, and a fork",
            digest=digest.hex(),
        ),
        _message(
            "hello reply",
            messages.encode_hello_reply(reply, roster),
            [3, numbered, False],
            name="the same to one with the same charter",
        ),
        _message(
            "hello reply",
            messages.encode_hello_reply(one, roster),
            [3, numbered[:1], True],
            name="one has changed",
        ),
        _message(
            "hello reply",
            messages.encode_hello_reply(messages.HelloReply(3, [])),
            [3, [], False],
            name="nothing",
            digest=sync_plan.digest([]).hex(),
        ),
        _message("tell", messages.encode_tell(heads[:1]), [3, heads[:1]], name="a new head"),
        _message("tell reply", messages.encode_tell_reply(True), True, name="the peer will ask"),
        _message(
            "pull", messages.encode_have(have), pull, name="all of one log, and what follows some places of another"
        ),
        _message("receipt", messages.encode_receipt(Receipt(3, ())), [3, []], name="all stored"),
        _message(
            "receipt",
            messages.encode_receipt(
                Receipt(0, (Refusal(RefusalCode.INVALID, "a reason"), Refusal(RefusalCode.GAP, "another")))
            ),
            [0, [[0, "a reason"], [1, "another"]]],
            name="two refusals",
        ),
    ]


def _message(kind: str, raw: bytes, says: Any, name: str = "", **more: str) -> Any:
    return {"name": f"{kind}: {name}" if name else kind, "kind": kind, "bytes": raw.hex(), "says": plain(says), **more}


def _frame(segment: Segment, **changes: Any) -> bytes:
    parts = {"header": segment.header_bytes, "signature": segment.signature, "ops": segment.ops, **changes}
    return codec.encode(tuple(parts.values()))


def refused_segments() -> dict[str, tuple[bytes, str]]:
    """Returns frames that must be refused before a signature is checked, each with the beginning of
    the error."""
    good = sealed("atlas", [encode_op(OP_ROWS["dataset"])])
    dep = Dep(AUTHOR["cms"], 1, bytes(16))
    headers: dict[str, tuple[Mapping[str, Any], str]] = {
        "format 2": ({"format": 2}, "a segment has format 2; this nsync reads format 1"),
        "a federation id of 15 bytes": ({"federation": bytes(15)}, "a segment has an id or hash that is not 16 bytes"),
        "seq 0": ({"first": 0}, "a segment begins at no sequence number"),
        "seq beyond the greatest": ({"first": (1 << 62) + 1}, "a segment begins at no sequence number"),
        "no ops announced": ({"n": 0}, "a segment announces no op or more than 4096"),
        "4097 ops announced": ({"n": 4097}, "a segment announces no op or more than 4096"),
        "a negative stamp": ({"stamp": Stamp(-1, 0)}, "a segment has no stamp"),
        "a dep twice": ({"deps": (dep, dep)}, "a segment has deps that are unsorted or named twice"),
        "deps unsorted": (
            {"deps": tuple(sorted((dep, Dep(AUTHOR["belle2"], 1, bytes(16))), reverse=True))},
            "a segment has deps that are unsorted",
        ),
        "a dep at seq 0": ({"deps": (dep._replace(seq=0),)}, "a segment has malformed deps"),
        "commit as a number": ({"commit": 1}, "a segment has no commit flag"),
        "another body": (
            {"body": bytes(16)},
            f"segment {AUTHOR['atlas'].hex()[:12]} 1-1: its ops are not those that its header signs",
        ),
    }
    frames = {name: (sealed("atlas", good.ops, **changes).frame, text) for name, (changes, text) in headers.items()}
    return {
        **frames,
        "no header": (codec.encode((None, good.signature, good.ops)), "a segment is not (header, signature, ops)"),
        "a header that is empty": (_frame(good, header=b""), "segment header is not canonical msgpack"),
        "a signature of 63 bytes": (
            _frame(good, signature=good.signature[:63]),
            "a segment has no signature of 64 bytes",
        ),
        "ops missing": (_frame(good, ops=()), f"segment {AUTHOR['atlas'].hex()[:12]} 1-1: its ops are not those"),
        "an op that is text": (
            _frame(good, ops=("op",)),
            "a segment has an op that is no byte string of at most 65536",
        ),
        "a fourth part": (
            codec.encode((good.header_bytes, good.signature, good.ops, None)),
            "a segment is not (header, signature, ops)",
        ),
        "cut off": (good.frame[:-1], "segment is not canonical msgpack"),
        "bytes after the end": (good.frame + b"\x00", "segment is not canonical msgpack"),
    }


def make_refused() -> list[Any]:
    one_number = sealed("atlas", [sheets.COMPRESSED], n=1).frame, f"segment {AUTHOR['atlas'].hex()[:12]} 1-1: its ops"
    rows = [
        ("op", refused_ops()),
        ("segment", refused_segments()),
        ("op", sheets.refused_sheets()),
        ("segment", {"a sheet of 40 files that takes one number": one_number}),
    ]
    return [
        {"kind": kind, "name": name, "bytes": raw.hex(), "error": text}
        for kind, found in rows
        for name, (raw, text) in found.items()
    ]


FILES = {
    "keys": make_keys,
    "ops": make_ops,
    "sheets": sheets.make_sheets,
    "segments": make_segments,
    "charter": make_charter,
    "messages": make_messages,
    "request": make_request,
    "refused": make_refused,
}


def tip_after(segment: Segment) -> Tip:
    """Returns the end of a log whose last segment is `segment`."""
    return Tip(segment.header.last, segment.hash, segment.header.stamp, 0 if segment.header.commit else 1)


if __name__ == "__main__":
    for file_name, made in FILES.items():
        (DIRECTORY / f"{file_name}.json").write_text(
            json.dumps(made(), indent=1, ensure_ascii=True) + "\n", encoding="ascii"
        )
