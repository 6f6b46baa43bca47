"""Records what only the simulation can know, and checks these promises at every step:

    signed         no segment is accepted in the name of an honest instance that did not sign it
    acknowledged   what an instance said it has stored or published, it still has after a crash
    whole          a log has no gaps, and is applied up to the end of a changeset
    causal         a changeset is applied once, after its predecessor and its deps
    seen           the past of a new changeset is exactly what its author had applied
    clock          nothing stamped more than 60 s ahead is applied, and a stamp follows the clock
                   and what was seen; only what is void and ahead is applied early, and never seen
    kept           what nobody retracts stays visible wherever it was visible

Segments are recorded by their hashes, so logs with branches need no special care.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Optional

from nsync.core.log.heads import Receipt
from nsync.core.log.segment import NO_HASH, Header, Sign, decode_frame, header_hash, segment_name
from nsync.crdt.clock import AHEAD_MS_MAX
from nsync.signing import SigningKey
from nsync.store.transaction import Applied
from tests.support.simulator.federation import Federation
from tests.support.simulator.peer import AppliedChangesets, Peer, Row


class BrokenPromise(AssertionError):
    """A promise did not hold."""


def require(holds: bool, text: str) -> None:
    """Raises BrokenPromise with `text` unless `holds` is true."""
    if not holds:
        raise BrokenPromise(text)


def _is_revoked(peer: Peer, author: bytes) -> bool:
    key = peer.charter.key_of(author)
    return key is None or key.ends is not None


class Ledger:
    """Records one run. `honest` are the instances that follow the protocol."""

    def __init__(self, federation: Federation, honest: Collection[str]) -> None:
        self.acknowledged: dict[str, set[bytes]] = defaultdict(set)
        """The hashes of the segments that each instance said it has."""
        self.headers: dict[bytes, Header] = {}
        """Every segment that any instance has stored, by its hash."""
        self.published = 0
        """The number of published changesets."""
        self.closed: set[bytes] = set()
        """The authors whose key the charter has closed. What they sign afterwards is void."""
        self.void: set[str] = set()
        """The permanent datasets (workload) in such changesets."""
        self.shown: dict[str, set[str]] = defaultdict(set)
        """The permanent datasets that each instance has shown."""
        self._honest: dict[bytes, str] = {federation.instance(name).author: name for name in honest}
        self._federation = federation
        self._signed: set[bytes] = set()
        self._applied: dict[str, set[bytes]] = defaultdict(set)
        self._pasts: dict[bytes, frozenset[bytes]] = {}

    # ---- events

    def signer(self, key: SigningKey) -> Sign:
        """Returns the signing function of an instance, which records what it signs."""

        def sign(purpose: str, message: bytes) -> bytes:
            self._signed.add(header_hash(message))
            return key.sign(purpose, message)

        return sign

    def learn(self, rows: Iterable[Row]) -> None:
        """Records segments that an instance has stored."""
        for row in rows:
            if row.hash not in self.headers:
                require(
                    row.author not in self._honest or row.hash in self._signed,
                    f"{_name(row.header)} was taken, and its author never signed it",
                )
                self.headers[row.hash] = row.header

    def received(self, name: str, peer: Peer, frames: Sequence[bytes], receipt: Receipt) -> None:
        """Records the answer of `name` to a batch. If it refused nothing, it must have the whole
        batch."""
        if receipt.stored:
            self.learn(peer.rows())
            self._check_whole(name, peer)
        if not receipt.refusals:
            self.acknowledged[name].update(map(_hash, frames))

    def worked(self, name: str, peer: Peer, worked: AppliedChangesets, now_ms: int) -> None:
        """Records and checks a committed transaction of `name`."""
        if not worked:
            return
        rows = [row for row in peer.rows() if row.is_applied and row.hash not in self._applied[name]]
        fresh = {row.hash for row in rows if row.hash not in self.headers}
        self.learn(rows)
        for changeset in self._in_order(name, worked, rows):
            header = changeset[0].header
            if header.author == peer.author and header.author in self._honest and changeset[0].hash in fresh:
                self._check_publication(name, peer, changeset[0].hash, header, now_ms)
                self.acknowledged[name].update(row.hash for row in changeset)
            else:  # a changeset of another author, or an own one from before a restore
                ahead_ms = changeset[-1].header.stamp.ms - now_ms
                require(
                    ahead_ms <= AHEAD_MS_MAX or _is_revoked(peer, header.author),
                    f"{name} applies {_name(header)}, which is stamped {ahead_ms} ms ahead of its clock",
                )
            self._applied[name].update(row.hash for row in changeset)
        self._check_shown(name, peer)

    def restarted(self, name: str, peer: Peer) -> None:
        """Checks the database of `name` when its process starts again after a crash."""
        rows = peer.rows()
        missing = self.acknowledged[name] - {row.hash for row in rows}
        require(not missing, f"{name} had acknowledged {self._names(missing)}, and has lost it in a crash")
        missing = self._applied[name] - {row.hash for row in rows if row.is_applied}
        require(not missing, f"{name} had applied {self._names(missing)}, and has not any more after a crash")
        self._check_whole(name, peer)
        self._check_shown(name, peer)
        self._adopt(name, peer)

    def restored(self, name: str, peer: Peer) -> None:
        """Records that an older copy has replaced the database of `name`. What only the newer one
        had is lost."""
        self.acknowledged[name] &= {row.hash for row in peer.rows()}
        self.shown[name] = peer.permanent_datasets()
        self._adopt(name, peer)

    def _adopt(self, name: str, peer: Peer) -> None:
        self.learn(peer.rows())
        self._applied[name] = {row.hash for row in peer.rows() if row.is_applied}

    def replaced(self, name: str, author: bytes, before: bytes) -> None:
        """Records that the charter has revoked the key of `name`, which continues as another
        author."""
        self._honest[author] = name
        self.closed.add(before)

    def max_stamp_ms(self) -> int:
        """Returns the latest stamp of all segments."""
        return max((header.stamp.ms for header in self.headers.values()), default=0)

    # ---- checks

    def _in_order(self, name: str, worked: AppliedChangesets, rows: Sequence[Row]) -> list[list[Row]]:
        """Returns the changesets of `worked` among `rows`, each after those that it continues and
        names. If a log has branches, several changesets may have the same place."""
        by_hash = {row.hash: row for row in rows}

        def rest(index: int, applied: frozenset[bytes]) -> Optional[list[list[Row]]]:
            if index == len(worked):
                return []
            for changeset in self._changesets(worked[index], by_hash):
                needed = {changeset[0].header.prev, *(dep.hash for row in changeset for dep in row.header.deps)} - {
                    NO_HASH
                }
                if changeset[-1].hash not in applied and needed <= applied:
                    after = rest(index + 1, applied | {row.hash for row in changeset})
                    if after is not None:
                        return [changeset, *after]
            return None

        found = rest(0, frozenset(self._applied[name]))
        what = ", ".join(segment_name(applied.author, applied.first, applied.last) for applied in worked)
        require(found is not None, f"{name} applies {what}, and one of it before what it continues or names, or twice")
        return found or []

    def _changesets(self, applied: Applied, rows: Mapping[bytes, Row]) -> Iterator[list[Row]]:
        """Returns the changesets among `rows` that `applied` can mean."""
        for end in (row for row in rows.values() if (row.author, row.last) == (applied.author, applied.last)):
            found = [end]
            while found[0].header.prev in rows and found[0].first > applied.first:
                found.insert(0, rows[found[0].header.prev])
            if found[0].first == applied.first:
                yield found

    def _check_publication(self, name: str, peer: Peer, hash_: bytes, header: Header, now_ms: int) -> None:
        self.published += 1
        past, applied = self.past(hash_), self._applied[name]
        require(
            past <= applied,
            f"{name} signs {_name(header)}, and names {self._names(past - applied)}, which it has not applied",
        )
        unnamed = {hash_: self.headers[hash_] for hash_ in applied - past}
        void_and_ahead = {
            other.author
            for other in unnamed.values()
            if _is_revoked(peer, other.author) and other.stamp.ms > now_ms + AHEAD_MS_MAX
        }
        require(
            all(other.author in void_and_ahead for other in unnamed.values()),
            f"{name} signs {_name(header)}, and has applied {self._names(unnamed)}, which that does not name",
        )
        highest = max([now_ms, *(self.headers[hash_].stamp.ms for hash_ in past)])
        require(
            header.stamp.ms <= highest + 1,
            f"{name} stamps {_name(header)} {header.stamp.ms}; its clock and what it saw say {highest}",
        )

    def _check_shown(self, name: str, peer: Peer) -> None:
        now = peer.permanent_datasets()
        gone = sorted(self.shown[name] - now - self.void)
        require(not gone, f"{name} showed {', '.join(gone)}, which nobody has taken back, and shows it no more")
        self.shown[name] |= now

    def _check_whole(self, name: str, peer: Peer) -> None:
        rows = {row.hash: row for row in peer.rows()}
        for row in rows.values():
            before = rows.get(row.header.prev)
            what = f"{name}'s copy of {segment_name(row.author, row.first, row.last)}"
            require(before is not None or row.first == 1, f"{what} continues a segment that is not there")
            require(before is None or before.last + 1 == row.first, f"{what} does not begin where its predecessor ends")
        for head in peer.applied_heads():
            require(
                rows[head.hash].header.commit,
                f"{name} has applied up to the middle of a changeset: {segment_name(head.author, head.seq, head.seq)}",
            )

    # ---- pasts

    def past(self, hash_: bytes) -> frozenset[bytes]:
        """Returns the hashes of all that a segment had seen: its own log before it, and the closure
        over its deps."""
        if hash_ not in self._pasts:
            header = self.headers[hash_]
            before = [header.prev] if header.prev != NO_HASH else []
            named = [*before, *(dep.hash for dep in header.deps)]
            self._pasts[hash_] = frozenset(named).union(*map(self.past, named))
        return self._pasts[hash_]

    def _names(self, hashes: Collection[bytes]) -> str:
        return ", ".join(sorted(_name(self.headers[hash_]) for hash_ in hashes))


@lru_cache(maxsize=4096)
def _hash(frame: bytes) -> bytes:
    return decode_frame(frame).hash


def _name(header: Header) -> str:
    return segment_name(header.author, header.first, header.last)
