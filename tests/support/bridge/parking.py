"""Parks a changeset, and accepts a part of it."""

from __future__ import annotations

from rucio.common.types import InternalAccount
from rucio.core.account import account_exists, add_account
from rucio.db.sqla.constants import AccountType

from nsync.core.namespace.keys import Fact
from nsync.rucio_bridge.status import parked
from tests.support.databases.instances import Instance, settle

SHARED = "atlas.shared"


def batches(instance: Instance) -> dict[str, set[Fact]]:
    """Returns the parked facts of each batch."""
    with instance.sessions() as session:
        found: dict[str, set[Fact]] = {}
        for one in parked.listing(session):
            found.setdefault(one.batch, set()).add(one.fact)
        return found


def left_by_a_pilot(at: Instance, name: str) -> None:
    """Gives a row to an account of an earlier installation. It is then no private twin, which would
    let the rest of a changeset pass, and not this node's to remove."""
    with at.session() as session:
        if not account_exists(InternalAccount("nsync-pilot"), session=session):
            add_account(InternalAccount("nsync-pilot"), AccountType.SERVICE, None, session=session)
    at.edit("UPDATE dids SET account = 'nsync-pilot' WHERE name = :name", unheard=True, name=name)


def park_a_dataset(instances: list[Instance]) -> str:
    """Parks a dataset of atlas at cms, because cms has another file with the name of one of its
    three files. Returns the batch."""
    atlas, cms, _ = instances
    cms.bridge.share([])
    atlas.add_scope(SHARED)
    settle(instances)
    cms.add_files(SHARED, ["f1"], 7, "00000007")
    left_by_a_pilot(cms, "f1")
    atlas.add_files(SHARED, ["f1", "f2", "f3"], 1, "00000001")
    atlas.add_did(SHARED, "d1")
    atlas.attach(SHARED, "d1", [(SHARED, name) for name in ("f1", "f2", "f3")])
    atlas.set_open(SHARED, "d1", False)
    settle(instances)
    (batch,) = batches(cms)
    assert cms.names(SHARED) == {"f1"}
    return batch


def accept(cms: Instance, batch: str) -> None:
    """Accepts `batch` without what does not fit, and writes the rest."""
    cms.bridge.accept(batch)
    cms.bridge.retry_parked(cms.now_ms)
