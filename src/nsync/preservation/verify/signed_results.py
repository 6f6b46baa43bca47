"""Signs the results of checks at shared RSEs, and reads what others report of replicas here
(R7.12). Nothing is signed about a private RSE."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Optional

from sqlalchemy import Connection

from nsync.core.namespace import checks
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, Retract, Statement, encode_op
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import signed_checks
from nsync.preservation.copies.tables import DamageReport, PublicDataset
from nsync.preservation.verify import bad_copies, progress
from nsync.preservation.verify.progress import Verified
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.tables.rows import Rows

AGAIN_MS = 30 * 86_400_000
"""Says after how long an unchanged result is signed again. The logs never shrink."""


def open_reports(
    connection: Connection, rows: Rows, datasets: Iterable[PublicDataset]
) -> Iterator[tuple[Did, str, DamageReport]]:
    """Yields what others have found bad here and this instance has not, each with its dataset and
    the id of its RSE."""
    for dataset in datasets:
        for name in sorted({one.rse for one in dataset.reports}):
            if (rse := rows.rse_of(Rse(rows.instance, name))) is not None:
                reports = [one for one in dataset.reports if one.rse == name]
                known = bad_copies.of(connection, rse.id, [Did(one.scope, one.name) for one in reports])
                yield from ((dataset.did, rse.id, one) for one in reports if Did(one.scope, one.name) not in known)


def sign(tx: RucioTransaction, publisher: Publisher, rows: Sequence[Verified], now_ms: int) -> None:
    """Makes the signed results equal to what is stored. Raises ConfigError if this instance may not
    sign."""
    rses, shared = tx.rows.rses({one.rse_id for one in rows}), tx.rows.shared_rse_ids()
    facts = {one.rse_id: rses[one.rse_id].fact for one in rows if one.rse_id in shared and one.rse_id in rses}
    before = signed_checks(tx, [(facts[one.rse_id], one.did) for one in rows if one.rse_id in facts])
    reported: dict[tuple[Did, str], int] = {}
    datasets = copies.of(tx.connection, {one.did for one in rows}).values()
    for did, rse_id, report in open_reports(tx.connection, tx.rows, datasets):
        reported[did, rse_id] = max(report.checked_ms, reported.get((did, rse_id), 0))
    statements: list[Statement] = []
    for one in rows:
        rse = facts.get(one.rse_id)
        result = None if rse is None else _result(tx, one)
        signed_as = None if rse is None or result is None else rse.rse
        if one.signed_as not in (None, signed_as):
            statements.append(Retract(checks.result_key(Rse(tx.me.name, str(one.signed_as)), one.did)))
        if rse and result and _is_news(result, before.get((rse, one.did)), reported.get((one.did, one.rse_id))):
            statements.append(Assert(checks.result_key(rse, one.did), checks.result_value(result)))
        progress.mark_signed(tx.connection, one, signed_as)
    if statements:
        publisher.publish_ops(tx, [encode_op([one]) for one in statements], now_ms)


def _result(tx: RucioTransaction, one: Verified) -> Optional[SignedCheck]:
    """Returns what there is to say. A check that left out files is told only if files are bad."""
    if one.tried_ms == progress.FORGOTTEN:
        return None
    count, undeclared, bad = bad_copies.in_dataset(tx, one.rse_id, one.did, checks.BAD_MAX)
    check = one.latest if count and one.latest and (one.latest.is_done or one.whole is None) else one.whole
    if check is None and not count:
        return None
    check = check or progress.CheckProgress(min(copy.checked_ms for copy in bad))
    method = checks.BY_CHECKSUM if check.by_checksum else checks.BY_READING
    named = tuple(
        BadFile(copy.did.scope, copy.did.name, copy.finding, copy.standing == bad_copies.DECLARED, copy.also_bad)
        for copy in bad
    )
    return SignedCheck(
        one.did.scope,
        one.did.name,
        check.began_ms,
        method,
        max(check.files, count),
        check.bytes,
        count,
        undeclared,
        named,
    )


def _is_news(result: SignedCheck, before: Optional[SignedCheck], reported_ms: Optional[int]) -> bool:
    """Tells whether a result has changed, is due again, or answers another instance's report."""
    if before is None or checks.result_in(checks.result_value(result._replace(checked_ms=before.checked_ms))) != before:
        return True
    answers = reported_ms is not None and before.checked_ms <= reported_ms < result.checked_ms
    return answers or result.checked_ms - before.checked_ms >= AGAIN_MS
