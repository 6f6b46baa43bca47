"""Decides what each of two peers lacks. `transport.exchange` sends the requests. The functions
here are pure, and only `HelloResponder` remembers anything.

A hello has a *digest*, which here is a hash of all the caller's heads. If the peer has the same,
there is nothing to do. Otherwise it answers with its heads, and the caller compares each author's
log by itself:

    one of the peer's heads is unknown here    pull    The peer sends what follows the positions
                                                       known here, on every branch (R4.4).
    all of them are known here, and a head     push    What follows the peer's heads is exactly what
    here is not among them                             it lacks.
    the heads are the same                     nothing

atlas has its own log up to 90 and that of cms up to 10, and cms has them up to 70 and 30. The head
30 is unknown at atlas, so atlas pulls the log of cms. It knows the head 70, so it pushes 71-90.

A peer can lie about its heads. That costs a pull which brings nothing. What a peer sends is
verified by the log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.charter.charter import Place
from nsync.core.log.heads import Head, StoredSegment, greatest_seqs, heads_digest
from nsync.transport.protocol import messages

Have = Mapping[bytes, Sequence[Place]]
"""Stands for the logs that a caller wants to pull: for each author, positions of its log that the
caller has, the newest first. No positions mean that it has nothing of the log."""


digest = heads_digest
"""Returns the digest of heads that a hello holds."""


def changed_heads(before: Iterable[Head], now: Iterable[Head]) -> Optional[list[Head]]:
    """Returns all heads of each author that has a changed head. Returns None if an author has no
    head any more, since a list of changes cannot say that."""
    old, new = _by_author(before), _by_author(now)
    if old.keys() - new.keys():
        return None
    return sorted(head for author, heads in new.items() if heads != old.get(author) for head in heads)


def merge_heads(before: Iterable[Head], changes: Iterable[Head]) -> list[Head]:
    """Returns the heads `before` with those of the authors in `changes` replaced."""
    new = sorted(changes)
    authors = {head.author for head in new}
    return sorted([*(head for head in before if head.author not in authors), *new])


def _by_author(heads: Iterable[Head]) -> dict[bytes, set[Head]]:
    grouped: dict[bytes, set[Head]] = {}
    for head in heads:
        grouped.setdefault(head.author, set()).add(head)
    return grouped


class _SentHeads(NamedTuple):
    digest: bytes
    heads: Sequence[Head]


class HelloResponder:
    """Answers hellos, and remembers the heads that it last sent to each peer.

    So a peer gets only the changes. If it knows another state, because one side has restarted or
    misunderstood the other, it gets all heads. The memory lasts as long as the process, and holds
    one list of heads for each member.
    """

    def __init__(self) -> None:
        self._last_sent: dict[str, _SentHeads] = {}

    def answer(self, peer: str, hello: messages.Hello, heads: Sequence[Head]) -> messages.HelloReply:
        """Returns the answer to the member `peer`. `heads` are the heads here."""
        version = messages.choose_version(messages.Versions(hello.version_min, hello.version_max))
        last_sent = self._last_sent.get(peer)
        current = _SentHeads(digest(heads), heads)
        self._last_sent[peer] = current
        if hello.digest == current.digest:
            return messages.HelloReply(version, None)
        # `since` is the digest of the heads here, as the peer remembers them.
        if last_sent is not None and last_sent.digest == hello.since:
            changes = changed_heads(last_sent.heads, heads)
            if changes is not None:
                return messages.HelloReply(version, changes, changed=True)
        return messages.HelloReply(version, list(heads), changed=False)


def documents_to_send(mine: Mapping[bytes, str], theirs: Collection[bytes]) -> list[str]:
    """Returns the charters and manifests that a peer with the digests `theirs` lacks, as many as
    fit into one message. `mine` has those here, by digest. One that was refused here a short time
    ago has an empty text, and is not sent."""
    texts: list[str] = []
    size = 0
    for lacking in sorted(mine.keys() - set(theirs)):
        text = mine[lacking]
        if not text:
            continue
        size += len(text) + 5  # msgpack puts up to 5 bytes before a text
        if size > messages.DOCUMENTS_TEXTS_BYTES_MAX:
            break
        texts.append(text)
    return texts


def count_missing_ops(mine: Iterable[Head], theirs: Iterable[Head]) -> dict[bytes, int]:
    """Returns, for each author in `theirs`, about how many ops `mine` lacks. That is at least 1,
    since a missing branch may be shorter than the one here."""
    my_ends, their_ends = greatest_seqs(mine), greatest_seqs(theirs)
    return {author: max(1, seq - my_ends.get(author, 0)) for author, seq in their_ends.items()}


def logs_to_push(mine: Iterable[Head], theirs: Iterable[Head], unknown: Iterable[Head]) -> dict[bytes, list[Place]]:
    """Returns the authors whose logs the peer lacks in part, and where its copies end.

    `unknown` are those of the peer's heads that are not stored here. Their authors are left out,
    since nothing here tells which segments lie before such a head.
    """
    there: dict[bytes, list[Place]] = {}
    for head in sorted(theirs, reverse=True):
        there.setdefault(head.author, []).append(Place(head.seq, head.hash))
    lacking = {head.author for head in mine if Place(head.seq, head.hash) not in there.get(head.author, ())}
    return {author: there.get(author, []) for author in sorted(lacking - {head.author for head in unknown})}


def split_pull(have: Have, bytes_max: int = messages.HAVE_BYTES_MAX) -> Iterator[dict[bytes, Sequence[Place]]]:
    """Splits `have` into as few pulls as their limits allow."""
    part: dict[bytes, Sequence[Place]] = {}
    size = messages.LIST_BYTES_MAX
    for author, positions in sorted(have.items()):
        if len(positions) > messages.POSITIONS_MAX:  # the newest ones stay, and the oldest
            positions = [*positions[: messages.POSITIONS_MAX - 1], positions[-1]]
        entry_bytes = messages.AUTHOR_BYTES_MAX + len(positions) * messages.POSITION_BYTES_MAX
        if part and (size + entry_bytes > bytes_max or len(part) == messages.HEADS_MAX):
            yield part
            part, size = {}, messages.LIST_BYTES_MAX
        part[author] = positions
        size += entry_bytes
    if part:
        yield part


def advance(have: Have, sent: Iterable[StoredSegment]) -> dict[bytes, list[Place]]:
    """Returns what a peer with `have` has after it got `sent`. The end of each segment replaces the
    position that the segment continues."""
    after = {author: list(positions) for author, positions in have.items()}
    for segment in sent:
        continued = Place(segment.first - 1, segment.prev)
        positions = [position for position in after.get(segment.author, ()) if position != continued]
        after[segment.author] = [Place(segment.last, segment.hash), *positions]
    return after
