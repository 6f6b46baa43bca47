"""Tests that damaged segments are found, and pulled again from a peer over a real socket.

The nodes are those of `test_transport`, on real stores. The tests damage segments in the database
of a. b has them as they were signed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any, Callable, Optional

import pytest
from sqlalchemy import Connection, delete, insert, select, update

from nsync.core.charter.charter import Charter, Instance
from nsync.core.log.heads import Receipt
from nsync.core.log.segment import Tip, build_changeset, decode_header
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Did, Identity
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, encode_op
from nsync.crdt.clock import Stamp
from nsync.signing import SigningKey, verify
from nsync.store import schema
from nsync.store.logs import damage
from nsync.store.peer_log import PeerLog
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.transport.protocol import messages
from tests.support.network.in_process import Node, members, on_a_loop, running
from tests.support.nodes import Federation, nsync
from tests.support.plugins.repetitions import times

NOW_MS = 1_700_000_000_000
OPS = 3
"""How many ops each changeset has. Each changeset is one segment."""
CHANGESETS = 6

Damaging = Callable[[Connection, int, int], Any]
"""A function that damages a segment. It gets a connection, the number of a branch, and the first
seq of the segment."""

_SEGMENT, _OP = schema.segment.c, schema.op.c


class Store(PeerLog):
    """Keeps logs in a database without Rucio."""

    def __init__(self, url: str, charter: Charter, me: Instance, key: SigningKey) -> None:
        super().__init__(open_store(url), charter, verify)
        self.me = me
        create_tables(self.engine)
        self._key = key
        self.said = 0
        self.receipts: list[Receipt] = []

    def publish(self, changesets: int = 1) -> None:
        for _ in range(changesets):
            ops = [
                encode_op([Assert(Did(f"{self.me.name}.data", f"d{self.said + i}"), Identity(keys.DATASET))])
                for i in range(OPS)
            ]
            self.said += OPS
            with writing(self.engine) as connection:
                Transaction(connection, self.charter).publish(ops, self.me.author, self._key.sign, NOW_MS)

    def apply(self) -> None:
        applied: Any = True
        while applied:
            with writing(self.engine) as connection:
                applied = Transaction(connection, self.charter).apply_next(NOW_MS)

    def rows(self) -> dict[str, list[str]]:
        """Returns every row of every table."""
        with self.engine.connect() as connection:
            return {
                table.name: sorted(map(repr, connection.execute(select(table))))
                for table in schema.metadata.sorted_tables
            }

    def edit(self, author: Node[Store], change: Damaging, first: int) -> None:
        """Damages the segment of `author` that begins at the seq `first`."""
        with writing(self.engine) as connection:
            query = select(schema.branch.c.id).where(schema.branch.c.author == author.me.author)
            change(connection, connection.execute(query).scalar() or 0, first)

    def stored(self, author: Node[Store]) -> int:
        """Returns the last seq of `author` that peers are told."""
        return max((head.seq for head in self.heads() if head.author == author.me.author), default=0)

    def check(self) -> list[str]:
        """Checks all segments. Returns what was repaired at once, and what is damaged."""
        righted = damage.check(self.engine, self.charter, verify, lambda read, total: None)
        return [*righted, *map(str, self.damaged())]

    def damaged(self) -> list[damage.Damage]:
        with self.engine.connect() as connection:
            return damage.list_damage(connection, self.charter)

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        self.receipts.append(super().receive(frames, sender))
        return self.receipts[-1]


@contextmanager
def nodes(directory: Path, names: str, url: Optional[str] = None) -> Iterator[list[Node[Store]]]:
    """Yields nodes that are not started, each on a store of its own. `url` is the database of the
    first one."""
    charter, keys_ = members(names)
    with ExitStack() as stack:
        made = []
        for me, key in zip(charter.instances, keys_):
            store = Store((url if not made else None) or f"sqlite:///{directory / me.name}.db", charter, me, key)
            stack.callback(store.engine.dispose)
            made.append(Node(charter, me, key, store, 3600))
        yield made


async def exchange(node: Node[Store], peer: str) -> str:
    """Does one exchange with `peer`. Returns the text of the error, or an empty text."""
    (report,) = [report for report in await node.gossip.sync_once() if report.peer == peer]
    return report.error


# ---- ways to damage the segment of a branch that begins at `first`


def _flipped(raw: bytes) -> bytes:
    return raw[:-1] + bytes([raw[-1] ^ 1])


def _op(connection: Connection, branch: int, first: int) -> None:
    at = _OP.branch == branch, _OP.seq == first + 1
    raw = connection.execute(select(_OP.raw).where(*at)).scalar_one()
    connection.execute(update(schema.op).where(*at).values(raw=_flipped(raw)))


def _column(name: str, change: Callable[[Any], Any]) -> Damaging:
    def apply(connection: Connection, branch: int, first: int) -> None:
        at = _SEGMENT.branch == branch, _SEGMENT.first == first
        value = connection.execute(select(_SEGMENT[name]).where(*at)).scalar_one()
        connection.execute(update(schema.segment).where(*at).values({name: change(value)}))

    return apply


def _stamp(connection: Connection, branch: int, first: int) -> None:
    connection.execute(update(schema.op).where(_OP.branch == branch, _OP.seq == first).values(stamp_ms=1))


def _no_op(connection: Connection, branch: int, first: int) -> None:
    connection.execute(delete(schema.op).where(_OP.branch == branch, _OP.seq == first))


def _no_segment(connection: Connection, branch: int, first: int) -> None:
    connection.execute(delete(schema.segment).where(_SEGMENT.branch == branch, _SEGMENT.first == first))


def _no_two_segments(connection: Connection, branch: int, first: int) -> None:
    """Deletes two segments with all their ops."""
    is_there = _SEGMENT.first.between(first, first + OPS)
    connection.execute(delete(schema.segment).where(_SEGMENT.branch == branch, is_there))
    connection.execute(delete(schema.op).where(_OP.branch == branch, _OP.seq.between(first, first + 2 * OPS - 1)))


DAMAGES = {
    "an op is altered": (_op, "its entries are not those that its author signed"),
    "the stamp of an op is altered": (_stamp, "its row does not match its header"),
    "an op is missing": (_no_op, "1 of its entries are missing"),
    "the header is altered": (_column("header", _flipped), "its header is not the one"),
    "the signature is altered": (_column("signature", _flipped), "its header is not the one"),
    "the hash is altered": (_column("hash", _flipped), "its row does not match its header"),
    "its end is altered": (_column("last", lambda last: last - 1), "its header is not the one"),
    "its beginning is altered": (_column("first", lambda first: first + 1), "its header is not the one"),
    "the segment is missing": (_no_segment, "it is missing"),
    "two segments are missing with their ops": (_no_two_segments, "it is missing"),
}


@on_a_loop
async def test_whatever_is_damaged_is_named_and_pulled_again_and_nothing_else_changes(
    store_url: str, tmp_path: Path
) -> None:
    """The damaged segment is in the log of the peer or in the node's own log. It is at the
    beginning, in the middle, or at the end."""
    with nodes(tmp_path, "ab", store_url) as (a, b):
        a.log.publish(CHANGESETS)
        b.log.publish(CHANGESETS)
        places = cycle([(b, 1), (a, 7), (b, 7), (a, 13), (a, 1)])
        async with running([a, b], gossip=False):
            assert await exchange(a, "b") == ""
            a.log.apply()
            before = a.log.rows()
            assert a.log.check() == []
            assert a.log.rows() == before
            for what, (break_, reason) in [*DAMAGES.items()] * times(1, 2):
                author, first = next(places)
                a.log.edit(author, break_, first)
                (told,) = a.log.check()
                assert told.startswith(f"{author.me.name} {first}-"), (what, told)
                assert reason in told, (what, told)
                assert await exchange(a, "b") == "", (what, author.me.name, first)
                assert a.log.rows() == before, (what, author.me.name, first)
                assert len(a.log.rows()["nsync_branch"]) == 2, "a segment that comes again begins no new branch"


@pytest.mark.parametrize(
    "what", ["an op is altered", "the header is altered", "the signature is altered", "the segment is missing"]
)
@on_a_loop
async def test_a_damaged_segment_is_served_to_nobody_and_fixed_without_a_check(what: str, tmp_path: Path) -> None:
    """c is new, and can only ask a."""
    break_, _ = DAMAGES[what]
    with nodes(tmp_path, "abc") as (a, b, c):
        b.log.publish(CHANGESETS)
        async with running([a, b, c], gossip=False):
            await exchange(a, "b")
            await b.stop()
            a.log.edit(b, break_, 7)
            await exchange(c, "a")
            assert await exchange(c, "a") == ""
            assert c.log.stored(b) == 6, "the segments before the damaged one are served as usual"
            assert all(receipt.refusals == () for receipt in c.log.receipts), "c gets no segment that it must refuse"
            await b.start(gossip=False)
            assert await exchange(a, "b") == ""
            assert a.log.damaged() == []
            await b.stop()
            assert await exchange(c, "a") == ""
            assert c.log.stored(b) == CHANGESETS * OPS


@on_a_loop
async def test_of_a_long_log_little_more_than_what_is_damaged_is_pulled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "BATCH_FRAMES_MAX", 4)
    with nodes(tmp_path, "ab") as (a, b):
        b.log.publish(100)
        async with running([a, b], gossip=False):
            await exchange(a, "b")
            for first in (4, 151, 154):
                a.log.edit(b, _no_op, first)
            a.log.check()
            a.log.receipts.clear()
            assert await exchange(a, "b") == ""
            assert a.log.check() == []
            assert len(a.log.receipts) <= 4


@on_a_loop
async def test_another_segment_that_its_author_signed_does_not_take_the_place(tmp_path: Path) -> None:
    """b has signed two histories. A segment of the wrong one comes first."""
    with nodes(tmp_path, "ab") as (a, b):
        b.log.publish(CHANGESETS)
        async with running([a, b], gossip=False):
            await exchange(a, "b")
            with a.log.engine.connect() as connection:
                row = connection.execute(select(schema.segment).where(_SEGMENT.last == 6)).one()
            tip, stamp = Tip(6, row.hash, decode_header(row.header).stamp, 0), Stamp(NOW_MS + 1000, 0)
            signed = {"federation": a.charter.federation, "author": b.me.author, "sign": b.key.sign}
            (other,) = build_changeset([ACKNOWLEDGE] * OPS, tip=tip, stamp=stamp, deps=(), **signed)  # type: ignore[arg-type]
            a.log.edit(b, _no_op, 7)
            (told,) = a.log.check()
            assert a.log.receive([other.frame], "b").refusals == ()
            assert list(map(str, a.log.damaged())) == [told]
            assert await exchange(a, "b") == ""
            assert a.log.check() == []


@on_a_loop
async def test_where_no_peer_has_it_that_is_said(tmp_path: Path) -> None:
    """What a has published since then is not lost. Peers get it when the damaged segment is
    repaired."""
    with nodes(tmp_path, "ab") as (a, b):
        a.log.publish(2)
        async with running([a, b], gossip=False):
            await exchange(a, "b")
            a.log.publish(2)
            a.log.edit(a, _op, 7)
            (told,) = a.log.check()
            assert damage.NOBODY_HAS_IT in told
            a.log.publish()
            for _ in range(2):
                assert await exchange(a, "b") == ""
                assert await exchange(b, "a") == ""
            assert b.log.stored(a) == 6
            assert len(a.log.damaged()) == 1
            a.log.edit(a, _op, 7)  # this restores the segment, as a backup would
            assert a.log.check() == []
            assert await exchange(a, "b") == ""
            assert b.log.stored(a) == 5 * OPS


def test_the_end_of_a_log_is_righted_and_ops_in_no_segment_are_removed(store_url: str, tmp_path: Path) -> None:
    with nodes(tmp_path, "a", store_url) as (a,):
        a.log.publish(CHANGESETS)
        before = a.log.rows()
        branch = schema.branch.c
        wrong: list[dict[Any, Any]] = [{"hash": bytes(16)}, {"last": 15}, {"applied_hash": bytes(16)}, {"stamp_ms": 5}]
        for values in wrong:
            query = update(schema.branch).values(values)
            a.log.edit(a, lambda connection, id, _: connection.execute(query.where(branch.id == id)), 0)  # noqa: B023
            assert a.log.check() == ["a: the recorded end of its log was wrong"], values
            assert a.log.rows() == before, values
        stray = {"seq": 100, "stamp_ms": 1, "stamp_logical": 0, "raw": b""}
        a.log.edit(a, lambda connection, id, _: connection.execute(insert(schema.op).values(branch=id, **stray)), 0)
        assert a.log.check() == ["a: 1 log entries belonged to no segment"]
        assert a.log.rows() == before


@pytest.mark.long
def test_an_operator_checks_and_the_node_has_it_fixed(template_database: Path, tmp_path: Path) -> None:
    federation = Federation(template_database, tmp_path)
    try:
        atlas, cms = federation.site("atlas", ["atlas"]), federation.site("cms", ["cms"])
        cms.add_scope("cms")
        cms.work()
        atlas.fetch(cms)
        atlas.work()
        atlas.edit("UPDATE nsync_op SET stamp_ms = 1 WHERE seq = 1")
        checked = nsync(atlas, "doctor", "--segments")
        assert checked.returncode == 4, checked.stdout
        assert "damaged: cms 1-1: its row does not match" in checked.stdout, checked.stdout
        cms.serve()
        atlas.start("--run-once").ended()
        mended = json.loads(nsync(atlas, "doctor", "--segments", "--json").stdout)
        assert [one["problem"] for one in mended if one["check"] == "segments"] == [None], mended
    finally:
        federation.close()
