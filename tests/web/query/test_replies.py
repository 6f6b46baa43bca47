"""Tests that pages of several instances become one list: nothing is skipped or repeated, while DIDs
are added and one instance lies."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Optional

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.web.auth.rights import DidName
from nsync.web.query import replies
from nsync.web.query.replies import Line, Reply, check_page, did_in, read_lines

NAMES = st.builds(DidName, st.sampled_from("ab"), st.text("xyz", min_size=1, max_size=2))
HELD = st.dictionaries(st.sampled_from(["atlas", "cms", "belle2"]), st.sets(NAMES), min_size=1)


def page(dids: Iterable[DidName], after: Optional[DidName], limit: int) -> Reply:
    """Answers as an instance with these DIDs does."""
    rest = sorted(did for did in dids if after is None or did > after)
    return Reply([did._asdict() for did in rest[:limit]], has_more=len(rest) >= limit)


def read_all(held: dict[str, set[DidName]], limit: int, added: Iterable[tuple[str, DidName]] = ()) -> list[Line]:
    """Reads page after page. Between two pages, an instance gets one of the `added` DIDs."""
    found: list[Line] = []
    after, more = None, iter(added)
    while True:
        said = {name: check_page(page(dids, after, limit), after, limit) for name, dids in held.items()}
        lines, last = replies.merge_pages(said, limit)
        assert len({did_in(line) for line in lines}) <= limit
        found += lines
        if last is None:
            return found
        assert after is None or last > after, "it does not go on"
        after = last
        if (one := next(more, None)) is not None:
            held.setdefault(one[0], set()).add(one[1])


@given(HELD, st.integers(1, 4))
def test_pages_become_the_sorted_union(held: dict[str, set[DidName]], limit: int) -> None:
    found = read_all(held, limit)
    assert [did_in(line) for line in found] == sorted(set().union(*held.values()))
    assert all(set(line["instances"]) == {name for name in held if did_in(line) in held[name]} for line in found)


@given(HELD, st.integers(1, 4), st.lists(st.tuples(st.sampled_from(["atlas", "cms"]), NAMES)))
def test_what_is_there_all_the_time_is_found_once(
    held: dict[str, set[DidName]], limit: int, added: list[tuple[str, DidName]]
) -> None:
    before = set().union(*held.values())
    found = [did_in(line) for line in read_all(held, limit, added)]
    assert found == sorted(set(found))
    assert before <= set(found)


@pytest.mark.parametrize(
    "lie",
    [
        Reply([{"scope": "a", "name": "y"}, {"scope": "a", "name": "x"}]),
        Reply([{"scope": "a", "name": "x"}] * 2),
        Reply([{"scope": "a", "name": "b"}]),
        Reply([], has_more=True),
        Reply([{"scope": "a", "name": "d"}], has_more=True),
        Reply([{"scope": "a", "name": f"d{number}"} for number in range(4)]),
    ],
    ids=["not in order", "the same twice", "of the page before", "more that never comes", "tiny pages", "too long"],
)
def test_a_wrong_page_is_left_out(lie: Reply) -> None:
    checked = check_page(lie, DidName("a", "c"), 3)
    assert not checked.lines
    assert "wrong" in str(checked.problem)


def test_different_answers_about_a_did_stay_apart() -> None:
    old, new = ({"scope": "a", "name": "d", "length": length} for length in (1, 2))
    lines, _ = replies.merge_pages({"atlas": Reply([new]), "cms": Reply([old]), "belle2": Reply([new])}, 1)
    assert [(line["length"], line["instances"]) for line in lines] == [(2, ["atlas", "belle2"]), (1, ["cms"])]


@pytest.mark.parametrize(
    "raw",
    [
        b"[1]",
        rb'{"scope": "a", "name": "\ud800"}',
        b'{"scope": 1, "name": "x"}',
        b'{"scope": "x"}',
        b"\xff",
        b"[" * 99999,
    ],
)
def test_what_is_no_did_is_refused(raw: bytes) -> None:
    with pytest.raises((ValueError, RecursionError)):
        read_lines(raw)
