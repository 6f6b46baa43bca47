"""Tests the sentence with which `nsync status` begins, case by case, and that it agrees with the
exit code."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from nsync.common.wording import age
from nsync.core.log.heads import PeerStatusReport
from nsync.instance.checks import Subject
from nsync.instance.state import InstanceSummary, PeerSummary, Problem
from nsync.monitoring.checks.table import CHECKS, Cost
from nsync.monitoring.headline import sentence
from nsync.store.comparisons import Tally

WHOLE = PeerStatusReport(b"", 0, 0, 0, ())
ATLAS, CMS = PeerSummary("atlas", compared=WHOLE), PeerSummary("cms", compared=WHOLE)
SILENT = PeerSummary("cms", answers=False, failing_s=39, reason="cms is down")
FAILS = PeerSummary("cms", failing_s=300, reason="cms refuses a segment")
NEVER_ASKED = PeerSummary("cms", answers=False, has_all=False)
FETCHES = PeerSummary("cms", has_all=False)
CANNOT_CALL = CMS._replace(unreached="atlas (https://atlas) could not be reached")
TWO = (ATLAS, CMS)
OF_THE_EXCHANGE = ("node-down", "peer-silent", "peer-fails", "unreached")
"""The checks that look only at the node and its peers."""


def checked(here: InstanceSummary) -> InstanceSummary:
    """Adds the problems that follow from the node and the peers."""
    subject = Subject(None, 0)  # type: ignore[arg-type]
    subject.summary = here
    found = [*here.problems, *(one for code in OF_THE_EXCHANGE for one in CHECKS[code].run(subject))]
    found.sort(key=lambda one: list(CHECKS).index(one.code))
    return here._replace(problems=tuple(one for one in found if not one.is_note))


def problem(code: str, count: int = 1) -> Problem:
    return Problem(code, "what is wrong", "nsync doctor", count)


def running(
    *peers: PeerSummary, datasets: int = 41, waiting: int = 0, others: tuple[Problem, ...] = (), **tally: Any
) -> InstanceSummary:
    return InstanceSummary(
        True,
        1,
        peers,
        datasets,
        waiting,
        others,
        (),
        Tally(**{"complete": datasets, **tally}),
        marked_datasets=datasets,
    )


@pytest.mark.parametrize(
    ("here", "code", "text"),
    [
        # all in order
        (
            running(*TWO),
            0,
            "running · 2 of 2 peers answer · 41 public datasets, all complete everywhere · nothing to do",
        ),
        (
            running(ATLAS, datasets=1),
            0,
            "running · 1 of 1 peer answers · 1 public dataset, complete everywhere · nothing to do",
        ),
        (running(*TWO, datasets=0), 0, "running · 2 of 2 peers answer · no public datasets · nothing to do"),
        (running(), 0, "running · no peers yet · 41 public datasets · nothing to do"),
        (
            running(ATLAS, FETCHES),
            0,
            "running · 2 of 2 peers answer · 41 public datasets, all complete here, and cms still catching up"
            " · nothing to do",
        ),
        (
            running(datasets=0)._replace(failing=("server",)),
            3,
            "running · no peers yet · no public datasets · no answer from server, asking again",
        ),
        # catching up
        (
            running(*TWO, waiting=12),
            3,
            "running · 2 of 2 peers answer · 41 public datasets, still catching up (12 changes wait)",
        ),
        (running(ATLAS, NEVER_ASKED), 3, "running · 1 of 2 peers answers · 41 public datasets, still catching up"),
        # peers
        (
            running(ATLAS, SILENT._replace(has_all=False)),
            0,
            "running · 1 of 2 peers answers, cms has been silent for 39 s · 41 public datasets, all complete here"
            " · nothing to do",
        ),
        (
            running(ATLAS, SILENT._replace(failing_s=8000)),  # it has all, and atlas would pass its changes on
            0,
            "running · 1 of 2 peers answers, cms has been silent for 2 h · 41 public datasets, all complete here"
            " · nothing to do",
        ),
        (
            running(ATLAS, SILENT._replace(failing_s=8000, has_all=False)),  # it may lack a suspension
            4,
            "running · 1 of 2 peers answers, cms has been silent for 2 h · 41 public datasets, all complete here",
        ),
        (
            running(ATLAS, FAILS),
            4,
            "running · 2 of 2 peers answer, cms has been failing for 5 min · 41 public datasets, all complete here",
        ),
        (running(SILENT), 3, "cut off from cms for 39 s; complete as of then"),
        (
            running(SILENT, SILENT._replace(name="ska", failing_s=8000)),
            4,
            "cut off from cms and ska for 2 h; complete as of then",
        ),
        (running(SILENT, waiting=5), 3, "cut off from cms for 39 s; still catching up as of then"),
        (
            running(SILENT, others=(problem("conflict", 2), problem("rolled-back"))),
            4,
            "cut off from cms for 39 s; complete as of then · to do: the last transaction was rolled back, 2 conflicts",
        ),
        (
            running(ATLAS, CANNOT_CALL),
            4,
            "running · 2 of 2 peers answer · 41 public datasets, all complete everywhere"
            " · to do: 1 peer cannot reach this node",
        ),
        # the node
        (
            InstanceSummary(False, 720, TWO, 41, 0),
            4,
            "the node is not running (last seen 12 min ago): start it with 'nsync serve'",
        ),
        (
            InstanceSummary(False, None, (SILENT,), 0, 7),
            4,
            "the node is not running (it has never run here): start it with 'nsync serve'",
        ),
        (
            InstanceSummary(False, 5, TWO, 41, 0, (problem("conflict"),)),
            4,
            "the node is not running (last seen 5 s ago): start it with 'nsync serve' · to do: 1 conflict",
        ),
        # "complete" is said only of what was compared
        (running(ATLAS, due=2), 3, "running · 1 of 1 peer answers · 41 public datasets, still comparing 2"),
        (
            running(ATLAS, complete=40),
            0,
            "running · 1 of 1 peer answers · 41 public datasets, not compared · nothing to do",
        ),
        (running(FETCHES, unstated=1), 3, "running · 1 of 1 peer answers · 41 public datasets, still catching up"),
        (
            running(ATLAS, PeerSummary("cms")),  # it has the logs, and has not applied or compared them
            0,
            "running · 2 of 2 peers answer · 41 public datasets, all complete here, and cms still catching up"
            " · nothing to do",
        ),
        (
            running(CMS._replace(compared=WHOLE._replace(incomplete=1)), others=(problem("incomplete-at-peer"),)),
            4,
            "running · 1 of 1 peer answers · 41 public datasets, all complete here, incomplete at cms"
            " · to do: 1 peer shows data wrongly",
        ),
        (
            running(SILENT, incomplete=(("unreadable", 2),), others=(problem("incomplete", 2),)),
            4,
            "cut off from cms for 39 s; not all complete as of then · to do: 2 public collections are incomplete",
        ),
        (
            running(ATLAS, others=(problem("not-captured"),)),
            4,
            "running · 1 of 1 peer answers · 41 public datasets, not compared"
            " · to do: changes in this Rucio are not noticed",
        ),
        (
            running(ATLAS, datasets=0, complete=1),
            0,
            "running · 1 of 1 peer answers · 1 public collection, complete everywhere · nothing to do",
        ),
        # the data
        (
            running(*TWO, others=(problem("parked", 3), problem("branched-log"), problem("branched-log"))),
            4,
            "running · 2 of 2 peers answer · 41 public datasets, not all complete"
            " · to do: 2 instances have signed from two databases, 3 shared entries are blocked",
        ),
    ],
)
def test_the_sentence_and_the_exit_code(here: InstanceSummary, code: int, text: str) -> None:
    assert (sentence(checked(here)), checked(here).exit_code) == (text, code)


def test_each_problem_is_in_the_sentence_the_list_and_the_exit_code() -> None:
    codes = [code for code, check in CHECKS.items() if check.cost <= Cost.QUICK and not check.is_note]
    for code, runs, peers in itertools.product(codes, (True, False), (TWO, (SILENT,))):
        if code in (*OF_THE_EXCHANGE, "outdated-tables"):  # without tables there is no sentence
            continue
        here = checked(InstanceSummary(runs, 1, peers, 3, 0, (problem(code),)))
        assert CHECKS[code].one in sentence(here)
        assert "nothing to do" not in sentence(here)
        assert here.exit_code == 4
        assert code in [one.code for one in here.problems]


@pytest.mark.parametrize(
    ("seconds", "text"), [(-1, "0 s"), (119, "119 s"), (120, "2 min"), (7200, "2 h"), (172_800, "2 days")]
)
def test_ages(seconds: int, text: str) -> None:
    assert age(seconds) == text
