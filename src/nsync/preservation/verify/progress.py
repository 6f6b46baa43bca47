"""Stores how far each dataset is checked at each local RSE, and which runs have not ended.

A worker writes the whole progress of a check with each page, together with the bad files of that
page. So any stored progress is true, also if a worker is killed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, delete, exists, func, insert, select, text, tuple_, update

from nsync.core.namespace.keys import Did
from nsync.preservation.copies import tables as copies
from nsync.store import schema
from nsync.store.sql.bound_rows import among_dids

FORGOTTEN = -1
"""Stands for `tried_ms` where the RSE holds nothing of the dataset any more. The row goes
when its signed result is retracted."""
RUNS_MAX = 20
"""Limits the runs that can go on. An older one begins anew."""
RUNS_AT_ONCE = 4
"""Limits the different runs whose checks of one dataset at one RSE are kept."""

_ROW, _RUN = schema.verified.c, schema.verify_run.c


class LeftOut(NamedTuple):
    """Counts the files that were not checked for one cause."""

    cause: str
    files: int
    text: str
    """Why the first of them was not."""


class OpenRange(NamedTuple):
    """Names files of a dataset that are not counted yet. None stands for an end of the dataset."""

    after: Optional[Did] = None
    last: Optional[Did] = None
    worker: Optional[str] = None
    """Who has claimed them."""

    def has_same_files(self, other: OpenRange) -> bool:
        """Tells whether two ranges differ at most in their worker."""
        return (self.after, self.last) == (other.after, other.last)


class CheckProgress(NamedTuple):
    """Says how far one check of a dataset at an RSE has come."""

    began_ms: int
    ranges: tuple[OpenRange, ...] = (OpenRange(),)
    files: int = 0
    """How many files were checked, right or bad."""
    bytes: int = 0
    bad: int = 0
    by_checksum: bool = False
    left_out: tuple[LeftOut, ...] = ()
    is_opened: bool = False
    """Tells whether each right file was opened. In a check that nsync 0.3.0 began, it was not."""
    right_file: Optional[Did] = None
    """One file that was right. Later runs judge the storage by it."""

    @property
    def is_done(self) -> bool:
        """Tells whether each file is counted."""
        return not self.ranges

    def with_ranges(self, old: OpenRange, new: Sequence[OpenRange]) -> CheckProgress:
        """Puts ranges in the place of one."""
        ranges: list[OpenRange] = []
        for files in self.ranges:
            ranges += new if files.has_same_files(old) else [files]
        return self._replace(ranges=tuple(ranges))

    def without(self, cause: str, why: str) -> CheckProgress:
        """Counts one more file that was not checked."""
        counts = {left_out.cause: left_out for left_out in self.left_out}
        before = counts.get(cause, LeftOut(cause, 0, why))
        return self._replace(left_out=tuple({**counts, cause: before._replace(files=before.files + 1)}.values()))


class Verified(NamedTuple):
    """Holds what is stored of one dataset at one RSE."""

    did: Did
    rse_id: str
    tried_ms: int = 0
    latest: Optional[CheckProgress] = None
    whole: Optional[CheckProgress] = None
    """The last check that left out no file."""
    trouble: Optional[str] = None
    signed_as: Optional[str] = None
    by_run: Mapping[str, CheckProgress] = {}
    """The last check of each run, by its key. Runs that were asked for different things do not
    disturb each other."""


class OpenRun(NamedTuple):
    """Describes a run that has not ended."""

    key: str
    command: str
    """The command that resumes it, for the operator."""
    began_ms: int
    seen_ms: int
    by_reading: bool
    """Whether it reads all bytes."""


# ---- datasets


def of(connection: Connection, dids: Collection[Did]) -> dict[Did, dict[str, Verified]]:
    """Returns what is stored of these datasets, by the ids of the RSEs."""
    found: dict[Did, dict[str, Verified]] = {did: {} for did in dids}
    for named in among_dids(connection, schema.verified, dids):
        for verified in map(_verified, connection.execute(select(schema.verified).where(named, _ROW.tried_ms >= 0))):
            found[verified.did][verified.rse_id] = verified
    return found


def at_rse(connection: Connection, did: Did, rse_id: str) -> Verified:
    """Returns what is stored of one dataset at one RSE."""
    row = connection.execute(select(schema.verified).where(*_at(did, rse_id))).first()
    return Verified(did, rse_id) if row is None else _verified(row)


def right_files(connection: Connection, rse_id: str, most: int) -> list[Did]:
    """Returns files of different datasets that the last checks have found right at an RSE."""
    query = select(schema.verified).where(_ROW.rse_id == rse_id).order_by(_ROW.tried_ms.desc()).limit(25 * most)
    found = {}
    for verified in map(_verified, connection.execute(query)):
        for check in (verified.whole, verified.latest):
            if check is not None and check.right_file is not None:
                found[verified.did] = check.right_file
    return list(found.values())[:most]


def known(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are public datasets, or are checked all the same."""
    return {*copies.of(connection, dids), *(did for did, rows in of(connection, dids).items() if rows)}


def save(
    connection: Connection, before: Verified, run_key: str, check: CheckProgress, trouble: Optional[str], now_ms: int
) -> None:
    """Stores the progress of a check. `trouble` says why files were left out."""
    others = [(key, other) for key, other in before.by_run.items() if key != run_key]
    by_run = {key: kept._asdict() for key, kept in [(run_key, check), *others][:RUNS_AT_ONCE]}
    latest = json.dumps(check._asdict())
    values: dict[str, Any] = {"tried_ms": now_ms, "latest": latest, "by_run": json.dumps(by_run), "trouble": trouble}
    if check.is_done:
        values["is_changed"] = True
        if not check.left_out:
            values["whole"] = latest
    _write(connection, before.did, before.rse_id, values)


def mark_changed(connection: Connection, rse_id: str, dids: Collection[Did]) -> None:
    """Notes that the results of these datasets at an RSE are to be signed again."""
    for did in dids:
        _write(connection, did, rse_id, {"is_changed": True})


def forget(connection: Connection, did: Did, rse_id: str) -> None:
    """Notes that an RSE holds nothing of a dataset any more."""
    nothing = dict.fromkeys(("latest", "whole", "by_run", "trouble"))
    _write(connection, did, rse_id, {"tried_ms": FORGOTTEN, "is_changed": True, **nothing})


def forget_what_is_not_public(connection: Connection, but: Collection[Did]) -> None:
    """Does the same for all datasets that are not public any more. Of those in `but`, only the
    signed result goes. It waits while the node has not listed a container."""
    dataset = schema.dataset.c
    if connection.execute(select(dataset.due).where(text("due > 0"), dataset.type == "C").limit(1)).first():
        return
    is_public = exists().where(dataset.scope == _ROW.scope, dataset.name == _ROW.name)
    for row in connection.execute(select(_ROW.scope, _ROW.name, _ROW.rse_id, _ROW.signed_as).where(~is_public)).all():
        did = Did(row.scope, row.name)
        if did not in but:
            forget(connection, did, row.rse_id)
        elif row.signed_as is not None:
            mark_changed(connection, row.rse_id, [did])


def changed(connection: Connection, after: Optional[Verified], most: int) -> list[Verified]:
    """Returns the next rows whose results are to be signed again."""
    key = (_ROW.scope, _ROW.name, _ROW.rse_id)
    later = [] if after is None else [tuple_(*key) > tuple_(*after.did.names, after.rse_id)]  # type: ignore[arg-type]
    query = select(schema.verified).where(text("is_changed"), *later).order_by(*key).limit(most)
    return list(map(_verified, connection.execute(query)))


def mark_signed(connection: Connection, verified: Verified, signed_as: Optional[str]) -> None:
    """Notes that the signed result is up to date. `signed_as` is None if there is none."""
    where = _at(verified.did, verified.rse_id)
    if verified.tried_ms == FORGOTTEN:
        connection.execute(delete(schema.verified).where(*where))
    else:
        _write(connection, verified.did, verified.rse_id, {"is_changed": False, "signed_as": signed_as})


def troubles(connection: Connection, most: int) -> list[tuple[str, int, str]]:
    """Returns the ids of the RSEs where files were left out, each with the number of such datasets
    and one reason. It reads `most` datasets."""
    some = select(_ROW.rse_id, _ROW.trouble).where(_ROW.trouble.is_not(None)).limit(most).subquery()
    query = select(some.c.rse_id, func.count(), func.min(some.c.trouble)).group_by(some.c.rse_id)
    return sorted((rse_id, count, why) for rse_id, count, why in connection.execute(query))


def _write(connection: Connection, did: Did, rse_id: str, values: dict[str, Any]) -> None:
    if not connection.execute(update(schema.verified).where(*_at(did, rse_id)).values(values)).rowcount:
        new = {"scope": did.scope, "name": did.name, "rse_id": rse_id, "tried_ms": 0, "is_changed": False}
        connection.execute(insert(schema.verified).values(new | values))


def _at(did: Did, rse_id: str) -> tuple[ColumnElement[bool], ...]:
    return _ROW.scope == did.scope, _ROW.name == did.name, _ROW.rse_id == rse_id


def _verified(row: Row[Any]) -> Verified:
    latest, whole = (_progress(json.loads(stored)) if stored else None for stored in (row.latest, row.whole))
    by_run = {key: _progress(values) for key, values in json.loads(row.by_run or "{}").items()}
    did = Did(row.scope, row.name)
    return Verified(did, row.rse_id, row.tried_ms, latest, whole, row.trouble, row.signed_as, by_run)


def _progress(values: Any) -> CheckProgress:
    if isinstance(values, list):  # as nsync 0.3.0 has stored it
        began_ms, after, is_done, *counts = values
        check = CheckProgress(began_ms, () if is_done else (OpenRange(after),), *counts)
    else:
        check = CheckProgress(**values)
    return check._replace(
        ranges=tuple(OpenRange(_did(after), _did(last), worker) for after, last, worker in check.ranges),
        left_out=tuple(map(LeftOut._make, check.left_out)),
        right_file=_did(check.right_file),
    )


def _did(stored: Any) -> Optional[Did]:
    if stored is None:
        return None
    _, scope, name = stored
    return Did(scope, name)


# ---- runs


def open_runs(connection: Connection) -> list[OpenRun]:
    """Returns the runs that have not ended, the last seen first."""
    return list(map(OpenRun._make, connection.execute(select(schema.verify_run).order_by(_RUN.seen_ms.desc()))))


def note_run(connection: Connection, run: OpenRun) -> None:
    """Notes that a run is at work."""
    others = [open_run.key for open_run in open_runs(connection) if open_run.key != run.key]
    end_runs(connection, [run.key, *others[RUNS_MAX - 1 :]])
    connection.execute(insert(schema.verify_run).values(run._asdict()))


def end_runs(connection: Connection, keys: Collection[str]) -> None:
    """Forgets runs, so that the next ones begin anew."""
    connection.execute(delete(schema.verify_run).where(_RUN.key.in_(keys)))
