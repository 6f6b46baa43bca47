"""Makes a private twin the shared DID of its name, because the operator wants so (R7.27).

For example, cms shares the dataset d1, and a user of atlas has a private d1. After the merge, the
row at atlas is the shared d1. The operator first sees a plan of what that exposes and overwrites.

This instance states the DID too, so the logs keep the decision. If it may not, the row passes to
the account of the DID's origin, as if nsync had written it.
"""

from __future__ import annotations

from typing import NamedTuple

from rucio.common.types import InternalScope
from sqlalchemy import update

from nsync.core.namespace.keys import Did, Replica, did_of
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.accounts import ensure_account
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_access.tables.rows import DIDS
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.capture.captured_tables import CLOSURE
from nsync.rucio_bridge.operations.commands import Commands
from nsync.rucio_bridge.outgoing import before_grant
from nsync.rucio_bridge.outgoing.differences import stated_values
from nsync.rucio_bridge.outgoing.ordering import ops_of
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.status import parked, twins
from nsync.store import withheld
from nsync.store.redaction import barred
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried


class MergePlan(NamedTuple):
    """Says what a merge exposes and overwrites."""

    twin: twins.Twin
    values: dict[str, object]
    """The fields of the row that the shared DID lacks."""
    replaced: dict[str, object]
    """The fields of the row that get the shared values."""
    content: list[Did]
    """What the row contains at any depth, and is not shared."""
    parents: list[Did]
    """The shared collections in which only the row lies."""
    rses: list[str]
    """The shared RSEs with a replica of the row or of that content."""


def plan_merge(tx: RucioTransaction, did: Did) -> MergePlan:
    """Reads what a merge would do. Raises ConfigError if there can be none."""
    twin = twins.parked_among(tx, [did]).get(did)
    if twin is None or parked.hidden(tx.session, [did]):
        raise ConfigError(f"{did} is not parked for a private DID of its name; see 'nsync conflict list'")
    if not twin.row.agrees(twin.shared.identity):
        raise ConfigError(f"a {twin.row} cannot be merged with a {twin.shared.identity}: {twin.reason.text}")
    row = tx.rows.read_dids([did])[did]
    shared = stated_values(twin.shared)
    values = {field: value for field, value in stated_values(row).items() if value != shared.get(field)}
    content: list[Did] = []
    rses: set[str] = set()
    for dids in chunks(sorted(tx.rows.with_content(did))):
        shown = tx.catalogue.entries(dids).keys() - twins.parked_among(tx, dids).keys()
        private = [one for one in dids if one not in shown]
        content += [one for one in private if one != did]
        replicas = (link for link in tx.rows.links_of(private) if isinstance(link, Replica))
        rses.update(replica.rse.rse for replica in replicas if replica.rse.instance == tx.me.name)
    links = {link for link in tx.rows.links_of([did]) if not isinstance(link, Replica)}
    parents = tx.catalogue.entries(set(map(did_of, links.difference(tx.catalogue.entries(links)))))
    return MergePlan(
        twin,
        values={field: value for field, value in values.items() if field not in shared},
        replaced={field: value for field, value in values.items() if field in shared},
        content=content,
        parents=sorted(map(did_of, parents)),
        rses=sorted(rses),
    )


@retried
def merge_twin(database: RucioDatabase, commands: Commands, confirmed: MergePlan, now_ms: int) -> None:
    """Carries out the plan that the operator has `confirmed`. Raises ConfigError."""
    publisher, twin = commands.publisher, confirmed.twin
    with database.writing_known_rucio("nothing is merged") as tx:
        publisher.options.require_publishing_all(tx, "nothing is merged")
        publisher.publish(tx, now_ms)  # publishes local changes before rows are written
        if plan_merge(tx, twin.did) != confirmed:
            raise ConfigError(f"nothing is merged, since {twin.did} has changed meanwhile; run the command again")
        before_grant.allow(tx, _made_before_grant(tx, [twin.did, *confirmed.content]))
        if claim := StatementMaker(tx, ()).claim(twin.did, twin.row):
            publisher.publish_ops(tx, list(ops_of(barred.without(tx.catalogue, claim))), now_ms)
        else:
            is_its_row = (DIDS.c.scope == InternalScope(swapped(twin.did.scope))) & (DIDS.c.name == twin.did.name)
            owner = ensure_account(tx.session, twin.shared.origin)
            tx.session.execute(update(DIDS).where(is_its_row).values(account=owner))
        # The shared values come first. The next drain then states what the row has besides.
        for batch in parked.by_batch(tx.session, [twin.did]):
            commands.retry(tx, batch, now_ms)
        outbox.capture_again(tx.connection, {twin.did, *tx.rows.links_to([twin.did])}, tx.me.name)
        outbox.put_in_outbox(tx.connection, [(CLOSURE, *names_of(twin.did), None, None)])


def _made_before_grant(tx: RucioTransaction, dids: list[Did]) -> list[withheld.Withheld]:
    return [row for row in withheld.of(tx.connection, dids) if row.digest == withheld.MADE]
