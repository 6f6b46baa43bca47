"""Grants, signs checks, and reads the stored counts of the dataset atlas:d."""

from __future__ import annotations

from nsync.core.namespace import checks
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, Grant, encode_grant, encode_op, encode_revoke
from nsync.rucio_bridge.copies import tables as copies
from tests.support.bridge.curating import settle_and_compare
from tests.support.databases.instances import settle
from tests.support.databases.prepared import SHARED

D, FILES = Did("atlas", "d"), ("d.f0", "d.f1", "d.f2")


def grant(atlas, to, prefix=""):
    atlas.bridge.publish_ops([encode_grant(Grant(to.name, "atlas", prefix, ("replica",), None))], atlas.now_ms)
    settle([atlas, to])
    to.bridge.update_grants(SHARED[to.name], to.now_ms)


def revoke(atlas):
    with atlas.bridge.database.quick_read() as tx:
        given = [one for one in tx.grants_of("atlas") if one.grant.verbs == ("replica",)]
    atlas.bridge.publish_ops([encode_revoke(one.revoke) for one in given], atlas.now_ms)


def sign(at, *bad, ms=1000, rse="DISK", did=D, files=3, declared=False, also=(), more=0):
    named = tuple(BadFile("atlas", name, checks.DAMAGED, declared, also) for name in bad)
    undeclared = 0 if declared else len(bad) + more
    result = SignedCheck(*did[1:], ms, checks.BY_READING, files, 10 * files, len(bad) + more, undeclared, named)
    state(at, Assert(checks.result_key(Rse(at.name, rse), did), checks.result_value(result)))


def state(at, statement):
    at.bridge.publish_ops([encode_op([statement])], at.now_ms)


def counted(at):
    with at.engine.connect() as connection:
        return {one.did.name: one for one in copies.each(connection)}


def agreed(instances, did=D):
    """Returns the count that all instances have."""
    settle_and_compare(instances)
    first, *others = (counted(one)[did.name]._replace(counted_ms=0, reports=()) for one in instances)
    assert others == [first] * len(others)
    assert not first.is_due
    return first
