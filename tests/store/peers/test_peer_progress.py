"""Tests how far a peer is behind or ahead, as its heads tell it: with logs that are longer,
shorter, branched or unknown."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Optional

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.pool import StaticPool

from nsync.core.log.heads import Head
from nsync.core.namespace.keys import DATASET, Did, Identity
from nsync.core.namespace.ops import Assert, encode_op
from nsync.federation.branch_ends import applied_ends
from nsync.signing import verify
from nsync.store.logs.progress import believed_heads, progress
from nsync.store.peers.peer_progress import PeerProgress, peer_progress
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction, decode_batch
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS

NOW_MS = 1_700_000_000_000
ATLAS, CMS = AUTHOR["atlas"], AUTHOR["cms"]


@pytest.fixture
def engine() -> Iterator[Engine]:
    """Returns a store in which atlas has published three changesets of two ops."""
    made = create_engine("sqlite://", poolclass=StaticPool)
    create_tables(made)
    for number in range(3):
        say(made, number)
    yield made
    made.dispose()


def say(engine: Engine, number: int) -> None:
    ops = [encode_op([Assert(Did("atlas.open", f"d{number}.{i}"), Identity(DATASET))]) for i in range(2)]
    with writing(engine) as connection:
        Transaction(connection, CHARTER).publish(ops, ATLAS, KEYS["atlas"].sign, NOW_MS + number)


def places(engine: Engine) -> list[Head]:
    """Returns the end of each segment of atlas."""
    with engine.connect() as connection:
        segments = Transaction(connection, CHARTER).segments_after({ATLAS: []}, 1 << 20)
    return [Head(ATLAS, segment.last, segment.hash) for segment in segments]


def progress_of(engine: Engine, told: Optional[list[Head]], *authors: bytes) -> PeerProgress:
    with engine.connect() as connection:
        return peer_progress(connection, Transaction(connection, CHARTER).branches, authors or (ATLAS,), told)


def test_what_the_heads_of_a_peer_mean(engine: Engine) -> None:
    first, second, third = places(engine)
    strange = Head(ATLAS, 8, b"?" * 16)
    assert progress_of(engine, None) == PeerProgress("unknown")
    assert progress_of(engine, [third]) == progress_of(engine, [third, Head(CMS, 3, b"c" * 16)]) == PeerProgress("same")
    assert progress_of(engine, [second]) == PeerProgress("behind", 2)
    assert progress_of(engine, [first]) == PeerProgress("behind", 4)
    assert progress_of(engine, []) == PeerProgress("behind", 6)
    assert progress_of(engine, [strange]) == PeerProgress("ahead", 2)
    assert (
        progress_of(engine, [Head(ATLAS, 6, b"?" * 16)])
        == progress_of(engine, [Head(ATLAS, 4, b"?" * 16)])
        == PeerProgress("apart")
    )
    assert progress_of(engine, [second], CMS) == PeerProgress("same"), "both have nothing of this log"
    assert progress_of(engine, [third, Head(CMS, 3, b"c" * 16)], ATLAS, CMS) == PeerProgress("ahead", 3)


def test_a_newcomer_sees_its_share_of_what_its_peers_have(engine: Engine) -> None:
    newcomer = create_engine("sqlite://", poolclass=StaticPool)
    create_tables(newcomer)
    with engine.connect() as connection:
        frames = [segment.frame for segment in Transaction(connection, CHARTER).segments_after({ATLAS: []}, 1 << 20)]
    segments, _ = decode_batch(frames[:2], CHARTER, verify)
    with writing(newcomer) as connection:
        log = Transaction(connection, CHARTER)
        log.store(segments)
        log.apply_next(NOW_MS)
    with newcomer.connect() as connection:
        found = progress(connection, Transaction(connection, CHARTER).branches, places(engine))
    assert (found.segments, found.stored, found.applied, found.known, found.behind) == (2, 4, 2, 6, True)
    assert str(found) == "2 segments, 4 of 6 log entries stored (66.7 %), 2 applied (33.3 %)"
    assert str(found._replace(stored=8895, applied=8891, known=8895)).endswith("(100.0 %), 8891 applied (99.9 %)")
    newcomer.dispose()


def test_who_answers_and_fails_all_the_same_is_not_believed() -> None:
    """The heads of a peer that is down are believed, because it had them when it answered last.
    Heads of logs that no charter lists are left out."""
    heads = (Head(ATLAS, 9, bytes(16)), Head(b"?" * 16, 1 << 40, bytes(16)))
    well, down = (
        PeerRecord("cms", 1, contact_ms=5, heads=heads),
        PeerRecord("cms", 1, contact_ms=5, heads=heads, failures=7, since_ms=5),
    )
    assert believed_heads([well], CHARTER) == believed_heads([down], CHARTER) == [heads[0]]
    assert believed_heads([down._replace(contact_ms=6)], CHARTER) == []


def test_an_amendment_names_the_ends_that_are_applied_here(engine: Engine) -> None:
    with engine.connect() as connection:
        found = applied_ends(connection, CHARTER)
    third = places(engine)[-1]
    assert found[ATLAS] == [(third.seq, third.hash)]
    assert found[CMS] == []
    assert len(found) == 3
