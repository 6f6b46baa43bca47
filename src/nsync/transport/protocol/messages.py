"""Defines the messages between two peers, and their limits in bytes, entries and seconds.

    request     body                                            answer
    hello       [version_min, version_max, digest, roster,      [version, nil, false]   in sync
                since]                                          [version, [head, …], changed]
    tell        [version, [head, …]]                            will_ask
    pull        [version, [[author, [position, …]], …]]         frames
    push        frames                                          [stored, [[code, text], …]]
    documents   [version, [digest, …], [text, …]]               the same

A head is [author, seq, hash], a position [seq, hash]. docs/developer/protocol.md says what the
fields mean. Two peers in sync send 57 bytes and get 4; otherwise a head usually takes 25 bytes.

In an answer to hello an author is its number (`Roster`) when both peers have the same charter.

Messages are canonical msgpack: what is decoded encodes to the same bytes, and every length is
checked before memory is allocated for it. `frame_stream` has the frames.

Pure: bytes in, values out. Bytes that break a rule or a limit raise ProtocolError, and nothing
else.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional, Union

import msgpack

from nsync.core.charter.charter import ID_BYTES, Charter, Place
from nsync.core.charter.documents import DOCUMENT_BYTES_MAX
from nsync.core.log.heads import Head, Receipt, Refusal, RefusalCode
from nsync.core.log.segment import SEQ_MAX, SIGNATURE_BYTES
from nsync.errors import ProtocolError

VERSION = 3
"""The version of the messages here."""


class Versions(NamedTuple):
    """Holds a range of protocol versions."""

    oldest: int
    newest: int


VERSIONS = Versions(VERSION, VERSION)
"""The versions that this nsync speaks."""

PATH = "/nsync/v1/"
"""The path of all requests. Its version says how requests are made and signed; the hello says
which messages a peer speaks."""

FRAME_BYTES_MIN = SIGNATURE_BYTES
"""The shortest frame. Every segment has a signature, so a body of N bytes holds at most N/64
frames."""

BATCH_BYTES_MAX = 4 << 20
"""The size of the frames that the log stores at once, or one push holds: one commit of some
tens of milliseconds."""

BATCH_FRAMES_MAX = 1024
"""How many frames the log stores at once: about 0.1 s of signature checks."""

BODY_BYTES_MAX = 8 << 20
"""The size of the body of a push, as sent and as decompressed: twice the largest batch."""

PULL_BYTES_MAX = 64 << 20
"""The size of one answer to a pull, decompressed. A caller that lacks more asks again, so no
exchange lasts for ever."""

BODY_S_MAX = 60.0
"""The time for a request's body: 8 MiB at 140 kB/s."""

PULL_S_MAX = 300.0
"""The time for the answer to a pull: 64 MiB, compressed about fourfold, at 60 kB/s. A slower
caller keeps what has arrived, and continues from there."""

DOCUMENTS_HEADER = "Nsync-Documents"
"""The header of an answer to hello that holds the digest of all documents known there."""
UNREACHED_HEADER = "Nsync-Unreached"
"""The header of an answer to hello that says why the peer cannot reach the caller, if it
cannot."""

HEADS_MAX = 4096
"""How many heads or authors one message may hold: enough for a thousand members with some
instances, keys and branches each."""

HELLO_BYTES_MAX = 128
"""The size of a hello. This version needs at most 57 bytes; newer ones may say more."""
HEADS_BYTES_MAX = HEADS_MAX * 48
"""The size of a message with heads. A head has at most 46 bytes: 18 for the author, 9 for the
seq, and 19."""
TELL_REPLY_BYTES_MAX = 16
"""The size of an answer to tell."""

POSITIONS_MAX = 256
"""How many positions of one author a pull may hold. Each branch has one per doubling of its
length: 30 for a thousand million segments."""
LIST_BYTES_MAX = 5
"""The bytes before the first entry of a list, with the version of its message."""
AUTHOR_BYTES_MAX = 1 + 18 + LIST_BYTES_MAX
"""The bytes of an author in a pull, without its positions."""
POSITION_BYTES_MAX = 1 + 9 + 18
"""The bytes of a position."""
HAVE_BYTES_MAX = 1 << 18
"""The size of a pull's body: 9000 positions, or 4096 authors whose logs the caller does not
have. A caller that wants more sends several pulls."""

DOCUMENTS_MAX = 1 << 16
"""How many documents one instance may know: some dozens for each of a thousand
organisations."""
DOCUMENTS_BYTES_MAX = 4 << 20
"""The size of a message with documents: at least two of the greatest size, or some thousands
of the usual size."""
DOCUMENTS_TEXTS_BYTES_MAX = DOCUMENTS_BYTES_MAX - DOCUMENTS_MAX * (ID_BYTES + 2) - (1 << 16)
"""The size of all documents in one message, without the digests."""

JOIN_BYTES_MAX = 1 << 14
"""The size of the request of an organisation that wants to join: its name, prefixes, root
keys and address, as JSON."""

TEXT_BYTES_MAX = 512
"""The length of a refusal's text."""
REFUSALS_MAX = 32
"""How many refusals a receipt may hold: enough to see what is wrong."""
RECEIPT_BYTES_MAX = REFUSALS_MAX * (2 + 3 + TEXT_BYTES_MAX) + 16
"""The size of a receipt."""


class Roster:
    """Gives the authors of a charter short numbers. Two peers use them instead of the ids if both
    have the same charter.

    The number of an author is its index in the sorted list of all authors, those with revoked keys
    included. The digest of the list tells whether two peers have the same one.
    """

    def __init__(self, charter: Charter) -> None:
        self.authors = tuple(sorted(key.author for instance in charter.instances for key in instance.keys))
        self.digest = hashlib.blake2b(b"".join(self.authors), digest_size=ID_BYTES, person=b"nsync roster").digest()
        self._numbers: dict[bytes, int] = {author: number for number, author in enumerate(self.authors)}

    def shorten(self, author: bytes) -> Union[int, bytes]:
        """Returns the number of `author`, or its id if the charter does not have it."""
        return self._numbers.get(author, author)


class Hello(NamedTuple):
    """Asks a peer whether its logs end where the caller's do."""

    version_min: int
    """The oldest version that the caller speaks. The two versions come first in every
    version."""
    version_max: int
    """The newest version that the caller speaks."""
    digest: bytes
    """The digest of the caller's heads."""
    roster: bytes
    """The digest of the authors in the caller's charter (`Roster`)."""
    since: Optional[bytes] = None
    """The digest of the peer's heads as the caller knows them. The peer then reports only
    changes."""


class HelloReply(NamedTuple):
    """Answers a hello."""

    version: int
    """The highest version that both speak, to be used from now on."""
    heads: Optional[list[Head]]
    """The peer's heads; None if the caller has the same."""
    changed: bool = False
    """Tells whether `heads` has only the authors whose heads have changed since the caller's
    `since`."""


def choose_version(theirs: Versions, mine: Versions = VERSIONS) -> int:
    """Returns the highest version that both speak. Raises ProtocolError if there is none."""
    version = min(theirs.newest, mine.newest)
    if version < max(theirs.oldest, mine.oldest):
        spoken = f"peer speaks protocol versions {_range(theirs)}, this nsync speaks {_range(mine)}"
        raise ProtocolError(f"hello: {spoken}; upgrade the older one")
    return version


def encode_hello(digest: bytes, roster: bytes, since: Optional[bytes] = None) -> bytes:
    return _pack(Hello(*VERSIONS, digest, roster, since))


def decode_hello(data: bytes) -> Hello:
    """Decodes a hello. The hello of a newer peer may have more fields, which are ignored."""
    fields = _list(_unpack(data, "hello", HELLO_BYTES_MAX), HELLO_BYTES_MAX, "hello")
    theirs = Versions(*(_number(field, "version") for field in _fields(fields[:2], 2, "hello")))
    choose_version(theirs)
    after_versions = fields[2:5] if theirs.newest > VERSION else fields[2:]
    digest, roster, since = _fields(after_versions, 3, "hello beyond its versions")
    return Hello(*theirs, _id(digest, "digest"), _id(roster, "roster"), None if since is None else _id(since, "since"))


def encode_hello_reply(reply: HelloReply, roster: Optional[Roster] = None) -> bytes:
    """Encodes the answer to a hello. `roster` shortens the authors; give it if the peer has the
    same."""
    return _pack([reply.version, None if reply.heads is None else _plain_heads(reply.heads, roster), reply.changed])


def decode_hello_reply(data: bytes, roster: Roster) -> HelloReply:
    version, heads, changed = _fields(_unpack(data, "hello reply", HEADS_BYTES_MAX), 3, "hello reply")
    _check_version(version, "hello reply")
    if type(changed) is not bool or (changed and heads is None):
        raise ProtocolError("hello reply: it does not say whether these are all heads")
    return HelloReply(version, None if heads is None else _heads(heads, roster), changed)


def encode_tell(heads: Iterable[Head]) -> bytes:
    return _pack([VERSION, _plain_heads(heads, None)])


def decode_tell(data: bytes) -> list[Head]:
    version, heads = _fields(_unpack(data, "tell", HEADS_BYTES_MAX), 2, "tell")
    _check_version(version, "tell")
    return _heads(heads, None)


def encode_tell_reply(will_ask: bool) -> bytes:
    return _pack(will_ask)


def decode_tell_reply(data: bytes) -> bool:
    will_ask = _unpack(data, "tell reply", TELL_REPLY_BYTES_MAX)
    if type(will_ask) is not bool:
        raise ProtocolError("tell reply: not a boolean")
    return will_ask


def encode_have(have: Mapping[bytes, Sequence[Place]]) -> bytes:
    return _pack([VERSION, [[author, sorted(positions)] for author, positions in sorted(have.items())]])


def decode_have(data: bytes) -> dict[bytes, list[Place]]:
    """Decodes the body of a pull: for each author the positions that the caller has, the newest
    first. The errors that go back to the caller call them places, as in all releases."""
    version, have = _fields(_unpack(data, "have", HAVE_BYTES_MAX), 2, "have")
    _check_version(version, "have")
    entries = [_fields(entry, 2, "have") for entry in _list(have, HEADS_MAX, "have")]
    authors = _ascending([_id(author, "author") for author, _ in entries], "have")
    decoded = {}
    for author, (_, encoded_positions) in zip(authors, entries):
        positions = [_position(value) for value in _list(encoded_positions, POSITIONS_MAX, "places")]
        decoded[author] = _ascending(positions, "places")[::-1]
    return decoded


class Documents(NamedTuple):
    """Lets two instances compare and exchange the documents that they know (R5.1)."""

    digests: list[bytes]
    """In a request: all documents that the caller has. In an answer: those of them that the peer
    lacks."""
    texts: list[str]
    """Some documents that the other side lacks."""


def encode_documents(digests: Iterable[bytes], texts: Sequence[str]) -> bytes:
    return _pack([VERSION, sorted(digests), list(texts)])


def decode_documents(data: bytes) -> Documents:
    """Decodes a message with documents. It does not verify the documents themselves."""
    if len(data) > DOCUMENTS_BYTES_MAX:
        raise ProtocolError(f"documents: {len(data)} bytes; at most {DOCUMENTS_BYTES_MAX} are allowed")
    try:
        value = msgpack.unpackb(
            data,
            max_array_len=DOCUMENTS_MAX,
            max_bin_len=ID_BYTES,
            max_str_len=DOCUMENT_BYTES_MAX,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException) as error:
        raise ProtocolError(f"documents: not msgpack within limits: {type(error).__name__}") from error
    version, digests, texts = _fields(value, 3, "documents")
    _check_version(version, "documents")
    if not all(isinstance(text, str) for text in _list(texts, DOCUMENTS_MAX, "documents")):
        raise ProtocolError("documents: one is not a text")
    return Documents(
        _ascending([_id(digest, "digest") for digest in _list(digests, DOCUMENTS_MAX, "documents")], "documents"), texts
    )


def encode_receipt(receipt: Receipt) -> bytes:
    """Encodes a receipt. Of more than REFUSALS_MAX refusals, the last ones become one, which has
    the most serious code of theirs."""
    refusals = receipt.refusals
    if len(refusals) > REFUSALS_MAX:
        named, rest = refusals[: REFUSALS_MAX - 1], refusals[REFUSALS_MAX - 1 :]
        most_serious = min(refusal.code for refusal in rest)
        refusals = (*named, Refusal(most_serious, f"and {len(rest)} more"))
    return _pack([receipt.stored, [[code, printable(text)] for code, text in refusals]])


def decode_receipt(data: bytes) -> Receipt:
    stored, refusals = _fields(_unpack(data, "receipt", RECEIPT_BYTES_MAX), 2, "receipt")
    return Receipt(_number(stored, "stored"), tuple(map(_refusal, _list(refusals, REFUSALS_MAX, "receipt"))))


def printable(text: str) -> str:
    """Returns a text as the protocol allows it: printable ASCII, at most TEXT_BYTES_MAX bytes."""
    return re.sub("[^ -~]", "?", text[:TEXT_BYTES_MAX])


def _pack(value: Any) -> bytes:
    return bytes(msgpack.packb(value))


def _unpack(data: bytes, what: str, bytes_max: int) -> Any:
    """Returns the value in `data`: arrays, integers, byte strings, texts, booleans and nil only."""
    if len(data) > bytes_max:
        raise ProtocolError(f"{what}: {len(data)} bytes; at most {bytes_max} are allowed")
    try:
        value = msgpack.unpackb(
            data,
            max_array_len=HEADS_MAX,
            max_bin_len=ID_BYTES,
            max_str_len=TEXT_BYTES_MAX,
            max_map_len=0,
            max_ext_len=0,
        )
        if _pack(value) != data:
            raise ProtocolError(f"{what}: not in canonical msgpack")
    except (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException) as error:
        raise ProtocolError(f"{what}: not msgpack within limits: {type(error).__name__}") from error
    return value


def _list(value: Any, length_max: int, what: str) -> list[Any]:
    if not isinstance(value, list) or len(value) > length_max:
        raise ProtocolError(f"{what}: not a list of at most {length_max} entries")
    return value


def _fields(value: Any, count: int, what: str) -> list[Any]:
    if not isinstance(value, (list, tuple)) or len(value) != count:
        raise ProtocolError(f"{what}: not a list of {count} fields")
    return list(value)


def _number(value: Any, what: str) -> int:
    if type(value) is not int or not 0 <= value <= SEQ_MAX:
        raise ProtocolError(f"{what}: not a number from 0 to {SEQ_MAX}")
    return value


def _id(value: Any, what: str) -> bytes:
    if not isinstance(value, bytes) or len(value) != ID_BYTES:
        raise ProtocolError(f"{what}: not {ID_BYTES} bytes")
    return value


def _refusal(value: Any) -> Refusal:
    code, text = _fields(value, 2, "refusal")
    if not isinstance(text, str):
        raise ProtocolError("refusal: the reason is not a text")
    return Refusal(RefusalCode(_number(code, "refusal code")), printable(text))


def _plain_heads(heads: Iterable[Head], roster: Optional[Roster]) -> list[Any]:
    return [
        [head.author if roster is None else roster.shorten(head.author), head.seq, head.hash] for head in sorted(heads)
    ]


def _heads(value: Any, roster: Optional[Roster]) -> list[Head]:
    return _ascending([_head(head, roster) for head in _list(value, HEADS_MAX, "heads")], "heads")


def _head(value: Any, roster: Optional[Roster]) -> Head:
    name, seq, hash_ = _fields(value, 3, "head")
    return Head(_author(name, roster), _number(seq, "seq"), _id(hash_, "hash"))


def _author(name: Any, roster: Optional[Roster]) -> bytes:
    if roster is None or type(name) is not int:
        return _id(name, "author")
    if not 0 <= name < len(roster.authors):
        raise ProtocolError(f"head: author number {name} of {len(roster.authors)}; compare the charters")
    return roster.authors[name]


def _check_version(version: Any, what: str) -> None:
    if not VERSIONS.oldest <= _number(version, "version") <= VERSIONS.newest:
        raise ProtocolError(
            f"{what}: in version {version} of the protocol, this nsync speaks {_range(VERSIONS)}; upgrade the older one"
        )


def _range(versions: Versions) -> str:
    return f"{versions.oldest} to {versions.newest}"


def _position(value: Any) -> Place:
    seq, hash_ = _fields(value, 2, "place")
    return Place(_number(seq, "seq"), _id(hash_, "hash"))


def _ascending(values: list[Any], what: str) -> list[Any]:
    if any(left >= right for left, right in zip(values, values[1:])):
        raise ProtocolError(f"{what}: not in ascending order")
    return values
