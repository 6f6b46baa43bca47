"""Tests that an heir carries on what the old instance has stated (R7.2, R7.10)."""

from __future__ import annotations

from contextlib import closing

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.withdrawal import withdrawing
from nsync.signing import verify
from tests.support.bridge.backlogs import lacking_frames, receive, states
from tests.support.bridge.curating import (
    columns_of,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    settle_and_compare,
    signed,
    verdict,
    withheld_at,
)
from tests.support.bridge.foreign_links import audit
from tests.support.bridge.redacting import with_order
from tests.support.bridge.restoring import NEXT_KEY, adopt
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS, charter_document, known, manifest
from tests.support.plugins.repetitions import sampled

pytestmark = pytest.mark.postgres

SCOPE = "atlas.shared"
D, FILE = Did(SCOPE, "d"), Did(SCOPE, "d.f0")
SUSPENDED, PUBLIC = OpenDataDIDState.SUSPENDED, OpenDataDIDState.PUBLIC


@pytest.fixture
def heir(postgres_server, rucio_on_postgres, monkeypatch):
    monkeypatch.setattr(withdrawing, "is_sidecar", lambda: True)
    with postgres_server.database(template=rucio_on_postgres) as url, closing(PostgresInstance(url, "belle2")) as made:
        made.name = "atlas-heir"
        yield made


def join(heir, atlas, cms, retires):
    """Makes the heir an instance of atlas. With `retires`, the log of the old one ends."""
    (head,) = (head for head in atlas.bridge.peer_log.heads() if head.author == AUTHOR["atlas"])
    ends = {"ends": [[head.seq, head.hash.hex()]]} if retires else {}
    instances = [
        {"name": name, "url": f"https://{name}.example.org", "keys": [key_entry(CHARTER.federation, name, key) | more]}
        for name, key, more in (("atlas", KEYS["atlas"], ends), ("atlas-heir", NEXT_KEY, {}))
    ]
    version = manifest(CHARTER.federation, "atlas", 3 if retires else 2, instances)
    heir.now_ms = cms.now_ms = max(atlas.now_ms, cms.now_ms, heir.now_ms)
    adopt([cms, heir], known([version], KnownDocuments.read(charter_document(), verify)).text())


def keep_private(heir):
    charter, me = heir.bridge.charter, heir.bridge.me
    private = ("campaign", "phone")
    heir.bridge = Bridge(heir.engine, charter, me, NEXT_KEY.sign, verify, EXPRESSION, private_metadata=private)
    with heir.bridge.database.writing_rucio() as tx:
        heir.bridge.publisher.options.apply_private_keys(tx)


def values_at(at):
    return columns_of(at, FILE)["campaign"], keys_of(at, D), record_of(at, D)["meta"]


@pytest.mark.parametrize(
    "when", sampled(["before the log", "before retiring"], ["before the log", "before retiring", "last"])
)
def test_private_metadata_takes_back_the_values_of_a_retired_instance(pair, heir, when):
    atlas, cms = pair
    atlas.publish_dataset(*D.names)
    set_meta(atlas, FILE, {"campaign": "old"})
    set_meta(atlas, D, {"phone": "old"})
    set_open_data(atlas, D, meta={"title": "First", "phone": "old"})
    settle(pair)
    set_open_data(atlas, D, meta={"title": "Muosn", "phone": "old"})
    settle(pair)
    if when == "before retiring":
        set_open_data(cms, D, meta={"title": "Muons", "phone": "old"})  # a curator only repeats the key
        join(heir, atlas, cms, retires=False)
        settle([heir, cms])
        keep_private(heir)
        settle([heir, cms])
        assert values_at(cms) == ("old", {"phone": "old"}, {"title": "Muons", "phone": "old"}), "atlas still decides"
    else:
        set_open_data(atlas, D, meta={"title": "Muons", "phone": "old"})
        settle(pair)
    join(heir, atlas, cms, retires=True)
    if when == "before the log":
        keep_private(heir)
        for frame in lacking_frames(heir, cms):
            receive(heir, [frame])
            audit(heir)
    settle([heir, cms])
    if when == "last":
        keep_private(heir)
        settle([heir, cms])
        assert values_at(heir) == ("old", {"phone": "old"}, {"title": "Muons", "phone": "old"})
    assert values_at(cms) == (None, {}, {"title": "Muons"})

    set_meta(cms, D, {"phone": "theirs"})
    settle([heir, cms])
    log = signed(heir)
    audit(heir)
    settle([heir, cms])
    assert signed(heir) == log
    assert keys_of(cms, D) == {"phone": "theirs"}


@pytest.mark.long
def test_the_heir_must_act_on_what_was_incomplete_before(pair, heir):
    atlas, cms = pair
    short, lost = Did(SCOPE, "short"), Did(SCOPE, "lost")
    for did in (short, lost):
        atlas.publish_dataset(*did.names, files=2)
    set_open_data(atlas, short, meta={"distribution": {"number_files": 9, "size": 9000}})
    settle_and_compare(pair)
    atlas.edit("DELETE FROM replicas WHERE name = 'lost.f0'")
    settle_and_compare(pair)
    assert [verdict(cms, did).who for did in (short, lost)] == ["atlas", "atlas"]
    join(heir, atlas, cms, retires=True)
    settle_and_compare([heir, cms])
    for at in (heir, cms):
        assert [verdict(at, did).who for did in (short, lost)] == ["atlas-heir", "atlas-heir"]
        assert verdict(at, short).fix.startswith("atlas-heir ")


SUSPENDERS = ["nobody", "the old instance", "the curator", "the curator, meanwhile"]


@pytest.mark.parametrize("links_max", sampled([1000], [1000, 1]))
@pytest.mark.parametrize("suspender", sampled(SUSPENDERS[:2], SUSPENDERS))
def test_an_undo_lifts_only_the_suspension_of_its_withdrawal(pair, heir, suspender, links_max):
    atlas, cms = pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    if suspender == "the old instance":
        set_open_data(atlas, D, state=SUSPENDED)
        settle(pair)
    join(heir, atlas, cms, retires=True)
    heir.bridge.publisher.links_max = links_max
    settle([heir, cms])
    if "curator" in suspender:
        set_open_data(cms, D, state=SUSPENDED)
        cms.work()
    if suspender == "the curator":
        settle([heir, cms])

    for _ in range(2):
        withdraw(heir, D)
        settle([heir, cms])
        assert states(heir) == {"d": "S"}
        assert "d" not in cms.names(SCOPE)
        assert withdraw(heir, D, undo=True).shared
        settle([heir, cms])
        assert states(heir) == states(cms) == {"d": "P" if suspender == "nobody" else "S"}
        assert cms.children(*D.names) == {"d.f0", "d.f1", "d.f2"}

    set_open_data(cms, D, state=PUBLIC)
    settle([heir, cms])
    withdraw(heir, D)
    withdraw(heir, D, undo=True)
    settle([heir, cms])
    assert states(cms) == {"d": "P"}
    assert len(cms.addresses(*FILE.names)) == 1


@pytest.mark.long
def test_an_heir_withholds_what_was_redacted_after_it_had_joined(pair, heir):
    atlas, cms = pair
    atlas.publish_dataset(*D.names)
    for document in ({"title": "Muons", "phone": "old"}, {"title": "Muons"}):
        set_open_data(atlas, D, meta=document)
        settle(pair)
    join(heir, atlas, cms, retires=True)
    settle([heir, cms])
    adopt([heir, cms], with_order(heir, D))

    set_open_data(heir, D, meta={"title": "Dimuons", "phone": "old"})
    settle([heir, cms])
    assert (record_of(cms, D)["meta"], [row.code for row in withheld_at(heir)]) == ({}, ["redacted"])
    set_open_data(heir, D, meta={"title": "Dimuons"})
    settle([heir, cms])
    assert (record_of(cms, D)["meta"], withheld_at(heir)) == ({"title": "Dimuons"}, [])
