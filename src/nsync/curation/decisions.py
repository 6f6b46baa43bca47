"""Carries out what an operator decides about data: for `nsync conflict` and `nsync did`.

Each function works on the instance that rucio.cfg names, and raises ConfigError if it changes
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Did
from nsync.curation.did_report import did_in
from nsync.errors import ConfigError, some_of
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.completeness import RemovalNote, removal_notes
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.operations import Accepted, MergePlan

# ---- parked batches


def preview_accept(batch: str) -> Accepted:
    """Returns what `accept` would write and leave. It writes the rows, and rolls them back."""
    return bridge_of(config.read()).preview_accept(batch, wall_ms())


def accept(batch: str) -> None:
    """Lets the node write the part of a parked batch that fits (R7.6)."""
    bridge_of(config.read()).accept(batch)


def publish_again(batch: str, dialogue: Dialogue) -> int:
    """Lets the node publish local data again that another instance removed (R5.7). Returns the
    number of facts."""
    bridge = bridge_of(config.read())
    dialogue.confirm(f"Publish the data of {batch!r} that was made here?")
    return bridge.publish_again(batch)


# ---- private twins


def plan_merge(name: str) -> MergePlan:
    """Returns what merging the private DID SCOPE:NAME with the shared one would do (R7.27)."""
    with bridge_of(config.read()).database.reading() as tx:
        return operations.plan_merge(tx, did_in(name))


def merge(plan: MergePlan, dialogue: Dialogue) -> None:
    """Asks, and makes the private row the shared DID."""
    dialogue.confirm(
        f"Merge your private {plan.twin.did} with the shared one? Whatever the merge publishes stays in the logs of "
        "all members for ever."
    )
    bridge_of(config.read()).merge_twin(plan, wall_ms())


# ---- records that grantees have erased or shrunk


def removal_note(name: str) -> Optional[RemovalNote]:
    """Returns the note about the record SCOPE:NAME; None if there is none."""
    if ":" not in name:
        return None
    with bridge_of(config.read()).database.quick_read() as tx:
        return removal_notes(tx.connection).get(Did(*name.split(":", 1)))


def accept_removal(note: RemovalNote, dialogue: Dialogue) -> None:
    """Ends the report about a record (R5.7)."""
    dialogue.confirm(f"{note}. Accept this? 'nsync conflict publish' cannot restore the record afterwards.")
    operations.accept_removal(bridge_of(config.read()).database, note.record)


def restore(note: RemovalNote, dialogue: Dialogue) -> int:
    """Publishes again what a record has lost (R5.7). Returns the number of facts."""
    bridge = bridge_of(config.read())
    with bridge.database.reading() as tx:
        facts = operations.restorable(tx, note.record)
    if not facts:
        raise ConfigError(
            f"{note.record} cannot be restored here, since what it lacks is withdrawn or belongs to another member; "
            f"'{note.command('accept')}' ends the report"
        )
    dialogue.confirm(f"Publish {some_of(list(map(str, sorted(facts))))} again?")
    operations.restore_record(bridge.database, bridge.publisher, note.record, facts, wall_ms())
    return len(facts)


# ---- single DIDs


class _UnconfirmedLoss(Exception):
    """Rolls the hiding back, so that no lock is held while the operator is asked."""


def hide(did: Did, dialogue: Dialogue) -> None:
    """Takes a DID of another organisation out of this Rucio. It asks first if a local collection
    would lose content."""
    bridge, confirmed = _bridge_for(did, dialogue), set[str]()

    def require_confirmed(loss: str) -> None:
        if loss not in confirmed:
            raise _UnconfirmedLoss(loss)

    while True:
        try:
            return bridge.hide(did, wall_ms(), require_confirmed)
        except _UnconfirmedLoss as loss:
            dialogue.warn(str(loss))
            dialogue.confirm(f"Hide {did}?")
            confirmed.add(str(loss))


def unhide(did: Did, dialogue: Dialogue) -> None:
    """Lets the node write a hidden DID again."""
    _bridge_for(did, dialogue).unhide(did)


def _bridge_for(did: Did, dialogue: Dialogue) -> Bridge:
    settings = config.read()
    warn_of_unknown(settings.charter, [did], dialogue)
    return bridge_of(settings)


def warn_of_unknown(charter: Charter, dids: Sequence[Did], dialogue: Dialogue) -> None:
    """Warns of the DIDs that do not exist, with similar names."""
    with get_engine().connect() as connection:
        for text in filter(None, (names.no_did(connection, charter, did) for did in dids)):
            dialogue.warn(text)
