"""Says which statements of a set of segments are valid, and what each had seen. "Row" means a row
of docs/user/what_happens_when.md.

Every question is answered from the segments, by the text of the rules. Pasts are sets of segments,
and branches are chains of them. All statements are judged anew. Nothing is kept between two
questions, except results. The cost is quadratic and more, so this is for histories of some dozens
of segments.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any, NamedTuple, Optional

from nsync.core.charter.charter import Charter, Instance, Organisation
from nsync.core.charter.permissions import EFFECTIVE, VOID, WAITING, Ruling
from nsync.core.charter.verbs import REMOVE, name_for_prefix, verbs_for
from nsync.core.log.segment import NO_HASH, Header, Segment
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, Replica, Rse, fact_of, scope_of
from nsync.core.namespace.ops import Grant, OpContent, Retract, Revoke, decode_ops
from nsync.crdt import Dot, Slot
from nsync.crdt.clock import Stamp

Hash = bytes


class SegmentNode(NamedTuple):
    """Holds a segment with its whole past."""

    number: int
    """Its number in the order of arrival. Dots use it as the branch, as if each segment were a
    branch of its own."""
    hash: Hash
    header: Header
    ops: tuple[tuple[OpContent, ...], ...]
    chain: frozenset[Hash]
    """The hashes of the segment and of what its author signed before it, on the same branch."""
    past: frozenset[Hash]
    """The hashes of all segments that it had seen, without itself."""


class LoggedStatement(NamedTuple):
    """Holds a statement, and the segment that it comes from."""

    key: Key
    slot: Slot
    node: SegmentNode


def age(slot: Slot) -> tuple[Any, ...]:
    """R3.5: statements are ordered by stamp. Ties are broken by author id, seq and segment hash."""
    return (slot.stamp, slot.dot.author, slot.dot.seq, slot.segment)


def segment_node(segment: Segment, nodes: Mapping[Hash, SegmentNode]) -> SegmentNode:
    """Returns the node of a segment. `nodes` must hold the segments that it continues and names."""
    header = segment.header
    before = nodes[header.prev] if header.prev != NO_HASH else None
    own = before.chain if before is not None else frozenset()
    past = (before.past | own) if before is not None else frozenset()
    for dep in header.deps:
        past |= nodes[dep.hash].past | {dep.hash}
    return SegmentNode(len(nodes), segment.hash, header, _decoded(segment.ops), own | {segment.hash}, past)


@lru_cache(maxsize=1 << 14)
def _decoded(ops: tuple[bytes, ...]) -> tuple[tuple[OpContent, ...], ...]:
    return tuple(chain.from_iterable(map(decode_ops, ops)))


class History:
    """Holds segments, in causal order, and tells which of their statements are valid under one
    charter."""

    def __init__(self, charter: Charter, segments: Iterable[Segment]) -> None:
        self.charter = charter
        self.nodes: dict[Hash, SegmentNode] = {}
        for segment in segments:
            self.nodes[segment.hash] = segment_node(segment, self.nodes)
        self._by_number = list(self.nodes.values())

    # ---- logs

    def log_of(self, author: bytes) -> list[SegmentNode]:
        """Returns the segments of `author`'s log, on all branches (R4.5)."""
        return [node for node in self.nodes.values() if node.header.author == author]

    def counted_segments(self, author: bytes) -> list[SegmentNode]:
        """Returns the segments of `author`'s log that are valid. Of a revoked key, these lead to
        its ends, once all ends are here (R5.1)."""
        key, log = self.charter.key_of(author), self.log_of(author)
        if key is None:
            return []
        ends = [next((node for node in log if (node.header.last, node.hash) == end), None) for end in key.ends or ()]
        if key.ends is None or None in ends:
            return log
        return [node for node in log if any(end is not None and node.hash in end.chain for end in ends)]

    def segments_of(self, organisation: Optional[Organisation]) -> list[SegmentNode]:
        """Returns the segments of an organisation that count, signed with any of its keys."""
        return [
            node
            for key in (organisation.keys if organisation is not None else ())
            for node in self.counted_segments(key.author)
        ]

    # ---- statements and rulings

    def statements(self) -> Iterator[LoggedStatement]:
        """Yields every statement of the segments that count."""
        for author in sorted({node.header.author for node in self.nodes.values()}):
            for node in self.counted_segments(author):
                yield from statements_in(node)

    def statements_of(self, segment: Segment) -> Iterator[LoggedStatement]:
        """Yields the statements of one segment, whether they are valid or not."""
        return statements_in(self.nodes[segment.hash])

    @cached_property
    def rulings(self) -> list[tuple[LoggedStatement, Ruling]]:
        """Returns every statement of the segments that count, with its ruling."""
        return [(statement, self.ruling(statement)) for statement in self.statements()]

    def ruling(self, statement: LoggedStatement) -> Ruling:
        """Decides whether a statement counts, by the words of R5.3 and R5.6."""
        instance = self.charter.by_author(statement.slot.dot.author)
        assert instance is not None
        fact, scope = fact_of(statement.key), scope_of(statement.key)
        rse = fact.rse if isinstance(fact, Replica) else fact if isinstance(fact, Rse) else None
        if rse is not None and rse.instance != instance.name:
            return Ruling(VOID, "another's RSE")
        if scope is None:
            return Ruling(EFFECTIVE, "own RSE")
        home = self.charter.home(scope)
        if home is None:
            return Ruling(VOID, "no home")
        if home.name == instance.organisation:
            return Ruling(EFFECTIVE, "home")
        if not self._granted(
            statement, instance, scope, home, verbs_for(statement.key, statement.slot.retract, statement.slot.value)
        ):
            return Ruling(VOID, "no grant")
        # Rows 13 and 15: a removal, a close and a publication wait for the home. All else does not.
        field = statement.key.field if isinstance(statement.key, Attribute) else None
        closes = field == fields.CLOSED and statement.slot.value is True
        publishes = field == fields.OPENDATA and statement.slot.value == fields.PUBLIC
        waits = statement.slot.retract or closes or publishes
        if waits and not any(statement.node.hash in node.past for node in self.segments_of(home)):
            return Ruling(WAITING, "for the home")
        if closes:
            return Ruling(VOID, "the home closes it")
        return Ruling(EFFECTIVE, "granted")

    def _granted(
        self, statement: LoggedStatement, instance: Instance, scope: str, home: Organisation, verbs: Sequence[str]
    ) -> bool:
        """R5.3, rows 16 and 17: the statement had seen a grant, and each revocation of that had
        seen the statement."""
        contents = [
            (node, _dot(node, offset), content)
            for node in self.segments_of(home)
            for offset, contents in enumerate(node.ops)
            for content in contents
        ]
        for node, dot, grant in contents:
            if (
                not isinstance(grant, Grant)
                or (grant.to, grant.scope) != (instance.name, scope)
                or not set(verbs) & set(grant.verbs)
            ):
                continue
            name = name_for_prefix(statement.key)
            if grant.prefix and (name is None or not name.startswith(grant.prefix)):
                continue
            revocations = [
                revoker
                for revoker, _, content in contents
                if isinstance(content, Revoke) and (content.segment, content.seq) == (node.hash, dot.seq)
            ]
            if node.hash in statement.node.past and all(statement.node.hash in revoker.past for revoker in revocations):
                return True
        return False

    # ---- what readings ask

    @cached_property
    def valid_by_key(self) -> dict[Key, list[Slot]]:
        """Returns all effective statements that were ever made about each key."""
        found: dict[Key, list[Slot]] = {}
        for statement, ruling in self.rulings:
            if ruling.effective:
                found.setdefault(statement.key, []).append(statement.slot)
        return found

    @cached_property
    def slots_by_key(self) -> dict[Key, list[Slot]]:
        """Returns the effective statements about each key that the same instance has not replaced
        since (R3.3)."""
        return {key: self.last_of_each_instance(slots) for key, slots in self.valid_by_key.items()}

    @cached_property
    def fields_by_fact(self) -> dict[Fact, list[str]]:
        """Returns the fields of each fact that have an effective statement."""
        found: dict[Fact, list[str]] = {}
        for key in self.valid_by_key:
            if isinstance(key, Attribute):
                found.setdefault(key.fact, []).append(key.field)
        return found

    @cached_property
    def claims_by_did(self) -> dict[Did, list[Slot]]:
        """Returns the first effective claims of each DID by each instance (R3.6)."""
        found = {}
        for key, slots in self.valid_by_key.items():
            claims = [slot for slot in slots if not slot.retract]
            if isinstance(key, Did) and claims:
                found[key] = [claim for claim in claims if not any(self._follows(claim, other) for other in claims)]
        return found

    def last_of_each_instance(self, slots: Sequence[Slot]) -> list[Slot]:
        return [slot for slot in slots if not any(self._follows(other, slot) for other in slots)]

    def _follows(self, later: Slot, earlier: Slot) -> bool:
        return self.saw(later.dot, earlier.dot) and self.is_same_instance(later, earlier)

    def instance_of(self, slot: Slot) -> Instance:
        instance = self.charter.by_author(slot.dot.author)
        assert instance is not None
        return instance

    def is_same_instance(self, one: Slot, other: Slot) -> bool:
        return self.instance_of(one).name == self.instance_of(other).name

    def node_at(self, dot: Dot) -> SegmentNode:
        """Returns the segment that holds `dot`."""
        return self._by_number[dot.branch]

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        if later.branch == earlier.branch:
            return earlier.seq < later.seq
        return self.node_at(earlier).hash in self.node_at(later).past

    def first_seen(self, home: Optional[Organisation], slot: Slot) -> tuple[Stamp, bool]:
        """Returns the least stamp of a segment of `home` that makes the statement (False), or has
        it in its past (True)."""
        node = self.node_at(slot.dot)
        own = self.segments_of(home)
        found = [(one.header.stamp, one != node) for one in own if one == node or node.hash in one.past]
        return min(found, default=(Stamp(1 << 62, 0), True))

    def position(self, key: Key, slot: Slot) -> tuple[object, ...]:
        """Returns when the home made a claim, or first saw it (R3.6)."""
        scope = scope_of(key)
        return (*self.first_seen(self.charter.home(scope) if scope is not None else None, slot), age(slot))

    @property
    def past(self) -> History:
        """Returns what tells readings about pasts."""
        return self

    def doi_position(self, doi: str, slot: Slot) -> tuple[Stamp, bool]:
        """Returns when the organisation that decides about `doi` made the statement, or first saw
        it."""
        return self.first_seen(self.charter.doi_home(doi), slot)

    def silences(self, key: Key, retract: Slot, asserted: Slot) -> bool:
        """Tells whether `retract` silences `asserted`, which it had seen (R3.4)."""
        one, scope = self.instance_of(retract), scope_of(key)
        if self.is_same_instance(retract, asserted):
            return True
        home = self.charter.home(scope) if scope is not None else None
        if scope is None or home is None:
            return False
        statement = LoggedStatement(key, retract, self.node_at(retract.dot))
        return home.name == one.organisation or self._granted(statement, one, scope, home, (REMOVE,))


def statements_in(node: SegmentNode) -> Iterator[LoggedStatement]:
    """Yields the statements of a segment."""
    for offset, contents in enumerate(node.ops):
        for content in contents:
            if isinstance(content, (Grant, Revoke)):
                continue
            retract = isinstance(content, Retract)
            value = None if isinstance(content, Retract) else content.value
            yield LoggedStatement(
                content.key, Slot(_dot(node, offset), node.header.stamp, retract, value, node.hash), node
            )


def _dot(node: SegmentNode, offset: int) -> Dot:
    return Dot(node.header.author, node.header.first + offset, node.number)
