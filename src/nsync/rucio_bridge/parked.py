"""Keeps the parked facts: those whose entries do not fit this Rucio, each with its reason (R7.6).
They wait for the operator.

The facts of one batch wait together, so that a changeset becomes visible as a whole or not at all.
A batch is a changeset, with later facts that depend on it. If the operator accepts a batch
partially, each of its facts waits alone, and holds up only the facts that depend on it by key.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, case, delete, func, insert, select, update
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, key_bytes
from nsync.errors import ConfigError
from nsync.store import schema
from nsync.store.catalogue.changes import PART_FACTS, Changes
from nsync.store.sql import query_cache
from nsync.store.sql.long_keys import key_column, key_columns, key_in, name_column, prefix_bytes
from nsync.store.sql.queries import chunks, is_among

_PARKED = schema.parked.c
_IS_HIDDEN = _PARKED.batch.startswith(schema.HIDDEN) & _PARKED.is_cause
BATCH_CHARS_MAX = 100
"""Says how much of the name of a hidden DID is in the name of its batch, which has 128
characters."""

LEFT = " left"
"""Ends the name of a batch of facts that left the namespace and stay in this Rucio. They wait apart
from the rest of their changeset."""
REST = " rest"
"""Ends the name of a batch that was accepted partially."""


HIDDEN_REASON = "the operator hides it here; 'nsync did unhide' shows it again"


class BatchKind(Enum):
    """Says how the facts of a batch wait. The value ends the name of the batch."""

    KEPT = LEFT
    """They left the namespace, and stay until nothing here needs them."""
    PARTIAL = REST
    """Each one waits alone."""
    WHOLE = ""
    """They are written together, or not at all."""


class Batch(NamedTuple):
    """Identifies a batch. The table and the commands have its `name`."""

    changeset: str
    """Holds the name of the changeset, or of what else has changed the entries."""
    kind: BatchKind

    @classmethod
    def named(cls, name: str) -> Batch:
        """Returns the batch with this name."""
        kind = next(kind for kind in BatchKind if name.endswith(kind.value))
        return cls(name.removesuffix(kind.value), kind)

    @property
    def name(self) -> str:
        """Returns the name as it is stored and printed."""
        return self.changeset + self.kind.value

    def as_kind(self, kind: BatchKind) -> Batch:
        """Returns another batch of the same changeset."""
        return self._replace(kind=kind)


def changeset_name(batch: str) -> str:
    """Returns the name of the changeset that a batch belongs to."""
    return Batch.named(batch).changeset


def batch_of_rse(rse: Fact) -> str:
    """Returns the name of the batch in which a foreign RSE waits with its replicas. Like that of a
    changeset, it begins with the name of the instance."""
    return f"{rse[1]} RSE {rse[2]}"[:BATCH_CHARS_MAX] + REST


class ParkedFact(NamedTuple):
    """Holds a parked fact and its reason, which says what resolves it."""

    fact: Fact
    batch: str
    reason: str
    is_cause: bool
    """Tells whether the fact itself does not fit. Otherwise it only waits for another fact."""
    since_ms: int


class ParkedBatch(NamedTuple):
    """Counts what is parked in a batch."""

    facts: int
    causes: int
    """Says how many of the facts do not fit themselves."""
    since_ms: int


def among(session: Session, wanted: Collection[Key], had_row: tuple[bool, ...] = (True, False)) -> set[Key]:
    """Returns those of `wanted` that are parked. `had_row`: only those that had a row here when
    they were parked, or only those that had none."""
    found: set[Key] = set()
    for chunk in chunks(sorted(map(key_column, wanted)) if wanted and not _is_empty(session) else ()):
        found |= {
            key_in(row)
            for row in session.execute(
                select(_PARKED.key, _PARKED.whole).where(_among(session, chunk), _PARKED.had_row.in_(had_row))
            )
        }
    return found


def reasons(connection: Connection, wanted: Collection[Fact]) -> dict[Fact, str]:
    """Returns the reasons of those of `wanted` that are parked."""
    found: dict[Fact, str] = {}
    for chunk in chunks(sorted(map(key_column, wanted))):
        rows = connection.execute(
            select(_PARKED.key, _PARKED.whole, _PARKED.reason).where(is_among(connection, _PARKED.key, chunk))
        )
        found.update({_fact(row): row.reason for row in rows})
    return found


def hidden(session: Session, wanted: Collection[Did]) -> dict[Fact, str]:
    """Returns those of `wanted` that the operator hides, with the reason."""
    found: dict[Fact, str] = {}
    for chunk in chunks(sorted(map(key_column, wanted)) if wanted and hides_any(session) else ()):
        rows = session.execute(select(_PARKED.key, _PARKED.whole).where(_among(session, chunk), _IS_HIDDEN))
        found.update((_fact(row), HIDDEN_REASON) for row in rows)
    return found


def hides_any(session: Session) -> bool:
    """Tells whether the operator hides any DID."""
    return (
        not _is_empty(session) and session.execute(select(_PARKED.key).where(_IS_HIDDEN).limit(1)).first() is not None
    )


def has_any(session: Session) -> bool:
    """Tells whether anything is parked."""
    return not _is_empty(session) and session.execute(select(_PARKED.key).limit(1)).first() is not None


def count(session: Session, batch: str) -> int:
    """Returns how many facts are parked in `batch`."""
    return session.execute(select(func.count()).where(_PARKED.batch == batch)).scalar_one()


def batches_with(session: Session, wanted: Collection[Fact]) -> set[str]:
    """Returns the names of the batches in which one of `wanted` is parked."""
    found: set[str] = set()
    for chunk in chunks(sorted(map(key_column, wanted))):
        found |= set(session.execute(select(_PARKED.batch).where(_among(session, chunk))).scalars())
    return found


def waiting_alone(session: Session, wanted: Collection[Fact]) -> set[Fact]:
    """Returns those of `wanted` that are parked alone, since their batch was accepted partially."""
    found: set[Fact] = set()
    for chunk in chunks(sorted(map(key_column, wanted))):
        query = select(_PARKED.key, _PARKED.whole).where(_among(session, chunk), _PARKED.batch.endswith(REST))
        found |= set(map(_fact, session.execute(query)))
    return found


def batches(session: Session) -> list[str]:
    """Returns the names of all batches that are tried again, so not what the operator hides."""
    names = select(_PARKED.batch).where(~_PARKED.batch.startswith(schema.HIDDEN)).distinct()
    return list(session.execute(names.order_by(_PARKED.batch)).scalars())


def list_batch(session: Session, batch: str, changes: Changes) -> int:
    """Adds the facts of `batch` to `changes`. Returns how many they are."""
    query, after, count = select(_PARKED.key, _PARKED.whole).where(_PARKED.batch == batch).order_by(_PARKED.key), b"", 0
    while rows := session.execute(query.where(_PARKED.key > after).limit(PART_FACTS)).all():
        changes.add(map(_fact, rows))
        after, count = rows[-1].key, count + len(rows)
    return count


def listing(session: Session, batch: Optional[str] = None, causes: Optional[bool] = None) -> Iterator[ParkedFact]:
    """Yields the parked facts, or those of one batch, the oldest first.

    `causes`: only the facts that do not fit themselves, or only the others. The rows are read as a
    stream, since a changeset of a million files may be parked.
    """
    wanted = [] if batch is None else [_PARKED.batch == batch]
    return _listing(session, *wanted, *([] if causes is None else [_PARKED.is_cause.is_(causes)]))


def first_attachment(connection: Connection, parent: Did) -> Optional[ParkedFact]:
    """Returns one of the parked attachments to `parent`; None if there is none."""
    low = key_column(Attachment(parent, parent))[: prefix_bytes(parent)]
    is_in = (_PARKED.key >= low) & (_PARKED.key < low + b"\xff") & ~_PARKED.batch.endswith(LEFT)
    row = connection.execute(select(schema.parked).where(is_in).order_by(_PARKED.key).limit(1)).first()
    return None if row is None else ParkedFact(_fact(row), row.batch, row.reason, row.is_cause, row.since_ms)


def kept(session: Session) -> Iterator[ParkedFact]:
    """Yields the facts that left the namespace and stay in this Rucio, the oldest first."""
    return _listing(session, _PARKED.batch.endswith(LEFT))


def count_kept(connection: Connection) -> int:
    """Returns how many facts left the namespace and stay in this Rucio."""
    return connection.execute(select(func.count()).where(_PARKED.batch.endswith(LEFT))).scalar_one()


def newest_cause(connection: Connection, instance: Optional[str] = None) -> Optional[ParkedFact]:
    """Returns the fact that was parked last for a reason of its own, of all changesets or of those
    of `instance`. It leaves out what is hidden, and what only stays."""
    wanted = [_PARKED.is_cause, ~_PARKED.batch.endswith(LEFT), ~_PARKED.batch.startswith(schema.HIDDEN)]
    wanted += [] if instance is None else [_PARKED.batch.startswith(f"{instance} ", autoescape=True)]
    query = select(schema.parked).where(*wanted).order_by(_PARKED.since_ms.desc(), _PARKED.key).limit(1)
    row = connection.execute(query).first()
    return None if row is None else ParkedFact(_fact(row), row.batch, row.reason, row.is_cause, row.since_ms)


def first_kept(connection: Connection, most: int) -> list[str]:
    """Returns the reasons of the first facts that left the namespace and stay in this Rucio."""
    query = select(_PARKED.reason).where(_PARKED.batch.endswith(LEFT)).order_by(_PARKED.key).limit(most)
    return list(connection.execute(query).scalars())


def by_reason(session: Session, causes: bool) -> Iterator[ParkedFact]:
    """Yields the facts that do not fit themselves, or without `causes` the others, in the order of
    their reasons."""
    return _listing(session, _PARKED.is_cause.is_(causes), first=(_PARKED.reason,))


def _listing(
    session: Session, *wanted: ColumnElement[bool], first: Sequence[ColumnElement[str]] = ()
) -> Iterator[ParkedFact]:
    query = select(schema.parked).where(*wanted).order_by(*first, _PARKED.since_ms, _PARKED.batch, _PARKED.key)
    for row in session.execute(query.execution_options(yield_per=PART_FACTS)):
        yield ParkedFact(_fact(row), row.batch, row.reason, row.is_cause, row.since_ms)


def summary(session: Session) -> dict[str, ParkedBatch]:
    """Returns all batches by name, the oldest first."""
    since = func.min(_PARKED.since_ms)
    query = select(_PARKED.batch, func.count(), func.sum(case((_PARKED.is_cause, 1), else_=0)), since).group_by(
        _PARKED.batch
    )
    return {batch: ParkedBatch(*rest) for batch, *rest in session.execute(query.order_by(since, _PARKED.batch))}


def park(
    session: Session,
    batch: str,
    facts: Collection[Fact],
    problems: Mapping[Fact, str],
    now_ms: int,
    had_row: Collection[Fact] = (),
    waiting: Collection[Fact] = (),
) -> bool:
    """Parks `facts` together. Tells whether anything is new in that.

    `problems` says why facts do not fit; the other facts wait for the first of these. Those in
    `waiting` only wait for another fact.
    """
    first = min(problems, key=key_bytes)
    texts = {fact: problems.get(fact, f"waits for {first}, which came with it") for fact in facts}
    if texts == reasons(session.connection(), facts):
        return False
    _put(session, batch, texts, now_ms, had_row, problems.keys() - set(waiting))
    return True


def park_each(
    session: Session,
    batch: str,
    problems: Mapping[Fact, str],
    now_ms: int,
    had_row: Collection[Fact] = (),
    waiting: Collection[Fact] = (),
) -> bool:
    """Parks each fact alone, for its own reason. Tells whether anything is new in that."""
    known = reasons(session.connection(), waiting_alone(session, problems))
    changed = {fact: reason for fact, reason in problems.items() if known.get(fact) != reason}
    if changed:
        _put(
            session,
            Batch.named(batch).as_kind(BatchKind.PARTIAL).name,
            changed,
            now_ms,
            had_row,
            changed.keys() - set(waiting),
        )
    return bool(changed)


def accept(session: Session, batch: str) -> int:
    """Accepts `batch` partially: each of its facts waits alone from now on, and the next retry
    writes those that fit. Returns how many there are. Raises ConfigError if there is nothing to
    accept."""
    facts = count(session, batch)
    if not facts or Batch.named(batch).kind is not BatchKind.WHOLE:
        raise ConfigError(why_not_accepted(batch, facts))
    session.execute(
        update(schema.parked).where(_PARKED.batch == batch).values(batch=Batch(batch, BatchKind.PARTIAL).name)
    )
    return facts


def hide(session: Session, did: Did, links: Collection[Fact], now_ms: int) -> None:
    """Parks `did` until `unhide`, with the attachments, constituents and replicas that need it."""
    reasons = {did: HIDDEN_REASON, **{link: f"waits for {did}, which is hidden here" for link in links}}
    _put(session, _hiding_batch(did), reasons, now_ms, (), {did})


def unhide(session: Session, did: Did) -> bool:
    """Lets the next retry write `did` and what needs it. Tells whether it was hidden."""
    if not hidden(session, [did]):
        return False
    batch = _hiding_batch(did)
    shown = update(schema.parked).where(_PARKED.batch == batch)
    session.execute(shown.values(batch=batch.removeprefix(schema.HIDDEN)))
    return True


def _hiding_batch(did: Did) -> str:
    return f"{schema.HIDDEN}{str(did)[:BATCH_CHARS_MAX]}{REST}"


def why_not_accepted(batch: str, count: int) -> str:
    """Says why `batch` cannot be accepted partially."""
    if not count:
        return f"nothing is parked as {batch!r}; 'nsync conflict list' has the names of what is"
    if Batch.named(batch).kind is BatchKind.PARTIAL:
        return f"{batch!r} is accepted already: the node writes what fits, every 30 s"
    return (
        f"{batch!r} left the shared namespace and stays here until nothing here needs it any more (see its reasons);"
        f" 'nsync conflict publish \"{batch}\"' shares again what was made here"
    )


def _put(
    session: Session,
    batch: str,
    texts: Mapping[Fact, str],
    now_ms: int,
    had_row: Collection[Fact],
    causes: Collection[Fact],
) -> None:
    release(session, texts.keys())
    rows = [
        {
            **dict(zip(("key", "whole"), key_columns(fact))),
            "scope": fact.scope if isinstance(fact, Did) else None,
            "name": name_column(fact.name) if isinstance(fact, Did) else None,
            "batch": batch,
            "reason": texts[fact],
            "is_cause": fact in causes,
            "since_ms": now_ms,
            "had_row": fact in had_row,
        }
        for fact in sorted(texts, key=key_bytes)
    ]
    session.execute(insert(schema.parked), rows)


def release(session: Session, facts: Collection[Fact]) -> None:
    """Removes `facts` from the parked ones. What the operator hides stays hidden."""
    for chunk in chunks(sorted(map(key_column, facts))):
        session.execute(delete(schema.parked).where(_among(session, chunk), ~_IS_HIDDEN))


def _is_empty(session: Session) -> bool:
    return query_cache.is_known_empty(session.connection(), schema.parked)


def _among(session: Session, keys: Sequence[bytes]) -> ColumnElement[bool]:
    return is_among(session.connection(), _PARKED.key, keys)


def _fact(row: Row[Any]) -> Fact:
    fact = key_in(row)
    assert not isinstance(fact, Attribute)
    return fact
