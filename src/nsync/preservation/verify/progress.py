"""Stores how far each dataset is checked at each local RSE, and which verifications have not ended.

A worker writes the whole progress of a check with each page, together with the bad files of that
page. So any stored progress is true, also if a worker is killed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, delete, exists, func, insert, select, text, tuple_, update

from nsync.core.namespace.keys import Did
from nsync.preservation.verify.request import UNCHECKABLE
from nsync.rucio_bridge.copies import tables as copies
from nsync.store import schema
from nsync.store.sql.bound_rows import among_dids

FORGOTTEN = -1
"""Stands for `tried_ms` where the RSE has nothing of the dataset any more. The row goes
when its signed result is retracted."""
VERIFICATIONS_MAX = 20
"""Limits the verifications that can be resumed. An older one begins anew."""
CHECKS_MAX = 4
"""Limits the verifications whose checks of one dataset at one RSE are stored."""

_ROW, _VERIFICATION = schema.verified.c, schema.verification.c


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
    """Tells whether each right file was opened."""
    right_file: Optional[Did] = None
    """One file that was right. Later verifications judge the storage by it."""

    @property
    def is_done(self) -> bool:
        """Tells whether each file is counted."""
        return not self.ranges

    def with_ranges(self, old: OpenRange, new: Sequence[OpenRange]) -> CheckProgress:
        """Replaces the range `old`, whoever has claimed it, by the ranges `new`."""
        ranges: list[OpenRange] = []
        for files in self.ranges:
            ranges += new if files.has_same_files(old) else [files]
        return self._replace(ranges=tuple(ranges))

    def with_left_out(self, cause: str, why: str) -> CheckProgress:
        """Counts one more file that was not checked. Only the first `why` of a cause is stored."""
        by_cause = {left_out.cause: left_out for left_out in self.left_out}
        so_far = by_cause.get(cause, LeftOut(cause, 0, why))
        by_cause[cause] = so_far._replace(files=so_far.files + 1)
        return self._replace(left_out=tuple(by_cause.values()))


class Verified(NamedTuple):
    """What is stored of one dataset at one RSE."""

    did: Did
    rse_id: str
    tried_ms: int = 0
    """When a worker last stored progress, or FORGOTTEN."""
    latest: Optional[CheckProgress] = None
    """The check that was stored last, done or not."""
    whole: Optional[CheckProgress] = None
    """The last check that left out no file."""
    trouble: Optional[str] = None
    """Why files were left out."""
    signed_as: Optional[str] = None
    """The name of the RSE in the signed result; None if there is none."""
    by_verification: Mapping[str, CheckProgress] = {}
    """The last check of each verification, by its key, so that different verifications do not
    disturb each other. The column is called `by_run`."""


class OpenVerification(NamedTuple):
    """Describes a verification that has not ended. The table is called `nsync_verify_run`."""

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
    by_dataset: dict[Did, dict[str, Verified]] = {did: {} for did in dids}
    for named in among_dids(connection, schema.verified, dids):
        for verified in map(_verified, connection.execute(select(schema.verified).where(named, _ROW.tried_ms >= 0))):
            by_dataset[verified.did][verified.rse_id] = verified
    return by_dataset


def at_rse(connection: Connection, did: Did, rse_id: str) -> Verified:
    """Returns what is stored of one dataset at one RSE."""
    row = connection.execute(select(schema.verified).where(*_at(did, rse_id))).first()
    return Verified(did, rse_id) if row is None else _verified(row)


def right_files(connection: Connection, rse_id: str, most: int) -> list[Did]:
    """Returns up to `most` files of different datasets that the last checks found intact at an
    RSE."""
    query = select(schema.verified).where(_ROW.rse_id == rse_id).order_by(_ROW.tried_ms.desc()).limit(25 * most)
    file_of = {}
    for verified in map(_verified, connection.execute(query)):
        for check in (verified.whole, verified.latest):  # the newer one wins
            if check is not None and check.right_file is not None:
                file_of[verified.did] = check.right_file
    return list(file_of.values())[:most]


def verified_among(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are public datasets, or have stored checks all the same."""
    public = copies.of(connection, dids)
    with_checks = [did for did, by_rse in of(connection, dids).items() if by_rse]
    return {*public, *with_checks}


def save(
    connection: Connection,
    stored: Verified,
    verification_key: str,
    check: CheckProgress,
    trouble: Optional[str],
    now_ms: int,
) -> None:
    """Stores the progress of a check in the row `stored`. `trouble` says why files were left
    out."""
    others = [(key, other) for key, other in stored.by_verification.items() if key != verification_key]
    newest_first = [(verification_key, check), *others]
    by_verification = {key: its_check._asdict() for key, its_check in newest_first[:CHECKS_MAX]}
    latest = json.dumps(check._asdict())
    values: dict[str, Any] = {
        "tried_ms": now_ms,
        "latest": latest,
        "by_run": json.dumps(by_verification),
        "trouble": trouble,
    }
    if check.is_done:
        values["is_changed"] = True
        if not check.left_out:
            values["whole"] = latest
        elif any(left_out.cause == UNCHECKABLE for left_out in check.left_out):
            values["whole"] = None  # unlike an outage, this lasts, and the earlier check may not have seen the file
    _write(connection, stored.did, stored.rse_id, values)


def mark_changed(connection: Connection, rse_id: str, dids: Collection[Did]) -> None:
    """Notes that the results of these datasets at an RSE are to be signed again."""
    for did in dids:
        _write(connection, did, rse_id, {"is_changed": True})


def forget(connection: Connection, did: Did, rse_id: str) -> None:
    """Notes that an RSE has nothing of a dataset any more."""
    nothing = dict.fromkeys(("latest", "whole", "by_run", "trouble"))
    _write(connection, did, rse_id, {"tried_ms": FORGOTTEN, "is_changed": True, **nothing})


def forget_what_is_not_public(connection: Connection, but: Collection[Did]) -> None:
    """Calls `forget` for all datasets that are not public any more. Those in `but` are still
    verified, so only their signed result goes.

    It does nothing while the node has a container to list, since the datasets in that would seem
    not to be public.
    """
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
    return Verified(
        Did(row.scope, row.name),
        row.rse_id,
        row.tried_ms,
        latest=_progress(json.loads(row.latest)) if row.latest else None,
        whole=_progress(json.loads(row.whole)) if row.whole else None,
        trouble=row.trouble,
        signed_as=row.signed_as,
        by_verification={key: _progress(values) for key, values in json.loads(row.by_run or "{}").items()},
    )


def _progress(values: Any) -> CheckProgress:
    """Turns the decoded JSON of a check back into named tuples."""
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


# ---- verifications


def open_verifications(connection: Connection) -> list[OpenVerification]:
    """Returns the verifications that have not ended, the last seen first."""
    return list(
        map(
            OpenVerification._make,
            connection.execute(select(schema.verification).order_by(_VERIFICATION.seen_ms.desc())),
        )
    )


def note_verification(connection: Connection, verification: OpenVerification) -> None:
    """Notes that a verification is at work, and forgets the oldest ones if there are too many."""
    other_keys = [other.key for other in open_verifications(connection) if other.key != verification.key]
    end_verifications(connection, [verification.key, *other_keys[VERIFICATIONS_MAX - 1 :]])
    connection.execute(insert(schema.verification).values(verification._asdict()))


def end_verifications(connection: Connection, keys: Collection[str]) -> None:
    """Forgets verifications, so that the next ones begin anew."""
    connection.execute(delete(schema.verification).where(_VERIFICATION.key.in_(keys)))
