"""Hands out the files of a check to the workers of a verification, one page at a time.

A stored check lists the ranges of files that are not counted yet. At first that is one range.

    claim     cuts a page from the first range that no living worker has, and notes the worker
    finish    removes the range of the page, and adds its counts, if the range is still listed
    give up   leaves the range to any worker

Each is one transaction under nsync's write lock. So each file counts once, whoever comes or dies,
and the check is done when no range is left. Small datasets that fill one page together are claimed
in one transaction.

A claim expires with the worker's heartbeat in Rucio. Assigning datasets to workers by a hash could
not split a large one. A hash of the files would reassign them whenever a worker starts or stops, so
nobody could confirm that all were read.
"""

from __future__ import annotations

import os
import socket
import threading
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Callable, NamedTuple, Optional

from more_itertools import constrained_batches
from rucio.core import heartbeat
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did, key_bytes
from nsync.preservation.verify import bad_copies, local_copies, progress
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.plan import VerifyJob
from nsync.preservation.verify.progress import CheckProgress, OpenRange, Verified
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import retried

PAGE_FILES = 200
PAGE_BYTES = 4 << 30
"""After how many bytes a page ends. The last pages of a killed worker are checked again."""


class PageClaim(NamedTuple):
    """Says which part of which check a page is."""

    job: VerifyJob
    began_ms: int
    files: OpenRange


class Page(NamedTuple):
    """Replicas at one RSE whose outcomes are stored in one transaction."""

    rse: LocalRse
    copies: Sequence[FileCopy]
    known_bad: frozenset[Did] = frozenset()
    """Those that are known to be bad. They are not asked for again."""
    claim: Optional[PageClaim] = None
    """None for single files that are suspect."""
    must_read: bool = False
    """Tells whether all bytes are read, whatever the operator has chosen."""


class _FreePage(NamedTuple):
    """The first page of a range that no living worker had when it was read."""

    job: VerifyJob
    free: OpenRange
    claimed: OpenRange
    """The beginning of `free`, with the name of this worker."""
    copies: Sequence[FileCopy]


class SharedChecks:
    """Claims and finishes pages for one worker in one round.

    `usable` returns the stored check that counts for this verification, or None to begin anew.
    """

    def __init__(
        self,
        database: RucioDatabase,
        worker: VerifyWorker,
        usable: Callable[[Verified], Optional[CheckProgress]],
        now_ms: Callable[[], int],
    ) -> None:
        self._database, self._worker, self._usable, self._now_ms = database, worker, usable, now_ms
        self._seen: dict[tuple[Did, str], CheckProgress] = {}

    def last_seen(self, job: VerifyJob) -> Optional[CheckProgress]:
        """Returns how far all workers had come with a job when this one last looked."""
        return self._seen.get((job.did, job.rse.id), job.resumed)

    def is_done(self, job: VerifyJob) -> bool:
        """Tells whether a job was done when this worker last looked."""
        check = self.last_seen(job)
        return check is not None and check.is_done

    def pages_of(self, jobs: Iterable[VerifyJob], goes_on: Callable[[VerifyJob], bool]) -> Iterator[Page]:
        """Claims and yields the pages that no other worker has, as long as a job `goes_on`."""
        for some in map(list, constrained_batches(jobs, PAGE_FILES, get_len=_weight, strict=False)):
            while free_pages := self._free_pages(list(filter(goes_on, some))):
                yield from self._with_addresses(self._claim(free_pages))
                some = [page.job for page in free_pages]

    def finish(self, tx: RucioTransaction, claim: PageClaim, count: Callable[[CheckProgress], CheckProgress]) -> None:
        """Adds a page to its check by `count`, unless another worker has done so."""
        stored = progress.at_rse(tx.connection, claim.job.did, claim.job.rse.id)
        if (check := self._waiting_for(stored, claim)) is not None:
            check = count(check).with_ranges(claim.files, [])
            self._save(tx, stored, check, next((left_out.text for left_out in check.left_out), None))

    def give_up(self, tx: RucioTransaction, claim: PageClaim, why: str) -> None:
        """Leaves a page for later, or for a worker that can reach the storage."""
        stored = progress.at_rse(tx.connection, claim.job.did, claim.job.rse.id)
        check = self._waiting_for(stored, claim)
        if check is not None and claim.files in check.ranges:
            self._save(tx, stored, check.with_ranges(claim.files, [claim.files._replace(worker=None)]), why)

    def _free_pages(self, jobs: Sequence[VerifyJob]) -> list[_FreePage]:
        """Reads the next page of each job that has a free range. It takes no write lock."""
        pages = []
        with self._database.reading(caches=True) as tx, using_indexes(tx.connection):
            for job, stored in zip(jobs, _stored(tx, jobs)):
                seen = self._seen[job.did, job.rse.id] = self._current(job, stored)
                if (free := self._free_range(tx, seen)) is not None:
                    copies, last_file = _first_files(tx, job, free)
                    pages.append(_FreePage(job, free, OpenRange(free.after, last_file, self._worker.name), copies))
        return pages

    @retried
    def _claim(self, pages: Sequence[_FreePage]) -> list[Page]:
        """Claims and returns these pages, except where another worker was faster."""
        taken = []
        with self._database.writing() as tx:
            for (job, free, claimed, copies), stored in zip(pages, _stored(tx, [page.job for page in pages])):
                check = self._current(job, stored)
                if free in check.ranges:
                    rest = [] if claimed.last == free.last else [OpenRange(claimed.last, free.last)]
                    self._save(tx, stored, check.with_ranges(free, [claimed, *rest]), stored.trouble)
                    taken.append(Page(job.rse, copies, claim=PageClaim(job, check.began_ms, claimed)))
        return taken

    def _with_addresses(self, claimed: Sequence[Page]) -> list[Page]:
        """Adds the addresses and the known bad files. That follows the claim, since signing
        addresses takes time."""
        copies = [copy for page in claimed for copy in page.copies]
        with self._database.reading() as tx:
            addressed = dict(zip(copies, local_copies.with_addresses(tx.session, copies)))
            files = {copy.did for copy in copies}
            bad = {rse_id: bad_copies.of(tx.connection, rse_id, files) for rse_id in {page.rse.id for page in claimed}}
        return [
            page._replace(copies=[addressed[copy] for copy in page.copies], known_bad=frozenset(bad[page.rse.id]))
            for page in claimed
        ]

    def _current(self, job: VerifyJob, stored: Verified) -> CheckProgress:
        """Returns the check to work on: the one that this worker has joined, which never becomes
        too old, or else another usable one, or else a new one."""
        shared = stored.by_verification.get(self._worker.verification_key)
        joined = self.last_seen(job)
        if shared is not None and joined is not None and shared.began_ms == joined.began_ms:
            return shared
        return self._usable(stored) or CheckProgress(self._now_ms(), is_opened=True)

    def _free_range(self, tx: RucioTransaction, check: CheckProgress) -> Optional[OpenRange]:
        """Returns the first range that no living worker has claimed."""
        living = {self._worker.name}
        if any(files.worker not in (None, self._worker.name) for files in check.ranges):  # else spare the query
            living = self._worker.living(tx.session)
        return next((files for files in check.ranges if files.worker not in living), None)

    def _waiting_for(self, stored: Verified, claim: PageClaim) -> Optional[CheckProgress]:
        """Returns the check of a claim, if that has not counted its files yet."""
        check = stored.by_verification.get(self._worker.verification_key)
        if check is None or check.began_ms != claim.began_ms:
            return None
        return check if any(map(claim.files.has_same_files, check.ranges)) else None

    def _save(self, tx: RucioTransaction, stored: Verified, check: CheckProgress, trouble: Optional[str]) -> None:
        progress.save(tx.connection, stored, self._worker.verification_key, check, trouble, self._now_ms())
        self._seen[stored.did, stored.rse_id] = check


def _weight(job: VerifyJob) -> int:
    """Returns how much of a page a job fills, as a number of files."""
    return max(1, job.share.files, PAGE_FILES * job.share.bytes // PAGE_BYTES)


def _stored(tx: RucioTransaction, jobs: Sequence[VerifyJob]) -> list[Verified]:
    by_dataset = progress.of(tx.connection, {job.did for job in jobs})
    return [by_dataset[job.did].get(job.rse.id, Verified(job.did, job.rse.id)) for job in jobs]


def _first_files(tx: RucioTransaction, job: VerifyJob, free: OpenRange) -> tuple[list[FileCopy], Optional[Did]]:
    """Returns the replicas of the first page in a range, and where that page ends: at its last
    file, or at the end of the range if no file follows."""
    # One file more than a page has shows whether another page follows.
    files = local_copies.page(tx, job.did, job.did_type, job.rse.id, free.after, PAGE_FILES + 1, free.last)
    rows = local_copies.of_files(tx.session, files[:PAGE_FILES])
    copies: list[FileCopy] = []
    page_bytes = 0
    for index, did in enumerate(files):
        if index == PAGE_FILES or page_bytes >= PAGE_BYTES:
            return copies, files[index - 1]
        if (copy := rows.get((job.rse.id, did))) is not None:
            copies.append(copy)
            page_bytes += copy.bytes
    return copies, free.last


# ---- The workers, which find each other in Rucio's table of heartbeats
#
# The workers of a verification are the processes with the same `VerifyRequest.key`. To take a
# living one for dead costs only work that is done twice, since `finish` counts each file once.


EXECUTABLE = "nsync-verify"
BEAT_S = 20
"""The time between two heartbeats."""
DEAD_S = 10 * BEAT_S
"""After how long without one a worker is taken for dead, as Rucio's daemons are."""


class VerifyWorker:
    """Stands for this process among the workers of a verification."""

    def __init__(self, verification_key: str) -> None:
        self.verification_key = verification_key
        self.name = uuid.uuid4().hex[:16]
        """The payload of its heartbeat. A restarted container has the same host and process id."""
        self._group = heartbeat.calc_hash(f"{EXECUTABLE} {verification_key}")
        self._host = socket.getfqdn()
        self._process = (self._host, os.getpid(), threading.current_thread())
        self._number, self._workers = 0, 1

    def beat(self, session: Session) -> None:
        """Renews the heartbeat, and removes those of workers that have died on this machine."""
        heartbeat.sanity_check(EXECUTABLE, self._host, self._group, expiration_delay=0, session=session)
        assignment = heartbeat.live(EXECUTABLE, *self._process, DEAD_S, self._group, self.name, session=session)
        self._number, self._workers = assignment["assign_thread"], max(1, assignment["nr_threads"])

    def leave(self, database: RucioDatabase) -> None:
        """Removes the heartbeat, so that the others take over at once. If it cannot, that
        expires."""
        with suppress(SQLAlchemyError), Session(database.engine) as session, session.begin():
            heartbeat.die(EXECUTABLE, *self._process, hash_executable=self._group, session=session)

    def living(self, session: Session) -> set[str]:
        """Returns the names of the workers of this verification that are alive."""
        return {self.name, *heartbeat.list_payload_counts(EXECUTABLE, DEAD_S, self._group, session=session)}

    def is_assigned(self, did: Did) -> bool:
        """Tells whether a DID is in this worker's share, by the hash of its name."""
        digest = blake2b(key_bytes(did), digest_size=4).digest()
        return int.from_bytes(digest, "big") % self._workers == self._number
