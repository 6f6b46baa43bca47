"""Makes sure that other copies remain before locks are ended (R7.18).

Each instance signs that its copy is ending, and only then learns what the others have signed. So of
two that let go at the same moment, at least one knows of the other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import NamedTuple, Optional

from sqlalchemy import func, select

from nsync.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.failpoints import failpoint
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import own_holds
from nsync.preservation.releasing.marks import ENDED_LEASE_MS, ReleaseMarks
from nsync.preservation.releasing.outside import Outside
from nsync.preservation.releasing.remaining import CopyLoss, RemainingCopies
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_bridge.keeping import LockChoice
from nsync.rucio_bridge.sums import Sums
from nsync.store import schema
from nsync.store.sql.queries import chunks
from nsync.wording import counted, size

SIGNING_S_MAX = 600.0
"""How long the node may take for each step of signing. It reads the files of the datasets again."""
DATASETS_AT_ONCE = 50
FRESH_S_MAX = 60.0
"""After how long a reading its first answers are too old, and a quick look follows."""
PROGRESS_S = 15.0


class AllowedLoss(NamedTuple):
    """Says what the operator has allowed."""

    second_copies: bool
    last_copies: bool


class CopyGuard:
    """Guards one command. Its methods raise ConfigError if more would be lost than is allowed."""

    def __init__(
        self,
        database: RucioDatabase,
        dialogue: Dialogue,
        allowed: AllowedLoss,
        refusal: str,
        outside: Optional[Outside],
    ) -> None:
        """`refusal` begins the text of each error."""
        self._database, self._dialogue, self._allowed, self._refusal = database, dialogue, allowed, refusal
        self._outside = outside or Outside(database)
        self.marks = ReleaseMarks(database)

    def prepare(self, choices: Iterable[LockChoice], confirm: Callable[[CopyLoss], None] = lambda _: None) -> CopyLoss:
        """Does all steps, with `confirm` after the first look. The caller must then end the locks,
        or cancel `marks`."""
        try:
            self.marks.add(choices)
            found = self._look()
            confirm(found.loss)
            self.marks.renew()
            began_ms = wall_ms()
            self.marks.announce()
            failpoint("release-announced")
            if found.files_seen and not self._allowed.last_copies:
                found = self._look_again(found, began_ms)
            self.marks.renew(ENDED_LEASE_MS)
        except BaseException:
            self.marks.cancel()
            raise
        return found.loss

    def _look_again(self, first: RemainingCopies, announced_ms: int) -> RemainingCopies:
        heard: set[str] = set()
        if first.loss.files:
            self._dialogue.note(f"notifying {', '.join(sorted(first.instances))} that the copy here will be removed")
            self._await_signing(first.datasets)
            self.marks.renew()
            heard = self._outside.exchange(first.instances, announced_ms)
        self._dialogue.note(f"reading another copy of {counted(first.files_seen, 'file')}, {size(first.bytes_seen)}")
        began_s = time.monotonic()
        found = self._look(must_read=True, heard=heard)
        return found if time.monotonic() - began_s < FRESH_S_MAX else self._look(heard=heard)

    def _look(self, must_read: bool = False, heard: Optional[Collection[str]] = None) -> RemainingCopies:
        told_s = time.monotonic()

        def tick() -> None:
            nonlocal told_s
            self.marks.keep_alive()
            if time.monotonic() - told_s > PROGRESS_S:
                told_s = time.monotonic()
                self._dialogue.note(f"asking the other storages: {counted(found.files_seen, 'file')} done")

        with self._outside.storages(tick) as ask:
            found = RemainingCopies(self._database, ask, must_read, heard)
            for page in self.marks.pages():
                found.look_at(page)
        self._require_allowed(found.loss)
        return found

    def _require_allowed(self, loss: CopyLoss) -> None:
        if self._allowed.last_copies or not (loss.last or (loss.second and not self._allowed.second_copies)):
            return
        option = (
            "--last-copies to accept that they may be lost"
            if loss.last
            else "--second-copies to accept that only one copy remains"
        )
        raise ConfigError(
            f"{self._refusal}: {risk(loss)}. Let another organisation mirror the data first, give them a rule of your"
            f" own without a lifetime ('rucio rule add'), or add {option}"
        )

    def _await_signing(self, datasets: Collection[Did]) -> None:
        def is_drained() -> bool:
            with self._database.quick_read() as tx:
                return tx.connection.scalar(select(box.id).where(box.id <= newest).limit(1)) is None

        def is_signed(some: Collection[Did]) -> bool:
            with self._database.reading() as tx:
                return not own_holds.changes(Sums(tx), some)

        box = schema.outbox.c
        with self._database.quick_read() as tx:
            newest = tx.connection.scalar(select(func.max(box.id))) or 0
        self._await(is_drained)  # only then the stored sums are marked as old
        for some in chunks(datasets, DATASETS_AT_ONCE):
            self._await(partial(is_signed, some))

    def _await(self, is_done: Callable[[], bool]) -> None:
        end_s = time.monotonic() + SIGNING_S_MAX
        while not is_done():
            self.marks.keep_alive()
            if not self._outside.let_node_work():
                raise ConfigError(
                    f"{self._refusal}: the node must tell the other holders first, and is not running; start it with"
                    " 'nsync serve'"
                )
            if time.monotonic() > end_s:
                raise ConfigError(f"{self._refusal}: the node has not told the other holders; 'nsync status' says why")


def risk(loss: CopyLoss) -> str:
    """Says what would be lost, if there are last or second copies."""
    example = f"such as {loss.example}" + (f" ({loss.why})" if loss.why else "")
    if loss.last:
        return f"this may be the last copy of {counted(loss.last, 'file')}, {example}"
    return f"only one organisation would be left with {counted(loss.second, 'file')}, {example}"
