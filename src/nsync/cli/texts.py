"""Makes the texts of the reports that both a command and the dashboard show."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Optional

from nsync.cli.output import TextTable
from nsync.common.wording import age, counted, size
from nsync.core.catalogue.readings import shown
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.errors import some_of
from nsync.transport.peer_state import SIGN_AHEAD_MS_MAX

if TYPE_CHECKING:
    from nsync.curation.did_report import DidStatus
    from nsync.curation.provenance import StatementReport
    from nsync.instance.state import HomeStatus
    from nsync.monitoring.peers import PeerReport
    from nsync.rucio_bridge.diagnosis.reasons import Wait
    from nsync.store.peers.peer_progress import PeerProgress

SCOPES_SHOWN = 3
"""Limits the scopes of one organisation in a table. --json has all."""
WAITS_SHOWN = 5
"""Limits the reasons with one cause that a report of one DID prints. --json has more."""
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
        return f"{counted(progress.ops, 'op')} {progress.state}"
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


def statement(statement: StatementReport) -> str:
    """Returns one entry of `nsync log`."""
    return f"{statement.time} {statement.author} {statement.seq} {statement.words}"


def did_title(status: DidStatus) -> str:
    """Returns the title of `did_table`."""
    total, seen = status.progress.changesets, status.progress.acknowledged
    return f"changesets with statements about {status.did}: {total}; its home has seen {seen}"


def did_table(status: DidStatus) -> TextTable:
    """Returns how many of the changesets about a DID each instance has, and their effect."""
    total, rows = status.progress.changesets, []
    for name, progress in sorted(status.progress.instances.items()):
        has = "?" if progress.has is None else f"{progress.has} of {total}"
        if name == status.instance:
            has = f"{total} of {total} (here)"
        rows.append((name, progress.effect, str(progress.said), has, f"{progress.saw} of {total}"))
    return TextTable(("instance", "last change", "made", "has (reported)", "has seen (signed)"), rows)


def did_lines(status: DidStatus) -> Iterator[str]:
    """Yields what this instance has of a DID, and what is wrong with it."""
    by_reason: dict[tuple[str, str], list[str]] = {}
    for name, progress in sorted(status.progress.instances.items()):
        if progress.why:
            by_reason.setdefault((progress.effect, progress.why), []).append(name)
    # A long reason is printed once, below, where its advice follows it.
    below = {str(wait): f"see '{wait.cause.value}' below" for wait in status.waits}
    for (effect, why), names in by_reason.items():
        yield f"{effect} at {', '.join(names)}: {below.get(why, why)}"
    yield f"shown: {status.shown or 'nothing'}"
    if status.withdrawal is not None:
        yield str(status.withdrawal)
    elif status.opendata == SUSPENDED:
        listing = "may still show it here, as rows are parked" if status.parked else "leaves it out"
        yield (
            f"open data: SUSPENDED. Rucio's open-data listing {listing}, and it is still shared;"
            " 'nsync did withdraw' at its home takes it back"
        )
    elif status.is_outdated and status.opendata == PUBLIC:
        yield "readers without an account do not get it here, nor see it in lists, until its change is written"
    if status.still_public:
        yield _still_public(status)
    yield from status.containers.values()
    yield f"row in Rucio: {'yes' if status.has_row else 'no'}"
    if (verdict := status.verdict) is not None:
        is_below = verdict.cause == "parked" and status.parked and verdict.example
        text = verdict.text.replace(verdict.example, "see below") if is_below else verdict.text
        why = f"{verdict.cause}: {text}" if verdict.cause else f"files: {verdict.files}"
        to_do = f"\n  to do: {verdict.fix}" if verdict.fix else ""
        yield f"{verdict.state} here ({why}){to_do}"
    if (hidden := status.not_public) is not None:
        yield (
            f"readers get it as incomplete: {hidden.parts} of the files or datasets in it"
            f" {'is' if hidden.parts == 1 else 'are'} SUSPENDED or not public, such as {hidden.example}"
            f"\n  to do: {hidden.home or 'its home'} makes that PUBLIC, or a curator of {status.did} detaches it"
        )
    yield from _wait_lines(status.waits)
    for difference in status.differences:
        if difference.wait is None:
            what = shown(difference.field or difference.what)
            yield f"{difference.standing}: {difference.fact}: {what}\n  to resolve: {difference.resolve}"


def _still_public(status: DidStatus) -> str:
    files = list(map(str, status.still_public))
    records = sorted({str(record) for within in status.still_public.values() for record in within})
    command = f"nsync did withdraw {shlex.join(files)}"
    if len(files) > FILES_SHOWN:
        listing = f"nsync did status --json {shlex.quote(str(status.did))} | jq -r '.still_public[].did | @sh'"
        command = f"{listing} | xargs nsync did withdraw"
    return (
        f"readers still get {len(files)} of its files through {some_of(records)}: {some_of(files, FILES_SHOWN)}"
        f"\n  to take them back, also from there, run at their home: {command}"
    )


def _wait_lines(waits: Iterable[Wait]) -> Iterator[str]:
    for cause, grouped in groupby(waits, key=lambda wait: wait.cause):
        alike = list(grouped)
        yield from (wait.lines() for wait in alike[:WAITS_SHOWN])
        if len(alike) > WAITS_SHOWN:
            yield f"{cause.value}: at least {len(alike) - WAITS_SHOWN} more"
