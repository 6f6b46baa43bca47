"""Reads who made which statements about a DID, and which instances have them: for `nsync
log` and `nsync did status`.

Statements are ordered by their stamps. A stamp is greater than all that its author had seen (R3.7).
So this order is the same at every instance, and the statements could be applied in it. The order in
which they came here is not stored.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from shlex import quote
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import select

from nsync.core.catalogue.explain import Explanation, StatementLine
from nsync.core.catalogue.inventory import is_compared
from nsync.core.charter.charter import Instance, Organisation, Place
from nsync.core.log.branches import LogPosition, passes, path_to
from nsync.core.log.heads import Head
from nsync.core.namespace import blanks, fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, ends_of, fact_of, typed_key
from nsync.crdt import Dot
from nsync.crdt.clock import Stamp
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.diagnosis.extent import Extent, within, writers_of
from nsync.rucio_bridge.diagnosis.reasons import SEARCHED_MAX
from nsync.store import comparisons, schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.index import ITSELF, LINK, OTHER_END
from nsync.store.logs.branches import Branches
from nsync.store.logs.progress import believed_heads
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.redaction import orders
from nsync.store.redaction.stated_values import with_large_values
from nsync.store.transaction import changeset_name

_ABOUT, _SEGMENT = schema.about.c, schema.segment.c

REDACTED = "redacted"
"""Stands for a value that was removed from the logs."""


class StatementReport(NamedTuple):
    """Describes a statement about a DID, or about an attachment, constituent or replica of it."""

    author: str
    seq: int
    time: str
    about: Key
    said: str
    standing: str
    """Tells whether it is effective, waits, void or superseded."""
    why: str
    value: Optional[str]
    """The whole document or JSON value, as text; None for other statements, and once redacted."""
    line: StatementLine
    """The same for people."""


class DidHistory(NamedTuple):
    """The newest ops with statements about a DID, the oldest first."""

    positions: tuple[LogPosition, ...]
    keys: tuple[Key, ...]
    """The keys of their statements: the DID, its attributes, and its attachments,
    constituents and replicas."""
    cut: bool
    """Tells whether there are older ops."""


def did_history(state: Catalogue, did: Did, newest: int) -> DidHistory:
    """Returns the `newest` ops with statements about `did`, by their stamps."""
    # The index has no stamps. But stamps ascend along a branch, so the newest ops of all are among
    # the last ones of each branch.
    candidates = state.statements.of_packed([did])
    has_older = False
    for branch in state.branches.by_id:
        for kind in (ITSELF, LINK, OTHER_END):
            seqs = _last_seqs(state, did, branch, kind, newest + 1)
            if len(seqs) > newest:
                has_older = True
            candidates.update(LogPosition(branch, seq) for seq in seqs)

    stamps: dict[LogPosition, Stamp] = {}
    keys_at: dict[LogPosition, list[Key]] = {}
    for position, op in state.statements.ops(candidates):
        if about_did := [key for key in _keys_in(op.values) if _concerns(key, did)]:
            stamps[position], keys_at[position] = op.stamp, about_did
    positions = sorted(stamps, key=lambda position: (stamps[position], position))[-newest:]
    keys = dict.fromkeys(chain.from_iterable(keys_at[position] for position in positions))
    return DidHistory(tuple(positions), tuple(keys), has_older or len(stamps) > newest)


def _last_seqs(state: Catalogue, did: Did, branch: int, kind: int, most: int) -> list[int]:
    """Returns the numbers of the last ops of a branch that the index lists under one kind of node
    of `did`, in ascending order."""
    # Under OTHER_END a row stands for all ops of a sheet, and `key` says how many follow.
    last_seq = _ABOUT.seq + _ABOUT.key if kind == OTHER_END else _ABOUT.seq
    node = state.statements.hashes.node(did, kind)
    query = select(_ABOUT.seq, last_seq).where(_ABOUT.node == node, _ABOUT.branch == branch)
    seqs: set[int] = set()
    for first, last in state.connection.execute(query.distinct().order_by(_ABOUT.seq.desc()).limit(most)).all():
        seqs.update(range(max(first, last - most + 1), last + 1))
    return sorted(seqs)[-most:]


def statement_reports(state: Catalogue, history: DidHistory) -> list[StatementReport]:
    """Returns the statements of these ops, and their effect, in the order of the ops."""
    by_position: dict[LogPosition, list[StatementReport]] = {position: [] for position in history.positions}
    for key in history.keys:
        texts = _whole_values(state, key)
        for (statement, _), line in zip(state.history(key), state.explain(key).lines):  # both have the same order
            if statement.position in by_position:
                value = texts.get(statement.slot.dot)
                if _is_redacted(state, statement.position, key):
                    line, value = line._replace(said=REDACTED, action=f"set {key} to a value that is {REDACTED}"), None
                report = StatementReport(
                    line.author, line.seq, line.time, key, line.said, line.outcome, line.standing, value, line
                )
                by_position[statement.position].append(report)
    reports = []
    for of_op in by_position.values():
        reports += sorted(of_op, key=lambda report: str(report.about))
    return reports


def _whole_values(state: Catalogue, key: Key) -> dict[Dot, str]:
    """Returns the text of each statement about a document or a JSON key, also of large ones."""
    if not isinstance(key, Attribute) or not blanks.is_json(key.field):
        return {}
    slots = [*(statement.slot for statement, _ in state.statements.history(key)), *with_large_values(state, key)]
    return {slot.dot: slot.value for slot in slots if not slot.retract}


def _is_redacted(state: Catalogue, position: LogPosition, key: Key) -> bool:
    if not isinstance(key, Attribute):
        return False
    return orders.is_redacted(state, position, {key, Attribute(key.fact, large_values.large_field(key.field))})


def explain_did(state: Catalogue, did: Did, field: Optional[str], newest: int) -> list[Explanation]:
    """Explains what the catalogue shows of `did` and of each of its fields that has a statement; or
    only of `field`."""
    keys = did_history(state, did, newest).keys
    own = [key for key in keys if fact_of(key) == did]
    of_field = [key for key in own if field is None or (key[0] == fields.ATTRIBUTE and key[1] == field)]
    return [state.explain(key) for key in sorted({did, *of_field} if field is None else of_field)]


def _keys_in(values: Mapping[Any, Any]) -> Iterator[Key]:
    """Yields the keys of an op. A large value stands for its field, and its parts for nothing."""
    for wire, value in values.items():
        key = typed_key(wire)
        if not isinstance(key, Attribute) or not key.field.startswith(fields.LARGE_PREFIX):
            yield key
        elif (large := large_values.named_by(key.field, value)) is not None:
            yield Attribute(key.fact, large.field)


def _concerns(key: Key, did: Did) -> bool:
    fact = fact_of(key)
    return fact == did or did in ends_of(fact)


# ---- how far the instances are


IN_EFFECT, STORED, UNKNOWN = "in effect", "only stored", "unknown"

NEWEST_OPS_MAX = 1000
"""How many ops at the end of a log are searched for changes of the content of a DID."""
_CANNOT_STORE = (comparisons.TAKEN, comparisons.TOO_LARGE, comparisons.NO_JSON)
"""The causes for which a peer lacks values although nothing is parked there."""


class Effect(NamedTuple):
    """Tells whether the changes of a DID are written into the Rucio of an instance."""

    state: str
    """IN_EFFECT, STORED or UNKNOWN."""
    why: str = ""


class InstanceProgress(NamedTuple):
    """Tells how far an instance is with the changesets that have statements about a DID."""

    said: int
    """How many of them are its own."""
    has: Optional[int]
    """How many of them the instance reported to have; None if it reported nothing."""
    saw: int
    """How many of them are in the past of its newest changeset that is here."""
    effect: str
    why: str
    """The fields of its `Effect`."""


class DidProgress(NamedTuple):
    """Tells how many changesets have statements about a DID, and how far the instances are with
    them."""

    changesets: int
    acknowledged: int
    """How many of them the home has made itself, or has seen."""
    instances: Mapping[str, InstanceProgress]


def did_progress(
    tx: RucioTransaction, extent: Extent, history: DidHistory, peers: Sequence[PeerRecord], known: Mapping[str, Effect]
) -> DidProgress:
    """Returns how far each instance of the charter is. `known` has the effects that do not follow
    from the reports of `peers`, such as that here."""
    state, branches, did = tx.catalogue, tx.branches, extent.did
    assert did is not None
    ends = sorted({_end(state, position) for position in history.positions})
    content = _ContentChanges(tx, extent)
    saw = {instance.name: _seen_by(branches, instance) for instance in branches.charter.instances}
    home = branches.charter.home(did.scope)
    seen = [] if home is None else _seen_by(branches, home)
    acknowledged = sum(_includes(branches, seen, end) for end in ends)
    records = {record.name: record for record in peers}
    instances = {}
    for instance in branches.charter.instances:
        authors = {key.author for key in instance.keys}
        record = records.get(instance.name, PeerRecord(instance.name))
        heads = believed_heads([record], branches.charter) or None
        effect = known.get(instance.name) or _effect_at(state, record, did, [*ends, *content.unconfirmed_by(record)])
        instances[instance.name] = InstanceProgress(
            said=sum(branches.by_id[end.branch].author in authors for end in ends),
            has=None if heads is None else sum(_has(branches, heads, end) for end in ends),
            saw=sum(_includes(branches, saw[instance.name], end) for end in ends),
            effect=effect.state,
            why=effect.why,
        )
    return DidProgress(len(ends), acknowledged, instances)


class _ContentChanges:
    """Finds the last change of a DID's content in each log. No index leads from a collection to
    these, so it searches the ends of the logs, and only of those that a peer has not confirmed."""

    def __init__(self, tx: RucioTransaction, extent: Extent) -> None:
        self._tx, self._extent = tx, extent
        self._writers = {tx.me.name, *writers_of(tx, extent)}
        """The instances whose changes count. The replicas of mirrors do not."""
        self._last: dict[int, Optional[LogPosition]] = {}

    def unconfirmed_by(self, peer: PeerRecord) -> Iterator[LogPosition]:
        """Yields the ends of the changesets that `peer` needs, as far as it may lack them."""
        branches = self._tx.branches
        for number, branch in branches.by_id.items() if peer.heads is not None else ():
            tip = LogPosition(number, branch.applied)
            author = branches.charter.by_author(branch.author)
            if author is None or author.name == peer.name or author.name not in self._writers:
                continue
            if _has(branches, peer.heads or (), tip) and _has_applied(branches, peer, tip):
                continue
            if number not in self._last:
                self._last[number] = self._search(tip)
            if (last := self._last[number]) is not None:
                yield _end(self._tx.catalogue, last)

    def _search(self, tip: LogPosition) -> Optional[LogPosition]:
        """Returns the last op of a branch that is about the extent. If the search ends before it
        is found, any older op may be."""
        tx, branch = self._tx, self._tx.branches.by_id[tip.branch]
        seqs = range(max(branch.first, tip.seq - NEWEST_OPS_MAX + 1), tip.seq + 1)
        last_ops: dict[Fact, LogPosition] = {}
        unread = seqs.start - 1
        for position, op in tx.catalogue.statements.ops([tip._replace(seq=seq) for seq in seqs], backwards=True):
            if len(last_ops) > SEARCHED_MAX:
                unread = position.seq
                break
            for key in _keys_in(op.values):
                if not self._extent.ignores(fact_of(key), key.field if isinstance(key, Attribute) else ""):
                    last_ops.setdefault(fact_of(key), position)
        if found := within(tx, self._extent, last_ops):
            return max(last_ops[fact] for fact in found)
        return tip._replace(seq=unread) if unread >= branch.first else None


def _effect_at(state: Catalogue, peer: PeerRecord, did: Did, ends: Sequence[LogPosition]) -> Effect:
    """Reads from a peer's last answer whether the changesets with these `ends` are in effect."""
    branches = state.branches
    report, ask = peer.compared, f"'nsync did status {quote(str(did))}' at {peer.name}"
    if peer.failures or peer.heads is None:
        return Effect(UNKNOWN, f"no exchange with it works; 'nsync peer ping {peer.name}' says why")
    if not all(_has(branches, peer.heads, end) for end in ends):
        return Effect(
            UNKNOWN, "it has not confirmed that it has received all changes; if this lasts, run 'nsync status'"
        )
    if report is None:
        return Effect(UNKNOWN, f"it has received all changes, but does not report what it has applied; run {ask}")

    reasons = dict(report.parked)
    for end in ends:
        if reasons and (batch := _changeset_name(state, end)) in reasons:
            why = f": {reasons[batch]}" if reasons[batch] else ""
            return Effect(STORED, f"it has parked {batch}{why}; {ask} says what to do")
        if not _has_applied(branches, peer, end):
            return Effect(STORED, f"it has not confirmed that it has applied all changes; if this lasts, run {ask}")
    # A peer names only its newest batches, and a batch can take in the facts of any other one.
    if report.parked or report.unwritten:
        return Effect(UNKNOWN, f"it has parked or postponed some changes; {ask} says whether they concern this DID")
    examples = dict(report.examples)
    if (cause := examples.get(str(did))) in _CANNOT_STORE:
        return Effect(STORED, f"it cannot store some values ({cause}); {ask} says what to do")
    # A peer compares the collections whose rows are PUBLIC, and names only the first that differ.
    if cause is not None and not is_compared(state.entries([did]).get(did)):
        return Effect(STORED, f"its Rucio has this DID as PUBLIC; {ask} says what to do")
    if cause is None and report.incomplete > len(examples) and comparisons.EDITED in examples.values():
        return Effect(UNKNOWN, f"its users have changed shared data; {ask} says whether that concerns this DID")
    return Effect(IN_EFFECT)


def _has_applied(branches: Branches, peer: PeerRecord, end: LogPosition) -> bool:
    """Tells whether a peer that has stored `end` reports that it has applied it."""
    if peer.compared is None or peer.heads is None:
        return False
    author = branches.by_id[end.branch].author
    # A seq alone does not say which branch of a log is applied.
    has_reached = len(branches.of(author)) == 1 and dict(peer.compared.reached).get(author.hex(), 0) >= end.seq
    return has_reached or peer.compared.has_applied(peer.heads)


def _end(state: Catalogue, position: LogPosition) -> LogPosition:
    """Returns the end of the changeset that contains an op."""
    query = select(_SEGMENT.last).where(
        _SEGMENT.branch == position.branch, _SEGMENT.last >= position.seq, _SEGMENT.commits
    )
    last = state.connection.execute(query.order_by(_SEGMENT.last).limit(1)).scalar()
    return LogPosition(position.branch, position.seq if last is None else last)


def _changeset_name(state: Catalogue, end: LogPosition) -> str:
    """Returns the name of the changeset with this end. It is the same at every instance."""
    query = select(_SEGMENT.last).where(_SEGMENT.branch == end.branch, _SEGMENT.first <= end.seq, _SEGMENT.commits)
    before = query.where(_SEGMENT.last < end.seq).order_by(_SEGMENT.first.desc()).limit(1)
    branch, last_before = state.branches.by_id[end.branch], state.connection.scalar(before)
    first = branch.first if last_before is None else last_before + 1
    return changeset_name(state.branches.charter.name_of(branch.author), first, end.seq)


def _seen_by(branches: Branches, who: Union[Instance, Organisation]) -> list[LogPosition]:
    """Returns what an instance or organisation has seen, its own logs included, as far as they are
    applied here."""
    return [LogPosition(branch, seq) for branch, seq in branches.seen_by(who).items()]


def _includes(branches: Branches, seen: Collection[LogPosition], end: LogPosition) -> bool:
    """Tells whether the op `end` lies on the path to one of the positions `seen`."""
    return any(passes(path_to(branches.by_id, position), end) for position in seen)


def _has(branches: Branches, heads: Sequence[Head], end: LogPosition) -> bool:
    """Tells whether an instance with these heads has `end`. A head that is not stored here is
    assumed to continue it."""
    author = branches.by_id[end.branch].author
    for head in heads:
        if head.author == author and head.seq >= end.seq:
            position = branches.find(author, Place(head.seq, head.hash))
            if position is None or passes(path_to(branches.by_id, position), end):
                return True
    return False
