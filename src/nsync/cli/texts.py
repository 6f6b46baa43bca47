"""Makes the texts of the reports that both a command and the dashboard show."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Optional

from more_itertools import map_reduce, unique_everseen

from nsync.cli import library
from nsync.cli.output import TextTable
from nsync.common.wording import age, by_sentence, counted, size
from nsync.core.catalogue.readings import shown
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.errors import some_of
from nsync.transport.peer_clocks import SIGN_AHEAD_MS_MAX

if TYPE_CHECKING:
    from nsync.curation.did_report import DidStatus
    from nsync.instance.state import HomeStatus
    from nsync.monitoring.peers import PeerReport
    from nsync.rucio_bridge.diagnosis.reasons import Wait
    from nsync.store.peers.peer_progress import PeerProgress

SCOPES_SHOWN = 3
"""Limits the scopes of one organisation in a table. --json has all."""
WAITS_SHOWN = 5
"""Limits the reasons with one fix that a report of one DID prints without --verbose."""
FILES_SHOWN = 20
"""Limits the files that a report of one DID names. --json has all."""
OPS_READ = 200
"""Limits the ops that a report of one DID reads, unless the operator asks for more."""

# ---- replication progress


def progress_table(homes: Mapping[str, HomeStatus], names: Sequence[str]) -> TextTable:
    """Returns how much of each organisation's logs the instances `names` have."""
    rows = [
        (_scopes(home, row.scopes), *(_progress(row.peers[peer]) for peer in names))
        for home, row in sorted(homes.items())
    ]
    return TextTable(("organisation: scopes", *names), rows)


def _scopes(home: str, scopes: Sequence[str]) -> str:
    more = f" and {len(scopes) - SCOPES_SHOWN} more" if len(scopes) > SCOPES_SHOWN else ""
    return f"{home}: {', '.join(scopes[:SCOPES_SHOWN])}{more}" if scopes else home


def _progress(progress: PeerProgress) -> str:
    if progress.ops:
        return f"{counted(progress.ops, 'log entry')} {progress.state}"
    return {"same": "all", "unknown": "?"}.get(progress.state, progress.state)


# ---- peers

PEER_COLUMNS = ("peer", "last answer", "round trip", "clock", "in", "out", "release")


def peer_row(peer: PeerReport, now_ms: int) -> tuple[str, ...]:
    """Returns the cells of one peer, by PEER_COLUMNS."""
    record = peer.record
    return (
        record.name,
        ago(record.contact_ms, now_ms),
        "" if record.round_trip_ms is None else f"{record.round_trip_ms} ms",
        "" if record.offset_ms is None else _ahead_or_behind(record.offset_ms),
        size(record.bytes_in),
        size(record.bytes_out),
        peer.release,
    )


def clock_offset(offset_ms: Optional[int]) -> str:
    """Says how a peer's clock differs from the local one."""
    if offset_ms is None:
        return "not known"
    text = _ahead_or_behind(offset_ms)
    return f"{text}: compare both with the correct time" if abs(offset_ms) > SIGN_AHEAD_MS_MAX else text


def _ahead_or_behind(offset_ms: int) -> str:
    if not offset_ms:
        return "the same"
    return f"{abs(offset_ms)} ms {'ahead' if offset_ms > 0 else 'behind'}"


def ago(then_ms: Optional[int], now_ms: int) -> str:
    """Says how long ago something happened."""
    return "never" if then_ms is None else f"{age((now_ms - then_ms) // 1000)} ago"


# ---- one DID


_EFFECTS = {"in effect": "up to date", "only stored": "received, but not in effect", "unknown": "not known"}
"""The words for people, by the effects of `--json`."""


def did_answer(status: DidStatus) -> str:
    """Says in one sentence what a DID is here, and below it what its title and DOI are."""
    named = {"title": status.title, "DOI": status.doi}
    return "\n".join([_did_state(status), *(f"  {label}: {value}" for label, value in named.items() if value)])


def _did_state(status: DidStatus) -> str:
    did, here, verdict = status.did, status.state_here, status.verdict
    if status.withdrawal is not None:
        return f"{status.withdrawal}."
    if status.shown is None:
        return f"{did} is not in the shared namespace; 'nsync log {shlex.quote(str(did))}' shows why."
    if here != status.opendata and here is not None:
        why = ", and that is not published yet" if status.is_unpublished else " only"
        return f"{did} is {here} in this Rucio{why}. For the other members it is {status.opendata or 'not open data'}."
    state = f"a {status.opendata or 'shared'} {status.shown}"
    if status.parked:
        return f"{did} is {state}, but {'changes of it are' if status.row else 'it is'} blocked from this Rucio."
    if status.row is None:
        return f"{did} is {state}, but it is not in this Rucio."
    if verdict is None:
        return f"{did} is {state}."
    files = "" if verdict.cause else f" ({counted(verdict.files, 'file')})"
    return f"{did} is {state}, and {verdict.state} here{files}."


def did_table(status: DidStatus) -> TextTable:
    """Returns for each instance whether the changes of a DID are in effect there."""
    below = set(map(str, status.waits))  # `did_lines` has these, with their advice
    rows = []
    for name, progress in sorted(status.progress.instances.items()):
        state = _EFFECTS[progress.effect]
        if progress.why and progress.why not in below:
            state += f": {progress.why}"
        elif name == status.instance and status.is_unpublished:
            state = "has changes that are not published"
        rows.append((name, state))
    return TextTable(("member", "state"), rows)


def did_lines(status: DidStatus, verbose: bool = False) -> Iterator[str]:
    """Yields what is wrong with a DID: each cause once, with its fix below it."""
    if status.withdrawal is None and status.opendata == SUSPENDED == status.state_here:
        listing = "may still show it here" if status.parked else "leaves it out"
        yield f"Rucio's open-data listing {listing}. It is still shared, until its home runs 'nsync did withdraw'."
    elif status.is_outdated and status.opendata == PUBLIC:
        yield "readers without an account do not get it here, nor see it in lists, until its change is written"
    if status.still_public:
        yield _still_public(status)
    yield from status.containers.values()
    if (verdict := status.verdict) is not None and verdict.cause and not status.waits_explain_verdict:
        to_do = f"\n  to do: {by_sentence(verdict.fix)}" if verdict.fix else ""
        yield f"{verdict.cause}: {verdict.text}{to_do}"
    yield from wait_lines(status.waits, verbose)
    for difference in status.differences:
        if difference.wait is None:
            what = f"{shown(difference.field)} of {difference.fact}" if difference.field else difference.fact
            yield f"{difference.standing}: {what} differs from what is shared\n  to do: {difference.resolve}"


def _still_public(status: DidStatus) -> str:
    files = list(map(str, status.still_public))
    records = sorted({str(record) for within in status.still_public.values() for record in within})
    command = f"nsync did withdraw {shlex.join(files)}"
    if len(files) > FILES_SHOWN:
        listing = f"nsync did status --json {shlex.quote(str(status.did))} | jq -r '.still_public[].did | @sh'"
        command = f"{listing} | xargs nsync did withdraw"
    return (
        f"readers still get {len(files)} of its files through {some_of(records)}: {some_of(files, FILES_SHOWN)}\n  to "
        f"take them back, also from there, their owner runs: {command}"
    )


def wait_lines(waits: Sequence[Wait], verbose: bool) -> Iterator[str]:
    """Yields each reason once, and each fix once, after the reasons that have it. Only `verbose`
    names each fact, also those that merely wait for another one."""
    causes = [wait for wait in waits if verbose or wait.cause is not library.reasons.Cause.BEHIND_PARKED]
    for alike in map_reduce(causes or waits, lambda wait: (wait.cause, wait.advice)).values():
        *others, last = alike if verbose else islice(unique_everseen(alike, lambda wait: wait.reason), WAITS_SHOWN)
        yield from (f"{wait.cause.value}: {by_sentence(str(wait))}" for wait in others)
        yield last.lines(more=len(alike) - len(others) - 1)
