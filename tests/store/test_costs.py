"""Tests that a member can slow down only itself, whatever it signs. They count steps and do not
measure time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import Connection, Engine, insert, select

from nsync import Namespace, SigningKey, file, grant, replica, rse, set_metadata, trial_charter
from nsync.core.log.branches import BRANCHES_MAX, LogPosition
from nsync.core.log.heads import RefusalCode
from nsync.core.log.segment import EMPTY, Dep, Segment, Tip, build_changeset, decode_header
from nsync.core.namespace import codec, fields
from nsync.core.namespace.ops import ACKNOWLEDGE, VERBS, Grant, Revoke, encode_grant, encode_revoke
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.catalogue.index import NODES_BYTES_MAX, NameHashes
from nsync.store.logs.append import WAITING_SEGMENTS_MAX
from nsync.store.logs.branches import Branches
from nsync.store.logs.grants import forget as forget_grants
from nsync.store.logs.op_reader import OPS_BYTES_MAX
from nsync.store.sql import direct
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.call_counts import calls
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS
from tests.support.plugins.repetitions import times
from tests.support.stores.database import apply_all, disposed, memory_engine, receive

NOW_MS = 1_700_000_000_000


def steps(connection: Connection, job: Callable[[], Any]) -> int:
    """Counts the steps that SQLite takes for `job`."""
    count = 0

    def counted() -> None:
        nonlocal count
        count += 1

    driver: Any = connection.connection.driver_connection
    driver.set_progress_handler(counted, 1)
    try:
        job()
    finally:
        driver.set_progress_handler(None, 0)
    return count


def changeset(
    name: str, ops: Sequence[bytes], tip: Tip = EMPTY, deps: Sequence[Dep] = (), stamp_ms: int = NOW_MS
) -> list[Segment]:
    return list(
        build_changeset(
            ops,
            federation=CHARTER.federation,
            author=AUTHOR[name],
            tip=tip,
            stamp=Stamp(max(stamp_ms, tip.stamp.ms + 1), 0),
            deps=deps,
            sign=KEYS[name].sign,
        )
    )


def end(made: Segment) -> Tip:
    return Tip(made.header.last, made.hash, made.header.stamp, 0)


def log(name: str, length: int, after: Sequence[Segment] = ()) -> list[Segment]:
    """Returns `length` new segments that continue the last one of `after`."""
    made = list(after)
    for _ in range(length):
        made += changeset(name, [ACKNOWLEDGE], end(made[-1]) if made else EMPTY)
    return made[len(after) :]


def take(engine: Engine, segments: Sequence[Segment]) -> None:
    assert receive(engine, [segment.frame for segment in segments]).refusals == ()
    apply_all(engine)


# ---- grants


def granting(name: str, count: int) -> list[Segment]:
    """Returns changesets with `count` grants and a revocation of each."""
    grants = changeset(name, [encode_grant(Grant("belle2", name, "", ("meta",), None))] * count)
    return grants + changeset(
        name, [encode_revoke(Revoke(grants[0].hash, seq)) for seq in range(1, count + 1)], end(grants[-1])
    )


def cost_of_grants(count: int, home: str) -> int:
    """Counts the calls that reading the grants of `home` takes, after cms has made and revoked
    `count` grants."""
    with disposed(memory_engine()) as engine:
        take(engine, [*granting("cms", count), *granting("atlas", 3)])
        with engine.connect() as connection:
            forget_grants(connection)
            branches = Branches(connection, CHARTER)
            assert len(branches.by_id) == 2
            return calls(lambda: branches.grants_of(CHARTER.by_name(home)))


def test_grants_of_one_home_slow_its_own_scopes_only() -> None:
    assert cost_of_grants(200, "atlas") <= cost_of_grants(20, "atlas") + 50
    assert cost_of_grants(200, "cms") <= 11 * cost_of_grants(20, "cms"), "each revocation is looked at once"


def test_a_replica_costs_the_same_beside_any_number_of_grants_in_other_scopes() -> None:
    keys = {name: SigningKey.generate() for name in ("atlas", "cms")}
    with (
        Namespace.open("sqlite://", trial_charter(keys), keys["atlas"]) as home,
        Namespace.open("sqlite://", trial_charter(keys), keys["cms"]) as mirror,
    ):
        home.publish([file(f"atlas.open:{name}", size=1, adler32="00000001") for name in "abcd"])
        home.publish(grant("cms", "atlas.open", "replica"))
        mirror.pull(home)
        mirror.publish(rse("DISK", "https://data.example.org/"))

        def copy(name: str) -> None:
            mirror.publish(replica(f"atlas.open:{name}", "DISK", name))
            home.pull(mirror)

        copy("a")
        beside_one = calls(lambda: copy("b"))
        home.publish([grant("cms", f"atlas.other{number}", "replica") for number in range(2000)])
        mirror.pull(home)
        copy("c")
        assert calls(lambda: copy("d")) < beside_one + 1000, "less than one call for each grant"
        assert len(list(home.replicas("atlas.open:d"))) == 1


def test_who_revokes_what_another_has_granted_says_nothing() -> None:
    with disposed(memory_engine()) as engine:
        (granted,) = changeset("atlas", [encode_grant(Grant("belle2", "atlas", "", VERBS, None))])
        take(engine, [granted, *changeset("cms", [encode_revoke(Revoke(granted.hash, 1))])])
        with engine.connect() as connection:
            (given,) = Branches(connection, CHARTER).grants_of(CHARTER.by_name("atlas"))
    assert given.revocations == ()


# ---- segments that are known


def cost_of_known(length: int) -> int:
    """Counts the steps that it takes to store the first and the last segment of a log again, if the
    log has `length` segments."""
    with disposed(memory_engine()) as engine:
        made = log("cms", length)
        take(engine, made)
        with writing(engine) as connection:
            stored = Transaction(connection, CHARTER)
            return steps(connection, lambda: stored.store([made[0], made[-1]]))


def test_what_is_known_is_told_without_what_lies_between() -> None:
    assert cost_of_known(300) <= cost_of_known(100) + 100


# ---- heads


def test_who_has_heard_of_more_heads_than_a_header_holds_publishes_all_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A few members whose logs have as many branches as allowed are enough to cause this."""
    monkeypatch.setattr("nsync.store.transaction.DEPS_MAX", deps_max := 20)
    with disposed(memory_engine()) as engine:
        stored = {"first": 1, "last": 1, "hash": b"h" * 16, "stamp_ms": NOW_MS, "stamp_logical": 0, "open_segments": 0}
        applied = {"applied": 1, "applied_hash": b"h" * 16, "applied_stamp_ms": NOW_MS, "applied_stamp_logical": 0}
        with writing(engine) as connection:
            rows = [{"id": n, "author": n.to_bytes(16, "big"), **stored, **applied} for n in range(1, deps_max + 3)]
            connection.execute(insert(schema.branch), rows)
        for deps in (deps_max, 2):
            with writing(engine) as connection:
                Transaction(connection, CHARTER).publish([ACKNOWLEDGE], AUTHOR["cms"], KEYS["cms"].sign, NOW_MS)
                query = select(schema.segment.c.header).order_by(schema.segment.c.first.desc()).limit(1)
                assert len(decode_header(connection.execute(query).scalar_one()).deps) == deps


def test_a_limit_on_branches_holds_up_nobody_else() -> None:
    """Everybody can get a segment that another organisation has seen, though the limit is reached
    (R4.6)."""
    with disposed(memory_engine()) as engine:
        begun = changeset("cms", [ACKNOWLEDGE])
        for number in range(BRANCHES_MAX):
            take(engine, changeset("cms", [codec.encode((99, number))], end(begun[0])) if number else begun)
        take(engine, changeset("cms", [codec.encode((99, 98))], end(begun[0])))
        more = [*changeset("cms", [codec.encode((99, 99))], end(begun[0]))]
        more += changeset("cms", [ACKNOWLEDGE], end(more[0]))
        frames = [segment.frame for segment in more]
        assert "has 64 branches here already" in receive(engine, frames).refusals[0].text
        seen = Dep(AUTHOR["cms"], more[-1].header.last, more[-1].hash)
        (honest,) = changeset("belle2", [ACKNOWLEDGE], deps=[seen], stamp_ms=NOW_MS + 9)
        take(engine, [honest])
        take(engine, more)
        with engine.connect() as connection:
            assert [b.applied for b in Branches(connection, CHARTER).of(AUTHOR["belle2"])] == [1]
        one_more = changeset("cms", [codec.encode((99, 100))], end(begun[0]))
        assert "has 64 branches" in receive(engine, [s.frame for s in one_more]).refusals[0].text


def test_whatever_a_database_signs_lies_on_one_branch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nsync.core.log.segment.OPS_MAX", 1)
    with disposed(memory_engine()) as engine:
        for _ in range(2):
            with writing(engine) as connection:
                Transaction(connection, CHARTER).publish([ACKNOWLEDGE] * 3, AUTHOR["cms"], KEYS["cms"].sign, NOW_MS)
        with engine.connect() as connection:
            assert [branch.applied for branch in Branches(connection, CHARTER).by_id.values()] == [6]


# ---- what is kept in memory


def test_ops_that_are_remembered_have_a_bounded_size() -> None:
    """Not all ops fit into this size, and still all of them are read."""
    raw = codec.encode((99, bytes(60_000)))
    with disposed(memory_engine()) as engine:
        take(engine, changeset("cms", [raw] * 400))
        with engine.connect() as connection:
            state = Transaction(connection, CHARTER).catalogue
            assert len(list(state.statements.ops([LogPosition(1, seq) for seq in range(1, 401)]))) == 400
            state.statements.reader.load([LogPosition(1, seq) for seq in range(1, 401)])
            assert len(state.statements.reader._ops) <= OPS_BYTES_MAX // len(raw)


def test_names_that_are_remembered_have_a_bounded_size() -> None:
    known = NameHashes(b"k" * 16)
    name = "\U0001f52d" * 1000
    for number in range(3000):
        known.node((fields.DID, "cms", f"{name}{number}"))
    assert len(known._hashes) <= NODES_BYTES_MAX // len(name.encode())


# ---- many members write one key


def test_concurrent_values_cost_queries_for_each_author_and_not_for_each_pair() -> None:
    keys = {f"m{number:02}": SigningKey.generate() for number in range(times(12, 50))}
    charter, did = trial_charter(keys), "m00.open:f1"
    with ExitStack() as stack:
        home, *writers = (stack.enter_context(Namespace.open("sqlite://", charter, key)) for key in keys.values())
        home.publish(file(did, 1), *(grant(name, "m00.open", "write") for name in list(keys)[1:]))
        for number, writer in enumerate(writers):
            writer.pull(home)
            if number == len(writers) - 1:  # the last value replaces every second one
                for other in writers[1:-1:2]:
                    writer.pull(other)
            writer.publish(set_metadata(did, "run", number))
        for writer in writers[1:]:
            home.pull(writer)
        with patch.object(direct, "tuples", wraps=direct.tuples) as queries:
            home.pull(writers[0])
        conflicts = [conflict for _, conflict in home.conflicts()]
        shown = {side.split()[-1] for conflict in conflicts for side in (conflict.winner, conflict.loser)}
        assert shown == set(map(str, range(0, len(writers), 2)))
        assert len(keys) < queries.call_count < 8 * len(keys)


# ---- segments that are never applied


@pytest.mark.parametrize("behind", [False, True], ids=["the branch", "one that leaves it later"])
def test_what_follows_something_refused_is_refused_for_the_same_reason(behind: bool) -> None:
    """The author is not told to try again later, because there will never be room."""
    with disposed(memory_engine()) as engine:
        (one,) = log("cms", 1)
        (bad,) = changeset("cms", [ACKNOWLEDGE], end(one), [Dep(AUTHOR["cms"], 1, one.hash)])
        take(engine, [one, bad])
        waiting = log("cms", WAITING_SEGMENTS_MAX - 1, [bad])
        take(engine, waiting)
        if behind:  # a second branch that continues the refused segment
            (other,) = changeset("cms", [ACKNOWLEDGE] * 2, end(bad))
            waiting = [other, *log("cms", WAITING_SEGMENTS_MAX - 1, [other])]
            take(engine, waiting)
        ((code, text),) = receive(engine, [segment.frame for segment in log("cms", 2, waiting)]).refusals
        assert "continues what is refused here" in text
        assert "was already in its author's causal history" in text
        assert code == RefusalCode.INVALID
