"""Tests that the dashboard's table of instances agrees with its headline, in every state."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from nsync.core.log.heads import PeerStatusReport
from nsync.instance.state import InstanceSummary, PeerSummary, Problem
from nsync.monitoring.checks.table import CHECKS
from nsync.monitoring.headline import sentence
from nsync.monitoring.instances import BAD, GOOD, WAITS, InstanceRow, rows
from nsync.store.comparisons import Tally

WHOLE = PeerStatusReport(b"", 0, 0, 0, ())
PEERS = [
    PeerSummary("", compared=WHOLE),
    PeerSummary("", compared=WHOLE._replace(incomplete=2)),
    PeerSummary("", compared=WHOLE._replace(uncompared=2)),
    PeerSummary("", compared=WHOLE, parked=("cms 1-2", "")),
    PeerSummary("", compared=WHOLE, answers=False, failing_s=39),
    PeerSummary("", compared=WHOLE, failing_s=39),
    PeerSummary("", answers=False, has_all=False),
    PeerSummary("", has_all=False),
]
TALLIES = [
    Tally(4),
    Tally(3),
    Tally(3, due=1),
    Tally(3, unstated=1),
    Tally(3, incomplete=(("lost", 1),)),
    Tally(3, incomplete=(("hidden", 1),)),
]


def states() -> Iterator[tuple[InstanceSummary, str, list[InstanceRow]]]:
    codes = ("", "parked", "refused-log", "not-captured", "conflict")
    for runs, waiting, tally, code, one, other in itertools.product(
        (True, False), (0, 7), TALLIES, codes, PEERS, PEERS
    ):
        problems = tuple(Problem(its, CHECKS[its].one, "") for its in ("" if runs else "node-down", code) if its)
        peers = (one._replace(name="atlas"), other._replace(name="belle2"))
        here = InstanceSummary(runs, 1, peers, 4, waiting, problems, (), tally)
        yield here, sentence(here), rows("cms", here, {})


def test_the_table_is_green_exactly_when_the_headline_says_complete_everywhere() -> None:
    green = 0
    for here, headline, found in states():
        is_green = all(cell.tone == GOOD for row in found for cell in (row.node, row.changes, row.data))
        assert is_green == ("all complete everywhere" in headline), (here, found)
        green += is_green
    assert green


def test_each_part_of_the_headline_is_in_the_row_of_its_instance() -> None:
    for here, headline, (own, *others) in states():
        assert (own.data.tone == GOOD) == (", all complete" in headline), (headline, own)
        assert (own.node.tone == BAD) == ("the node is not running" in headline)
        if "not all complete" in headline:
            assert own.data.tone == BAD, (headline, own)
        if "changes wait" in headline:
            assert GOOD not in (own.changes.tone, own.data.tone), (headline, own)
        for peer, row in zip(here.peers, others):
            if f"incomplete at {peer.name}" in headline:
                assert row.data.tone == BAD, (headline, row)
            if f"{peer.name} still catching up" in headline or f"not compared at {peer.name}" in headline:
                assert row.data.tone == WAITS, (headline, row)
            if f"{peer.name} has been" in headline or "cut off" in headline:
                assert row.node.tone == BAD, (headline, row)
            if peer.failing_s is not None or not here.runs:
                assert row.changes.text == row.data.text == "not known", "an old report is not shown as the state"
