"""Tells readers where they can fetch files, or why they cannot.

Only the addresses at shared and foreign RSEs are shown. A replica at a private RSE counts as none,
so no answer reveals it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Row

from nsync.core.namespace.keys import Did
from nsync.records.true_names import as_keys
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_bridge.copies.reasons import rank
from nsync.web.public.rses import PfnMaker
from nsync.web.public.view import PublicView

PROBLEMS = ("storage-down", "tape", "damaged", "archive", "no-replica")
"""Why a file has no address. Of several causes the first is named, which ends soonest."""
STORAGE_DOWN, TAPE, DAMAGED, ARCHIVE, NO_REPLICA = PROBLEMS

_DAMAGED = (ReplicaState.BAD, ReplicaState.TEMPORARY_UNAVAILABLE)
"""The states of a replica that its owner has taken out of use."""


def describe(view: PublicView, files: Sequence[Did], paths: Mapping[Did, Sequence[str]]) -> list[dict[str, Any]]:
    """Returns each of these files with its true name, size, checksums and replicas. A replica is
    listed once for each scheme of its RSE."""
    in_rucio = _replica_rows(view, files)
    maker_at = cache(partial(PfnMaker, view.session))
    counted = view.counting.of_files(in_rucio)
    described = {did: _file(view, did, in_rucio[did], count.reasons, maker_at) for did, count in counted.items()}
    without_replica = [did for did, file in described.items() if file["problem"] == NO_REPLICA]
    for did in _in_shown_archives(view, without_replica):
        described[did]["problem"] = ARCHIVE
    return [
        {**view.named(did), **as_keys(paths.get(did, [did.name])), **described[did]}
        for did in files
        if did in described
    ]


def _replica_rows(view: PublicView, files: Sequence[Did]) -> dict[Did, list[Row[Any]]]:
    """Returns for each file its replicas in all states and at all RSEs, or a row without an RSE."""
    columns = f"d.scope, d.name, d.bytes, d.adler32, d.md5, {RSE_ID} AS rse_id, c.state, c.path"
    source = "(SELECT * FROM dids WHERE did_type = 'F') d LEFT JOIN replicas c ON c.scope = d.scope AND c.name = d.name"
    rows = defaultdict(list)
    for row in look_up(view.session, columns, source, ("d.scope", "d.name"), list(map(names_of, files))):
        rows[Did(external(row.scope), row.name)].append(row)
    return rows


def _in_shown_archives(view: PublicView, files: Sequence[Did]) -> set[Did]:
    """Returns those of `files` that lie in an archive which the audience may see."""
    child = ("c.child_scope", "c.child_name")
    columns = f"{', '.join(child)}, {view.visibility.shows_sql('c.scope', 'c.name')}"
    rows = look_up(view.session, columns, "archive_contents c", child, list(map(names_of, files)))
    return {Did(external(scope), name) for scope, name, is_shown in rows if is_shown}


def _file(
    view: PublicView,
    did: Did,
    rows: Sequence[Row[Any]],
    reasons: Mapping[str, str],
    maker_at: Callable[[str], PfnMaker],
) -> dict[str, Any]:
    """Describes a file by the `rows` of its replicas. `reasons` says by RSE id why a replica does
    not count as a copy, and is empty for one that does."""
    addresses, problems = [], {NO_REPLICA}
    for row in rows:
        rse = view.open_rses.get(row.rse_id)
        if rse is None:  # a private RSE
            continue
        if (state := ReplicaState(row.state)) != ReplicaState.AVAILABLE:
            if state in _DAMAGED:
                problems.add(DAMAGED)
        elif rse.is_tape:
            problems.add(TAPE)
        elif rse.is_down:
            problems.add(STORAGE_DOWN)
        elif (reason := reasons.get(row.rse_id)) is not None:  # otherwise its holder has retracted it
            for priority, pfn in maker_at(row.rse_id).of(did, row.path):
                preference = (rank(reason), rse.instance != view.me, priority)
                addresses.append((preference, pfn, rse, reason))

    replicas: dict[str, dict[str, Any]] = {}
    for _, pfn, rse, reason in sorted(addresses):
        if not pfn.startswith("file:"):  # no other machine can use that
            not_counted = {"not_counted": reason} if reason else {}
            replicas.setdefault(pfn, {"rse": rse.rse, "instance": rse.instance, **not_counted, "pfn": pfn})
    problem = None if replicas else min(problems, key=PROBLEMS.index)
    identity = {key: getattr(rows[0], key) for key in ("bytes", "adler32", "md5")}
    return {**identity, "replicas": list(replicas.values()), "problem": problem}
