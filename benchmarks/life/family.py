"""Runs the workloads of the family `life`, and makes its rows.

The bulk workloads run twice, first with a tenth of the files. Single changesets are the family
`life.single`, in turn with the last release. Attaching and detaching are slow, so they are the
family `life.attachments`, with fewer files. JSON keys, errata and audits are in `records`.

The workloads follow each other in the same databases (`lab`). nsync and logical replication run
once, and the servers flush their commits. A small dataset has 1 to 10 files, and a transaction of
its own; the node wakes up after the last. The new member's database has no statistics. nsync
applies the whole history there, while logical replication copies only the present rows. Disk is the
growth of the receiver's tables and indexes, with dead rows.

In `life.attachments`, one transaction attaches a release to an open dataset in a shared scope, and
another detaches it. In `life.single`, both nodes apply, compare and count after each change; a busy
node does that once for many. Statements are counted without BEGIN and COMMIT, and what is sent in
one call counts once. Both families have new databases.

Each workload records these figures, in CPU microseconds:

    sender, receiver  a node and its database server, from the sender's outbox until neither node
                      has work left, with reading, verifying and storing the log
    checks            comparing and counting at both nodes, which does not delay changesets
    writer            the user's own SQL with nsync's triggers
    floor             the bare rows: the whole server while that SQL runs without triggers, or COPY
                      for a new member; the median of three databases
    logical           both whole servers of logical replication, without the backend that wrote the
                      rows
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks import instances
from benchmarks.life import rows
from benchmarks.life.lab import Cost, Disk, Lab, write
from benchmarks.life.nodes import Federation, Work, exchange, total
from benchmarks.life.workloads import ATTACHMENTS, BULK, SINGLE, WORKLOADS, Change, Writer
from benchmarks.results import Goal, Row, number, say

NAMES = (
    "life_release_vs_logical",
    *(f"life_{name}" for name in BULK),
    "life_wire_bytes",
    "life_disk_bytes",
    "life_disk_vs_rucio",
    "life_time_growth",
    "life_memory_mib",
    "life_memory_growth",
)
NAMES_SINGLE = tuple(f"life_{name}{end}" for name in SINGLE for end in ("", "_statements", "_vs_released"))
NAMES_ATTACHMENTS = tuple(f"life_{name}" for name in ATTACHMENTS)
GOALS = {
    **{f"life_{name}": Goal(most=workload.goal) for name, workload in BULK.items() if workload.goal},
    "life_wire_bytes": Goal(most=60),
    "life_disk_vs_rucio": Goal(most=1),
    "life_memory_mib": Goal(most=512),
    "life_memory_growth": Goal(most=10),
    **{f"life_{name}_statements": Goal(most=150) for name in SINGLE},
    "life_one_file_vs_released": Goal(most=1.1),
}
FILES_MIN, CHANGESETS_MIN, CHANGESETS_MAX = 500, 5, 30


class Life(NamedTuple):
    """Holds the results of the bulk workloads at one size."""

    costs: dict[str, Cost]
    disks: dict[str, Disk]
    """Holds how much the tables have grown since the start, after each workload."""
    wire_bytes: int
    """Counts the bytes of the release between two nodes."""
    start_mib: float
    peak_mib: float


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the servers have their own
    files = max(FILES_MIN, entries // 100)
    tenth, whole = _life(files // 10), _life(files)
    yield headline(_row("release", whole.costs["release"]).figures)
    for name, cost in whole.costs.items():
        disk = whole.disks.get(name)
        sizes = {"nsync_bytes": disk.nsync / files, "rucio_bytes": disk.rucio / files} if disk else {}
        yield _row(name, cost, growth=cost.nsync.cpu_s / tenth.costs[name].nsync.cpu_s, **sizes)
    yield from _sizes(whole, files)
    yield from _growth(tenth, whole, files)


def measure_single(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the servers have their own
    yield from _single(max(CHANGESETS_MIN, min(entries // 100_000, CHANGESETS_MAX)))


def measure_attachments(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the servers have their own
    files = max(FILES_MIN, entries // 500)
    tenth, whole = _attachments(files // 10), _attachments(files)
    for name in ATTACHMENTS:
        yield _row(name, whole[name], growth=whole[name].nsync.cpu_s / tenth[name].nsync.cpu_s)


def _triggers_us(figures: Mapping[str, float]) -> float:
    return max(0.0, figures["writer"] - figures["floor"])


def whole_us(figures: Mapping[str, float]) -> float:
    """Returns all CPU that nsync adds for a unit: the triggers, both sides, and the checks."""
    return _triggers_us(figures) + figures["sender"] + figures["receiver"] + figures["checks"]


def times_logical(figures: Mapping[str, float]) -> float:
    return whole_us(figures) / figures["logical"]


def headline(figures: Mapping[str, float]) -> Row:
    """Returns the first row of the family, from the figures of the release."""
    parts = ", ".join(f"{part} {number(figures[part])}" for part in ("sender", "receiver", "checks"))
    what = (
        f"times logical replication for a release of new files, all included: triggers {number(_triggers_us(figures))}"
    )
    return Row("life_release_vs_logical", times_logical(figures), f"{what}, {parts} µs a file")


def _row(name: str, cost: Cost, **more: float) -> Row:
    """Returns the row of a workload. Its figures are CPU microseconds for each unit."""
    assert min(cost.floor_s, cost.logical_s) > 0, f"a process of a server has ended and blurred a short time: {cost}"
    seconds = {
        "sender": cost.nsync.sender_s,
        "receiver": cost.nsync.receiver_s,
        "floor": cost.floor_s,
        "floor_least": min(cost.floors_s),
        "floor_most": max(cost.floors_s),
        "logical": cost.logical_s,
        "writer": cost.writer_s,
        "checks": cost.checks_s,
    }
    figures = {key: value / cost.units * 1e6 for key, value in seconds.items()}
    title, unit, _ = WORKLOADS[name]
    what = f"times the bare rows, and with triggers and checks {number(times_logical(figures))} times logical replication: {title}"
    spent = f"{number(figures['sender'])} + {number(figures['receiver'])} µs a {unit}"
    figures |= {"units": cost.units, **more}
    return Row(f"life_{name}", cost.nsync.cpu_s / cost.floor_s, f"{what}, {spent}", figures)


# ---- in bulk


def _life(files: int) -> Life:
    writer, costs, disks = Writer(), {}, {}
    warm_up, changes = writer.warm_up(), list(writer.bulk(files))
    with ExitStack() as stack:
        lab = Lab(stack, writer.used, warm_up)
        empty, start_mib, wire_bytes = lab.disk(), max(node.peak_mib() for node in lab.nodes), 0
        known_bytes = lab.cms.call("wire_bytes")
        for change in changes:
            costs[change.name] = _measure_with_checks(lab, change)
            disks[change.name] = Disk(*(now - before for now, before in zip(lab.disk(), empty)))
            wire_bytes = wire_bytes or lab.cms.call("wire_bytes") - known_bytes
        belle2 = lab.new_member()
        costs["new_member"] = lab.catch_up(belle2)._replace(checks_s=belle2.check())
        return Life(costs, disks, wire_bytes, start_mib, max(node.peak_mib() for node in lab.nodes))


def _attachments(files: int) -> dict[str, Cost]:
    writer = Writer()
    warm_up, changes = writer.warm_up(), list(writer.attachments(files))
    with ExitStack() as stack:
        lab = Lab(stack, writer.used, warm_up)
        return {change.name: _measure_with_checks(lab, change) for change in changes}


def _measure_with_checks(lab: Lab, change: Change) -> Cost:
    cost = lab.measure(change)
    say(f"{change.name}, {change.units:,} units: {cost.nsync.cpu_s:.1f} s, the bare rows {cost.floor_s:.2f} s")
    lab.vacuum()
    return cost._replace(checks_s=lab.check())


def _sizes(life: Life, files: int) -> Iterator[Row]:
    what = "bytes a new file between two nodes; 20 of them are the random ones of its checksum and GUID"
    yield Row("life_wire_bytes", life.wire_bytes / files, what)
    first, *_, last = life.disks.values()
    what = f"bytes a file in nsync's tables after a release of {files:,}; Rucio's rows take {first.rucio / files:,.0f}"
    yield Row("life_disk_bytes", first.nsync / files, what)
    what = f"times Rucio's rows are nsync's tables after all workloads: {last.nsync / 1e6:,.0f} and {last.rucio / 1e6:,.0f} MB"
    yield Row("life_disk_vs_rucio", last.nsync / last.rucio, what)


def _growth(tenth: Life, whole: Life, files: int) -> Iterator[Row]:
    growth = {name: cost.nsync.cpu_s / tenth.costs[name].nsync.cpu_s for name, cost in whole.costs.items()}
    worst = max(growth, key=growth.__getitem__)
    bare = whole.costs[worst].floor_s / tenth.costs[worst].floor_s
    what = f"times the CPU with {files:,} files as with a tenth, for the workload that grows most"
    yield Row("life_time_growth", growth[worst], f"{what}: {BULK[worst].title}; its bare rows: {number(bare)}")
    what = f"MiB at most of any node, with {files:,} files; {tenth.peak_mib:.0f} with a tenth"
    yield Row("life_memory_mib", whole.peak_mib, what)
    few_mib, many_mib = (max(1.0, life.peak_mib - life.start_mib) for life in (tenth, whole))
    what = f"times the memory of a tenth, beyond the {whole.start_mib:.0f} MiB with which a node starts"
    yield Row("life_memory_growth", many_mib / few_mib, what)


# ---- one changeset after the other


def _single(count: int) -> Iterator[Row]:
    instances.home()  # Rucio reads its configuration during its import
    from tests.support import released

    writer = Writer()
    warm_up, first, changes = writer.warm_up(), list(writer.single(2)), list(writer.single(count))
    with ExitStack() as stack:
        lab = Lab(stack, writer.used, warm_up)
        old = Federation(stack, lab.main, "released", released.source(released.LAST_RELEASE))
        rows.stage(old.atlas.user, writer.used)
        write(old.atlas.user, warm_up.transactions)
        exchange(old.atlas, old.cms)
        for change in first:  # not counted: both versions compile their SQL
            _in_turn(lab, old, change)
        for change in changes:
            cost, ours, theirs = _in_turn(lab, old, change)
            yield _row(change.name, cost)
            yield from _beside_release(change.name, ours, theirs)


def _in_turn(lab: Lab, old: Federation, change: Change) -> tuple[Cost, list[Work], list[Work]]:
    """Lets the nodes of both versions wake up after each transaction. Returns the whole cost with
    comparing and counting, and the work of each version for each changeset without them."""
    ours: list[Work] = []
    theirs: list[Work] = []
    checks_s: list[float] = []

    def with_nsync() -> tuple[float, Work]:
        writer_s = 0.0
        for sql in change.transactions:
            writer_s += lab.write_s(lab.atlas.user, [sql])
            ours.append(exchange(lab.atlas, lab.cms))
            checks_s.append(lab.check())
            write(old.atlas.user, [sql])
            theirs.append(exchange(old.atlas, old.cms))
        return writer_s, total(ours)

    cost = lab.beside_rivals(change, with_nsync)
    lab.require_equal([], [old.atlas, old.cms])
    return cost._replace(checks_s=sum(checks_s)), ours, theirs


def _beside_release(name: str, ours: list[Work], theirs: list[Work]) -> Iterator[Row]:
    statements = statistics.median(work.statements for work in ours)
    yield Row(f"life_{name}_statements", statements, f"SQL statements at both sides for {SINGLE[name].title}")
    ratios = [one.cpu_s / other.cpu_s for one, other in zip(ours, theirs)]
    now, then = (statistics.median(work.cpu_s for work in works) * 1000 for works in (ours, theirs))
    extremes = f"{number(min(ratios))} to {number(max(ratios))} in {len(ratios)} rounds"
    what = f"of the CPU of the last release for {SINGLE[name].title}: {now:.0f} and {then:.0f} ms; {extremes}"
    yield Row(f"life_{name}_vs_released", statistics.median(ratios), what)
