"""Tests that a drain marks all that its outbox and its statements concern, in whichever form it
reads them (rucio_bridge.capture.stale)."""

from __future__ import annotations

import pytest
from sqlalchemy import select

from nsync.core.namespace import fields, runs
from nsync.core.namespace.keys import Attribute, fact_of
from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_bridge.capture.outbox import facts_in
from nsync.rucio_bridge.outgoing import new_files
from nsync.rucio_bridge.outgoing.drain import Drain, NamedBy
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.sums.table import ChangedRanges
from nsync.store import schema
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import seeds
from tests.support.scenarios import bulk_histories as bulk

SCOPE = "atlas"


def marks(tx):
    """Returns how often each stored sum, comparison and count is marked."""
    found = {}
    for table in (schema.sums, schema.comparison, schema.dataset):
        key = [table.c[name] for name in ("scope", "name", "start_scope", "start_name") if name in table.c]
        found.update(((table.name, *names), due) for due, *names in tx.connection.execute(select(table.c.due, *key)))
    return found


def concerned(tx, facts):
    """Returns the keys of the results that `facts` concern, found fact by fact."""
    ranges, above = ChangedRanges(tx), PublicAncestors(tx.session)
    ranges.add(facts)
    above.add(facts)
    return {
        *((schema.sums.name, *key) for key in ranges.keys()),  # noqa: SIM118 - it is no dict
        *((schema.comparison.name, *did.names) for did in above.compared),
        *((schema.dataset.name, *did.names) for did in above.counted),
    }


def stated_in(ops):
    keys = (said.key for op in ops for said in decode_op(op) if isinstance(said, (Assert, Retract)))
    return {fact_of(key) for key in keys if not (isinstance(key, Attribute) and key.field == fields.INVENTORY)}


def watch_drains(monkeypatch):
    """Returns a list that gets each result which a drain must mark, with whether it has."""
    drain, publish, wanted, found = Drain.drain, Publisher.publish, set(), []

    def watched_drain(self, named_by, *rest):
        box = schema.outbox.c
        named = facts_in(self.tx, self.tx.connection.execute(select(box.kind, box.a, box.b, box.c, box.d)).all())
        if (drained := drain(self, named_by, *rest)) is None:
            return None
        ops = list(drained.ops)
        if ops or named_by is not NamedBy.FULL_AUDIT:
            wanted.update(concerned(self.tx, named | stated_in(ops)))
        return drained._replace(ops=ops)

    def watched_publish(self, tx, *arguments, **options):
        wanted.clear()
        before = marks(tx)
        published = publish(self, tx, *arguments, **options)
        after = marks(tx)
        found.extend((key, after[key] > before[key]) for key in wanted if key in before)
        return published

    monkeypatch.setattr(Drain, "drain", watched_drain)
    monkeypatch.setattr(Publisher, "publish", watched_publish)
    return found


def assert_all_marked(found):
    assert found
    assert [key for key, is_marked in found if not is_marked] == []


def test_a_drain_marks_sheets_runs_and_single_facts(federation, monkeypatch):
    monkeypatch.setattr(new_files, "FILES_MIN", 2)  # also for tests/models/planted
    monkeypatch.setattr(runs, "STATEMENTS_MIN", 2)
    atlas, cms, _ = federation
    bulk.begin(federation, [SCOPE])
    atlas.add_did(SCOPE, "open")
    atlas.attach(SCOPE, "open", [(SCOPE, bulk.NAMES[0])])
    settle(federation)
    found = watch_drains(monkeypatch)

    def add_files():
        atlas.add_files(SCOPE, ["new.1", "new.2"])
        atlas.attach(SCOPE, "open", [(SCOPE, "new.1"), (SCOPE, "new.2")])

    for change in (
        add_files,
        lambda: bulk.set_column(atlas, "datatype", "AOD", SCOPE),
        lambda: bulk.add_replicas(cms, "DISK", SCOPE),
        lambda: bulk.edit(atlas, "UPDATE replicas SET tombstone = created_at WHERE name IN :names", SCOPE),
        lambda: bulk.delete_replicas(cms, "DISK", SCOPE, bulk.NAMES[:1]),
        lambda: bulk.edit(cms, "DELETE FROM replicas WHERE name IN :names", SCOPE, bulk.NAMES[:1]),  # a foreign one
    ):
        found.clear()
        change()
        settle(federation)
        assert_all_marked(found)


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_a_drain_marks_all_that_it_has_read_in_any_history(federation, monkeypatch, seed):
    found = watch_drains(monkeypatch)
    bulk.BulkHistory(federation, seed).run()
    assert_all_marked(found)
