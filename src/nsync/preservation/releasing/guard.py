"""Makes sure that other copies remain before locks are ended (R7.18).

Each instance signs that its copy is ending, and only then learns what the others have signed. So of
two that release their copies at the same moment, at least one knows of the other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, partial
from typing import NamedTuple, Optional

from sqlalchemy import func, select

from nsync.common.clocks import wall_ms
from nsync.common.failpoints import failpoint
from nsync.common.wording import counted, size
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.preservation.releasing.marks import ENDED_LEASE_MS, ReleaseMarks
from nsync.preservation.releasing.outside import Outside
from nsync.preservation.releasing.remaining import CopyLoss, RemainingCopies
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.tables import bystanders
from nsync.rucio_access.tables.replica_marks import MarkedReplica
from nsync.rucio_bridge.copies import own_holds
from nsync.rucio_bridge.incoming.keeping import LockChoice
from nsync.rucio_bridge.sums import Sums
from nsync.store import schema
from nsync.store.sql.queries import chunks

SIGNING_S_MAX = 600.0
"""How long the node may take for each step of signing. It reads the files of the datasets again."""
DATASETS_AT_ONCE = 50
FRESH_S_MAX = 60.0
"""If reading the other copies takes longer, the first answers are too old, and a quick look
follows."""
PROGRESS_S = 15.0
"""The time between two messages about the progress."""

Choices = Callable[[], Iterable[LockChoice]]
"""Returns the locks that a command would end now."""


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
        self._aliases = cache(self._outside.aliases)
        self.marks = ReleaseMarks(database)

    def prepare(self, choices: Choices, confirm: Callable[[CopyLoss], None] = lambda _: None) -> CopyLoss:
        """Makes sure that these locks may be ended, and returns what is lost by that. The caller
        must then end the locks, or cancel `marks`.

        `choices` is asked again after each long step, since files go on arriving for a rule.
        `confirm` is called with the result of the first look, and may raise to stop the release.
        """
        try:
            self.marks.add(choices())
            # Nothing is announced until a first look allows the release, and the operator agrees.
            remaining = self._look()
            confirm(remaining.loss)
            if self.marks.add(choices()):  # the operator may have taken long
                remaining = self._look()
            announced_ms = wall_ms()
            self.marks.announce()
            failpoint("release-announced")
            # The look that decides follows the announcement, or two holders could each rely on the
            # copy that the other is releasing.
            if remaining.files_seen and not self._allowed.last_copies:
                remaining = self._look_again(remaining, announced_ms, choices)
            self.marks.renew(ENDED_LEASE_MS)
        except BaseException:
            self.marks.cancel()
            raise
        return remaining.loss

    def _look_again(self, first_look: RemainingCopies, announced_ms: int, choices: Choices) -> RemainingCopies:
        """Exchanges logs with the other holders, and then reads other copies of each file. Only
        the copies of holders that took part in the exchange count."""
        heard: set[str] = set()
        if first_look.loss.files:  # otherwise all files stay at another RSE here
            holders = ", ".join(sorted(first_look.instances))
            self._dialogue.note(f"notifying {holders} that the copy here will be removed")
            # An exchange before the hold states are signed would not tell the others of them.
            self._await_signing(first_look.datasets)
            self.marks.renew()
            heard = self._outside.exchange(first_look.instances, announced_ms)
        amount = f"{counted(first_look.files_seen, 'file')}, {size(first_look.bytes_seen)}"
        self._dialogue.note(f"reading the other copies of {amount}")
        began_s = time.monotonic()
        remaining = self._look(must_read=True, heard=heard)
        if time.monotonic() - began_s < FRESH_S_MAX:
            return remaining  # a file that has arrived so recently was just read by its transfer
        if self.marks.add(choices()):
            self.marks.announce()
        # The storage of a copy that was read as damaged may still give the right checksum.
        return self._look(heard=heard, failed=remaining.failed)

    def _look(
        self,
        must_read: bool = False,
        heard: Optional[Collection[str]] = None,
        failed: Optional[Mapping[MarkedReplica, str]] = None,
    ) -> RemainingCopies:
        """Asks the storages for other copies of all marked replicas. See `RemainingCopies` for the
        arguments."""
        reported_s = time.monotonic()

        def tick() -> None:
            nonlocal reported_s
            self.marks.keep_alive()
            if time.monotonic() - reported_s > PROGRESS_S:
                reported_s = time.monotonic()
                self._dialogue.note(f"asking the other storages: {counted(remaining.files_seen, 'file')} done")

        with self._outside.storages(tick) as ask:
            remaining = RemainingCopies(self._database, ask, self._aliases, must_read, heard, failed or {})
            for page in self.marks.pages():
                remaining.look_at(page)
        if remaining.bystanders:
            self._dialogue.warn(
                f"{bystanders.warning(remaining.bystanders)}. To keep their files, give these collections a rule"
            )
        self._require_allowed(remaining.loss)
        return remaining

    def _require_allowed(self, loss: CopyLoss) -> None:
        """Raises ConfigError, which names the missing option, if the loss is not allowed."""
        if self._allowed.last_copies:
            return
        if loss.last and loss.withdrawn == loss.last:
            others = f". That also leaves {counted(loss.second, 'other file')} with one copy" if loss.second else ""
            raise ConfigError(
                f"{self._refusal}: {risk(loss)}. Their owner has withdrawn them, so add --last-copies to delete "
                f"them{others}"
            )
        if loss.last:
            option = "--last-copies to accept that they may be lost"
        elif loss.second and not self._allowed.second_copies:
            option = "--second-copies to accept that only one copy remains"
        else:
            return
        data = "those that are not withdrawn" if loss.withdrawn else "the data"
        raise ConfigError(
            f"{self._refusal}: {risk(loss)}. Let another organisation mirror {data} first, give them a rule of your"
            f" own without a lifetime ('rucio rule add'), or add {option}"
        )

    def _await_signing(self, datasets: Collection[Did]) -> None:
        """Waits until the node has signed the new hold states of these datasets."""
        outbox = schema.outbox.c
        with self._database.quick_read() as tx:
            newest_id = tx.connection.scalar(select(func.max(outbox.id))) or 0

        def is_drained() -> bool:
            with self._database.quick_read() as tx:
                return tx.connection.scalar(select(outbox.id).where(outbox.id <= newest_id).limit(1)) is None

        def is_signed(some: Collection[Did]) -> bool:
            with self._database.reading() as tx:
                return not own_holds.changes(Sums(tx), some)

        # The drain comes first, since it marks the stored sums as old. Until then they agree with
        # the old hold states, and `is_signed` would be true too early.
        self._await(is_drained)
        for some in chunks(datasets, DATASETS_AT_ONCE):
            self._await(partial(is_signed, some))

    def _await(self, is_done: Callable[[], bool]) -> None:
        """Waits for the node to do something. Raises ConfigError if it stops, or takes too long."""
        deadline_s = time.monotonic() + SIGNING_S_MAX
        while not is_done():
            self.marks.keep_alive()
            if not self._outside.let_node_work():
                raise ConfigError(
                    f"{self._refusal}: the node must tell the other holders first, and is not running; start it with"
                    " 'nsync serve'"
                )
            if time.monotonic() > deadline_s:
                raise ConfigError(f"{self._refusal}: the node has not told the other holders; 'nsync status' says why")


def risk(loss: CopyLoss) -> str:
    """Says what would be lost, if there are last or second copies."""
    example = f"such as {loss.example}" + (f" ({loss.why})" if loss.why else "")
    if loss.last:
        return f"this may be the last copy of {counted(loss.last, 'file')}, {example}"
    return f"only one organisation would be left with {counted(loss.second, 'file')}, {example}"
