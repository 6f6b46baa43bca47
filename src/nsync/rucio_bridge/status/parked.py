"""Stores and reads the *parked* facts: received changes that cannot be written into this Rucio
(R7.6).

For example, atlas publishes a dataset with 100 files, and a local dataset at cms already has its
DOI. cms writes none of these rows. It parks all of them, and goes on with other changes. The
operator sees the reason with `nsync conflict list`, and the node tries again until it has gone.

This module only manages the table `nsync_parked`, which has one row for each fact.
`incoming.parking` decides what is parked, and `node.retrying` tries it again.

If a fact was in this Rucio already when it was parked, it *had a row*, which is now outdated.

A batch has one of four kinds:

    WHOLE      Its facts are written together or not at all, so nobody sees half a changeset.
    PARTIAL    Each fact waits alone, and blocks only the facts that need it, as a file blocks its
               replicas. An operator makes a batch partial by *accepting* it.
    LEFTOVER   Its facts are no longer shared, but their rows stay since something here needs them.
    HIDDEN     The operator has taken a foreign DID out of this Rucio. The batch is not tried again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, case, delete, func, select, text, update
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, Rse, did_of, ends_of, key_bytes
from nsync.errors import ConfigError
from nsync.store import feed, schema
from nsync.store.catalogue.changes import PART_FACTS, Changes
from nsync.store.parked_codes import POLICIES, BatchKind, Reason, ReasonCode
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import BoundQuery, is_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.fact_rows import rows_about
from nsync.store.sql.long_keys import key_column, key_columns, key_in, name_column, prefix_bytes
from nsync.store.sql.queries import chunks, using_indexes

if TYPE_CHECKING:
    from nsync.store.transaction import Applied, Transaction

_PARKED = schema.parked.c
BATCH_COLUMNS = (_PARKED.changeset, _PARKED.kind, _PARKED.author)
"""The columns that `Batch.in_row` reads."""
_IS_LEFTOVER = _PARKED.kind == BatchKind.LEFTOVER.value
_IN_HIDDEN_BATCH = _PARKED.kind == BatchKind.HIDDEN.value
_IS_HIDDEN = _IN_HIDDEN_BATCH & _PARKED.is_cause
_IS_TWIN = _PARKED.is_cause & (_PARKED.code == ReasonCode.TWIN.value)
DOES_NOT_FIT: ColumnElement[bool] = _PARKED.is_cause & ~_IS_LEFTOVER & ~_IN_HIDDEN_BATCH
"""The condition for facts that have a reason of their own, and are neither hidden nor leftover."""

LONG_NAME_CHARS = 100
"""The length from which the name of a batch is shortened, so that it fits into 128 characters. A
stored name of exactly this length may have been cut, and then stands for several DIDs or RSEs."""

_AFFIXES = {
    BatchKind.WHOLE: ("", ""),
    BatchKind.PARTIAL: ("", " rest"),
    BatchKind.LEFTOVER: ("", " left"),
    BatchKind.HIDDEN: ("hidden: ", " rest"),
}
"""The prefix and the suffix of the changeset in the name of a batch. Names are stored and typed
into commands, so these never change."""

_HIDDEN = Reason(ReasonCode.HIDDEN, "the operator hides it here; 'nsync did unhide' shows it again")
_ONE_OF_EACH_BATCH = text(
    """
    WITH RECURSIVE b (key) AS (
        SELECT (SELECT key FROM nsync_parked ORDER BY batch LIMIT 1)
        UNION ALL
        SELECT (SELECT key FROM nsync_parked WHERE batch > p.batch ORDER BY batch LIMIT 1)
        FROM b JOIN nsync_parked p ON p.key = b.key
    ) SELECT changeset, kind, author FROM b JOIN nsync_parked p ON p.key = b.key
    """
)
"""Reads one row of each batch. It jumps through the index, so large batches cost no more."""
_FIRST_KEY = "SELECT key FROM nsync_parked WHERE key >= s.low AND key < s.high AND kind <> '{}' ORDER BY key LIMIT 1"
_FIRST_BETWEEN = BoundQuery(
    ("low bytea", "high bytea"),
    lambda sql: sql.select("s.low, t.*", "nsync_parked t", f"t.key = ({_FIRST_KEY.format(BatchKind.LEFTOVER.value)})"),
    sets_planner=False,
)
"""Reads the first row in each of several ranges of keys, and ignores leftovers."""


# ---- batches and their names


class Batch(NamedTuple):
    """Identifies a batch. The table and the operator's commands use its `name`."""

    changeset: str
    """The name of the changeset, or of another event, such as "charter version 3"."""
    kind: BatchKind = BatchKind.WHOLE
    author: str = ""
    """The instance that has published the facts. It is empty if they come from another event,
    such as a new charter or a rebuild."""

    @classmethod
    def of(cls, tx: Transaction, applied: Applied) -> Batch:
        """Returns the batch of a signed changeset."""
        return cls(tx.name_of(applied), author=tx.charter.name_of(applied.author))

    @classmethod
    def in_row(cls, row: Row[Any]) -> Batch:
        """Returns the batch of a row that has BATCH_COLUMNS."""
        return cls(row.changeset, BatchKind(row.kind), row.author)

    @classmethod
    def named(cls, name: str, kind: BatchKind) -> Batch:
        """Returns the batch of this kind that has this name, without its author."""
        prefix, suffix = _AFFIXES[kind]
        return cls(name.removeprefix(prefix).removesuffix(suffix), kind)

    @property
    def name(self) -> str:
        """Returns the name as it is stored and printed."""
        prefix, suffix = _AFFIXES[self.kind]
        return prefix + self.changeset + suffix

    def as_kind(self, kind: BatchKind) -> Batch:
        """Returns the batch of the same changeset that has another kind."""
        return self._replace(kind=kind)


def batch_of_rse(rse: Rse) -> Batch:
    """Returns the batch in which a foreign RSE waits with its replicas, such as "atlas RSE DISK
    rest". Like the name of a changeset, its name begins with the instance."""
    return Batch(_shortened(f"{rse.instance} RSE {rse.rse}"), BatchKind.PARTIAL, rse.instance)


def batch_of_state(did: Did, origin: str) -> Batch:
    """Returns the batch for the postponed open-data state of one DID, if that state does not fit
    when its turn comes (R7.21). Its name begins with the instance, as in `batch_of_rse`."""
    return Batch(_shortened(f"{origin} state of {did}"), author=origin)


def _shortened(name: str) -> str:
    """Replaces the end of a long name by its hash. The result is longer than any name that is left
    as it is, so the two cannot be confused."""
    if len(name) < LONG_NAME_CHARS:
        return name
    digest = hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()
    return f"{name[: LONG_NAME_CHARS - 10]}~{digest[:16]}"


def waits_for(fact: Fact, which: str) -> Reason:
    """Returns the reason of a fact that only waits for `fact`. `which` says why that one waits."""
    return Reason(ReasonCode.WAITS, f"waits for {fact}, which {which}")


class ParkedFact(NamedTuple):
    """Holds a parked fact and its reason, which says what resolves it."""

    fact: Fact
    batch: str
    reason: str
    is_cause: bool
    """Whether the fact itself does not fit. Otherwise it only waits for another fact."""
    since_ms: int
    code: ReasonCode
    kind: BatchKind
    changeset: str
    """The name of the changeset that its batch belongs to."""

    @property
    def stands_for_batch(self) -> bool:
        """Tells whether the reason is an error that any fact of the batch may have caused. The rows
        are written together, so the error does not tell which. Only RSEs are written one by one."""
        return self.is_cause and self.code is ReasonCode.ERROR and not isinstance(self.fact, Rse)

    @property
    def code_for_peers(self) -> ReasonCode:
        """Returns the code that other instances may be told."""
        return self.code if POLICIES[self.code].is_public else ReasonCode.LOCAL

    @property
    def reason_for_peers(self) -> str:
        """Returns the reason that other instances may be told. A text that may name private
        accounts, scopes or DIDs is replaced by a general one."""
        return self.reason if POLICIES[self.code].is_public else f"{self.fact} does not fit into that Rucio"


class ParkedBatch(NamedTuple):
    """Counts the facts of a batch."""

    facts: int
    causes: int
    """How many of the facts do not fit themselves."""
    since_ms: int
    kind: BatchKind


# ---- reading


def among(session: Session, wanted: Collection[Key], had_row: tuple[bool, ...] = (True, False)) -> set[Key]:
    """Returns the parked facts among `wanted`. With `had_row=(True,)` it returns only the facts
    that had a row here when they were parked, and with `(False,)` only the others."""
    rows = rows_about(session.connection(), schema.parked, wanted, "key had_row")
    return {fact for fact, row in rows if row.had_row in had_row}


def reasons(connection: Connection, wanted: Collection[Fact]) -> dict[Fact, str]:
    """Returns the parked facts among `wanted`, each with the text of its reason."""
    return {fact: reason.text for fact, reason in coded_reasons(connection, wanted).items()}


def coded_reasons(connection: Connection, wanted: Collection[Fact], *only: ColumnElement[bool]) -> dict[Fact, Reason]:
    """Returns the parked facts among `wanted` that meet the SQL conditions `only`, each with its
    reason."""
    found: dict[Fact, Reason] = {}
    for chunk in chunks(sorted(map(key_column, wanted))):
        query = select(_PARKED.key, _PARKED.whole, _PARKED.code, _PARKED.reason, _PARKED.withdrawal)
        for row in connection.execute(query.where(is_among(connection, _PARKED.key, chunk), *only)):
            found[_fact(row)] = Reason(ReasonCode(row.code), row.reason, row.withdrawal)
    return found


def leftover_reasons(connection: Connection, wanted: Collection[Fact]) -> dict[Fact, Reason]:
    """Returns the leftovers among `wanted`, each with its reason."""
    return coded_reasons(connection, wanted, _IS_LEFTOVER)


def hidden(session: Session, wanted: Collection[Did]) -> dict[Fact, Reason]:
    """Returns the hidden DIDs among `wanted`, each with its reason."""
    if not wanted or not hides_any(session):
        return {}
    return coded_reasons(session.connection(), wanted, _IS_HIDDEN)


def hides_any(session: Session, scope: Optional[str] = None, names: Sequence[str] = ()) -> bool:
    """Tells whether the operator hides any DID, or one with these names in `scope`."""
    if _is_empty(session):
        return False
    query = select(_PARKED.key).where(_IS_HIDDEN).limit(1)
    if scope is not None:
        query = query.where(_PARKED.scope == scope, is_among(session.connection(), _PARKED.name, names))
    return session.execute(query).first() is not None


def has_any(session: Session) -> bool:
    """Tells whether anything is parked."""
    return query_cache.has_rows(session.connection(), schema.parked)


def count(session: Session, batch: str) -> int:
    """Returns how many facts are parked in `batch`."""
    return session.execute(select(func.count()).where(_PARKED.batch == batch)).scalar_one()


def by_batch(session: Session, wanted: Collection[Fact]) -> dict[Batch, set[Fact]]:
    """Returns the parked facts among `wanted`, grouped by their batches."""
    found: dict[Batch, set[Fact]] = {}
    for fact, row in rows_about(session.connection(), schema.parked, wanted, "key changeset kind author"):
        found.setdefault(Batch.in_row(row), set()).add(fact)
    return found


def locked_batches(connection: Connection) -> set[str]:
    """Returns the names of the batches that wait for a lock."""
    query = select(_PARKED.batch).where(_PARKED.is_cause, _PARKED.code == ReasonCode.LOCKED.value)
    return set(connection.execute(query).scalars())


def waiting_alone(session: Session, wanted: Collection[Fact]) -> set[Fact]:
    """Returns the facts among `wanted` that are in partial or hidden batches, where each waits
    alone."""
    rows = rows_about(session.connection(), schema.parked, wanted, "key kind")
    return {fact for fact, row in rows if BatchKind(row.kind) in (BatchKind.PARTIAL, BatchKind.HIDDEN)}


def batches(session: Session) -> list[Batch]:
    """Returns the batches that the node tries again, sorted by name: all but the hidden ones."""
    found = map(Batch.in_row, session.execute(_ONE_OF_EACH_BATCH))
    not_hidden = [batch for batch in found if batch.kind is not BatchKind.HIDDEN]
    return sorted(not_hidden, key=lambda batch: batch.name)


def sizes_alone(session: Session) -> dict[str, int]:
    """Returns the number of facts in each partial batch and each batch of leftovers, by name."""
    is_alone = (
        _PARKED.is_cause.in_([True, False]),  # always true, but the index begins with this column
        _PARKED.kind.in_([BatchKind.PARTIAL.value, BatchKind.LEFTOVER.value]),
    )
    query = select(_PARKED.batch, func.count()).where(*is_alone).group_by(_PARKED.batch)
    return dict(session.execute(query).tuples().all())


def causes(session: Session, batch: Batch, most: int) -> dict[Fact, Reason]:
    """Returns up to `most` causes of a batch, each with its reason."""
    query = select(schema.parked).where(_PARKED.is_cause, _PARKED.kind == batch.kind.value, _PARKED.batch == batch.name)
    with using_indexes(session.connection()):
        return {_fact(row): Reason(ReasonCode(row.code), row.reason) for row in session.execute(query.limit(most))}


def is_blocked_by(batch: Batch, facts: Collection[Fact]) -> bool:
    """Tells whether nothing of a batch can be written while these facts of it are refused.

    If cms refuses one dataset in a whole batch of atlas, no other fact of that batch can be
    written. In a partial batch the others can, unless it is the batch of an RSE and that RSE is
    refused.
    """
    if batch.kind is BatchKind.WHOLE:  # a refused RSE waits alone
        return any(not isinstance(fact, Rse) for fact in facts)
    return any(isinstance(fact, Rse) and batch_of_rse(fact) == batch for fact in facts)


def add_to_changes(session: Session, batch: str, changes: Changes) -> int:
    """Adds the facts of `batch` to `changes`. Returns how many they are."""
    count = 0
    for facts in in_batch(session, batch):
        changes.add(facts)
        count += len(facts)
    return count


def in_batch(session: Session, batch: str) -> Iterator[dict[Fact, bool]]:
    """Yields the facts of `batch` in pages, each with whether it had a row."""
    query = select(_PARKED.key, _PARKED.whole, _PARKED.had_row).where(_PARKED.batch == batch).order_by(_PARKED.key)
    after = b""
    while rows := session.execute(query.where(_PARKED.key > after).limit(PART_FACTS)).all():
        yield {_fact(row): row.had_row for row in rows}
        after = rows[-1].key


def listing(session: Session, batch: Optional[str] = None, causes: Optional[bool] = None) -> Iterator[ParkedFact]:
    """Yields all parked facts, or the facts of one batch, the oldest first.

    `causes=True` yields only the causes, and `False` only the others. The rows are read as a
    stream, since a changeset of a million files may be parked.
    """
    conditions = []
    if batch is not None:
        conditions.append(_PARKED.batch == batch)
    if causes is not None:
        conditions.append(_PARKED.is_cause.is_(causes))
    return _listing(session, *conditions)


def first_attachments(connection: Connection, parents: Collection[Did]) -> dict[Did, ParkedFact]:
    """Returns one of the parked attachments to each of `parents` that has any."""
    if not parents or query_cache.is_known_empty(connection, schema.parked):
        return {}
    # The keys of all attachments to one parent begin with the same bytes.
    lows = {did: key_column(Attachment(did, did))[: prefix_bytes(did)] for did in parents}
    rows = _FIRST_BETWEEN.named_rows(connection, [(low, low + b"\xff") for low in lows.values()])
    by_low = {bytes(row.low): _parked_fact(row) for row in rows}
    return {did: by_low[low] for did, low in lows.items() if low in by_low}


def leftovers(session: Session) -> Iterator[ParkedFact]:
    """Yields the facts that left the namespace and stay in this Rucio, the oldest first."""
    return _listing(session, _IS_LEFTOVER)


def leftovers_not_withdrawn(connection: Connection, is_wanted: Callable[[str], bool]) -> list[Did]:
    """Returns the leftover DIDs in the wanted scopes of which no withdrawal is noted."""
    is_plain = _IS_LEFTOVER & _PARKED.scope.is_not(None) & (_PARKED.code != ReasonCode.WITHDRAWN.value)
    scopes = list(filter(is_wanted, connection.scalars(select(_PARKED.scope).where(is_plain).distinct())))
    query = select(_PARKED.key, _PARKED.whole).where(is_plain, _PARKED.scope.in_(scopes))
    return [did_of(_fact(row)) for row in connection.execute(query)]


def dids_with_rows(session: Session) -> Iterator[list[Did]]:
    """Yields the parked DIDs that had a row in this Rucio, in pages."""
    query = select(_PARKED.key, _PARKED.whole).where(_PARKED.name.is_not(None), _PARKED.had_row).order_by(_PARKED.key)
    after = b""
    while rows := session.execute(query.where(_PARKED.key > after).limit(PART_FACTS)).all():
        yield [fact for fact in map(_fact, rows) if isinstance(fact, Did)]
        after = rows[-1].key


def has_twins(connection: Connection) -> bool:
    """Tells whether any DID is parked because it has a twin."""
    return connection.execute(select(_PARKED.key).where(_IS_TWIN).limit(1)).first() is not None


def twins_in(connection: Connection, scope: str) -> list[Fact]:
    """Returns the DIDs of a scope that are parked because they have twins."""
    query = select(_PARKED.key, _PARKED.whole).where(_PARKED.scope == scope, _PARKED.name.is_not(None), _IS_TWIN)
    return list(map(_fact, connection.execute(query)))


def first_twins(connection: Connection, most: int) -> tuple[list[ParkedFact], int]:
    """Returns up to `most` DIDs that are parked because they have twins, and the number of all."""
    rows = connection.execute(select(schema.parked).where(_IS_TWIN).order_by(_PARKED.key).limit(most))
    return list(map(_parked_fact, rows)), connection.execute(select(func.count()).where(_IS_TWIN)).scalar_one()


def count_waiting(connection: Connection) -> int:
    """Returns how many facts are parked, without the hidden ones and the leftovers, which are no
    fault."""
    counts_as_fault = _PARKED.kind.not_in([BatchKind.HIDDEN.value, BatchKind.LEFTOVER.value])
    return connection.execute(select(func.count()).where(counts_as_fault)).scalar_one()


def newest_cause(connection: Connection, instance: Optional[str] = None) -> Optional[ParkedFact]:
    """Returns the cause that was parked last, of all instances or of `instance`. It leaves out
    hidden DIDs and leftovers."""
    query = select(schema.parked).where(DOES_NOT_FIT).order_by(_PARKED.since_ms.desc(), _PARKED.key).limit(1)
    if instance is not None:
        query = query.where(_PARKED.author == instance)
    row = connection.execute(query).first()
    return None if row is None else _parked_fact(row)


def batch_counts(connection: Connection) -> dict[str, int]:
    """Returns for each instance how many of its batches have a fact that does not fit."""
    query = select(_PARKED.author, func.count(_PARKED.batch.distinct())).where(DOES_NOT_FIT).group_by(_PARKED.author)
    return dict(connection.execute(query).tuples().all())


class LeftoverRows(NamedTuple):
    """Sums up the facts of one batch that stay in this Rucio with the same code."""

    changeset: str
    reason: str
    """The first of their reasons in alphabetical order."""
    withdrawal: str
    """The first of their withdrawals; empty if they are not withdrawn."""
    facts: int


def leftover_batches(connection: Connection) -> list[LeftoverRows]:
    """Sums up the facts that left the namespace and stay in this Rucio, by batch and code."""
    group = (_PARKED.batch, _PARKED.code)
    firsts = (func.min(_PARKED.changeset), func.min(_PARKED.reason), func.min(_PARKED.withdrawal))
    query = select(*firsts, func.count()).where(_IS_LEFTOVER).group_by(*group).order_by(*group)
    return [LeftoverRows(*row) for row in connection.execute(query)]


def by_reason(session: Session, causes: bool) -> Iterator[ParkedFact]:
    """Yields the causes, or with `causes=False` all other facts, in the order of their reasons."""
    return _listing(session, _PARKED.is_cause.is_(causes), first=(_PARKED.reason,))


def _listing(
    session: Session, *wanted: ColumnElement[bool], first: Sequence[ColumnElement[str]] = ()
) -> Iterator[ParkedFact]:
    """Yields the facts that meet the conditions `wanted`, ordered by the columns `first` and then
    by age."""
    query = select(schema.parked).where(*wanted).order_by(*first, _PARKED.since_ms, _PARKED.batch, _PARKED.key)
    for row in session.execute(query.execution_options(yield_per=PART_FACTS)):
        yield _parked_fact(row)


def summary(session: Session) -> dict[str, ParkedBatch]:
    """Returns all batches by name, the oldest first."""
    since = func.min(_PARKED.since_ms)
    cause_count = func.sum(case((_PARKED.is_cause, 1), else_=0))
    query = select(_PARKED.batch, func.count(), cause_count, since, func.min(_PARKED.kind)).group_by(_PARKED.batch)
    rows = session.execute(query.order_by(since, _PARKED.batch))
    return {name: ParkedBatch(facts, causes, since_ms, BatchKind(kind)) for name, facts, causes, since_ms, kind in rows}


# ---- writing


def park(
    session: Session,
    batch: Batch,
    facts: Collection[Fact],
    problems: Mapping[Fact, Reason],
    now_ms: int,
    had_row: Collection[Fact] = (),
    waiting: Collection[Fact] = (),
    which: str = "came with it",
) -> bool:
    """Parks `facts` together. Returns False if all are parked for these reasons already.

    `problems` has the facts with a reason of their own. They are the causes, unless they are in
    `waiting`. Every other fact gets the reason "waits for X, which <which>", where X is the first
    of `problems`. `had_row` has the facts that have a row here.
    """
    waits_for_first = waits_for(min(problems, key=key_bytes), which)
    reason_of = {fact: problems.get(fact, waits_for_first) for fact in facts}
    if reason_of == coded_reasons(session.connection(), facts):
        return False
    causes = problems.keys() - set(waiting)
    _put(session, batch, reason_of, now_ms, had_row, causes)
    return True


def park_each(
    session: Session,
    batch: Batch,
    problems: Mapping[Fact, Reason],
    now_ms: int,
    had_row: Collection[Fact] = (),
    waiting: Collection[Fact] = (),
) -> bool:
    """Parks each fact of `problems` alone, in the partial batch of this changeset. Returns False if
    all are parked alone for these reasons already. The arguments are those of `park`."""
    known = coded_reasons(session.connection(), waiting_alone(session, problems))
    changed = {fact: reason for fact, reason in problems.items() if known.get(fact) != reason}
    if changed:
        causes = changed.keys() - set(waiting)
        _put(session, batch.as_kind(BatchKind.PARTIAL), changed, now_ms, had_row, causes)
    return bool(changed)


def accept(session: Session, name: str) -> tuple[Batch, int]:
    """Makes the batch `name` partial, so that the next retry writes each fact that fits.

    For example, atlas has published ten datasets in one changeset, and one does not fit at cms.
    After the operator of cms has accepted the batch, the other nine are written.

    Returns the partial batch and its number of facts. Raises ConfigError if there is nothing to
    accept.
    """
    query = select(*BATCH_COLUMNS, func.count().label("facts")).where(_PARKED.batch == name)
    row = session.execute(query.group_by(*BATCH_COLUMNS)).first()
    if row is None:
        raise ConfigError(f"nothing is parked as {name!r}; 'nsync conflict list' lists the parked changesets")
    batch = Batch.in_row(row)
    # Older releases parked a twin's changeset as a whole, so programs may still accept it.
    of_twins = select(_PARKED.key).where(_PARKED.batch == name, _IS_TWIN).limit(1)
    if batch.kind is not BatchKind.WHOLE and session.execute(of_twins).first() is None:
        raise ConfigError(why_not_accepted(name, batch.kind))
    move(session, batch, batch.as_kind(BatchKind.PARTIAL))
    return batch.as_kind(BatchKind.PARTIAL), row.facts


def hide(session: Session, did: Did, links: Collection[Fact], now_ms: int) -> None:
    """Parks `did` until `unhide`, with its `links`: its attachments, archive members and
    replicas."""
    reasons = {did: _HIDDEN, **dict.fromkeys(links, waits_for(did, "is hidden here"))}
    _put(session, _hiding_batch(did), reasons, now_ms, had_row=(), causes={did})
    feed.add_facts(session.connection(), "hidden by the operator", reasons)


def unhide(session: Session, did: Did) -> bool:
    """Moves a hidden DID and its links into a partial batch, so that the next retry writes them.
    Returns False if the DID was not hidden."""
    if not hidden(session, [did]):
        return False
    (batch,) = by_batch(session, [did])
    # In a batch of an older release, other DIDs may be hidden too. They keep their links.
    hidden_in_batch = select(_PARKED.key, _PARKED.whole).where(_IS_HIDDEN, _PARKED.batch == batch.name)
    staying = set(map(_fact, session.execute(hidden_in_batch))) - {did}
    target = _hiding_batch(did).as_kind(BatchKind.PARTIAL)
    for facts in in_batch(session, batch.name):
        leaving = [key_column(fact) for fact in facts if staying.isdisjoint((fact, *ends_of(fact)))]
        for chunk in chunks(leaving):
            _move(session, _has_key_among(session, chunk), target)
    return True


def _hiding_batch(did: Did) -> Batch:
    return Batch(_shortened(str(did)), BatchKind.HIDDEN)


def move(session: Session, batch: Batch, target: Batch) -> int:
    """Moves all facts of `batch` into `target`, and returns their number."""
    return _move(session, _PARKED.batch == batch.name, target)


def _move(session: Session, wanted: ColumnElement[bool], target: Batch) -> int:
    rows = update(schema.parked).where(wanted)
    moved = rows.values(batch=target.name, changeset=target.changeset, kind=target.kind.value, author=target.author)
    return session.connection().execute(moved).rowcount


def why_not_accepted(batch: str, kind: BatchKind) -> str:
    """Says why a batch that does not wait as a whole cannot be accepted partially."""
    if kind is not BatchKind.LEFTOVER:
        return f"{batch!r} is accepted already: the node writes what fits, every 30 s"
    return (
        f"{batch!r} left the shared namespace and stays here until nothing here needs it any more (see its reasons);"
        f" 'nsync conflict publish \"{batch}\"' shares again what was made here"
    )


def _put(
    session: Session,
    batch: Batch,
    reason_of: Mapping[Fact, Reason],
    now_ms: int,
    had_row: Collection[Fact],
    causes: Collection[Fact],
) -> None:
    """Stores the facts of `reason_of` in `batch`, in place of their earlier rows in the table."""
    unpark(session, reason_of.keys())
    rows: list[dict[str, object]] = [
        {
            **dict(zip(("key", "whole"), key_columns(fact))),
            "scope": fact.scope if isinstance(fact, Did) else None,
            "name": name_column(fact.name) if isinstance(fact, Did) else None,
            "batch": batch.name,
            "changeset": batch.changeset,
            "kind": batch.kind.value,
            "author": batch.author,
            "reason": reason_of[fact].text,
            "code": reason_of[fact].code.value,
            "withdrawal": reason_of[fact].withdrawal,
            "is_cause": fact in causes,
            "since_ms": now_ms,
            "had_row": fact in had_row,
        }
        for fact in sorted(reason_of, key=key_bytes)
    ]
    bulk_insert(session.connection(), schema.parked.name, tuple(rows[0]), [tuple(row.values()) for row in rows])


def change_reason(session: Session, facts: Collection[Fact], reason: Reason) -> None:
    """Gives parked facts another reason until their next retry."""
    for chunk in chunks(sorted(map(key_column, facts))):
        changed = schema.parked.update().where(_has_key_among(session, chunk))
        session.execute(changed.values(reason=reason.text, code=reason.code.value, withdrawal=reason.withdrawal))


def note_without_row(session: Session, facts: Collection[Fact]) -> None:
    """Notes that parked facts had no row after all: the rows of their names have turned out to be
    other data."""
    for chunk in chunks(sorted(map(key_column, facts))):
        session.execute(
            schema.parked.update().where(_has_key_among(session, chunk), ~_IS_LEFTOVER).values(had_row=False)
        )


def unpark(session: Session, facts: Collection[Fact]) -> list[Fact]:
    """Removes `facts` from the table, and returns the ones that were in it. A hidden DID stays."""
    rows = rows_about(session.connection(), schema.parked, facts, "key kind is_cause")
    unparked = [fact for fact, row in rows if not (row.is_cause and row.kind == BatchKind.HIDDEN.value)]
    for chunk in chunks(list(map(key_column, unparked))):
        session.execute(delete(schema.parked).where(_has_key_among(session, chunk)))
    if unparked:
        feed.add_facts(session.connection(), "no longer parked", unparked)
    return unparked


def _is_empty(session: Session) -> bool:
    """Tells whether the table is known to be empty. False can also mean that this is not known."""
    return query_cache.is_known_empty(session.connection(), schema.parked)


def _has_key_among(session: Session, keys: Sequence[bytes]) -> ColumnElement[bool]:
    return is_among(session.connection(), _PARKED.key, keys)


def _parked_fact(row: Row[Any]) -> ParkedFact:
    code, kind = ReasonCode(row.code), BatchKind(row.kind)
    return ParkedFact(_fact(row), row.batch, row.reason, bool(row.is_cause), row.since_ms, code, kind, row.changeset)


def _fact(row: Row[Any]) -> Fact:
    fact = key_in(row)
    assert not isinstance(fact, Attribute)
    return fact
