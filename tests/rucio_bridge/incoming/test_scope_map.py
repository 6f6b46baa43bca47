"""Tests that a foreign scope is shown under another name if a private scope here has its name
(R7.6).

The private scope stays as it is.
"""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core.scope import add_scope
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Did, Identity
from nsync.core.namespace.ops import Assert, Retract
from nsync.errors import ConfigError
from nsync.store import withheld
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import withheld_at
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.scope_map import MAPPED, check_mapped_scope
from tests.support.databases.instances import ROOT, Instance, everything, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.fixed_keys import Writer


def test_a_mapped_scope_is_shown_and_the_private_one_of_its_name_is_left_alone(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    check_mapped_scope(atlas, cms)


def test_a_second_cycle_writes_nothing(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    check_mapped_scope(atlas, cms)
    atlas.work()
    before = everything(atlas)
    atlas.bridge.map_scopes({"cms": MAPPED})
    atlas.bridge.retry_parked(atlas.now_ms)
    assert atlas.work() == 0
    assert everything(atlas) == before


def test_a_scope_whose_name_this_rucio_does_not_take_can_be_mapped(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    with cms.session() as session:
        add_scope(InternalScope("cms.a very long one, not allowed"), ROOT, session=session)
    cms.bridge.share(["cms.a very long one, not allowed"])
    cms.add_files("cms.a very long one, not allowed", ["f1"])
    settle([cms, atlas])
    assert "add 'cms.a very long one" in atlas.parked()[Did("cms.a very long one, not allowed", "f1")]
    atlas.bridge.map_scopes({"cms.a very long one, not allowed": "far"})
    atlas.bridge.retry_parked(atlas.now_ms)
    assert atlas.parked() == {}
    assert atlas.names("far") == {"f1"}


def test_the_map_changes_only_where_no_rows_stand_yet(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    cms.add_scope("cms")
    cms.add_files("cms", ["f1"])
    settle([cms, atlas])
    with pytest.raises(ConfigError, match="are here as cms, and cannot be renamed; take cms out of it"):
        atlas.bridge.map_scopes({"cms": MAPPED})
    assert atlas.names("cms") == {"f1"}
    atlas.add_scope("taken")
    with pytest.raises(ConfigError, match="scope taken belongs to account root here; choose a name that no scope has"):
        atlas.bridge.map_scopes({"cms.new": "taken"})
    atlas.bridge.map_scopes({"cms.new": "far-new"})
    cms.bridge.share(["cms", "cms.new"])
    cms.add_scope("cms.new")
    cms.add_files("cms.new", ["f2"])
    settle([cms, atlas])
    assert atlas.names("far-new") == {"f2"}
    with pytest.raises(ConfigError, match=r"are here as far-new, and cannot be renamed; write cms\.new:far-new there"):
        atlas.bridge.map_scopes({})


def test_a_grantee_says_nothing_about_a_mapped_scope(instances: list[Instance]) -> None:
    """cms may write in atlas.shared, but publishes nothing about it while it has another name."""
    atlas, cms, _ = instances
    cms.bridge.share([])
    cms.bridge.map_scopes({"atlas.shared": "far"})
    atlas.add_scope("atlas.shared")
    atlas.publish_dataset("atlas.shared", "d1", doi="10.5072/ATLAS.1")
    settle([atlas, cms])
    cms.set_open_data("far", "d1", state=OpenDataDIDState.SUSPENDED)
    cms.set_open_data("far", "d1", doi="10.5072/CMS.1")
    assert cms.query("SELECT state FROM dids_opendata WHERE scope = 'far'") == [("S",)]
    settle([atlas, cms])
    assert atlas.query("SELECT state FROM dids_opendata") == [("P",)]
    assert cms.segments(cms.bridge.me.author) == 0


def test_a_mapped_scope_does_not_drift_and_what_does_is_fixed(instances: list[Instance]) -> None:
    """The private scope of the same name is not compared."""
    atlas, cms, _ = instances
    check_mapped_scope(atlas, cms)
    assert diff(atlas).differences == []
    atlas.edit("UPDATE dids SET adler32 = '00000009' WHERE scope = :far AND name = 'f1'", far=MAPPED)
    assert {fact for fact, _ in diff(atlas).drifts} == {"cms:f1"}
    repair_all(atlas)
    assert diff(atlas).differences == []
    assert atlas.rows() == cms.rows()


def test_what_users_do_in_a_private_scope_of_the_name_is_no_drift(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    check_mapped_scope(atlas, cms)
    atlas.add_files("cms", ["f3"], 7, "00000007")
    assert diff(atlas).differences == []


def test_nothing_in_a_private_scope_of_the_same_name_is_taken_for_the_remotes(instances: list[Instance]) -> None:
    """The private rows equal those that atlas publishes. When atlas retracts its own, the private
    ones stay (R5.7)."""
    cms = instances[1]
    cms.bridge.share([])
    cms.add_scope("atlas.priv")
    cms.add_did("atlas.priv", "empty")
    cms.add_did("atlas.priv", "d1")
    cms.add_files("atlas.priv", ["f1"])
    cms.attach("atlas.priv", "d1", [("atlas.priv", "f1")])
    rows = "SELECT * FROM dids WHERE scope = 'atlas.priv' ORDER BY name"
    before = cms.query(rows), cms.query("SELECT * FROM contents")
    atlas = Writer("atlas")
    empty, d1, f1 = (Did("atlas.priv", name) for name in ("empty", "d1", "f1"))
    identity = Identity(keys.FILE, 10, bytes.fromhex("00000001"))
    edge, evil = Attachment(d1, f1), Did("atlas", "evil")
    atlas.say(*(Assert(did, Identity(keys.DATASET)) for did in (empty, d1)), Assert(f1, identity), Assert(edge, True))
    atlas.say(Assert(evil, identity), Assert(Attachment(d1, evil), True))
    atlas.say(Retract(edge), Retract(empty), Retract(d1))
    for segment in atlas.log:
        assert cms.bridge.peer_log.receive([segment.frame], "atlas").refusals == ()
        cms.work()
    assert (cms.query(rows), cms.query("SELECT * FROM contents")) == before


@pytest.mark.parametrize(("name", "code"), [("d1", withheld.TWIN), ("other", withheld.NO_GRANT)])
def test_a_private_scope_has_nothing_withheld_once_the_foreign_one_is_mapped(instances, name, code):
    atlas, cms, _ = instances
    for site, dataset in ((cms, "d1"), (atlas, name)):
        site.add_scope("cms")
        site.publish_dataset("cms", dataset)
    settle([cms, atlas])
    atlas.bridge.retry_parked(atlas.now_ms)
    ask_for_audit(atlas)
    settle([cms, atlas])
    assert code in {row.code for row in withheld_at(atlas)}
    signed = atlas.frames()

    atlas.bridge.map_scopes({"cms": MAPPED})
    atlas.bridge.retry_parked(atlas.now_ms)
    settle([cms, atlas])
    assert "d1" in atlas.names(MAPPED)
    assert withheld_at(atlas) == []
    assert atlas.frames() == signed


def test_a_twin_that_is_older_than_a_grant_stays_listed_while_the_foreign_scope_is_mapped(instances):
    atlas, cms, _ = instances
    for site in (cms, atlas):
        site.add_scope("cms")
        site.publish_dataset("cms", "d1")
    settle([cms, atlas])
    foreign_links.grant(cms, "atlas", "cms", [*VERB_SETS["write"], *VERB_SETS["publish"]])
    settle([cms, atlas])
    assert {row.code for row in withheld_at(atlas) if row.fact == Did("cms", "d1")} == {
        withheld.TWIN,
        withheld.BEFORE_GRANT,
    }
    before_grant = {row for row in withheld_at(atlas) if row.code == withheld.BEFORE_GRANT}

    atlas.bridge.map_scopes({"cms": MAPPED})
    assert set(withheld_at(atlas)) == before_grant
