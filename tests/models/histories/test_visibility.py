"""Compares what each audience sees with an obvious oracle, over random histories (R9.4).

The histories run on real instances. They are also judged while changes are not signed yet.
"""

import random
from contextlib import suppress

import pytest
from rucio.db.sqla.constants import DIDType
from sqlalchemy import text

from nsync.core.namespace.keys import PUBLIC, SUSPENDED, Attachment, Constituent, Did
from nsync.errors import ConfigError
from nsync.preservation.copies import selection
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.outgoing.grants import upkeep
from nsync.store.catalogue.withdrawals import was_shared
from nsync.store.records import index
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.filled import insert_constituent, insert_open_data
from tests.support.databases.instances import REFUSALS, settle
from tests.support.plugins.repetitions import times

LEVELS = (["top0", "top1"], ["box0", "box1"], ["set0", "set1", "set2"], ["file0", "file1", "file2", "file3"])
NAMES = [name for level in LEVELS for name in level]
SCOPES = {"atlas": ["atlas", "atlas.private", "cms.twin"], "cms": ["cms", "cms.twin"]}
"""Both have a scope cms.twin, with the same names in it. At atlas it is private."""
MAPPED = {"cms.twin": "far", "far": "cms.twin"}


def set_state(at, scope, name, letter):
    with at.engine.begin() as connection:
        key = f"scope = '{scope}' AND name = '{name}'"
        if not connection.execute(text(f"UPDATE dids_opendata SET state = '{letter}' WHERE {key}")).rowcount:
            connection.execute(text(insert_open_data(f"'{scope}', '{name}'", "state", f"'{letter}'")))


def act(rng, at, action):
    """Does one thing that a user or an operator could do, unless it is refused."""
    scope, name = rng.choice(SCOPES[at.name]), rng.choice(NAMES)
    with suppress(ConfigError, *REFUSALS):
        if action == "attach":
            level = rng.randrange(3)
            child_scope = rng.choice(SCOPES["atlas"]) if at.name == "atlas" else scope
            at.attach(scope, rng.choice(LEVELS[level]), [(child_scope, rng.choice(LEVELS[level + 1]))])
        elif action == "detach":
            scope, name, *child = rng.choice(
                sorted(at.query("SELECT scope, name, child_scope, child_name FROM contents"))
            )
            at.detach(scope, name, [child])
        elif action == "state":
            set_state(at, scope, name, rng.choice("PPPSSD"))
            if name not in LEVELS[-1]:
                at.set_open(scope, name, False)
        elif action == "change state":
            set_state(at, *rng.choice(sorted(at.query("SELECT scope, name FROM dids_opendata"))), rng.choice("PPSSD"))
        elif action == "withdraw":
            withdraw(at, Did(scope, name))
        elif action == "hide":
            at.bridge.hide(Did("cms", name), at.now_ms)


def history(seed, atlas, cms, rounds):
    """Yields at each moment at which atlas is to be judged. With an odd seed atlas maps cms.twin,
    and with an even one it parks what cms publishes there."""
    rng = random.Random(seed)
    for at in (atlas, cms):
        at.add_scope("cms.twin")
        for scope in SCOPES[at.name]:
            at.add_files(scope, LEVELS[3])
            for name in (*LEVELS[0], *LEVELS[1], *LEVELS[2]):
                at.add_did(scope, name, DIDType.DATASET if name in LEVELS[2] else DIDType.CONTAINER)
            at.edit(insert_constituent(f"'{scope}', 'file3', '{scope}', 'file0', 10, 1"))
        for _ in range(14 * len(SCOPES[at.name])):
            act(rng, at, "attach")
    if seed % 2:
        atlas.bridge.map_scopes({"cms.twin": "far"})
    settle([atlas, cms])
    for _ in range(rounds):
        for at in (cms, atlas):
            for action in ["withdraw", "hide", "attach", "attach", "detach", *["state"] * 5, *["change state"] * 2]:
                act(rng, at, action)
        yield
        settle([atlas, cms])
        yield


class Oracle:
    """Reads whole tables, and answers by recursion. It does not use the table of audiences."""

    def __init__(self, at):
        self.swaps = MAPPED if at.query("SELECT 1 FROM nsync_scope_name") else {}
        self.types = {self.did(*key): kind for *key, kind in at.query("SELECT scope, name, did_type FROM dids")}
        letters = at.query("SELECT scope, name, state FROM dids_opendata")
        self.rows = {self.did(*key): {"P": PUBLIC, "S": SUSPENDED}.get(letter) for *key, letter in letters}
        self.signed = {did: entry.opendata for did, entry in at.catalogue().items() if isinstance(did, Did)}
        self.shared = (self.signed.keys() & self.types.keys()) - at.parked().keys()
        self.attached, self.packed = self.links(at, "contents"), self.links(at, "archive_contents")
        self.dids = sorted({*self.types, *self.signed})
        self.catalogue = at.catalogue()
        with at.bridge.database.reading() as tx:
            self.ever_shared = {did for did in self.dids if was_shared(tx.catalogue, did)}

    def passes(self, parent, child):
        """Only atlas attaches across organisations here, and it has no grant. So its links pass a
        state on to its own DIDs and to those that are local rows. Those of cms pass where they are
        signed."""
        if parent.scope.startswith("atlas"):
            return child.scope.startswith("atlas") or child not in self.ever_shared
        return Attachment(parent, child) in self.catalogue or Constituent(parent, child) in self.catalogue

    def did(self, scope, name):
        return Did(self.swaps.get(scope, scope), name)

    def links(self, at, table):
        rows = at.query(f"SELECT scope, name, child_scope, child_name FROM {table}")
        return [(self.did(scope, name), self.did(*child)) for scope, name, *child in rows]

    def state(self, audience, did):
        if audience in (Audience.QUERY_MARKS, Audience.OUTGOING):
            return self.rows.get(did)
        if audience is Audience.MIRROR_GRANTS or self.rows.get(did) == PUBLIC:
            return self.signed.get(did)
        return self.rows.get(did)

    def nearest(self, audience, did, links):
        if self.state(audience, did):
            return {did}
        parents = [parent for parent, child in links if child == did and parent in self.shared]
        parents = [parent for parent in parents if self.passes(parent, did)]
        return {record for parent in parents for record in self.nearest(audience, parent, links)}

    def above(self, audience, links):
        found = {}
        for did in self.types if audience in (Audience.QUERY_MARKS, Audience.OUTGOING) else self.shared:
            states = {record: self.state(audience, record) for record in self.nearest(audience, did, links)}
            state = PUBLIC if PUBLIC in states.values() else SUSPENDED if states else None
            within = sorted(record for record in states if states[record] == state and record != did)
            if state == PUBLIC or audience is not Audience.READER:
                found[did] = (did, self.types[did], state, within)
        return found

    def shows(self, audience, did):
        if did not in self.shared and audience in (Audience.READER, Audience.GUEST, Audience.PRESERVATION):
            return False
        if self.rows.get(did) == SUSPENDED:
            return audience not in (Audience.READER, Audience.PRESERVATION, Audience.MIRROR_GRANTS)
        return True

    def below(self, audience, did, also=()):
        """Follows the links that pass a state on, and those to the DIDs in `also`."""
        children = [child for parent, child in self.attached if parent == did and self.shows(audience, child)]
        children = [child for child in children if self.passes(did, child) or child in also]
        return {did}.union(*(self.below(audience, child, also) for child in children))


def check_audience(tx, oracle, audience):
    visibility = tx.visibility(audience)

    def selected(sql, **values):
        return {oracle.did(*row) for row in tx.session.execute(text(sql), values)}

    found = {}
    for scope in {did.scope for did in oracle.dids}:
        found.update(visibility.above(scope, [*NAMES, "absent"]))
    assert found == oracle.above(audience, oracle.attached), audience

    shown = selected(f"SELECT d.scope, d.name FROM dids d WHERE {visibility.shows_sql('d.scope', 'd.name')}")
    assert shown == {did for did in oracle.types if oracle.shows(audience, did)}, audience

    also = oracle.types
    if audience in (Audience.READER, Audience.PRESERVATION, Audience.MIRROR_GRANTS):
        also = {did for did in found if found[did].state == PUBLIC}
    for container in (did for did in found if oracle.types[did] == "C"):
        collections = {did for did in oracle.below(audience, container, also) if oracle.types[did] != "F"}
        assert visibility.below(container) == {did for did in collections if oracle.types[did] == "D"}, audience
        assert visibility.collections_in(container).keys() == collections, audience

    if audience in (Audience.MIRROR_GRANTS, Audience.OUTGOING):
        records = [did for did in found if oracle.state(audience, did) == PUBLIC]
        below = {did for record in records for did in oracle.below(audience, record) if oracle.types[did] != "F"}
        assert visibility.public_collections().keys() == below.union(records), audience


def check_history(seed, atlas, cms):
    for _ in history(seed, atlas, cms, rounds=times(1, 3)):
        oracle = Oracle(atlas)
        with atlas.bridge.database.reading() as tx:
            for audience in Audience:
                check_audience(tx, oracle, audience)

            index.clear(tx.connection)  # as after an upgrade; it is not committed
            check_audience(tx, oracle, Audience.QUERY_MARKS)
            assert not tx.visibility(Audience.READER).above("atlas", NAMES)
            visibility = tx.visibility(Audience.PRESERVATION)
            found = visibility.above_all(tx.catalogue, oracle.dids, tx.rows.links_above(oracle.dids))
            assert found == oracle.above(Audience.PRESERVATION, oracle.attached + oracle.packed)


@pytest.mark.long
def test_each_audience_sees_what_the_oracle_says_beside_a_parked_scope(either_pair):
    atlas, cms = either_pair
    check_history(0, atlas, cms)


def test_each_audience_sees_what_the_oracle_says_with_a_mapped_scope(either_pair):
    atlas, cms = either_pair
    check_history(1, atlas, cms)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 10))
def test_each_audience_sees_what_the_oracle_says_in_more_histories(either_pair, seed):
    atlas, cms = either_pair
    check_history(seed, atlas, cms)


def test_a_private_dataset_is_not_taken_for_the_parked_record_of_its_name(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.add_scope("cms.private")
    atlas.add_did("cms.private", "twin")
    atlas.add_files("atlas", ["only-shared"])
    atlas.attach("cms.private", "twin", [("atlas", "only-shared")])
    cms.publish_dataset("cms.private", "twin")
    settle([atlas, cms])
    with atlas.bridge.database.reading() as tx:
        assert upkeep.scopes_with_content(tx, ["atlas"]) == set()
        with pytest.raises(ConfigError, match="parked or missing"):
            selection.resolve(tx, ["cms.private:twin"])
        with pytest.raises(ConfigError, match="is in nothing that is PUBLIC"):
            selection.resolve(tx, ["atlas:only-shared"])
