"""Signs the results of checks at shared RSEs, and reads what others report of replicas here
(R7.12). Nothing is signed about a private RSE, or about data that are not public."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.namespace import checks, holds
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, Retract, Statement, encode_op
from nsync.preservation.verify import bad_copies, not_public, progress
from nsync.preservation.verify.progress import CheckProgress, Verified
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.count import signed_checks
from nsync.rucio_bridge.copies.own_holds import HoldChange
from nsync.rucio_bridge.copies.tables import DamageReport, PublicDataset
from nsync.rucio_bridge.node.bridge import Publisher
from nsync.store.logs.stamps import database_ms

AGAIN_MS = 30 * 86_400_000
"""After how long an unchanged result is signed again. The logs never shrink."""


class OpenReport(NamedTuple):
    """A replica here that another instance has found bad, and this one has not."""

    dataset: Did
    rse_id: str
    damage: DamageReport


def open_reports(connection: Connection, rows: Rows, datasets: Iterable[PublicDataset]) -> Iterator[OpenReport]:
    """Yields the reports about these datasets, unless the replica is already stored as bad."""
    for dataset in datasets:
        for rse_name in sorted({report.rse for report in dataset.reports}):
            rse = rows.rse_of(Rse(rows.instance, rse_name))
            if rse is None:
                continue
            reports = [report for report in dataset.reports if report.rse == rse_name]
            known_bad = bad_copies.of(connection, rse.id, [Did(report.scope, report.name) for report in reports])
            for report in reports:
                if Did(report.scope, report.name) not in known_bad:
                    yield OpenReport(dataset.did, rse.id, report)


def last_reported_ms(reports: Iterable[OpenReport]) -> dict[tuple[Did, str], int]:
    """Returns the time of the newest report for each dataset and RSE id."""
    newest: dict[tuple[Did, str], int] = {}
    for dataset, rse_id, damage in reports:
        newest[dataset, rse_id] = max(damage.checked_ms, newest.get((dataset, rse_id), 0))
    return newest


def sign(tx: RucioTransaction, publisher: Publisher, rows: Sequence[Verified], now_ms: int) -> None:
    """Makes the signed results equal to what is stored. Raises ConfigError if this instance may not
    sign."""
    if changes := ops(tx, rows):
        publisher.publish_ops(tx, changes, now_ms)


def outdated(tx: RucioTransaction, counted: Iterable[PublicDataset], changes: Iterable[HoldChange]) -> list[Verified]:
    """Finds the signed results that the node must correct, since the next verification may be far
    off. `counted` are the new counts, and `changes` the new hold states. Pass the rows to `ops`."""
    return [*_lacking_bad_files(tx, counted), *_without_replicas(tx, changes)]


def _lacking_bad_files(tx: RucioTransaction, counted: Iterable[PublicDataset]) -> Iterator[Verified]:
    """Yields the rows whose signed result names no undeclared bad file although one is stored, as
    after an undone withdrawal."""
    with_bad_files = bad_copies.with_undeclared(tx.connection)
    if not with_bad_files:
        return
    for dataset in counted:
        own_holdings = [own for holding in dataset.holdings for own in holding.rses if own.instance == tx.me.name]
        for own in own_holdings:
            rse = tx.rows.rse_of(Rse(own.instance, own.rse))
            is_signed = own.check is not None and own.check.undeclared > 0
            if rse is not None and (dataset.did, rse.id) in with_bad_files and not is_signed:
                # The row may be FORGOTTEN, which would retract the result.
                yield progress.at_rse(tx.connection, dataset.did, rse.id)._replace(tried_ms=0)


def _without_replicas(tx: RucioTransaction, changes: Iterable[HoldChange]) -> Iterator[Verified]:
    """Yields as FORGOTTEN the rows of the RSEs that have no file of the dataset any more. A result
    with bad files stays: then the replicas may be gone only until they are repaired."""
    for change in changes:
        if change.state != holds.NOT_HELD:
            continue
        rse = tx.rows.rse_of(change.rse)
        if rse is None:
            continue
        stored = progress.at_rse(tx.connection, change.did, rse.id)
        was_all_intact = stored.latest is not None and stored.latest.is_done and not stored.latest.bad
        if was_all_intact and not bad_copies.in_dataset(tx, rse.id, change.did, 1).files:
            yield stored._replace(tried_ms=progress.FORGOTTEN)


def ops(tx: RucioTransaction, rows: Sequence[Verified]) -> list[bytes]:
    """Returns the ops that make the signed results equal to these rows, and marks the rows as
    signed. So the caller must publish the ops in this transaction."""
    if not rows:
        return []
    shared_rses = _shared_rses(tx, {row.rse_id for row in rows})
    signed = signed_checks(tx, [(shared_rses[row.rse_id], row.did) for row in rows if row.rse_id in shared_rses])
    dids = {row.did for row in rows}
    reported_ms = last_reported_ms(open_reports(tx.connection, tx.rows, copies.of(tx.connection, dids).values()))
    private_dids = not_public.among(tx, dids)
    database_now_ms = database_ms(tx.connection)

    statements: list[Statement] = []
    for row in rows:
        rse = shared_rses.get(row.rse_id)
        result = None if rse is None or row.did in private_dids else _result(tx, row, database_now_ms)
        if rse is None or result is None:
            statements += _retraction(tx, row, None)
            progress.mark_signed(tx.connection, row, None)
            continue
        statements += _retraction(tx, row, rse.rse)
        if _is_news(result, signed.get((rse, row.did)), reported_ms.get((row.did, row.rse_id))):
            statements.append(Assert(checks.result_key(rse, row.did), checks.result_value(result)))
        progress.mark_signed(tx.connection, row, rse.rse)
    return [encode_op([statement]) for statement in statements]


def _shared_rses(tx: RucioTransaction, rse_ids: Collection[str]) -> dict[str, Rse]:
    """Returns the names in the federation of those of these RSEs that are shared, by their ids."""
    rses = tx.rows.rses(rse_ids)
    shared_ids = tx.rows.shared_rse_ids()
    return {rse_id: rses[rse_id].fact for rse_id in rse_ids if rse_id in shared_ids and rse_id in rses}


def _retraction(tx: RucioTransaction, row: Verified, rse_name: Optional[str]) -> list[Statement]:
    """Retracts the earlier result of a row, unless it is signed under the RSE's present name.
    `rse_name` is None if there is to be no result."""
    if row.signed_as is None or row.signed_as == rse_name:
        return []
    return [Retract(checks.result_key(Rse(tx.me.name, row.signed_as), row.did))]


def _result(tx: RucioTransaction, row: Verified, database_now_ms: Optional[int]) -> Optional[SignedCheck]:
    """Returns the result to sign for one dataset at one RSE; None if there is nothing to say."""
    if row.tried_ms == progress.FORGOTTEN:
        return None
    bad = bad_copies.in_dataset(tx, row.rse_id, row.did, checks.BAD_MAX)
    check = _check_to_sign(row, bad)
    if check is None:
        return None
    checked_ms = check.began_ms
    if database_now_ms is not None:  # as for stamps, the earlier clock counts (R3.7)
        checked_ms = min(checked_ms, database_now_ms)
    has_read_all = check.is_done and not (check.left_out or check.by_checksum)
    named = tuple(
        BadFile(copy.did.scope, copy.did.name, copy.finding, copy.state == bad_copies.DECLARED, copy.also_bad)
        for copy in bad.first
    )
    return SignedCheck(
        row.did.scope,
        row.did.name,
        checked_ms,
        method=checks.BY_READING if has_read_all else checks.BY_CHECKSUM,
        files=max(check.files, bad.files),
        bytes=check.bytes,
        bad_files=bad.files,
        undeclared=bad.undeclared,
        bad=named,
        is_opened=check.is_opened or not check.by_checksum,
        unreadable=bad.unreadable,
    )


def _check_to_sign(row: Verified, bad: bad_copies.BadInDataset) -> Optional[CheckProgress]:
    """Chooses the check whose time and counts are signed. One that has left out files, or is under
    way, is signed only if files are bad: the others must learn of those."""
    if not bad.files:
        return row.whole
    if row.latest is not None and row.latest.is_done:
        return row.latest
    # There is no check at all if another command has found the bad files.
    return row.whole or row.latest or CheckProgress(min(copy.checked_ms for copy in bad.first))


def _is_news(result: SignedCheck, signed: Optional[SignedCheck], reported_ms: Optional[int]) -> bool:
    """Tells whether a result has changed, is due again, or answers another instance's report."""
    if signed is None:
        return True
    if reported_ms is not None and signed.checked_ms <= reported_ms < result.checked_ms:
        return True
    is_weaker = (signed.method, result.method) == (checks.BY_READING, checks.BY_CHECKSUM)
    has_same_files = (signed.files, signed.bytes) == (result.files, result.bytes)
    if is_weaker and has_same_files and not (signed.bad_files or result.bad_files):
        return False  # or a nightly `--no-read` would make all copies unverified
    # Encoding drops the bad files that do not fit, so only the encoded result can be compared.
    with_signed_time = checks.result_in(checks.result_value(result._replace(checked_ms=signed.checked_ms)))
    if with_signed_time != signed:
        return True
    return abs(result.checked_ms - signed.checked_ms) >= AGAIN_MS  # a wrong clock may have dated it ahead
