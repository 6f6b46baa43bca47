"""Summarises the state of an instance in one sentence: its node, peers and data, and what to do.

    the node runs, and all peers answer
        running · 2 of 2 peers answer · 41 public datasets, all complete everywhere · nothing to do
    one peer does not
        running · 1 of 2 peers answers, cms has been silent for 39 s · 41 public datasets, …
    no peer does
        cut off from atlas for 39 s; complete as of then
    the node cannot write
        the node cannot work: the database is read-only: it is a standby. …
    the node does not run
        the node does not run (last seen 12 min ago): start it with 'nsync serve'

Other problems follow at the end, in the order of the table of checks. `nsync status` and the
dashboard begin with the sentence.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.instance.state import InstanceSummary, PeerSummary, Problem
from nsync.monitoring.checks.table import CHECKS
from nsync.store.comparisons import COMPLETE, INCOMPLETE, NOT_COMPARED
from nsync.wording import age

NAMES_MAX = 3
"""Limits the peers that the sentence names one by one."""

NOT_ALL_COMPLETE, CATCHING_UP = "not all complete", "catching up"

_SAID_OF_PEERS = ("peer-silent", "peer-fails")
_HIDES_DATA = ("unknown-schema", "refused-log", "stamp-ahead", "damaged-segment", "parked")
"""Lists the problems with which a public dataset may be missing here."""
_UNSEEN = ("not-captured", "clock", "closed-key")
"""Lists the problems with which a change here does not lead to a new comparison."""


def sentence(here: InstanceSummary) -> str:
    """Returns the sentence."""
    problems = here.problems
    if here.has_left:
        return "this instance has left the federation, or was expelled: nothing is published or received"
    if any(problem.code == "clone" for problem in problems):  # all else is about the original
        return CHECKS["clone"].one
    if stalled := next((problem for problem in problems if problem.code == "stalled"), None):
        others = [problem for problem in problems if problem is not stalled]
        return " · ".join([f"the node cannot work: {stalled.text}", *_to_do(others)])
    if not here.runs:
        down = next((problem for problem in problems if problem.code == "node-down"), problems[0])
        others = [problem for problem in problems if problem is not down]
        return " · ".join([f"{down.text}: start it with '{down.command}'", *_to_do(others)])
    rest = [problem for problem in problems if problem.code not in _SAID_OF_PEERS]
    if here.is_cut_off:
        longest_s = max(peer.failing_s or 0 for peer in here.peers)
        as_of = "still catching up" if here.waiting else not_complete(here) or "complete"
        return " · ".join(
            [f"cut off from {_names(here.peers)} for {age(longest_s)}; {as_of} as of then", *_to_do(rest)]
        )
    end = _to_do(rest) or ([] if problems or here.is_behind else ["nothing to do"])
    return " · ".join(["running", _peers(here.peers), _data(here), *end])


def _peers(peers: Sequence[PeerSummary]) -> str:
    if not peers:
        return "no peers yet"
    answering = sum(peer.answers for peer in peers)
    text = f"{answering} of {len(peers)} peers {'answers' if answering == 1 < len(peers) else 'answer'}"
    if len(peers) == 1:
        text = "1 of 1 peer answers" if answering else "0 of 1 peer answers"
    for answers, verb in ((False, "silent"), (True, "failing")):
        those = [peer for peer in peers if peer.failing_s is not None and peer.answers is answers]
        if those:
            longest_s = max(peer.failing_s or 0 for peer in those)
            text += f", {_names(those)} {'has' if len(those) == 1 else 'have'} been {verb} for {age(longest_s)}"
    return text


def _data(here: InstanceSummary) -> str:
    count, kind = (
        (here.datasets, "dataset") if here.datasets or not here.tally.total else (here.tally.total, "collection")
    )
    text = f"{count or 'no'} public {kind}{'' if count == 1 else 's'}"
    if here.is_behind:
        if here.uncounted and not here.waiting and not here.tally.due:
            return f"{text}, still counting the copies of {here.uncounted}"
        if here.waiting or not here.tally.due:
            return f"{text}, still catching up" + (f" ({here.waiting} changes wait)" if here.waiting else "")
        return f"{text}, still comparing {here.tally.due}"
    if (lacks := not_complete(here)) is not None:
        return f"{text}, {lacks}"
    if not count or not here.peers:
        return text
    complete, others = f"{text}, {'complete' if count == 1 else 'all complete'}", _at_peers(here.peers)
    if not others and all(peer.failing_s is None for peer in here.peers):
        return f"{complete} everywhere"
    return ", ".join([f"{complete} here", *others])


def not_complete(here: InstanceSummary) -> Optional[str]:
    """Says why the data here cannot be called complete; None if they can."""
    tally, codes = here.tally, {problem.code for problem in here.problems}
    if tally.faulty or codes.intersection(_HIDES_DATA):
        return NOT_ALL_COMPLETE
    if codes.intersection(_UNSEEN) or tally.total < here.marked_datasets or tally.due:
        return "not compared"
    if tally.unstated:
        return f"{tally.unstated} not compared"
    return f"{tally.hidden} hidden here wholly or in part" if tally.hidden else None


def data_at(peer: PeerSummary) -> str:
    """Returns the state of the data at a peer that answers, by its own report: COMPLETE,
    INCOMPLETE, NOT_COMPARED or CATCHING_UP."""
    if peer.parked is not None:
        return INCOMPLETE
    if peer.compared is None:
        return NOT_COMPARED if peer.is_old and peer.has_all else CATCHING_UP
    return INCOMPLETE if peer.compared.incomplete else NOT_COMPARED if peer.compared.uncompared else COMPLETE


def _at_peers(peers: Sequence[PeerSummary]) -> list[str]:
    """Says what keeps the answering peers from being complete."""
    words = {
        INCOMPLETE: "incomplete at {}",
        NOT_COMPARED: "not compared at {}",
        CATCHING_UP: "and {} still catching up",
    }
    answering = [peer for peer in peers if peer.failing_s is None]
    groups = {text: [peer for peer in answering if data_at(peer) == state] for state, text in words.items()}
    return [text.format(_names(those)) for text, those in groups.items() if those]


def _to_do(problems: Sequence[Problem]) -> list[str]:
    """Returns the last part: each kind of problem once. It is empty if there are none."""
    counts: dict[str, int] = {}
    for problem in problems:
        counts[problem.code] = counts.get(problem.code, 0) + problem.things
    said = [CHECKS[code].describe(count) for code, count in counts.items()]
    return [f"to do: {', '.join(said)}"] if said else []


def _names(peers: Sequence[PeerSummary]) -> str:
    names = [peer.name for peer in peers]
    if len(names) > NAMES_MAX:
        names = [*names[: NAMES_MAX - 1], f"{len(names) - NAMES_MAX + 1} more"]
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
