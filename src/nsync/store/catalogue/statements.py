"""Reads statements through the index: slots, claims, and the history of a key (R3.3, R3.6).

Slot (key, branch) is the effective statement with the greatest seq on that branch. So the newest
statement is read first. If it is not valid, because it is void or waits for the home, older ones
are read, a few more each time. If the author never had a right to make statements about the key,
none are read. So the cost does not grow with the number of older statements, unless a revocation
has made many of them void.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from operator import itemgetter
from typing import Any, NamedTuple, Optional

from more_itertools import chunked
from sqlalchemy import select, tuple_

from nsync.core.catalogue.opendata import UniqueName, claimed_name
from nsync.core.catalogue.state import DidStatements, other_end
from nsync.core.charter.charter import Instance
from nsync.core.charter.permissions import EFFECTIVE, Ruling, Rulings
from nsync.core.log.branches import OPEN, LogPosition
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Did, Key, anchor_of, did_of, fact_of, typed_key
from nsync.crdt import Dot, Slot, earliest_per_instance, latest_per_instance
from nsync.store import schema
from nsync.store.catalogue.did_names import DidNames
from nsync.store.catalogue.index import ITSELF, LINK, OTHER_END, IndexKey, NameHashes, name_node
from nsync.store.catalogue.run_index import RunIndex
from nsync.store.catalogue.sizes import SMALL_BYTES
from nsync.store.logs.branches import Branches
from nsync.store.logs.op_reader import CACHED_OPS_MAX, RETRACT, DecodedOp, OpReader
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql
from nsync.store.sql.queries import CHUNK, chunks, using_indexes
from nsync.store.sql.watch import BY_KEY

_ABOUT = schema.about.c

PAGE_OPS_MIN, PAGE_OPS_MAX = 8, 4096
"""How many older statements about one key are read at first, and at most. The pages grow, because
most often one of the first statements is valid."""


class LocatedStatement(NamedTuple):
    """A statement and its position."""

    position: LogPosition
    slot: Slot


class LinkRow(NamedTuple):
    """Names ops that link something to a DID, as the index lists and sorts them."""

    more: int
    """How many ops follow the first one, in a sheet."""
    branch: int
    seq: int


class Statements:
    """Reads the statements about keys, by the rulings of one transaction."""

    def __init__(self, names: DidNames, branches: Branches, rulings: Rulings, hashes: NameHashes) -> None:
        self._connection = names.connection
        self._branches = branches
        self._rulings = rulings
        self.reader = OpReader(names.connection)
        self._names = names
        self.hashes = hashes
        self.runs = RunIndex(names.connection, self.reader, hashes)

    def use_hashes(self, hashes: NameHashes) -> None:
        """Takes the hashes of an index that has just been begun."""
        self.hashes = self.runs.hashes = hashes

    def use_rulings(self, rulings: Rulings) -> None:
        """Judges by other rulings from now on, because the logs have changed."""
        self._rulings = rulings

    def ops(self, positions: Iterable[LogPosition], backwards: bool = False) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Reads any number of ops in the order of their positions, and returns them decoded."""
        return self.reader.ops(positions, backwards)

    # ---- slots and claims

    def slots(self, keys: Collection[Key]) -> dict[Key, list[Slot]]:
        """Returns the effective slots of each key that has any. If the same instance has answered
        one on another branch, it is left out."""
        keys = set(keys)
        ends = self._ends_of_keys(keys)
        slots, _ = self._newest_slots(ends, keys.__contains__)
        return slots

    def about(self, dids: Collection[Did]) -> dict[Did, DidStatements]:
        """Returns the valid statements about each DID, and about what is indexed under it. The
        parts of large values stay in the database (`large_values.StoredPart`)."""
        by_did: dict[Any, dict[Key, Sequence[Slot]]] = {did: {} for did in dids}
        nodes = [(node | kind, 0, _KEY_MAX) for node in map(self.hashes.node, by_did) for kind in (ITSELF, LINK)]
        ends = self._ends(nodes, by_did)
        newest, oldest = self._newest_slots(ends, lambda key: anchor_of(key) in by_did, keeps_parts=False)
        for key, slots in newest.items():
            by_did[anchor_of(key)][key] = slots
        return {
            did: DidStatements(slots, self._claims(did, oldest.get(did, {}), slots.get(did, ())))
            for did, slots in by_did.items()
        }

    def _claims(self, did: Did, oldest: Mapping[int, int], slots: Sequence[Slot]) -> Sequence[Slot]:
        """Returns the first valid claims. `oldest` has the seq of the first statement on each
        branch. If that is the only valid one, it is the claim."""
        if len(slots) == 1 and oldest == {slots[0].dot.branch: slots[0].dot.seq}:
            return () if slots[0].retract else slots
        first = [self._first(did, LogPosition(*position), newest=False) for position in sorted(oldest.items())]
        claims = [slot for slot in first if slot is not None]
        return earliest_per_instance(claims, self._branches, self.same) if len(claims) > 1 else claims

    def _ends_of_keys(self, keys: Collection[Key]) -> set[LogPosition]:
        return self._ends([(node, key, key) for node, key in map(self.hashes.about, keys)], map(anchor_of, keys))

    def _ends(self, spans: Collection[_KeySpan], anchors: Iterable[Any]) -> set[LogPosition]:
        """Returns the newest op of each branch under each index key in `spans`. For a fact itself,
        the oldest one too. `anchors` has the DIDs that the index keys are about: packed files are
        not in the index."""
        rows = self._rows(_ENDS, spans)
        indexed = {LogPosition(branch, seq) for branch, newest, oldest in rows for seq in {newest, oldest}}
        return indexed | self.of_packed(anchors)

    def of_packed(self, anchors: Iterable[Any]) -> set[LogPosition]:
        """Returns the ops in sheets and runs that may be about the packed files among `anchors`."""
        files = self._names.packed(anchors).values()
        return {*files, *self.runs.positions(files)}

    def packed_ops(self, anchors: Iterable[Any]) -> dict[Did, tuple[LogPosition, DecodedOp]]:
        """Returns the op in a sheet of each packed file among `anchors`."""
        positions = sorted(self._names.packed(anchors).items(), key=itemgetter(1))
        return {did: (position, self.reader.packed_op(position)) for did, position in positions}

    def _newest_slots(
        self, ends: Collection[LogPosition], is_wanted: Callable[[Any], bool], keeps_parts: bool = True
    ) -> tuple[dict[Key, list[Slot]], dict[Key, dict[int, int]]]:
        """Reads the ops `ends` backwards. Returns for each wanted key the newest valid statement on
        each branch, and the least seq at which the key was met on each branch."""
        slots_by_key: dict[Key, list[Slot]] = {}
        least_seqs: dict[Key, dict[int, int]] = {}
        branches, ruling = self._branches, self._rulings.ruling
        for position, op in self.ops(ends, backwards=True):
            branch, seq = position
            counts, dot, segment = branches.counts(position), branches.dot(position), branches.segment_at(position)
            for key in map(typed_key, filter(is_wanted, op.values)):
                seqs = least_seqs.setdefault(key, {})
                is_newest_on_branch = branch not in seqs
                seqs[branch] = seq
                if not is_newest_on_branch:
                    continue
                slot = _slot(key, op, dot, segment)
                if counts and ruling(key, slot).validity == EFFECTIVE:
                    if op.size > SMALL_BYTES and not keeps_parts:
                        slot = self._without_part(key, position, slot)
                    slots_by_key.setdefault(key, []).insert(0, slot)
                elif (older := self._first(key, position, newest=True)) is not None:
                    slots_by_key.setdefault(key, []).insert(0, older)
        # One instance may have several branches or keys, and may have answered itself on another.
        for key, slots in slots_by_key.items():
            if len(slots) > 1:
                slots_by_key[key] = latest_per_instance(slots, branches, self.same)
        return slots_by_key, least_seqs

    def _without_part(self, key: Any, position: LogPosition, slot: Slot) -> Slot:
        if not (large_values.is_part(slot.value) and key.field.startswith(fields.LARGE_PREFIX)):
            return slot
        digest, _ = slot.value
        return slot._replace(value=(digest, large_values.StoredPart(partial(self._read_part, key, position))))

    def _read_part(self, key: Key, position: LogPosition) -> bytes:
        _, part = self.reader.op(position).values[key]
        return bytes(part)

    def same(self, one: Slot, other: Slot) -> bool:
        """Tells whether one instance made both statements."""
        name = self._branches.charter.name_of
        return one.dot.author == other.dot.author or name(one.dot.author) == name(other.dot.author)

    def _first(self, key: Key, position: LogPosition, newest: bool) -> Optional[Slot]:
        """Returns the first valid statement from `position` on: backwards for the newest
        statement, forwards for the oldest Assert."""
        slot = self._valid_at(key, position, newest)
        if slot is not None or not self._rulings.may_count(self._branches.by_id[position.branch].author, key):
            return slot
        return next(self._valid_from(key, position, newest), None)

    def _valid_at(self, key: Key, position: LogPosition, newest: bool) -> Optional[Slot]:
        """Returns the statement about `key` at `position`, if there is a valid one."""
        op = self.reader.op(position)
        if key not in op.values or not self._branches.counts(position):
            return None
        slot = self.slot_of(key, position, op)
        if slot.retract and not newest:
            return None
        return slot if self._rulings.ruling(key, slot).effective else None

    def _valid_from(self, key: Key, start: LogPosition, newest: bool) -> Iterator[Slot]:
        """Yields the valid statements about `key` on one branch, from `start` on: with `newest` all
        of them backwards, otherwise the Asserts forwards."""
        for seqs in self._pages_of_seqs(key, start, backwards=newest):
            positions = [LogPosition(start.branch, seq) for seq in seqs]
            self.reader.load(positions)
            for position in positions:
                if (slot := self._valid_at(key, position, newest)) is not None:
                    yield slot

    def _pages_of_seqs(self, key: Key, start: LogPosition, backwards: bool) -> Iterator[list[int]]:
        """Yields the numbers of the ops on one branch that may be about `key`, from `start` on."""
        index_key = self.hashes.about(key)
        query = select(_ABOUT.seq).where(
            _ABOUT.node == index_key.node, _ABOUT.key == index_key.key, _ABOUT.branch == start.branch
        )
        # The ops about a packed file are not in the index. Each joins the page that covers its seq.
        packed_seqs = {seq for branch, seq in self.of_packed([anchor_of(key)]) if branch == start.branch}
        size = PAGE_OPS_MIN
        cursor = start.seq + 1 if backwards else start.seq - 1
        while True:
            if backwards:
                page = query.where(_ABOUT.seq < cursor).order_by(_ABOUT.seq.desc())
            else:
                page = query.where(_ABOUT.seq > cursor).order_by(_ABOUT.seq)
            seqs = self._connection.execute(page.limit(size)).scalars().all()
            is_last_page = len(seqs) < size
            if backwards:
                covered = range(0 if is_last_page else seqs[-1], cursor)
            else:
                covered = range(cursor + 1, (OPEN if is_last_page else seqs[-1]) + 1)
            yield sorted({*seqs, *(seq for seq in packed_seqs if seq in covered)}, reverse=backwards)
            if is_last_page:
                return
            cursor, size = seqs[-1], min(size * 4, PAGE_OPS_MAX)

    def last_statements(self, instance: Instance, keys: Collection[Key]) -> dict[Key, Slot]:
        """Returns the newest statement about each of `keys` that this database has signed for
        `instance`, whether it is valid or not. Other branches of its log are left out: they were
        signed elsewhere."""
        return self.newest_on({self._branches.own_branch(key.author) for key in instance.keys}, keys)

    def newest_on(self, branches: Collection[Optional[int]], keys: Collection[Key]) -> dict[Key, Slot]:
        """Returns the newest statement about each of `keys` on some branches, valid or not."""
        keys = set(keys)
        ends = self._ends_of_keys(keys)
        newest: dict[Key, Slot] = {}
        for position, op in self.ops(position for position in ends if position.branch in branches):
            for key in map(typed_key, keys.intersection(op.values)):
                slot = self.slot_of(key, position, op)
                newest[key] = max(slot, newest.get(key, slot), key=lambda slot: slot.order)
        return newest

    def last_assert(self, key: Key) -> Optional[Slot]:
        """Returns the newest valid Assert about `key`, also if it was retracted since."""
        asserts = []
        for last in self.slots([key]).get(key, ()):
            for slot in self._valid_from(key, LogPosition(last.dot.branch, last.dot.seq), newest=True):
                if not slot.retract:
                    asserts.append(slot)
                    break
        return max(asserts, key=lambda slot: slot.order, default=None)

    def slot_of(self, key: Any, position: LogPosition, op: DecodedOp) -> Slot:
        """Returns the statement about `key` in `op`, which is at `position`."""
        return _slot(key, op, self._branches.dot(position), self._branches.segment_at(position))

    # ---- other questions to the index

    def links_to(
        self, nodes: Collection[Any], besides: Collection[tuple[int, int, int]], until: Optional[Mapping[int, int]]
    ) -> Iterator[Any]:
        """Yields every attachment, constituent and replica that has any statement, and one of
        `nodes` as its other end. One with several statements may come several times.

        The sheets `besides` (branch, first seq, number of files - 1) are left out. So are all ops
        after `until` (branch → seq), if it is given.
        """
        ends = set(nodes)
        index_keys = [(self.hashes.node(node, OTHER_END), 0) for node in ends]
        match = "a.node = s.x"
        if until is not None:
            match += f" AND a.seq <= CASE a.branch {' '.join(f'WHEN {id} THEN {seq}' for id, seq in until.items())} END"
        rows = (row for row in self._index_rows("a.branch, a.seq, a.key", match, index_keys) if row not in besides)
        return (fact for fact in self._links_in(rows) if other_end(fact) in ends)

    def link_rows(self, parent: Did, after: LinkRow, most: int) -> list[LinkRow]:
        """Returns the next rows that list ops with links to `parent`. See `links_at`."""
        columns = (_ABOUT.key, _ABOUT.branch, _ABOUT.seq)
        query = select(*columns).where(
            _ABOUT.node == self.hashes.node(parent, OTHER_END), tuple_(*columns) > tuple(after)
        )
        with using_indexes(self._connection):
            return [LinkRow(*row) for row in self._connection.execute(query.order_by(*columns).limit(most))]

    def links_at(self, positions: Iterable[LogPosition]) -> Iterator[Any]:
        """Yields the attachments, constituents and replicas in the ops at `positions`."""
        for _, op in self.ops(positions):
            yield from (typed_key(key) for key in op.values if key[0] in _EDGES)

    def last_links_to(self, dids: Collection[Did]) -> dict[Did, list[LogPosition]]:
        """Returns for each of `dids` with links the last op of each branch that states one."""
        nodes = {did: self.hashes.node(did, OTHER_END) for did in dids}
        by_node: dict[int, list[LogPosition]] = {}
        for node, branch, seq in self._rows(_LAST_LINKS, [(node, 0, _KEY_MAX) for node in nodes.values()]):
            by_node.setdefault(node, []).append(LogPosition(branch, seq))
        return {did: by_node[node] for did, node in nodes.items() if node in by_node}

    def count_links_to(self, dids: Collection[Did]) -> dict[Did, int]:
        """Returns how many ops state or retract a link to each of `dids`, without reading them."""
        nodes = {did: self.hashes.node(did, OTHER_END) for did in dids}
        index_keys = [(node, 0) for node in nodes.values()]
        counts = dict(self._index_rows("a.node, sum(a.key + 1)", "a.node = s.x", index_keys, "GROUP BY a.node"))
        return {did: int(counts.get(node, 0)) for did, node in nodes.items()}

    def unseen_attachments(self, parent: Did, seen: Mapping[int, int]) -> set[Any]:
        """Returns every attachment to `parent` with a statement that is not in `seen` (branch →
        seq)."""
        node, rows = self.hashes.node(parent, OTHER_END), set[tuple[int, int, int]]()
        for branch in self._branches.by_id:
            query = select(_ABOUT.branch, _ABOUT.seq, _ABOUT.key).where(_ABOUT.node == node, _ABOUT.branch == branch)
            unseen = self._connection.execute(query.where(_ABOUT.seq + _ABOUT.key > seen.get(branch, 0)))
            rows.update((row.branch, row.seq, row.key) for row in unseen)
        return {fact for fact in self._links_in(rows) if fact.tag == fields.ATTACHMENT and fact.parent == parent}

    def _links_in(self, rows: Iterable[tuple[int, int, int]]) -> Iterator[Any]:
        """Yields the attachments, constituents and replicas in the ops that rows of the index name.
        Under an other end, a row stands for all ops of a sheet: `key` says how many follow."""
        positions = (LogPosition(branch, seq + more) for branch, seq, count in rows for more in range(count + 1))
        for some in chunked(positions, CACHED_OPS_MAX):
            yield from self.links_at(some)

    def claimants(self, names: Iterable[UniqueName]) -> set[Did]:
        """Returns every DID that claims one of `names` by an effective statement."""
        names = set(names)
        index_keys = [IndexKey(self.hashes.node(name_node(name), OTHER_END), 0) for name in names]
        claim_keys = set()
        for op in self._ops_at(index_keys):
            for key, value in op.values.items():
                if value is not RETRACT and claimed_name(key, value) in names:
                    claim_keys.add(typed_key(key))
        # The index lists every claim ever made. Only the slots say which ones are in effect.
        dids = set()
        for key, slots in self.slots(claim_keys).items():
            if any(not slot.retract and claimed_name(key, slot.value) in names for slot in slots):
                dids.add(did_of(fact_of(key)))
        return dids

    def history(self, key: Key) -> list[tuple[LocatedStatement, Optional[Ruling]]]:
        """Returns every applied statement about `key`, the oldest first, with its ruling. The
        ruling is None for a statement after the last valid position of a revoked key."""
        positions = [*self.at([self.hashes.about(key)]), *self.of_packed([anchor_of(key)])]
        statements = [
            LocatedStatement(position, self.slot_of(key, position, op))
            for position, op in self.ops(positions)
            if key in op.values
        ]
        return [
            (
                statement,
                self._rulings.ruling(key, statement.slot) if self._branches.counts(statement.position) else None,
            )
            for statement in sorted(
                statements, key=lambda statement: (*statement.slot.order, statement.position.branch)
            )
        ]

    def ever_about(self, dids: Collection[Did]) -> set[LogPosition]:
        """Returns all applied ops that may be about `dids` themselves, or about their fields."""
        rows = self._index_rows("a.branch, a.seq", "a.node = s.x", [(self.hashes.node(did), 0) for did in dids])
        return {LogPosition(*row) for row in rows} | self.of_packed(dids)

    def at(self, index_keys: Collection[IndexKey]) -> set[LogPosition]:
        """Returns the positions of the ops that are listed under `index_keys`."""
        return {LogPosition(*row) for row in self._index_rows("a.branch, a.seq", _AT_KEY, index_keys)}

    def with_ops(self, index_keys: Collection[IndexKey]) -> set[IndexKey]:
        """Returns those of `index_keys` under which any op is listed."""
        return {IndexKey(*row) for row in self._index_rows("a.node, a.key", _AT_KEY, index_keys)}

    def has_any_at(self, index_key: IndexKey) -> bool:
        """Tells whether any op is listed under a key."""
        return bool(self._index_rows("a.seq", _AT_KEY, [index_key], "LIMIT 1"))

    def _ops_at(self, index_keys: Collection[IndexKey]) -> Iterator[DecodedOp]:
        return (op for _, op in self.ops(self.at(index_keys)))

    def _index_rows(
        self, columns: str, match: str, index_keys: Collection[tuple[int, int]], end: str = ""
    ) -> list[Any]:
        """Reads the index rows `a` of `index_keys`."""
        return self._rows(_index_query(columns, match, end), index_keys)

    def _rows(self, query: BoundQuery, bound_rows: Collection[tuple[int, ...]]) -> list[Any]:
        """Runs a query of the index. PostgreSQL's statistics may be from a time when all rows had
        the same few nodes, and then it would read the whole index for each bound row."""
        if not bound_rows:
            return []
        rows = list[Any]()
        with using_indexes(self._connection):  # once for all chunks
            for chunk in chunks(sorted(set(bound_rows)), _BOUND_ROWS_MAX):
                rows += query.rows(self._connection, chunk)
        return rows


@lru_cache(maxsize=64)
def _index_query(columns: str, match: str, end: str) -> BoundQuery:
    return BoundQuery(
        ("x bigint", "y bigint"),
        lambda sql: f"SELECT {columns} FROM {sql.rows} {sql.join('nsync_about', 'a', match)} {end} {BY_KEY}",  # noqa: S608
        sets_planner=False,
    )


def _newest_rows(sql: KeyedSql) -> str:
    """Spells the table `newest`: the last row of each key and branch in the bound spans. It goes
    backwards from one to the next, so it reads none of the older rows between them."""
    order = "ORDER BY a.key DESC, a.branch DESC, a.seq DESC LIMIT 1"

    def before(source: str, alias: str, bound: str) -> str:
        rows = f"FROM nsync_about a WHERE a.node = {alias}.node AND (a.key, a.branch) <= ({bound}) {order}"
        if sql.is_postgresql:
            join = f"CROSS JOIN LATERAL (SELECT a.key, a.branch, a.seq {rows}) f"
        else:
            is_found = f"(f.node, f.key, f.branch, f.seq) = (SELECT a.node, a.key, a.branch, a.seq {rows})"
            join = f"CROSS JOIN nsync_about f ON {is_found}"
        columns = f"{alias}.node, {alias}.low, f.key, f.branch, f.seq"
        return f"SELECT {columns} FROM {source} {join} WHERE f.key >= {alias}.low"  # noqa: S608 - constants

    # With `<`, SQLite would begin at the equal rows and pass over each.
    last, earlier = before(sql.rows, "s", f"s.high, {_BRANCH_MAX}"), before("newest n", "n", "n.key, n.branch - 1")
    return f"WITH RECURSIVE newest (node, low, key, branch, seq) AS ({last} UNION ALL {earlier})"


_KeySpan = tuple[int, int, int]
"""Stands for a node of the index, and the least and the greatest of some of its keys."""
_KEY_MAX, _BRANCH_MAX = (1 << 63) - 1, (1 << 31) - 1
_BOUND_ROWS_MAX = 2 * CHUNK
"""How many rows are bound to one query of the index. A DID has two nodes."""
_SPANS = ("node bigint", "low bigint", "high bigint")
_OLDEST = (
    "SELECT a.seq FROM nsync_about a WHERE a.node = n.node AND a.key = 0 AND a.branch = n.branch ORDER BY a.seq LIMIT 1"
)
_ENDS = BoundQuery(
    _SPANS,
    lambda sql: (
        f"{_newest_rows(sql)} SELECT n.branch, n.seq, CASE n.key WHEN 0 THEN ({_OLDEST}) ELSE n.seq END"  # noqa: S608
        f" FROM newest n {BY_KEY}"
    ),
    sets_planner=False,
)
_LAST_LINKS = BoundQuery(
    _SPANS,
    lambda sql: f"{_newest_rows(sql)} SELECT node, branch, max(seq + key) FROM newest GROUP BY node, branch {BY_KEY}",  # noqa: S608
    sets_planner=False,
)

_EDGES = (fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
_AT_KEY = "a.node = s.x AND a.key = s.y"


def _slot(key: Any, op: DecodedOp, dot: Dot, segment: bytes) -> Slot:
    value = op.values[key]
    retract = value is RETRACT
    return Slot(dot, op.stamp, retract, None if retract else fields.typed(key, value), segment)
