"""Checks a scope that has another name in the local Rucio."""

from __future__ import annotations

from rucio.common.types import InternalScope
from rucio.core import replica as core_replica
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from tests.support.databases.instances import Instance, settle

MAPPED = "far-cms"
"""The name of cms' scope `cms` at atlas."""
PRIVATE = (
    "SELECT name, did_type, bytes, adler32, account, is_open, updated_at FROM dids WHERE scope = 'cms' ORDER BY name"
)


def check_mapped_scope(here: Instance, home: Instance) -> None:
    """Shows the scope `cms` of `home` under another name at `here`, and checks that all works as
    usual.

    `home` is cms. `here` has a private scope `cms`, in which a file and a dataset have the same
    names as shared ones. On PostgreSQL, `here` has more tables than `home`.
    """
    here.add_scope("cms")
    here.add_files("cms", ["f1", "mine"], 7, "00000007")
    here.add_did("cms", "d1")
    here.work()
    private = here.query(PRIVATE)
    home.add_scope("cms")
    home.add_files("cms", ["f1", "f2", "f3"])
    home.add_did("cms", "d1")
    home.attach("cms", "d1", [("cms", "f1"), ("cms", "f2")])
    settle([home, here])
    assert "add 'cms:OTHER' to scope_map" in here.parked()[Did("cms", "d1")]
    here.bridge.map_scopes({"cms": MAPPED})
    assert here.bridge.retry_parked(here.now_ms).unparked == 1
    assert here.parked() == {}
    assert here.names(MAPPED) == {"f1", "f2", "f3", "d1"}
    assert here.query("SELECT account FROM scopes WHERE scope = :far", far=MAPPED) == [("nsync-cms",)]
    here.work()
    assert here.rows().items() >= home.rows().items()
    use_mapped_scope(here)
    change_home_scope(here, home)
    assert here.query(PRIVATE) == private
    here.add_files("cms", ["f2"], 7, "00000007")  # users still write in the private scope, with names of the shared one
    here.set_open("cms", "d1", False)
    assert here.work() == 0
    assert here.query("SELECT count(*) FROM nsync_outbox") == [(0,)]
    assert here.rows().items() >= home.rows().items()


def use_mapped_scope(here: Instance) -> None:
    """Adds a local rule under the local name. Rucio finds the file at the path that it has at its
    home."""
    here.add_rule(MAPPED, "d1")
    with here.session() as session:
        found = list(core_replica.list_replicas([{"scope": InternalScope(MAPPED), "name": "f1"}], session=session))
        assert [one["scope"].external for one in found] == [MAPPED]
        assert all("/cms/" in pfn for pfns in found[0]["rses"].values() for pfn in pfns)
        assert any(found[0]["rses"].values())
    here.work()


def change_home_scope(here: Instance, home: Instance) -> None:
    """Changes the scope at its home, and checks the rows here."""
    home.attach("cms", "d1", [("cms", "f3")])
    home.set_open("cms", "d1", False)
    home.add_open_data("cms", "d1")
    home.set_open_data("cms", "d1", doi="10.5072/CMS.1")
    home.set_open_data("cms", "d1", state=OpenDataDIDState.PUBLIC)
    settle([home, here])
    assert here.query(
        "SELECT state, is_open FROM dids_opendata o JOIN dids d USING (scope, name) WHERE scope = :far", far=MAPPED
    ) in (
        [("P", 0)],
        [("P", False)],
    )
    assert here.rows().items() >= home.rows().items()
    home.add_files("cms", ["f4"])
    settle([home, here])
    assert "f4" in here.names(MAPPED)
    home.delete_replicas("cms", ["f4"])
    settle([home, here])
    assert "f4" not in here.names(MAPPED)
    assert here.rows().items() >= home.rows().items()
