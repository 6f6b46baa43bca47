"""Does what `nsync mirror remove` and `nsync did release` do."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Optional

from sqlalchemy import select

from nsync.common.wording import counted
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.preservation.mirrors import manage, moves, progress, rules
from nsync.preservation.mirrors.rules import EndedRules
from nsync.preservation.mirrors.tables import MIRRORED, RULED, RULES
from nsync.preservation.releasing.guard import AllowedLoss, CopyGuard, risk
from nsync.preservation.releasing.outside import Outside
from nsync.preservation.releasing.remaining import CopyLoss
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_bridge.incoming import keeping
from nsync.rucio_bridge.incoming.keeping import LockChoice
from nsync.store.sql.transactions import retried


class RemovedMirror(NamedTuple):
    """Says what a removal has done."""

    rules: EndedRules
    loss: CopyLoss


class Released(NamedTuple):
    """Counts the files that rules do not keep any more."""

    files: int
    last: int
    """Counts those that may be the last copies, and have no other rule that lasts."""


def remove_mirror(
    database: RucioDatabase,
    name: str,
    dialogue: Dialogue,
    second_too: bool = False,
    last_too: bool = False,
    outside: Optional[Outside] = None,
) -> RemovedMirror:
    """Ends the rules that a mirror has made, and forgets it. Raises ConfigError, and changes
    nothing, if a file would be left with no other holder, or with one, and that is not allowed."""
    with database.reading() as tx:
        taken = progress.amounts(tx, manage.mirror_named(tx.connection, name)).taken

    def confirm(loss: CopyLoss) -> None:
        deleted = counted(loss.files + loss.replaced, "file")
        replaced = f", of which another RSE here holds {loss.replaced}" if loss.replaced else ""
        dialogue.note(f"mirror {name} has {taken}. The reaper may then delete {deleted} here{replaced}")
        if loss.last or loss.second:
            dialogue.warn(risk(loss))
        dialogue.confirm(f"End the rules of mirror {name}?")

    guard = CopyGuard(database, dialogue, AllowedLoss(second_too, last_too), "nothing is removed", outside)
    guarded_rules = _rules_to_end(database, name)
    loss = guard.prepare(lambda: map(LockChoice, _rules_to_end(database, name).values()), confirm)
    # The guard takes long. It has not seen the locks of a rule that has replaced another meanwhile.
    for did, rule_id in _rules_to_end(database, name).items():
        if did in guarded_rules and guarded_rules[did] != rule_id:
            guard.marks.cancel()
            raise ConfigError(f"nothing is removed: a rule of mirror {name} was moved meanwhile; run this again")
    return RemovedMirror(rules.end(database, name), loss)


def _rules_to_end(database: RucioDatabase, name: str) -> dict[Did, str]:
    """Returns the id of the rule for each dataset of a mirror, unless somebody has locked it."""
    moves.follow(database, name)
    query = select(MIRRORED.scope, MIRRORED.name, RULES.c.id).where(
        MIRRORED.mirror == name,
        MIRRORED.state == RULED,
        RULES.c.id == MIRRORED.rule_id,
        MIRRORED.is_made_locked | ~RULES.c.locked,
    )
    with database.quick_read() as tx:
        return {Did(row.scope, row.name): row.id for row in tx.connection.execute(query)}


def release_kept(
    database: RucioDatabase,
    dids: Collection[str],
    dialogue: Dialogue,
    last_too: bool = False,
    outside: Optional[Outside] = None,
    only_withdrawn: bool = False,
) -> Released:
    """Releases the kept copies of these files, or all that the rules on these collections keep.
    A mirror's rule ends if nothing remains of its dataset. Raises ConfigError, and then releases
    nothing.

    `only_withdrawn` takes only the files that are withdrawn at that moment, which need no other
    copy (R7.26). A person is then asked about last copies, but no script is held up.
    """
    must_ask, refusal = only_withdrawn and not last_too, "nothing is unlocked"
    last_too = last_too or only_withdrawn
    guard = CopyGuard(database, dialogue, AllowedLoss(second_copies=True, last_copies=last_too), refusal, outside)

    def confirm(loss: CopyLoss) -> None:
        if must_ask and loss.last and dialogue.offer(f"They are withdrawn, but {risk(loss)}. Unlock them?") is False:
            raise ConfigError(refusal)

    @retried
    def release() -> int:
        with database.writing_known_rucio(refusal) as tx:
            locks = keeping.locks_of(tx.session, dids, only_withdrawn)
            unguarded_locks = guard.marks.add_within(tx.connection, locks)  # those that came after `prepare`
            if unguarded_locks and not last_too:
                raise ConfigError(f"{refusal}: more files were taken out of the collection meanwhile; run this again")
            files = keeping.release(tx.session, dids, only_withdrawn)
            rules.end_emptied(tx, {choice.rule_id for choice in locks})
            return files

    with database.reading() as tx:
        database.require_known(tx, refusal)
        choices = keeping.locks_of(tx.session, dids, only_withdrawn)
    loss = guard.prepare(lambda: choices, confirm)
    try:
        return Released(release(), loss.last)
    except Exception:
        guard.marks.cancel()
        raise
