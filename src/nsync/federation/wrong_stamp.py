"""Revokes the key of an instance from before a stamp that is far ahead, and states the void changes
again with a new key (R3.7).

One transaction lets the manifest take effect and signs them. So the node never sees the revocation
alone, by which it would take these changes out of the Rucio here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.common.clocks import wall_ms
from nsync.core.charter.documents import Document
from nsync.errors import ConfigError
from nsync.federation import stored
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.node.bridge import Bridge, RowWriter
from nsync.rucio_bridge.status.parked import Batch
from nsync.signing import SigningKey
from nsync.store import documents, restating
from nsync.store.logs import stamps
from nsync.store.restating import WayBack
from nsync.store.sql.transactions import reading, retry_conflicts
from nsync.store.transaction import Transaction


def find(settings: Settings, stolen: bool, dialogue: Dialogue) -> Optional[WayBack]:
    """Returns where the keys must be revoked and what must be stated again, and tells the operator
    of it; None if no own stamp is ahead."""
    charter = stored.known(get_engine()).charter()  # the node may be behind
    me = charter.by_name(settings.me.name) or settings.me
    with reading(get_engine()) as connection:
        tx = Transaction(connection, charter)
        way = restating.plan(tx, me, wall_ms(), signed_here=stolen)
        if way is None:
            return None
        others_ahead = sorted(_instances_with_applied_wrong_stamps(tx) - {me.name})
    dialogue.note(f"{way.first}. The key is revoked from there on, and a new one signs these changes again")
    if others_ahead:
        dialogue.warn(
            f"a wrong timestamp of {' and '.join(others_ahead)} is applied here, and the changes of the new key would "
            "be dated after it. Ask the operators there to run this command first, or run it again after they have"
        )
    return way


def _instances_with_applied_wrong_stamps(tx: Transaction) -> set[str]:
    instances = set()
    for ahead in stamps.ahead_of(tx.branches, stamps.latest_ms(tx.connection, wall_ms())):
        if ahead.position.seq <= tx.branches.by_id[ahead.position.branch].applied:
            instances.add(ahead.instance)
    return instances


def go_back(
    bridge: Bridge, way: WayBack, signed: Sequence[Document], key: SigningKey, now_ms: int, is_new: bool = False
) -> int:
    """Lets the `signed` manifest take effect, and signs the void changesets with `key`. Returns
    their number. Raises ConfigError, and then has changed nothing. `is_new` is that of `Bridge`."""
    writer = RowWriter(is_new)
    if bridge.publisher.why_blocked is not None:
        raise ConfigError(f"the key was not rotated: {bridge.publisher.why_blocked}")
    bridge.adopt(stored.known(bridge.engine).text(), now_ms)  # so that only the manifest is new

    def restate(tx: RucioTransaction) -> int:
        bridge.database.require_known(tx, "the key was not rotated")
        for applied in restating.apply_own(tx, way):
            writer.write(tx, Batch.of(tx, applied), now_ms)
        _, refused = documents.learn(tx.connection, signed)
        if refused:
            raise ConfigError("; ".join(refused))
        charter = documents.put_in_effect(tx.connection, bridge.me.organisation)
        count = restating.restate(tx, way, charter, key, now_ms)
        writer.write(tx, Batch(f"charter version {charter.version}"), now_ms)
        stale.mark_not_complete(tx)
        return count

    return retry_conflicts(lambda: bridge.publisher.without_overwriting(restate, now_ms, []))
