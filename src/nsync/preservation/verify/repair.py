"""Has Rucio repair bad replicas, where that is safe.

Each is read once more, and then the other replicas of its file until one is right from which Rucio
can copy. A stored checksum says nothing about the bytes, so these are always read. The transaction
that declares tests all conditions again.

A bad file stops counting at once, which can be undone. Declaring it bad overwrites it, so that may
have to wait. Signed results list an unreadable file as bad too, so that no node counts it.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Collection, Generator, Iterable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from typing import Callable, NamedTuple, Optional

from rucio.common.exception import RucioException
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, OperationalError

from nsync.common.failpoints import failpoint
from nsync.common.wording import size
from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.preservation.verify import bad_copies, declare_bad, local_copies, probe
from nsync.preservation.verify.bad_copies import DECLARED, POSTPONED, UNREPAIRED, BadCopy
from nsync.preservation.verify.local_copies import NEVER_ASKED, FileCopy
from nsync.preservation.verify.probe import Probed
from nsync.preservation.verify.probe_pool import FINDINGS, TICK_S, ProbePool
from nsync.preservation.verify.request import BadReplicaReport, VerifyRequest, VerifyWatcher
from nsync.records.pfn import without_signature
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried, retry_conflicts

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
"""The repair of one replica. It yields each question to a storage, and is sent the answer. So one
thread can work on several repairs, and only that thread uses the database."""


class _Other(NamedTuple):
    """Describes another replica of a bad file."""

    copy: FileCopy
    rse: LocalRse
    obstacle: Optional[str]
    """Why Rucio could not copy from it."""


def report_of(bad: BadCopy, rse: str) -> BadReplicaReport:
    """Returns what the operator is told of a bad replica."""
    return BadReplicaReport(
        bad.did,
        rse,
        bad.finding,
        text=bad.text,
        declared=bad.state == DECLARED,
        why=bad.why,
        also_bad=bad.also_bad,
        is_postponed=bad.state == POSTPONED,
    )


class Repairer:
    """Repairs bad replicas, once `scan` has found that they are not too many."""

    def __init__(
        self,
        database: RucioDatabase,
        pool: ProbePool,
        request: VerifyRequest,
        watcher: VerifyWatcher,
        now_ms: Callable[[], int],
        tick: Callable[[], None],
    ) -> None:
        self._database = database
        self._pool = pool
        self._request = request
        self._watcher = watcher
        self._now_ms = now_ms
        self._tick = tick
        self.consents: set[str] = set()
        """The ids of the RSEs of which the operator has answered that the files are really lost."""
        self._has_waited_in_vain = False
        """Whether the last declaration has timed out on busy rows. Then the next does not wait."""

    def may_all_be_lost(self, rse: LocalRse) -> bool:
        """Tells whether files are repaired however many are bad at an RSE."""
        return self._has_consent(rse) or self._request.bad_share >= 1

    def _has_consent(self, rse: LocalRse) -> bool:
        return self._request.has_consent or rse.id in self.consents

    def repair(self, rse: LocalRse, files: Collection[Did]) -> None:
        """Declares these replicas bad, or stores why not. One that is intact now is forgotten. One
        that Rucio has failed to fetch is looked at again."""
        for some in chunks(files, AT_ONCE):
            with self._database.reading() as tx:
                repairs = self._prepare(tx, rse, some)
            self._side_by_side(repairs)

    def _prepare(self, tx: RucioTransaction, rse: LocalRse, files: Collection[Did]) -> list[_Steps]:
        """Reads all replicas of these files, and returns the steps for each that needs any. A
        declared replica needs none, unless Rucio has given up its transfer."""
        rows = local_copies.of_files(tx.session, files)
        findings = bad_copies.of(tx.connection, rse.id, files)
        given_up = _given_up(findings.values(), rows)
        copies = _readable_copies(tx, rows.values(), rse, given_up)
        rses = tx.rows.rses({copy.rse_id for copy in copies})
        repairs = []
        for own in copies:
            finding = findings.get(own.did)
            if own.rse_id != rse.id or finding is None:
                continue
            if own.did in given_up:
                repairs.append(self._follow_up(rse, own, finding, _sources(tx, own, copies, rses)))
            elif finding.state != DECLARED:
                repairs.append(self._settle(rse, own, finding, _sources(tx, own, copies, rses)))
        return repairs

    def _side_by_side(self, repairs: list[_Steps]) -> None:
        """Takes each repair to its end. One goes on as soon as its answer is there."""
        ready: deque[tuple[_Steps, Optional[Probed]]] = deque((steps, None) for steps in repairs)
        waiting: dict[Future[Optional[Probed]], _Steps] = {}
        while ready or waiting:
            while ready:
                steps, answer = ready.popleft()
                with suppress(StopIteration):  # this repair has ended
                    next_question = steps.send(answer)
                    waiting[next_question] = steps
            for question in wait(waiting, TICK_S, FIRST_COMPLETED).done:
                ready.append((waiting.pop(question), question.result()))
            self._tick()

    # ---- a replica that is not declared yet

    def _settle(self, rse: LocalRse, own: FileCopy, earlier: BadCopy, others: list[_Other]) -> _Steps:
        """Reads a bad replica once more, looks for an intact one, and declares it or stores why
        not."""
        own_answer = yield self._pool.ask(rse, own, must_read=True)
        if own_answer is not None and own_answer.outcome == probe.RIGHT:
            self._end_finding(rse, own)
            return
        if own_answer is None or own_answer.outcome not in FINDINGS:  # the storage cannot tell just now
            return
        bad = _found_again(earlier, own_answer, self._now_ms())

        answers: dict[str, Optional[Probed]] = {}
        # Whether it is time comes first, before another holder has to send the whole file.
        if why_wait := self._why_wait(rse, own, bad):
            source = None
            why = (
                f"{why_wait}. Later, run 'nsync verify' again. Only if the file is really lost, run"
                f" 'nsync verify --rse {rse.name} --yes'"
            )
        else:
            source = yield from self._first_intact(others, answers)
            why = self._why_no_source(own, others, answers)  # `_decide` replaces it if there is a source
        failpoint("verify-found-right")
        stored = self._store(own, bad._replace(why=why), source, _found_bad_too(others, answers))
        if stored is not None and (stored.state, stored.why) != (earlier.state, earlier.why):
            self._watcher.found(report_of(stored, rse.name))

    def _why_wait(self, rse: LocalRse, own: FileCopy, bad: BadCopy) -> Optional[str]:
        """Says why a bad replica is not repaired yet; None if it is time."""
        if why := why_too_early(bad, self._request, self._has_consent(rse)):
            return why
        # An outage can make a file missing or unreadable, but not damaged.
        if bad.finding != checks.DAMAGED and not self.may_all_be_lost(rse) and self._may_be_down(rse, own):
            return f"the other files that were tried at {rse.name} fail too, so the storage may be down"
        with self._database.quick_read() as tx:
            return why_too_much(tx.connection, self._request, own.bytes, bad.checked_ms)

    def _may_be_down(self, rse: LocalRse, own: FileCopy) -> bool:
        """Tells whether the reference files fail too. Those with a reason of their own do not
        count: a damaged one, or one that Rucio has begun to replace or delete meanwhile."""
        references = self._pool.references(rse)
        has_asked_again = False
        while self._pool.fails_for_others(rse, own):
            tried = references.others_than(own.did)
            files = [copy.did for copy in tried]
            with self._database.reading() as tx:
                rows_now = local_copies.of_files(tx.session, files)
                findings = bad_copies.of(tx.connection, rse.id, files)
            useless = {did for did, finding in findings.items() if finding.finding == checks.DAMAGED}
            is_touched = False
            for copy in tried:
                row = rows_now.get((rse.id, copy.did))
                if row is None or not row.is_available or row.path != copy.path:
                    useless.add(copy.did)
                elif row.version != copy.version:
                    is_touched = True
            if not useless:
                # A touched file may have been away for a moment, or only have got a lock.
                if has_asked_again or not is_touched:
                    return True
                has_asked_again = True
            references.discard(useless)
        return False

    @retried
    def _end_finding(self, rse: LocalRse, own: FileCopy) -> None:
        with self._database.writing_rucio() as tx:
            bad_copies.store(tx, rse.id, [], ended=[own.did])

    def _store(
        self, own: FileCopy, bad: BadCopy, source: Optional[_Other], also_bad: list[_Other]
    ) -> Optional[BadCopy]:
        """Calls `_decide`. If Rucio refuses the declaration, it stores the finding without one."""
        try:
            return self._patiently(lambda: self._decide(own, bad, source, also_bad))
        except (DBAPIError, RucioException) as error:
            if source is None:  # then the error is not that of a declaration
                raise
            cause = " ".join(str(getattr(error, "orig", error)).split())[:200]
            refused = bad._replace(why=f"Rucio could not declare it just now ({cause}); {AGAIN}")
            return retry_conflicts(lambda: self._decide(own, refused, None, also_bad))

    def _patiently(self, transaction: Callable[[], Optional[BadCopy]]) -> Optional[BadCopy]:
        """Repeats a transaction while its rows are busy, unless the last one has waited in vain."""
        try:
            stored = retry_conflicts(transaction, patience_s=0 if self._has_waited_in_vain else BUSY_S_MAX)
        except OperationalError:
            self._has_waited_in_vain = True
            raise
        if stored is not None and stored.state == DECLARED:
            self._has_waited_in_vain = False
        return stored

    def _decide(
        self, own: FileCopy, bad: BadCopy, source: Optional[_Other], also_bad: list[_Other]
    ) -> Optional[BadCopy]:
        """Declares a replica bad if `source` can replace it, and stores the finding in any case.
        Returns None if the replica has changed since it was read: then nothing is known of it."""
        with self._database.writing_known_rucio("nothing is declared bad") as tx:
            # The rows are locked before they are read, so what is tested stays true until the
            # commit.
            if source is not None:
                declare_bad.lock_rows(tx, own.did, [own.rse_id, source.rse.id])
            rows_now = local_copies.of_files(tx.session, [own.did])
            if not own.is_like(rows_now.get((own.rse_id, own.did))):
                return None
            bad = bad._replace(also_bad=_to_report(tx, also_bad, rows_now))
            if why := bad_copies.barred(tx, [own.did]).get(own.did):
                bad = bad._replace(why=why)
            elif source is not None:
                bad = self._declare_if_safe(tx, own, bad, source, rows_now.get((source.rse.id, own.did)))
            bad_copies.store(tx, own.rse_id, [bad])
        return bad

    def _declare_if_safe(
        self, tx: RucioTransaction, own: FileCopy, bad: BadCopy, source: _Other, source_now: Optional[FileCopy]
    ) -> BadCopy:
        """Tests all conditions again, and declares. Returns the finding as it is to be stored."""
        if why := _why_not(tx, own, source.copy, source_now):
            return bad._replace(why=why)
        if why := why_too_much(tx.connection, self._request, own.bytes, self._now_ms()):
            return bad._replace(why=f"{why}; 'nsync verify' without --continuous repairs it now")
        note_declared(tx.connection, self._request, own.bytes, self._now_ms())
        declare_bad.declare(tx, own, bad.finding)
        return bad._replace(
            state=DECLARED, why=f"declared bad; Rucio fetches it again, and the copy at {source.rse.name} was intact"
        )

    # ---- a declared replica that Rucio has failed to fetch

    def _follow_up(self, rse: LocalRse, own: FileCopy, earlier: BadCopy, others: list[_Other]) -> _Steps:
        """Reads all copies again, since what was found before the declaration may no longer be
        true. The own one comes first: the operator may have restored it by hand."""
        own_answer = yield self._pool.ask(rse, own, must_read=True)
        is_intact = own_answer is not None and own_answer.outcome == probe.RIGHT
        answers: dict[str, Optional[Probed]] = {}
        source = None
        if not is_intact:
            source = yield from self._first_intact(others, answers)
        self._store_follow_up(rse, own, earlier, is_intact, source, self._why_no_source(own, others, answers))

    @retried
    def _store_follow_up(
        self, rse: LocalRse, own: FileCopy, earlier: BadCopy, is_intact: bool, source: Optional[_Other], why_none: str
    ) -> None:
        """Makes an intact replica AVAILABLE again, or stores what the operator can do. `why_none`
        applies if there is no `source`."""
        with self._database.writing_known_rucio("nothing is repaired") as tx:
            row_now = local_copies.of_files(tx.session, [own.did]).get((rse.id, own.did))
            if row_now is None or row_now.version != own.version or not row_now.is_given_up:
                return  # Rucio has touched the replica since it was read
            if is_intact:
                declare_bad.take_back(tx, own)
                bad_copies.store(tx, rse.id, [], ended=[own.did])
                return
            advice = why_none if source is None else _how_to_fetch_again(tx, own, source)
            advice = bad_copies.barred(tx, [own.did]).get(own.did, advice)
            updated = earlier._replace(why=f"Rucio could not fetch it: {advice}", checked_ms=self._now_ms())
            bad_copies.store(tx, rse.id, [updated])
        if updated.why != earlier.why:
            self._watcher.found(report_of(updated, rse.name))

    # ---- the other replicas

    def _first_intact(
        self, others: list[_Other], answers: dict[str, Optional[Probed]]
    ) -> Generator[Future[Optional[Probed]], Optional[Probed], Optional[_Other]]:
        """Reads one replica after another, and returns the first intact one. It adds each answer to
        `answers`, by RSE id."""
        for other in others:
            if local_copies.never_asked(other.rse) is not None:
                continue
            answer = yield self._pool.ask(other.rse, other.copy, must_read=True)
            answers[other.rse.id] = answer
            if answer is not None and answer.outcome == probe.RIGHT:
                return other
        return None

    def _why_no_source(self, own: FileCopy, others: list[_Other], answers: Mapping[str, Optional[Probed]]) -> str:
        """Says why no other replica is known to be intact, and what to do."""
        reasons = []
        for other in others:
            rse = other.rse
            answer = answers.get(rse.id)
            if (never := local_copies.never_asked(rse)) is not None:
                reasons.append(f"{rse.name} was not asked: {NEVER_ASKED[never]}")
            elif answer is not None and answer.outcome in FINDINGS:
                reasons.append(f"at {rse.name} it is {FINDINGS[answer.outcome]} too")
            elif answer is not None:
                reasons.append(answer.text)
            elif rse.id in self._pool.halts:
                reasons.append(self._pool.halts[rse.id].text)
        why = f"no other intact copy was found ({some_of(reasons)})" if reasons else "this Rucio knows no other copy"
        return (
            f"{why}; put an intact file at {_address(own)} or make an intact copy readable, and run 'nsync verify'."
            " Only if nobody has the file, a curator of its owner detaches it from its datasets"
        )


def _given_up(findings: Iterable[BadCopy], rows: Mapping[tuple[str, Did], FileCopy]) -> set[Did]:
    """Returns the files that are declared bad, and whose transfer has failed."""
    files = set()
    for finding in findings:
        row = rows.get((finding.rse_id, finding.did))
        if finding.state == DECLARED and row is not None and row.is_given_up:
            files.add(finding.did)
    return files


def _readable_copies(
    tx: RucioTransaction, rows: Iterable[FileCopy], rse: LocalRse, given_up: Collection[Did]
) -> list[FileCopy]:
    """Returns the available replicas, and the given-up ones at `rse`, with their addresses."""
    copies = []
    for row in rows:
        if row.is_available or (row.rse_id == rse.id and row.did in given_up):
            copies.append(row._replace(is_available=True))  # or it would get no addresses
    return local_copies.with_addresses(tx.session, copies)


def _sources(tx: RucioTransaction, own: FileCopy, copies: list[FileCopy], rses: Mapping[str, LocalRse]) -> list[_Other]:
    """Returns the other replicas of a file in the order in which they are read: first those from
    which Rucio can copy, and among equals those of this instance."""
    others = []
    for copy in copies:
        if copy.did == own.did and copy is not own:
            its_rse = rses[copy.rse_id]
            others.append(_Other(copy, its_rse, declare_bad.why_not_from(tx, own, rses[own.rse_id], its_rse)))
    others.sort(key=lambda other: (bool(other.obstacle), other.rse.fact.instance != tx.me.name, other.rse.name))
    return others


def _found_again(earlier: BadCopy, answer: Probed, now_ms: int) -> BadCopy:
    """Returns the finding for a replica that was read once more, and is still bad."""
    # A damaged file was still there, so the wait for a missing one begins only now.
    since_ms = now_ms if earlier.finding == checks.DAMAGED else earlier.since_ms
    return BadCopy(earlier.rse_id, earlier.did, FINDINGS[answer.outcome], answer.reason, now_ms, since_ms, UNREPAIRED)


def _found_bad_too(others: list[_Other], answers: Mapping[str, Optional[Probed]]) -> list[_Other]:
    """Returns the other replicas that were found missing or damaged."""
    return [other for other in others if (answer := answers.get(other.rse.id)) and answer.outcome in _REPORTED]


def _to_report(
    tx: RucioTransaction, also_bad: list[_Other], rows_now: Mapping[tuple[str, Did], FileCopy]
) -> tuple[tuple[str, str], ...]:
    """Returns instance and RSE of the bad replicas of others whose rows have not changed since."""
    reported = []
    for other in also_bad:
        rse = other.rse.fact
        if rse.instance != tx.me.name and other.copy.is_like(rows_now.get((other.rse.id, other.copy.did))):
            reported.append((rse.instance, rse.rse))
    return tuple(reported)


def _how_to_fetch_again(tx: RucioTransaction, own: FileCopy, source: _Other) -> str:
    """Returns the advice for a failed transfer of which an intact source exists."""
    rule_ids = declare_bad.locking_rules(tx, own)
    commands = " and ".join(f"'rucio rule update {rule_id} --boost-rule'" for rule_id in rule_ids)
    advice = f"{source.rse.name} has an intact copy; {source.obstacle or 'remove the cause'}, and run {commands}"
    if not declare_bad.why_distrusted(tx, own, source.rse):
        advice += f". {_by_hand(own, source.copy)}"
    return advice


def _why_not(tx: RucioTransaction, own: FileCopy, intact: FileCopy, intact_now: Optional[FileCopy]) -> Optional[str]:
    """Says why a replica must not be declared bad, although another one was found right."""
    rses = tx.rows.rses({own.rse_id, intact.rse_id})
    target, source = rses[own.rse_id], rses[intact.rse_id]
    if not intact.is_like(intact_now) or local_copies.never_asked(source) or local_copies.never_asked(target):
        return f"the intact copy at {source.name}, or one of the RSEs, has changed meanwhile; {AGAIN}"
    # The next two come before the reasons that advise a copy by hand, which would be harmful here.
    if other := local_copies.other_file_at(tx.session, own):
        return (
            f"{other} has the same address and other content, so a repair would overwrite it. If one file corrects the"
            " other, import each record with the old file again with --allow-corrections, or unlock the old file, which"
            " a rule keeps here, with 'nsync did release'. Then run 'nsync verify'"
        )
    if why := declare_bad.why_distrusted(tx, own, source):
        return f"{source.name} has an intact copy, but {why}. Then run 'nsync verify'"
    why = declare_bad.why_not_at(tx, own, target)
    if why is None and (obstacle := declare_bad.why_not_from(tx, own, target, source)) is not None:
        why = f"Rucio cannot copy from there: {obstacle}"
    return why and f"{source.name} has an intact copy, but {why}. {_by_hand(own, intact)}"


def _by_hand(own: FileCopy, good: FileCopy) -> str:
    return f"To repair it by hand, copy {_address(good)} to {_address(own)} and run 'nsync verify'"


def _address(copy: FileCopy) -> str:
    return without_signature(copy.pfns[0]) if copy.pfns else "its location"


# ---- When a bad replica has waited long enough, and how much is declared in a day
#
# A data server that is down looks like lost files, and mostly comes back within hours.
#
# | finding    | a single verification declares it   | a continuous one declares it         |
# |------------|-------------------------------------|--------------------------------------|
# | damaged    | at once                             | at once, within the day's limit      |
# | missing    | at once                             | after the wait, within that limit    |
# | unreadable | after the wait, or with consent     | after the wait, within that limit    |


HOUR_MS = 3_600_000
_DECLARED_BYTES = "verify declared bytes"
"""The named value with the bytes that all continuous verifications have declared, by the hour."""


def why_too_early(bad: BadCopy, request: VerifyRequest, has_consent: bool) -> Optional[str]:
    """Says until when a replica that was just found bad may come back by itself; None if not."""
    due_ms = bad.since_ms + int(1000 * request.repair_after_s)
    if bad.finding == checks.DAMAGED or bad.checked_ms >= due_ms:
        return None
    if not request.is_continuous and (bad.finding == checks.MISSING or has_consent):
        return None
    due = time.strftime("%Y-%m-%d %H:%M", time.gmtime(due_ms // 1000))
    return f"its server may come back, so it is repaired only if it is still {bad.finding} after {due} UTC"


def why_too_much(connection: Connection, request: VerifyRequest, file_bytes: int, now_ms: int) -> Optional[str]:
    """Says that a file does not fit into the limit of the last 24 hours; None if it does."""
    if not request.is_continuous or sum(_last_day(connection, now_ms).values()) + file_bytes <= request.repair_bytes:
        return None
    return f"its repair waits, since it would exceed the --repair-limit of {size(request.repair_bytes)} a day"


def note_declared(connection: Connection, request: VerifyRequest, file_bytes: int, now_ms: int) -> None:
    """Counts a file for the limit. Call it in the transaction that declares."""
    if request.is_continuous:
        by_hour, hour = _last_day(connection, now_ms), now_ms // HOUR_MS
        by_hour[hour] = by_hour.get(hour, 0) + file_bytes
        named_values.write(connection, _DECLARED_BYTES, json.dumps(list(by_hour.items())).encode())


def _last_day(connection: Connection, now_ms: int) -> dict[int, int]:
    stored = json.loads(named_values.read(connection, _DECLARED_BYTES) or "[]")
    return {hour: count for hour, count in stored if hour >= now_ms // HOUR_MS - 24}
