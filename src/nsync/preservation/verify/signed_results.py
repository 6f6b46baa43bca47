"""Signs the results of checks at shared RSEs, and reads what others report of replicas here
(R7.12). Nothing is signed about a private RSE, or about data that are not public."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Optional

from sqlalchemy import Connection

from nsync.core.namespace import checks, holds
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, Retract, Statement, encode_op
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import signed_checks
from nsync.preservation.copies.own_holds import HoldChange
from nsync.preservation.copies.tables import DamageReport, PublicDataset
from nsync.preservation.verify import bad_copies, not_public, progress
from nsync.preservation.verify.progress import Verified
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_bridge.bridge import Publisher
from nsync.store.logs.stamps import database_ms

AGAIN_MS = 30 * 86_400_000
"""After how long an unchanged result is signed again. The logs never shrink."""


def open_reports(
    connection: Connection, rows: Rows, datasets: Iterable[PublicDataset]
) -> Iterator[tuple[Did, str, DamageReport]]:
    """Yields what others have found bad here and this instance has not, each with its dataset and
    the id of its RSE."""
    for dataset in datasets:
        for name in sorted({report.rse for report in dataset.reports}):
            if (rse := rows.rse_of(Rse(rows.instance, name))) is not None:
                reports = [report for report in dataset.reports if report.rse == name]
                known = bad_copies.of(connection, rse.id, [Did(report.scope, report.name) for report in reports])
                yield from (
                    (dataset.did, rse.id, report) for report in reports if Did(report.scope, report.name) not in known
                )


def sign(tx: RucioTransaction, publisher: Publisher, rows: Sequence[Verified], now_ms: int) -> None:
    """Makes the signed results equal to what is stored. Raises ConfigError if this instance may not
    sign."""
    if changes := ops(tx, rows):
        publisher.publish_ops(tx, changes, now_ms)


def outdated(tx: RucioTransaction, counted: Iterable[PublicDataset], changes: Iterable[HoldChange]) -> list[Verified]:
    """Finds the results that the node must correct, since no check may run for long: those that
    lack a known bad file, as after an undone withdrawal, and those whose replicas have all gone."""
    bad, found = bad_copies.places(tx.connection), []
    for dataset in counted if bad else ():
        for at in (at for holding in dataset.holdings for at in holding.rses if at.instance == tx.me.name):
            rse = tx.rows.rse_of(Rse(at.instance, at.rse))
            if rse is not None and (dataset.did, rse.id) in bad and not (at.check and at.check.undeclared):
                found.append(progress.at_rse(tx.connection, dataset.did, rse.id)._replace(tried_ms=0))
    for change in changes:
        if change.state == holds.NOT_HELD and (rse := tx.rows.rse_of(change.rse)) is not None:
            stored = progress.at_rse(tx.connection, change.did, rse.id)
            is_clean = stored.latest is not None and stored.latest.is_done and not stored.latest.bad
            if is_clean and not bad_copies.in_dataset(tx, rse.id, change.did, 1).files:
                found.append(stored._replace(tried_ms=progress.FORGOTTEN))
    return found


def ops(tx: RucioTransaction, rows: Sequence[Verified]) -> list[bytes]:
    """Returns the ops for `sign`, and notes them as signed. Publish them in this transaction."""
    if not rows:
        return []
    rses, shared = tx.rows.rses({verified.rse_id for verified in rows}), tx.rows.shared_rse_ids()
    facts = {
        verified.rse_id: rses[verified.rse_id].fact
        for verified in rows
        if verified.rse_id in shared and verified.rse_id in rses
    }
    before = signed_checks(
        tx, [(facts[verified.rse_id], verified.did) for verified in rows if verified.rse_id in facts]
    )
    reported: dict[tuple[Did, str], int] = {}
    datasets = copies.of(tx.connection, {verified.did for verified in rows}).values()
    for did, rse_id, report in open_reports(tx.connection, tx.rows, datasets):
        reported[did, rse_id] = max(report.checked_ms, reported.get((did, rse_id), 0))
    hidden = not_public.among(tx, {verified.did for verified in rows})
    statements: list[Statement] = []
    now_ms = database_ms(tx.connection)
    for verified in rows:
        rse = facts.get(verified.rse_id)
        result = None if rse is None or verified.did in hidden else _result(tx, verified)
        if result is not None and now_ms is not None:  # as for stamps, the earlier clock counts (R3.7)
            result = result._replace(checked_ms=min(result.checked_ms, now_ms))
        signed_as = None if rse is None or result is None else rse.rse
        if verified.signed_as not in (None, signed_as):
            statements.append(Retract(checks.result_key(Rse(tx.me.name, str(verified.signed_as)), verified.did)))
        if (
            rse
            and result
            and _is_news(result, before.get((rse, verified.did)), reported.get((verified.did, verified.rse_id)))
        ):
            statements.append(Assert(checks.result_key(rse, verified.did), checks.result_value(result)))
        progress.mark_signed(tx.connection, verified, signed_as)
    return [encode_op([statement]) for statement in statements]


def _result(tx: RucioTransaction, verified: Verified) -> Optional[SignedCheck]:
    """Returns what there is to say. A check that left out files is told only if files are bad."""
    if verified.tried_ms == progress.FORGOTTEN:
        return None
    count, undeclared, unreadable, bad = bad_copies.in_dataset(tx, verified.rse_id, verified.did, checks.BAD_MAX)
    check = (
        verified.latest
        if count and verified.latest and (verified.latest.is_done or verified.whole is None)
        else verified.whole
    )
    if check is None and not count:
        return None
    check = check or progress.CheckProgress(min(copy.checked_ms for copy in bad))
    method = checks.BY_CHECKSUM if check.by_checksum else checks.BY_READING
    named = tuple(
        BadFile(copy.did.scope, copy.did.name, copy.finding, copy.standing == bad_copies.DECLARED, copy.also_bad)
        for copy in bad
    )
    return SignedCheck(
        verified.did.scope,
        verified.did.name,
        check.began_ms,
        method,
        max(check.files, count),
        check.bytes,
        count,
        undeclared,
        named,
        check.is_opened or method == checks.BY_READING,
        unreadable,
    )


def _is_news(result: SignedCheck, before: Optional[SignedCheck], reported_ms: Optional[int]) -> bool:
    """Tells whether a result has changed, is due again, or answers another instance's report."""
    if before is None or checks.result_in(checks.result_value(result._replace(checked_ms=before.checked_ms))) != before:
        return True
    answers = reported_ms is not None and before.checked_ms <= reported_ms < result.checked_ms
    return answers or abs(result.checked_ms - before.checked_ms) >= AGAIN_MS  # a wrong clock may have dated it
