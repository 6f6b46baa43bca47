"""Runs an instance without a database: it applies segments to a MemoryNamespace, and signs
changesets of its own.

A changeset is made and applied as with the SQL store. Segments are not checked: if they come from
peers, the caller decodes and checks them first (log.admission.check_segment).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nsync.core.charter.charter import Charter
from nsync.core.log.segment import EMPTY, NO_HASH, Dep, Segment, Sign, Tip, build_changeset
from nsync.core.namespace.ops import Statement, encode_op
from nsync.crdt.clock import next_stamp
from nsync.errors import ConfigError
from tests.models.reference.world import SegmentNode, segment_node
from tests.support.stores.memory_namespace import MemoryNamespace


class MemoryInstance:
    """Runs one instance of a federation in memory. Its clock is `now_ms`, which the caller
    moves."""

    def __init__(self, charter: Charter, name: str, sign: Sign, now_ms: int = 0) -> None:
        instance = charter.by_name(name)
        if instance is None:
            raise ConfigError(f"the charter names no instance {name!r}")
        self.name = name
        self.author = instance.author
        self.now_ms = now_ms
        self.state = MemoryNamespace(charter)
        self.log: list[Segment] = []
        """Every segment that was applied here, in that order."""
        self._charter = charter
        self._sign = sign
        self._tip: Tip = EMPTY
        self._nodes: dict[bytes, SegmentNode] = {}

    def say(self, *statements: Statement) -> list[Segment]:
        """Publishes `statements` as one changeset, with an op for each."""
        return self.publish([encode_op([statement]) for statement in statements])

    def publish(self, ops: Sequence[bytes]) -> list[Segment]:
        """Signs `ops` as one changeset that has seen everything applied here, and applies it."""
        segments = list(
            build_changeset(
                ops,
                federation=self._charter.federation,
                author=self.author,
                tip=self._tip,
                stamp=next_stamp(self.now_ms, [self._tip.stamp, *(node.header.stamp for node in self._nodes.values())]),
                deps=self._deps(),
                sign=self._sign,
            )
        )
        last = segments[-1]
        self._tip = Tip(last.header.last, last.hash, last.header.stamp, 0)
        self.receive(segments)
        return segments

    def receive(self, segments: Iterable[Segment]) -> None:
        """Applies those of `segments` that can be applied, in this order."""
        for segment in list(segments):
            self.apply(segment)

    def apply(self, segment: Segment) -> bool:
        """Applies a segment if the segments that it continues and names are here. Tells whether it
        did."""
        header = segment.header
        needed = [dep.hash for dep in header.deps] + ([header.prev] if header.prev != NO_HASH else [])
        if segment.hash in self._nodes or any(one not in self._nodes for one in needed):
            return False
        self._nodes[segment.hash] = segment_node(segment, self._nodes)
        self.state.apply(segment)
        self.log.append(segment)
        return True

    def _deps(self) -> list[Dep]:
        """Returns the ends of changesets that this branch of the log has not seen, only the maximal
        ones. Other branches of the same log are included (R4.1, R4.5)."""
        mine = self._nodes[self._tip.hash].past | {self._tip.hash} if self._tip.seq else frozenset()
        fresh = [n for n in self._nodes.values() if n.header.commit and n.hash not in mine]
        covered = {seen for node in fresh for seen in node.past}
        return [Dep(n.header.author, n.header.last, n.hash) for n in fresh if n.hash not in covered]
