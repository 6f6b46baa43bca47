"""Tests what an instance does and shows after another database has signed with its key (R4.5)."""

from __future__ import annotations

from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Did
from nsync.federation.branch_ends import applied_ends
from nsync.federation.other_branches import other_branches
from nsync.rucio_bridge.capture import audit
from tests.support.bridge.restoring import Machines, adopt, amended, machines
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance, settle
from tests.support.fixed_keys import AUTHOR, charter_document

__all__ = ["machines"]  # a fixture

CMS = AUTHOR["cms"]
STAGE = (
    "UPDATE rse_protocols SET prefix = '/staging' || prefix WHERE rse_id IN (SELECT id FROM rses WHERE rse = 'DISK')"
)


def is_staged(instance: Instance) -> bool:
    return bool(instance.query("SELECT 1 FROM rse_protocols WHERE prefix LIKE '/staging%'"))


def public(instance: Instance) -> set[str]:
    return {name for (name,) in instance.query("SELECT name FROM dids_opendata WHERE state = 'P'")}


def described(instance: Instance) -> list[str]:
    with instance.engine.connect() as connection:
        return list(map(str, other_branches(connection, instance.bridge.charter, instance.bridge.me)))


def test_peers_lose_an_address_that_only_a_copy_has(federation: list[Instance], machines: Machines) -> None:
    atlas, cms, _ = federation
    cms.publish_dataset("cms", "x1")
    settle(federation)
    clone = machines.start(machines.back_up(cms), cms)
    clone.edit(STAGE)
    settle([atlas, clone])
    assert is_staged(atlas)
    settle([atlas, cms])
    assert not is_staged(atlas)
    assert not is_staged(cms)
    (branch,) = described(cms)
    assert "set storage of RSE DISK of cms to" in branch
    assert "/staging" in branch

    settle([atlas, cms, clone])  # it ends, although both correct each other
    cms.now_ms += audit.OWN_BRANCH_PAUSE_MS
    settle([atlas, cms])
    assert not is_staged(atlas), "the machine that remains has the last word"


def test_a_copy_that_only_continues_the_log_is_shown_and_can_be_voided(
    federation: list[Instance], machines: Machines
) -> None:
    """The original has signed nothing since the copy was made, so the log has only one end."""
    atlas, cms, _ = federation
    adopt(federation, charter_document())
    for name in ("x1", "x2"):
        cms.publish_dataset("cms", name)
    settle(federation)
    assert described(cms) == []
    clone = machines.start(machines.back_up(cms), cms)
    clone.set_open_data("cms", "x1", state=OpenDataDIDState.SUSPENDED)
    clone.publish_dataset("cms", "trial", files=50)
    withdraw(clone, Did("cms", "x2"))
    settle([atlas, clone])
    settle(federation)
    assert public(atlas) == public(cms) == {"trial"}
    (branch,) = described(cms)
    assert "set opendata of cms:x1 to SUSPENDED" in branch
    assert "added cms:trial;" in branch
    assert branch.endswith("and more")

    with cms.engine.connect() as connection:
        (end,) = applied_ends(connection, cms.bridge.charter, signed_here=True)[CMS]
    adopt(federation, amended(Head(CMS, end.seq, end.hash)))
    audit_everything(cms)
    settle(federation)
    assert public(atlas) == {"x1", "x2"} <= public(cms)
    assert described(cms) == []


def audit_everything(instance: Instance) -> None:
    with instance.bridge.database.writing() as tx:
        audit.request(tx.connection, "the test wants it")
