"""Tests limits of docs/reference/threats.md that need only documents and a store."""

from __future__ import annotations

from nsync import Assert, Attribute, Did, Grant, Namespace, Replica, Retract, Rse, attach, dataset, file
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.charters import after, founded, key, listed, naming
from tests.support.fixed_keys import known
from tests.support.unchecked import publish_unchecked

ONE = founded("atlas")
TWO = after(ONE, listed("cms"), by=[key("atlas")])
NODES = {name: key(f"node of {name}") for name in ("atlas", "cms")}
KNOWN = known([ONE, TWO, *(naming(ONE, name, node, key(name)) for name, node in NODES.items())])


def opened(name: str) -> Namespace:
    return Namespace.open("sqlite://", KNOWN.charter(), NODES[name])


def test_an_expulsion_erases_no_log() -> None:
    """The majority declares all of the log void. A member that has the log still hands it on."""
    expelled = known([after(TWO, listed("cms", left=[]), by=map(key, NODES))], KNOWN).charter()
    with opened("cms") as cms, opened("atlas") as holder, Namespace.open("sqlite://", expelled) as newcomer:
        cms.publish(dataset("cms.open:d"))
        holder.pull(cms)
        with writing(holder.log.engine) as connection:
            Transaction(connection, KNOWN.charter()).adopt(expelled)
        newcomer.pull(holder)
        assert not list(newcomer.dids())
        assert newcomer.log.heads() == holder.log.heads() == cms.log.heads()


def test_a_mirror_changes_no_did_no_metadata_and_no_replica_of_others() -> None:
    did, parent = Did("atlas.open", "f"), Did("atlas.open", "d")
    there, mirrored = (Replica(did, Rse(name, "DISK")) for name in NODES)
    with opened("atlas") as home, opened("cms") as mirror:
        home.publish(file(did, 1), dataset(parent), Grant("cms", "atlas.open", "", ("replica",), None))
        mirror.pull(home)
        refused = [dataset("atlas.open:new"), attach(parent, did), Assert(Attribute(did, "meta.project"), "x")]
        publish_unchecked(mirror, NODES["cms"], *refused, Retract(did), Retract(there), Retract(mirrored))
        segments = mirror.log.segments_after({KNOWN.charter().by_name("cms").author: []}, 1 << 20)
        home.log.receive([segment.frame for segment in segments], "cms")
        with writing(home.log.engine) as connection:
            applied = Transaction(connection, KNOWN.charter()).apply_next(1 << 42)
        assert (applied.void, applied.changed) == (5, 0), "only the statement about its own replica counts"
