"""Tests what the store of an instance does with segments of faulty and hostile authors. Each test
shows one step that happens in simulations too."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from nsync.core.charter.charter import Place
from nsync.core.log.segment import EMPTY, Dep, Tip, build_changeset
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Identity
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Grant, Revoke, encode_grant, encode_op, encode_revoke
from nsync.crdt.clock import Stamp
from tests.support.simulator.federation import amended, federation
from tests.support.simulator.peer import Peer

MEMBERS = federation(3)
DAY_MS = 86_400_000


def a_peer(name: str) -> Peer:
    return Peer(MEMBERS.charter, MEMBERS.instance(name).author, MEMBERS.keys[name].sign)


def a_segment(
    author: str, tip: Tip, stamp_ms: int, deps: Sequence[Dep] = (), op: bytes = ACKNOWLEDGE
) -> tuple[bytes, Tip]:
    """Returns the frame of a segment that continues `tip`, and the new end of that log."""
    (segment,) = build_changeset(
        [op],
        federation=MEMBERS.charter.federation,
        author=MEMBERS.instance(author).author,
        tip=tip,
        stamp=Stamp(stamp_ms, 0),
        deps=deps,
        sign=MEMBERS.keys[author].sign,
    )
    return segment.frame, Tip(segment.header.last, segment.hash, segment.header.stamp, 0)


def a_dep(author: str, tip: Tip) -> Dep:
    return Dep(MEMBERS.instance(author).author, tip.seq, tip.hash)


def take(peer: Peer, *frames: bytes) -> None:
    """Stores `frames`, and applies what can be applied."""
    peer.receive(frames, "")
    while peer.work(DAY_MS, acknowledges=False):
        pass


def ends(peer: Peer) -> list[tuple[int, bytes]]:
    return [(head.seq, head.hash) for head in peer.heads()]


def test_whoever_stored_a_segment_has_it_after_a_crash() -> None:
    peer = a_peer("atlas")
    frame, tip = a_segment("cms", EMPTY, 1)
    assert peer.receive([frame], "cms") == (1, ())
    peer.kill()
    assert ends(peer) == [(tip.seq, tip.hash)]


def test_a_log_has_no_gaps() -> None:
    peer = a_peer("atlas")
    one, tip = a_segment("cms", EMPTY, 1)
    two, _ = a_segment("cms", tip, 2)
    receipt = peer.receive([two], "cms")
    assert (receipt.stored, len(receipt.refusals), receipt.invalid) == (0, 1, ())
    assert peer.receive([one, two], "cms") == (2, ())


def test_the_second_branch_of_a_fork_does_not_pass_for_the_first() -> None:
    peer = a_peer("atlas")
    (one, tip), (other, other_tip) = (a_segment("cms", EMPTY, stamp_ms) for stamp_ms in (1, 2))
    assert [peer.receive([frame], "cms").stored for frame in (one, one, other, other)] == [1, 0, 1, 0]
    assert ends(peer) == sorted([(1, tip.hash), (1, other_tip.hash)])


def test_a_refused_segment_that_would_begin_a_branch_leaves_nothing() -> None:
    peer = a_peer("atlas")
    one, tip = a_segment("cms", EMPTY, 10)
    two, end = a_segment("cms", tip, 20)
    backdated, _ = a_segment("cms", tip, 5)
    peer.receive([one, two], "cms")
    assert len(peer.receive([backdated], "cms").invalid) == 1
    assert ends(peer) == [(end.seq, end.hash)]


def test_what_names_a_branch_that_is_not_here_yet_waits_for_it() -> None:
    """belle2 has one branch of the log of cms, and atlas has seen the other one. atlas is honest,
    so its segment is applied once that branch is here."""
    peer = a_peer("belle2")
    one, tip = a_segment("cms", EMPTY, 1)
    other, _ = a_segment("cms", EMPTY, 2)
    honest, end = a_segment("atlas", EMPTY, 10, [a_dep("cms", tip)])
    take(peer, other)
    take(peer, honest)
    take(peer, one)
    assert (end.seq, end.hash) in [head[1:] for head in peer.applied_heads()]


def test_what_follows_a_refused_changeset_fares_the_same_in_any_order() -> None:
    bad, tip = a_segment("cms", EMPTY, 1)
    worse, tip = a_segment("cms", tip, 2, [a_dep("cms", tip)])
    after, _ = a_segment("cms", tip, 3)
    at_once, one_by_one = a_peer("atlas"), a_peer("belle2")
    take(at_once, bad, worse, after)
    for frame in (bad, worse, after):
        take(one_by_one, frame)
    assert at_once.tables() == one_by_one.tables()
    assert len(at_once.applied_segments()) == 1


def test_only_what_hangs_on_a_node_is_found_there() -> None:
    """One op has two attachments. The child of the first one is the parent of the second one."""
    top, middle, bottom = (Did("cms", name) for name in ("c1", "c2", "c3"))
    said = encode_op([Assert(Attachment(top, middle), True), Assert(Attachment(middle, bottom), True)])
    peer = a_peer("atlas")
    take(peer, a_segment("cms", EMPTY, 1, op=said)[0])
    assert peer.links_to(middle) == {Attachment(middle, bottom)}


def test_what_a_log_says_after_the_end_that_the_charter_names_is_shown_no_more() -> None:
    peer = a_peer("atlas")
    one, tip = a_segment("cms", EMPTY, 1, op=encode_op([Assert(Did("cms", "c1"), Identity(fields.CONTAINER))]))
    two, _ = a_segment("cms", tip, 2, op=encode_op([Assert(Did("cms", "c2"), Identity(fields.CONTAINER))]))
    take(peer, one, two)
    for members in (MEMBERS, amended(MEMBERS, "cms", [Place(tip.seq, tip.hash)])):
        peer.learn([document.text() for document in members.documents])
        peer.restart_as("atlas", peer.author, MEMBERS.keys["atlas"].sign)
    assert set(peer.catalogue()[0]) == {Did("cms", "c1")}


def test_what_a_home_had_not_seen_when_it_revoked_a_grant_is_void() -> None:
    peer, did = a_peer("belle2"), Did("cms", "c1")
    grant, granted = a_segment("cms", EMPTY, 1, op=encode_grant(Grant("atlas", "cms", "", ("create",), None)))
    said, _ = a_segment(
        "atlas", EMPTY, 2, [a_dep("cms", granted)], encode_op([Assert(did, Identity(fields.CONTAINER))])
    )
    take(peer, grant, said)
    assert did in peer.catalogue()[0]
    take(peer, a_segment("cms", granted, 3, op=encode_revoke(Revoke(granted.hash, 1)))[0])
    assert did not in peer.catalogue()[0]


def test_nobody_holds_up_anothers_log_by_filling_the_room_for_his_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    """The manifests of cms take all the room that they may have here. There is one more, with the
    new key of cms, and atlas has seen a segment of that key (R4.6)."""
    peer, later = a_peer("belle2"), amended(MEMBERS, "cms", [])
    peer.learn([document.text() for document in MEMBERS.documents])
    monkeypatch.setattr("nsync.core.charter.known_documents.MANIFESTS_BYTES_MAX", 1)
    texts = {document.digest: document.text() for document in later.documents}
    ((unknown, manifest),) = ((digest, text) for digest, text in texts.items() if digest not in peer.documents())
    assert not peer.learn([manifest])
    assert peer.documents()[unknown] == "", "its digest is known here, so no peer sends it again"

    (said,) = build_changeset(
        [encode_op([Assert(Did("cms", "c1"), Identity(fields.CONTAINER))])],
        federation=MEMBERS.charter.federation,
        author=later.instance("cms").author,
        tip=EMPTY,
        stamp=Stamp(1, 0),
        deps=(),
        sign=later.keys["cms"].sign,
    )
    heard, end = a_segment("atlas", EMPTY, 2, [Dep(said.header.author, 1, said.hash)])
    take(peer, heard)
    assert peer.learn([manifest])
    assert peer.documents()[unknown] == manifest
    peer.restart_as("belle2", peer.author, MEMBERS.keys["belle2"].sign)
    take(peer, said.frame)
    assert (end.seq, end.hash) in [head[1:] for head in peer.applied_heads()]
    assert Did("cms", "c1") in peer.catalogue()[0]
