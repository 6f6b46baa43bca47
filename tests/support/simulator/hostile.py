"""Simulates a hostile instance: it has a valid key and a normal database, but its answers and
segments are false whenever the dice say so.

In its answers, it announces heads that it does not have, and leaves out or damages segments and
ops. By itself, it pushes segments that no honest author makes. It stores them in its own log first,
so that it does not fork by mistake.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Optional

from nsync.core.charter.charter import AuthorId, Place
from nsync.core.log.heads import Head, StoredSegment
from nsync.core.log.segment import EMPTY, Dep, Tip, build_changeset, decode_frame
from nsync.crdt.clock import Stamp, next_stamp
from nsync.errors import NsyncError
from tests.support.simulator.host import Host
from tests.support.simulator.network import Crash
from tests.support.simulator.stage import Stage
from tests.support.simulator.workload import Workload

BACKDATED_MS = (1, 1000, 86_400_000)


class HostileHost(Host):
    """Simulates an instance that nobody can trust."""

    def __init__(self, stage: Stage, name: str, workload: Workload) -> None:
        super().__init__(stage, name)
        self._workload = workload
        self._lies = stage.rng("lies", name)

    # ---- false answers

    def heads(self) -> list[Head]:
        heads = super().heads()
        if heads and self._stage.dice.strike("lying-heads"):
            index = self._lies.randrange(len(heads))
            seq = max(1, heads[index].seq + self._lies.randint(-2, 4))
            lie = [heads[index]._replace(seq=seq, hash=self._lies.randbytes(16))] if self._lies.randrange(4) else []
            heads[index : index + 1] = lie
        return heads

    def segments_after(self, have: Mapping[bytes, Sequence[Place]], bytes_max: int) -> list[StoredSegment]:
        segments = super().segments_after(have, bytes_max)
        if segments and self._stage.dice.strike("withholding"):
            withheld = self._lies.choice(segments).author
            segments = [segment for segment in segments if segment.author != withheld]
        if segments and self._stage.dice.strike("tampering"):
            segments = [segment._replace(frame=self._tampered(segment.frame)) for segment in segments]
        if segments and self._stage.dice.strike("garbage"):
            index = self._lies.randrange(len(segments))
            segments[index] = segments[index]._replace(frame=self._damaged(segments[index].frame))
        return segments

    # ---- attacks

    def attack(self, kind: str) -> None:
        """Pushes segments of this kind to some peers."""
        if not self.up:
            return
        self._stage.dice.counts[kind] += 1
        self._stage.trace.add(f"{self.name} attacks: {kind}")
        others = [name for name in self._stage.network.hosts if name != self.name]
        victims = self._lies.sample(others, self._lies.randint(1, len(others)))
        with suppress(Crash):
            frames = getattr(self, "_" + kind.replace("-", "_"))()
            for index, victim in enumerate(victims):
                shown = frames[index % len(frames) :][:1] if kind == "fork" else frames
                asyncio.ensure_future(self._push(victim, shown)).add_done_callback(self._stage.ended)

    async def _push(self, victim: str, frames: Sequence[bytes]) -> None:
        with suppress(NsyncError):
            await self.client(victim).push(frames)

    def _backdating(self) -> list[bytes]:
        """Returns a segment that is stamped before its predecessor, or not after what it names."""
        tip = self._tip()
        later = [dep for dep, stamp in self._ends() if stamp > tip.stamp]
        if later and self._lies.randrange(2):
            return self._stored(
                self._segment(tip, Stamp(tip.stamp.ms, tip.stamp.logical + 1), [self._lies.choice(later)])
            )
        return [self._segment(tip, Stamp(max(0, tip.stamp.ms - self._lies.choice(BACKDATED_MS)), 0), [])]

    def _wrong_deps(self) -> list[bytes]:
        """Returns a segment with a wrong dep: its own log, a hash or place that does not exist, or
        a dep that it named before."""
        tip, ends = self._tip(), self._ends()
        lies = [Dep(self.author, tip.seq, tip.hash)] if tip.seq else []
        if ends:
            dep = self._lies.choice(ends)[0]
            lies += [
                dep._replace(hash=self._lies.randbytes(16)),
                dep._replace(seq=dep.seq + self._lies.randint(1, 3)),
                dep,
            ]
        stamp = next_stamp(self.now_ms(), [tip.stamp, *(stamp for _, stamp in ends)])
        return self._stored(self._segment(tip, stamp, [self._lies.choice(lies)] if lies else []))

    def _forgery(self) -> list[bytes]:
        """Returns a segment in the name of an honest instance. It continues that instance's log,
        and has a wrong signature."""
        names = [name for name in self._stage.network.hosts if name != self.name]
        author = self._stage.federation.instance(self._lies.choice(names)).author
        tip = self._tip(author)
        return [self._segment(tip, next_stamp(self.now_ms(), [tip.stamp]), [], author)]

    def _garbage(self) -> list[bytes]:
        """Returns random bytes, and segments with a changed bit or without their end."""
        frames = [segment.frame for segment in self.peer.segments()[-3:]]
        return [self._lies.randbytes(self._lies.randint(64, 300)), *map(self._damaged, frames)]

    def _fork(self) -> list[bytes]:
        """Returns two segments for one place of its log."""
        tip = self._tip()
        stamp = next_stamp(self.now_ms(), [tip.stamp])
        first, second = (self._segment(tip, stamp, []) for _ in range(2))
        return [*self._stored(first), second]

    def _tampering(self) -> list[bytes]:
        """Returns all segments that it has, each with one op left out, cut or changed."""
        return [self._tampered(segment.frame) for segment in self.peer.segments()]

    # ---- tools

    def _tampered(self, frame: bytes) -> bytes:
        """Returns a segment with one op left out, cut off, or replaced."""
        segment = decode_frame(frame)
        index = self._lies.randrange(len(segment.ops))
        instead = self._lies.choice(((), (segment.ops[index][:-1],), (self._workload.op(self.name),)))
        return segment._replace(ops=(*segment.ops[:index], *instead, *segment.ops[index + 1 :])).frame

    def _segment(self, tip: Tip, stamp: Stamp, deps: Sequence[Dep], author: Optional[AuthorId] = None) -> bytes:
        charter = self._stage.federation.charter
        (segment,) = build_changeset(
            [self._workload.op(self.name)],
            federation=charter.federation,
            author=author or self.author,
            tip=tip,
            stamp=stamp,
            deps=deps,
            sign=self._stage.federation.keys[self.name].sign,
        )
        return segment.frame

    def _stored(self, frame: bytes) -> list[bytes]:
        """Stores a segment in its own log first."""
        self.receive([frame], self.name)
        self.wake()
        return [frame]

    def _tip(self, author: Optional[AuthorId] = None) -> Tip:
        rows = [row for row in self.peer.rows() if row.author == (author or self.author)]
        return Tip(rows[-1].last, rows[-1].hash, rows[-1].header.stamp, 0) if rows else EMPTY

    def _ends(self) -> list[tuple[Dep, Stamp]]:
        """Returns the last applied segment of each other log."""
        rows = {row.author: row for row in self.peer.rows() if row.is_applied and row.author != self.author}
        return [(Dep(AuthorId(row.author), row.last, row.hash), row.header.stamp) for row in rows.values()]

    def _damaged(self, frame: bytes) -> bytes:
        if self._lies.randrange(2):
            return frame[: self._lies.randint(64, len(frame) - 1)]
        place = self._lies.randrange(len(frame))
        return frame[:place] + bytes([frame[place] ^ 1 << self._lies.randrange(8)]) + frame[place + 1 :]
