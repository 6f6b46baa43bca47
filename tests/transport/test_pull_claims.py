"""Tests how pulls are divided: each log is pulled from one peer at a time, every healthy peer gets
a share, and a claim that brings nothing ends."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from nsync.transport.pull_claims import CLAIM_MS, PAUSE_MS, SHARE_OPS_MIN, PullClaims

AUTHORS = [bytes([number]) * 16 for number in range(1, 13)]
MUCH = dict.fromkeys(AUTHORS, SHARE_OPS_MIN)


def register(helpers: int = 3) -> tuple[PullClaims, list[int]]:
    given_back: list[int] = []
    return PullClaims(lambda: helpers, lambda: given_back.append(1)), given_back


def test_little_is_claimed_whole() -> None:
    pulls, _ = register()
    assert pulls.claim("a", dict.fromkeys(AUTHORS, 10), 0) == set(AUTHORS)
    assert pulls.claim("b", dict.fromkeys(AUTHORS, 10), 0) == set()


def test_much_is_shared() -> None:
    pulls, given_back = register()
    shares = [pulls.claim(peer, MUCH, 0) for peer in "abc"]
    assert [len(share) for share in shares] == [4, 4, 4]
    assert set().union(*shares) == set(AUTHORS)
    assert pulls.claim("d", MUCH, 0) == set()
    pulls.release("b", shares[1])
    assert given_back == [1]
    assert pulls.claim("d", MUCH, 0) == shares[1]


def test_with_one_peer_there_is_one_question() -> None:
    assert register(1)[0].claim("a", MUCH, 0) == set(AUTHORS)
    assert register(0)[0].claim("a", MUCH, 0) == set(AUTHORS), "no peer is known to be healthy"


def test_what_was_asked_for_longest_ago_comes_first() -> None:
    pulls, _ = register(12)
    order = []
    for _ in range(24):
        (author,) = claimed = pulls.claim("a", MUCH, 0)
        order.append(author)
        pulls.release("a", claimed)
    assert order == AUTHORS * 2


def test_a_claim_that_brings_nothing_is_taken_over() -> None:
    pulls, given_back = register(1)
    claimed = pulls.claim("a", MUCH, 0)
    assert pulls.renew("a", claimed, claimed, 5)
    assert pulls.claim("b", MUCH, 4 + CLAIM_MS) == set()
    assert pulls.renew("a", claimed, claimed, 6 + CLAIM_MS), "no other peer has taken it over in the meantime"
    assert pulls.claim("b", MUCH, 6 + 2 * CLAIM_MS) == claimed
    assert not pulls.renew("a", claimed, claimed, 6 + 2 * CLAIM_MS)
    pulls.release("a", claimed)
    assert given_back == []
    assert pulls.claim("c", MUCH, 6 + 2 * CLAIM_MS) == set(), "a cannot release what b has taken over"


def test_what_comes_of_one_author_renews_the_claim_on_no_other() -> None:
    pulls, _ = register(1)
    claimed = pulls.claim("a", MUCH, 0)
    own, others = set(AUTHORS[:1]), set(AUTHORS[1:])
    assert pulls.renew("a", claimed, own, CLAIM_MS - 1)
    assert pulls.claim("b", MUCH, CLAIM_MS) == others
    assert pulls.renew("a", claimed, own, CLAIM_MS), "the pull goes on with the log that a still claims"
    assert not pulls.renew("a", claimed, others, CLAIM_MS), "it stops when only segments of other logs come"
    assert not pulls.renew("a", claimed, (), CLAIM_MS), "it stops when nothing new comes"


def test_an_author_that_waits_here_rests() -> None:
    pulls, _ = register(1)
    claimed = pulls.claim("a", MUCH, 0)
    pulls.pause(AUTHORS[:3], 0)
    pulls.release("a", claimed)
    assert pulls.claim("b", MUCH, PAUSE_MS - 1) == set(AUTHORS[3:])
    assert pulls.claim("c", MUCH, PAUSE_MS) == set(AUTHORS[:3])


@given(st.integers(0, 1 << 30), st.integers(1, 5))
def test_no_author_is_ever_asked_of_two(seed: int, helpers: int) -> None:
    """This holds as long as claims are renewed in time. After all claims are released, everything
    can be claimed again."""
    rng, (pulls, _) = random.Random(seed), register(helpers)
    held: dict[str, set[bytes]] = {peer: set() for peer in "abcd"}
    now_ms = 0
    for _ in range(60):
        peer = rng.choice("abcd")
        if held[peer] and rng.randrange(2):
            pulls.release(peer, held.pop(peer))
            held[peer] = set()
        elif not held[peer]:
            missing = {author: rng.randint(1, 3 * SHARE_OPS_MIN) for author in rng.sample(AUTHORS, rng.randint(1, 12))}
            held[peer] = pulls.claim(peer, missing, now_ms)
            assert held[peer] <= set(missing)
        now_ms += rng.randrange(CLAIM_MS)
        assert all(pulls.renew(one, claimed, claimed, now_ms) for one, claimed in held.items())
        assert sum(map(len, held.values())) == len(set().union(*held.values()))
    for peer, claimed in held.items():
        pulls.release(peer, claimed)
    assert pulls.claim("e", dict.fromkeys(AUTHORS, 1), now_ms) == set(AUTHORS)
