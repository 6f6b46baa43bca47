"""Has Rucio repair bad replicas, where that is safe.

Each is read once more, and then the other replicas of its file until one is right from which Rucio
can copy. A stored checksum says nothing about the bytes, so these are always read. The transaction
that declares tests all conditions again.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Collection, Generator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Callable, NamedTuple, Optional

from rucio.common.exception import RucioException
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, OperationalError

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.failpoints import failpoint
from nsync.preservation.verify import bad_copies, declare_bad, local_copies, probe
from nsync.preservation.verify.bad_copies import DECLARED, UNREPAIRED, BadCopy
from nsync.preservation.verify.local_copies import NEVER_ASKED, FileCopy
from nsync.preservation.verify.probe import Probed
from nsync.preservation.verify.probe_pool import FINDINGS, TICK_S, ProbePool
from nsync.preservation.verify.request import BadReplicaReport, VerifyRequest, VerifyWatcher
from nsync.records.pfn import without_signature
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried, retry_conflicts
from nsync.wording import size

AT_ONCE = 16
"""How many files are repaired side by side. Their rows are read together, and should not be
old when they are declared."""
BUSY_S_MAX = 30.0
"""How long a declaration is tried while a daemon holds the rule. In a large repair the
finisher does so again and again."""
AGAIN = "'nsync verify' tries again"

_REPORTED = (probe.MISSING, probe.DAMAGED)
"""What another holder is told of its replica. One that is unreadable from here may be read
there."""

_Steps = Generator[Future[Optional[Probed]], Optional[Probed], None]


class _Other(NamedTuple):
    """Describes another replica of a bad file."""

    copy: FileCopy
    rse: LocalRse
    obstacle: Optional[str]
    """Why Rucio could not copy from it."""


def report_of(bad: BadCopy, rse: str) -> BadReplicaReport:
    """Returns what the operator is told of a bad replica."""
    text, why = bad.text.removeprefix(f"{rse}: "), release.adapt_commands(bad.why)
    return BadReplicaReport(bad.did, rse, bad.finding, text, bad.standing == DECLARED, why, bad.also_bad)


class Repairer:
    """Settles bad replicas that the guard has let pass."""

    def __init__(
        self,
        database: RucioDatabase,
        pool: ProbePool,
        wanted: VerifyRequest,
        watcher: VerifyWatcher,
        now_ms: Callable[[], int],
        tick: Callable[[], None],
    ) -> None:
        self._database, self._pool, self._watcher, self._now_ms, self._tick = database, pool, watcher, now_ms, tick
        self._wanted = wanted
        self.consents: set[str] = set()
        """The ids of the RSEs of which the operator has answered that the files are really lost."""
        self._was_refused = False
        """Tells whether the last declaration has waited in vain. Then the next does not wait."""

    def may_all_be_lost(self, rse: LocalRse) -> bool:
        """Tells whether files are repaired however many are bad at an RSE."""
        return self._has_consent(rse) or self._wanted.bad_share >= 1

    def _has_consent(self, rse: LocalRse) -> bool:
        return self._wanted.has_consent or rse.id in self.consents

    def repair(self, rse: LocalRse, files: Collection[Did]) -> None:
        """Declares these replicas bad, or stores why not. One that is right now is forgotten. One
        that Rucio has failed to fetch is looked at again."""
        for some in chunks(files, AT_ONCE):
            with self._database.reading() as tx:
                cases = self._cases(tx, rse, some)
            self._side_by_side(cases)

    def _cases(self, tx: RucioTransaction, at: LocalRse, files: Collection[Did]) -> list[_Steps]:
        rows, known = local_copies.of_files(tx.session, files), bad_copies.of(tx.connection, at.id, files)
        declared = {did for did, copy in known.items() if copy.standing == DECLARED}
        failed = {did for did in declared if (at.id, did) in rows and rows[at.id, did].is_given_up}
        asked = [copy for copy in rows.values() if copy.is_available or (copy.rse_id == at.id and copy.did in failed)]
        copies = local_copies.with_addresses(tx.session, [copy._replace(is_available=True) for copy in asked])
        rses, cases = tx.rows.rses({copy.rse_id for copy in copies}), []
        for own in (copy for copy in copies if copy.rse_id == at.id and copy.did in known.keys() - (declared - failed)):
            others = [
                _Other(copy, rses[copy.rse_id], declare_bad.why_not_from(tx, own, rses[at.id], rses[copy.rse_id]))
                for copy in copies
                if copy.did == own.did and copy is not own
            ]
            others.sort(key=lambda other: (bool(other.obstacle), other.rse.fact.instance != tx.me.name, other.rse.name))
            cases.append((self._follow_up if own.did in failed else self._settle)(at, own, known[own.did], others))
        return cases

    def _side_by_side(self, cases: list[_Steps]) -> None:
        """Takes each case to its end. One goes on as soon as its answer is there."""
        ready: deque[tuple[_Steps, Optional[Probed]]] = deque((case, None) for case in cases)
        waiting: dict[Future[Optional[Probed]], _Steps] = {}
        while ready or waiting:
            while ready:
                case, answer = ready.popleft()
                try:
                    waiting[case.send(answer)] = case
                except StopIteration:
                    continue
            ready.extend(
                (waiting.pop(future), future.result()) for future in wait(waiting, TICK_S, FIRST_COMPLETED).done
            )
            self._tick()

    def _settle(self, at: LocalRse, own: FileCopy, before: BadCopy, others: list[_Other]) -> _Steps:
        """Settles one replica. It yields each question to a storage, and is sent the answer."""
        found = yield self._pool.ask(at, own, must_read=True)
        if found is None or found.outcome not in FINDINGS:
            if found is not None and found.outcome == probe.RIGHT:
                self._end_finding(at, own)
            return
        answers: dict[str, Optional[Probed]] = {}
        now_ms = self._now_ms()
        since_ms = now_ms if before.finding == checks.DAMAGED else before.since_ms  # a damaged file was still there
        bad = BadCopy(at.id, own.did, FINDINGS[found.outcome], found.text, now_ms, since_ms, UNREPAIRED)
        if why := self._why_wait(at, own, bad):  # before another holder has to send the whole file
            good, bad = None, bad._replace(why=f"{why}. If it is really lost, run 'nsync verify --rse {at.name} --yes'")
        else:
            good = yield from self._right_one(others, answers)
            bad = bad._replace(why=self._why_none(own, others, answers))
        spoilt = [other for other in others if (answer := answers.get(other.rse.id)) and answer.outcome in _REPORTED]
        failpoint("verify-found-right")
        stored = self._store(own, bad, good, spoilt)
        if stored is not None and (stored.standing, stored.why) != (before.standing, before.why):
            self._watcher.found(report_of(stored, at.name))

    def _why_wait(self, at: LocalRse, own: FileCopy, bad: BadCopy) -> Optional[str]:
        """Says why a bad replica is not repaired yet; None if it is time."""
        if why := why_too_early(bad, self._wanted, self._has_consent(at)):
            return why
        if bad.finding != checks.DAMAGED and not self.may_all_be_lost(at) and self._pool.fails_for_others(at, own):
            return f"the other files that were tried at {at.name} fail too, so the storage may be down"
        with self._database.quick_read() as tx:
            return why_too_much(tx.connection, self._wanted, own.bytes, bad.checked_ms)

    @retried
    def _end_finding(self, at: LocalRse, own: FileCopy) -> None:
        with self._database.writing_rucio() as tx:
            bad_copies.store(tx, at.id, [], ended=[own.did])

    def _follow_up(self, at: LocalRse, own: FileCopy, before: BadCopy, others: list[_Other]) -> _Steps:
        """Reads all copies again after Rucio's transfer has failed. What was found before the
        declaration holds no more."""
        found = yield self._pool.ask(at, own, must_read=True)
        answers: dict[str, Optional[Probed]] = {}
        is_right = found is not None and found.outcome == probe.RIGHT
        good = None if is_right else (yield from self._right_one(others, answers))
        self._store_follow_up(at, own, before, is_right, good, self._why_none(own, others, answers))

    @retried
    def _store_follow_up(
        self, at: LocalRse, own: FileCopy, before: BadCopy, is_right: bool, good: Optional[_Other], why: str
    ) -> None:
        """`why` says why no other replica is `good`."""
        with self._database.writing_known_rucio("nothing is repaired") as tx:
            now = local_copies.of_files(tx.session, [own.did]).get((at.id, own.did))
            if now is None or now.version != own.version or not now.is_given_up:
                return
            if is_right:
                declare_bad.take_back(tx, own)
                bad_copies.store(tx, at.id, [], ended=[own.did])
                return
            if good is not None:
                again = " and ".join(
                    f"'rucio rule update {rule_id} --boost-rule'" for rule_id in declare_bad.locking_rules(tx, own)
                )
                why = f"{good.rse.name} has an intact copy; {good.obstacle or 'remove the cause'}, and run {again}"
                if not declare_bad.why_distrusted(tx, own, good.rse):
                    why += f". {_by_hand(own, good.copy)}"
            after = before._replace(why=f"Rucio could not fetch it: {why}", checked_ms=self._now_ms())
            bad_copies.store(tx, at.id, [after])
        if after.why != before.why:
            self._watcher.found(report_of(after, at.name))

    def _right_one(
        self, others: list[_Other], answers: dict[str, Optional[Probed]]
    ) -> Generator[Future[Optional[Probed]], Optional[Probed], Optional[_Other]]:
        """Reads one replica after another, and returns the first right one. It fills `answers`."""
        for other in (other for other in others if local_copies.never_asked(other.rse) is None):
            answers[other.rse.id] = answer = yield self._pool.ask(other.rse, other.copy, must_read=True)
            if answer is not None and answer.outcome == probe.RIGHT:
                return other
        return None

    def _why_none(self, own: FileCopy, others: list[_Other], answers: Mapping[str, Optional[Probed]]) -> str:
        """Says why no other replica is known to be right."""
        told = []
        for rse in (other.rse for other in others):
            if (never := local_copies.never_asked(rse)) is not None:
                told.append(f"{rse.name} was not asked: {NEVER_ASKED[never]}")
            elif (answer := answers.get(rse.id)) is not None and answer.outcome in FINDINGS:
                told.append(f"at {rse.name} it is {FINDINGS[answer.outcome]} too")
            elif (failure := answer or self._pool.halts.get(rse.id)) is not None:
                told.append(failure.text)
        none = f"no other intact copy was found ({some_of(told)})" if told else "this Rucio knows no other copy"
        return f"{none}; put an intact file at {_address(own)} or make an intact copy readable, and run 'nsync verify'"

    def _store(self, own: FileCopy, bad: BadCopy, good: Optional[_Other], spoilt: list[_Other]) -> Optional[BadCopy]:
        try:
            return self._patiently(lambda: self._decide(own, bad, good, spoilt))
        except (DBAPIError, RucioException) as error:
            if good is None:
                raise
            cause = " ".join(str(getattr(error, "orig", error)).split())[:200]
            refused = bad._replace(why=f"Rucio could not declare it just now ({cause}); {AGAIN}")
            return retry_conflicts(lambda: self._decide(own, refused, None, spoilt))

    def _patiently(self, transaction: Callable[[], Optional[BadCopy]]) -> Optional[BadCopy]:
        """Repeats a transaction while its rows are busy, unless the last one has waited in vain."""
        try:
            stored = retry_conflicts(transaction, patience_s=0 if self._was_refused else BUSY_S_MAX)
        except OperationalError:
            self._was_refused = True
            raise
        self._was_refused &= stored is None or stored.standing != DECLARED
        return stored

    def _decide(self, own: FileCopy, bad: BadCopy, good: Optional[_Other], spoilt: list[_Other]) -> Optional[BadCopy]:
        """Declares, or stores why not. Returns None if the replica has changed since it was read:
        then nothing is known of it."""
        with self._database.writing_known_rucio("nothing is declared bad") as tx:
            if good is not None:
                declare_bad.hold(tx, own.did, [own.rse_id, good.rse.id])
            now = local_copies.of_files(tx.session, [own.did])
            if not own.is_like(now.get((own.rse_id, own.did))):
                return None
            foreign = (other for other in spoilt if other.rse.fact.instance != tx.me.name)
            also_bad = [other.rse.fact for other in foreign if other.copy.is_like(now.get((other.rse.id, own.did)))]
            bad = bad._replace(also_bad=tuple((rse.instance, rse.rse) for rse in also_bad))
            if good is not None:
                why = _why_not(tx, own, good.copy, now.get((good.rse.id, own.did)))
                why = why or why_too_much(tx.connection, self._wanted, own.bytes, self._now_ms())
                if why is None:
                    note_declared(tx.connection, self._wanted, own.bytes, self._now_ms())
                    declare_bad.declare(tx, own, bad.finding)
                    why = f"declared bad; Rucio fetches it again, and the copy at {good.rse.name} was intact"
                    bad = bad._replace(standing=DECLARED)
                bad = bad._replace(why=why)
            bad_copies.store(tx, own.rse_id, [bad])
        return bad


def _why_not(tx: RucioTransaction, own: FileCopy, good: FileCopy, good_now: Optional[FileCopy]) -> Optional[str]:
    """Says why a replica must not be declared bad, although another one was found right."""
    rses = tx.rows.rses({own.rse_id, good.rse_id})
    at, source = rses[own.rse_id], rses[good.rse_id]
    if not good.is_like(good_now) or local_copies.never_asked(source) or local_copies.never_asked(at):
        return f"the intact copy at {source.name}, or one of the RSEs, has changed meanwhile; {AGAIN}"
    if other := local_copies.other_file_at(tx.session, own):
        return (
            f"{other} has the same address and other content, so a repair would overwrite that. If one corrects the"
            " other, import each record that has the old one with --allow-corrections, or release the kept file"
        )
    if why := declare_bad.why_distrusted(tx, own, source):
        return f"{source.name} has an intact copy, but {why}. Then run 'nsync verify'"
    why = declare_bad.why_not_at(tx, own, at)
    if why is None and (obstacle := declare_bad.why_not_from(tx, own, at, source)) is not None:
        why = f"Rucio cannot copy from there: {obstacle}"
    return why and f"{source.name} has an intact copy, but {why}. {_by_hand(own, good)}"


def _by_hand(own: FileCopy, good: FileCopy) -> str:
    return f"To repair it by hand, copy {_address(good)} to {_address(own)} and run 'nsync verify'"


def _address(copy: FileCopy) -> str:
    return without_signature(copy.pfns[0]) if copy.pfns else "its place"


# ---- Decides when a bad replica has waited long enough, and how much is declared in a day.
#
# A data server that is down looks like lost files, and mostly comes back within hours.
#
# | finding    | a single run declares it            | a continuous run declares it         |
# |------------|-------------------------------------|--------------------------------------|
# | damaged    | at once                             | at once, within the day's limit      |
# | missing    | at once                             | after the wait, within that limit    |
# | unreadable | after the wait, or with consent     | after the wait, within that limit    |


HOUR_MS = 3_600_000
_DECLARED_BYTES = "verify declared bytes"
"""Names the stored bytes that all continuous runs have declared, by the hour."""


def why_too_early(bad: BadCopy, wanted: VerifyRequest, has_consent: bool) -> Optional[str]:
    """Says until when a replica that was just found bad may come back by itself; None if not."""
    due_ms = bad.since_ms + int(1000 * wanted.repair_after_s)
    if bad.finding == checks.DAMAGED or bad.checked_ms >= due_ms:
        return None
    if not wanted.is_continuous and (bad.finding == checks.MISSING or has_consent):
        return None
    due = time.strftime("%Y-%m-%d %H:%M", time.gmtime(due_ms // 1000))
    return f"its server may come back, so it is repaired only if it is still {bad.finding} after {due} UTC"


def why_too_much(connection: Connection, wanted: VerifyRequest, file_bytes: int, now_ms: int) -> Optional[str]:
    """Says that a file does not fit into the limit of the last 24 hours; None if it does."""
    if not wanted.is_continuous or sum(_last_day(connection, now_ms).values()) + file_bytes <= wanted.repair_bytes:
        return None
    return f"its repair waits, since it would exceed the --repair-limit of {size(wanted.repair_bytes)} a day"


def note_declared(connection: Connection, wanted: VerifyRequest, file_bytes: int, now_ms: int) -> None:
    """Counts a file for the limit. Call it in the transaction that declares."""
    if wanted.is_continuous:
        by_hour, hour = _last_day(connection, now_ms), now_ms // HOUR_MS
        by_hour[hour] = by_hour.get(hour, 0) + file_bytes
        named_values.write(connection, _DECLARED_BYTES, json.dumps(list(by_hour.items())).encode())


def _last_day(connection: Connection, now_ms: int) -> dict[int, int]:
    stored = json.loads(named_values.read(connection, _DECLARED_BYTES) or "[]")
    return {hour: count for hour, count in stored if hour >= now_ms // HOUR_MS - 24}
