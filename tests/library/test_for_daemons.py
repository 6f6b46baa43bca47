"""Tests what the library offers to a daemon that copies the namespace: snapshots, many DIDs at
once, and the database of a sidecar."""

from __future__ import annotations

import pytest

import nsync
from nsync import ConfigError, Did, Namespace, Rse
from nsync.library import reading
from nsync.store import followed
from tests.support.fixed_keys import CHARTER, KEYS, learn_documents


@pytest.fixture
def atlas(store_url):
    with Namespace.open(store_url, CHARTER, KEYS["atlas"]) as namespace:
        yield namespace


def test_a_snapshot_does_not_change(atlas):
    atlas.publish(nsync.dataset("atlas:before"))
    with atlas.snapshot() as snapshot:
        atlas.publish(nsync.dataset("atlas:after"))
        assert (snapshot.instance, list(snapshot)) == ("atlas", [Did("atlas", "before")])
        assert list(snapshot.changes(since=snapshot.cursor())) == []
        with pytest.raises(ConfigError):
            snapshot.publish(nsync.dataset("atlas:never"))
    assert len(list(atlas)) == 2


def test_details_agree_with_the_single_questions(atlas):
    atlas.publish(nsync.rse("DISK", "https://atlas.example.org/open/"), map(nsync.dataset, ("atlas:d", "atlas:e")))
    for name in ("atlas:f", "atlas:g"):
        atlas.publish(nsync.file(name, 1), nsync.attach("atlas:d", name), nsync.replica(name, "DISK", "path"))
    atlas.publish(
        nsync.attach("atlas:e", "atlas:f"), nsync.detach("atlas:d", "atlas:g"), nsync.remove_replica("atlas:g", "DISK")
    )
    details = atlas.details([*atlas, "atlas:unknown"])
    assert {did: (of_did.entry, of_did.parents) for did, of_did in details.items()} == {
        did: (atlas[did], [parent for parent, _ in atlas.parents(did)]) for did in atlas
    }
    replicas = [replica for of_did in details.values() for replica in of_did.replicas]
    assert replicas == [(Did("atlas", "f"), Rse("atlas", "DISK"), "path", "AVAILABLE")]
    with pytest.raises(TypeError):
        atlas.details("atlas:f")


def test_a_list_of_dids_goes_on_after_any_name(atlas, monkeypatch):
    monkeypatch.setattr(reading, "PAGE_DIDS", 2)
    too_long_for_the_index = "b" + "\N{GRINNING FACE}" * 400
    dids = sorted(
        Did(scope, name) for scope in ("atlas", "atlas.x") for name in ("B", "a", too_long_for_the_index, "c")
    )
    atlas.publish(map(nsync.dataset, dids))
    assert list(atlas) == dids
    for index, after in enumerate(dids):
        assert [did for did, _ in atlas.dids(after=after)] == dids[index + 1 :]


@pytest.mark.postgres
def test_a_sidecar_is_opened_only_if_it_says_that_it_is_followed(postgres_url):
    as_for_psql = postgres_url.replace("postgresql+psycopg:", "postgresql:")
    with pytest.raises(ConfigError):  # it has no tables yet
        Namespace.of_sidecar(as_for_psql)
    with Namespace.open(postgres_url, CHARTER, KEYS["atlas"]) as atlas:
        atlas.publish(nsync.dataset("atlas:d"))
        learn_documents(atlas.log.engine)
        with pytest.raises(ConfigError, match="followed"):
            Namespace.of_sidecar(as_for_psql)
        followed.note(atlas.log.engine, "atlas")
    with Namespace.of_sidecar(as_for_psql) as sidecar:
        assert (sidecar.instance, sum(sidecar.applied_ops().values())) == ("atlas", sidecar.progress().applied)
        assert "atlas:d" in sidecar
        assert not sidecar.is_catching_up()
        assert [sidecar.home(scope) for scope in ("cms.open", "nobody")] == ["cms", None]
        with pytest.raises(ConfigError):
            sidecar.publish(nsync.dataset("atlas:never"))
