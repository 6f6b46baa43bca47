"""Runs the workloads of `life` at used members and at pristine ones, in turn.

The used pair has a parked record, hidden files, withdrawn and undone records, kept copies and a
revoked grant. The files of its release are also attached to a second dataset, and detached again.

The pristine pair has the large record too, but not parked. At full size a workload has 20,000
files, or 5000 for attachments, and includes comparing and counting. Single changesets are the
median of ten.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.support.programs.postgres import serve

from benchmarks.life import rows
from benchmarks.life.lab import SETTINGS, write
from benchmarks.life.nodes import FIRST, SECOND, SHARED, UNSHARED, Federation, Node, exchange
from benchmarks.life.workloads import WORKLOADS, Change, Writer
from benchmarks.results import Goal, Row, number, say

TITLES = {
    **{name: workload.title for name, workload in WORKLOADS.items() if name != "new_member"},
    "suspension": "a suspension",
    "parked_replica": "one more replica of a file, which is parked at the used member",
}
"""A new member has no past, so it is left out."""
NAMES = (*(f"used_{name}" for name in TITLES), "used_round_ms")
GOALS = {f"used_{name}": Goal(most=1.5 if name in WORKLOADS else 2) for name in TITLES}
FILES_MIN, CHANGESETS, RECORD_FILES = 200, 10, 50


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the server has its own
    files, writer = max(FILES_MIN, entries // 500), Writer()
    warm_up, large, old = writer.warm_up(), writer.take(files), writer.take(4 * RECORD_FILES)
    released = range(writer.used, writer.used + files)
    release, *bulk = writer.bulk(files)
    second_release, *attachments = writer.attachments(files // 4)
    singles = [*writer.single(CHANGESETS), *_small_changes(large)]
    with ExitStack() as stack:
        server = stack.enter_context(serve(durable=True, settings=SETTINGS))
        pristine, used = pairs = [Federation(stack, server, label) for label in ("pristine", "used")]
        for pair in pairs:
            _prepare(pair, writer.used, warm_up)
        used.atlas.user.execute(f"UPDATE bench_files SET name = 'read me.txt' WHERE i = {large[-1]}")
        for pair in pairs:
            _cpu_s(pair, [rows.dataset(SHARED, "large", FIRST, large)])
        _age(used, old)
        before = [_counts(pair.cms) for pair in pairs]

        yield _compare(pairs, release)
        for sql in (rows.attach(SHARED, "open", released), rows.detach(SHARED, "open", released)):
            _cpu_s(used, [sql])
        yield from (_compare(pairs, change) for change in bulk)
        _compare(pairs, second_release)
        yield from (_compare(pairs, change) for change in attachments)
        yield from (_compare(pairs, change, is_single=True) for change in singles[:-1])
        grown = [[now - then for now, then in zip(_counts(pair.cms), first)] for pair, first in zip(pairs, before)]
        assert grown[0] == grown[1] and rows.digest(pristine.atlas.user) == rows.digest(pristine.cms.user), grown
        yield _compare(pairs, singles[-1], is_single=True)
        round_ms = statistics.median(_round_s(used.cms) for _ in range(5)) * 1000
        yield Row("used_round_ms", round_ms, f"CPU ms for a round of retries, beside {files:,} parked files")


def _small_changes(large: range) -> Iterator[Change]:
    one = "SELECT max(name) FROM dids_opendata WHERE state = 'P' AND name LIKE 'record.%'"
    yield Change("suspension", CHANGESETS, [f"UPDATE dids_opendata SET state = 'S' WHERE name = ({one})"] * CHANGESETS)
    yield Change(
        "parked_replica", CHANGESETS, [rows.replicas(SHARED, SECOND, large[n : n + 1]) for n in range(CHANGESETS)]
    )


def _prepare(pair: Federation, files: int, warm_up: Change) -> None:
    for node in (pair.atlas, pair.cms):
        rows.stage(node.user, files)
    pair.atlas.call("grant_replicas", pair.cms.name, SHARED)
    _cpu_s(pair, warm_up.transactions)
    pair.cms.call("follow_grants")
    exchange(pair.cms, pair.atlas)


def _age(pair: Federation, files: range) -> None:
    """Gives the pair the rest of its past, with four records of these files."""
    atlas, cms = pair.atlas, pair.cms
    records = {
        name: files[n * RECORD_FILES : (n + 1) * RECORD_FILES]
        for n, name in enumerate(("hidden", "withdrawn", "undone", "kept"))
    }
    atlas.call("grant_replicas", cms.name, UNSHARED)
    _cpu_s(pair, [rows.dataset(SHARED, name, FIRST, its_files) for name, its_files in records.items()])
    cms.call("follow_grants")
    for file in records["hidden"][:5]:
        cms.call("hide", SHARED, rows.file_name(file))
    _cpu_s(pair, [rows.replicas(SHARED, FIRST, records["kept"])], at_mirror=True)
    cms.call("add_rule", SHARED, "kept")
    _cpu_s(pair, [rows.detach(SHARED, "kept", records["kept"][1:])])
    atlas.call("revoke", UNSHARED)
    for name, is_undo in (("withdrawn", False), ("kept", False), ("undone", False), ("undone", True)):
        atlas.call("withdraw", SHARED, name, is_undo)
        _cpu_s(pair, [])
    cms.call("follow_grants")
    _cpu_s(pair, [], at_mirror=True)
    kinds = cms.user.execute("SELECT kind FROM nsync_parked UNION SELECT 'copies' FROM nsync_kept_file").fetchall()
    assert {kind for (kind,) in kinds} >= {"whole", "hidden", "kept", "copies"}, kinds


def _cpu_s(pair: Federation, transactions: Sequence[str], at_mirror: bool = False) -> float:
    """Makes a change, and returns what both nodes spend on it, with comparing and counting."""
    atlas, cms = pair.atlas, pair.cms
    sender, receiver = (cms, atlas) if at_mirror else (atlas, cms)
    write(sender.user, transactions)
    return exchange(sender, receiver).cpu_s + atlas.check() + exchange(atlas, cms).cpu_s + cms.check()


def _compare(pairs: Sequence[Federation], change: Change, is_single: bool = False) -> Row:
    """Makes a change in both pairs. Of single changesets the median counts."""
    say(change.name)
    for pair in pairs:
        for node in (pair.atlas, pair.cms):
            write(node.user, ["VACUUM ANALYZE", "CHECKPOINT"])
    turns = [[sql] for sql in change.transactions] if is_single else [list(change.at_mirror or change.transactions)]
    seconds = [[_cpu_s(pair, turn, bool(change.at_mirror)) for pair in pairs] for turn in turns]
    pristine_s, used_s = map(statistics.median, zip(*seconds))
    what = f"times the CPU of pristine members: {TITLES[change.name]}; {number(used_s)} and {number(pristine_s)} s"
    return Row(f"used_{change.name}", used_s / pristine_s, what, {"used_s": used_s, "pristine_s": pristine_s})


def _counts(node: Node) -> list[int]:
    tables = (*rows.TABLES, "dids WHERE datatype IS NOT NULL", "dids_opendata WHERE state = 'S'")
    return [node.user.execute(f"SELECT count(*) FROM {table}").fetchall()[0][0] for table in tables]


def _round_s(node: Node) -> float:
    before = node.cpu_s()
    node.call("retry")
    return node.cpu_s() - before
