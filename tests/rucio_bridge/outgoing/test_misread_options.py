"""Tests that nothing new is signed while an option is misread, and nothing is lost (R7.24)."""

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support.bridge.curating import causes, set_meta, settle_and_compare, signed
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.histories.facts import rows_at
from tests.support.scenarios import user_actions
from tests.support.scenarios.steps import add_tape

SCOPE = "atlas.private"
MEANT = {
    "private_metadata": ["phys_group"],
    "publish_max": 5,
    "rse_expression": EXPRESSION,
    "shared_scopes": ["atlas", "atlas.shared"],
    "mirrors": ["cms"],
}
DEFAULTS = {"private_metadata": [], "publish_max": 0, "rse_expression": "TAPE", "shared_scopes": [], "mirrors": None}


def start(at, mistyped=None):
    options = {**MEANT, mistyped: DEFAULTS[mistyped], "misread": {mistyped: "a slip"}} if mistyped else dict(MEANT)
    scopes = options.pop("shared_scopes")
    at.bridge = Bridge(at.engine, CHARTER, at.bridge.me, KEYS[at.name].sign, verify, **options)
    at.bridge.share(scopes)
    at.work()
    at.bridge.update_grants(scopes, at.now_ms)


@pytest.mark.parametrize("option", MEANT)
def test_new_data_wait_for_the_correction_and_nothing_is_retracted(sqlite_pair, option):
    atlas, cms = sqlite_pair
    add_tape(atlas)
    atlas.publish_dataset(SCOPE, "old")
    atlas.publish_dataset(SCOPE, "large", files=6)
    set_meta(atlas, Did(SCOPE, "old"), {"phys_group": "hush"})
    start(atlas)
    settle_and_compare([atlas, cms])
    before = signed(atlas)

    start(atlas, option)
    atlas.publish_dataset(SCOPE, "new")
    atlas.add_files("atlas", ["loose"])
    atlas.add_files(SCOPE, ["added"])
    atlas.set_open(SCOPE, "old", True)
    atlas.attach(SCOPE, "old", [(SCOPE, "added")])
    atlas.set_open(SCOPE, "old", False)
    atlas.edit("UPDATE dids SET campaign = 'mc' WHERE name LIKE 'old%'")
    user_actions.ACTIONS["tape"][-1](atlas, Did(SCOPE, "old.f0"), 1)
    settle_and_compare([atlas])
    ask_for_audit(atlas)
    settle_and_compare([atlas])
    assert signed(atlas) == before

    start(atlas)
    assert causes([atlas, cms], Did(SCOPE, "old")) == ["", ""]
    assert rows_at(cms) == {fact for fact in rows_at(atlas) if "large" not in fact.name}
    assert "hush" not in signed(atlas)


def test_it_still_receives_suspends_removes_and_withdraws(either_pair):
    atlas, cms = either_pair
    for name in ("suspended", "shrunk", "withdrawn"):
        atlas.publish_dataset(SCOPE, name, files=2)
    settle([atlas, cms])
    start(atlas, "private_metadata")
    atlas.edit("UPDATE dids SET phys_group = 'hush'")
    atlas.set_open_data(SCOPE, "suspended", OpenDataDIDState.SUSPENDED)
    atlas.detach(SCOPE, "shrunk", [(SCOPE, "shrunk.f0")])
    withdraw(atlas, Did(SCOPE, "withdrawn"))
    cms.add_did("cms", "theirs")
    settle([atlas, cms])
    assert atlas.names("cms") == {"theirs"}
    assert cms.names(SCOPE) == {"suspended", "suspended.f0", "suspended.f1", "shrunk", "shrunk.f1"}
    assert cms.query("SELECT CAST(state AS TEXT) FROM dids_opendata WHERE name = 'suspended'") == [("S",)]
    with pytest.raises(ConfigError, match="nothing is shared again: a slip"):
        withdraw(atlas, Did(SCOPE, "withdrawn"), True)
    assert "hush" not in signed(atlas)


def test_a_grantee_does_not_overwrite_a_value_that_waits(sqlite_pair):
    atlas, cms = sqlite_pair
    did = Did("atlas.shared", "d")
    atlas.add_did(*did.names)
    settle([atlas, cms])
    start(atlas, "publish_max")
    set_meta(atlas, did, {"campaign": "ours"})
    atlas.work()
    set_meta(cms, did, {"campaign": "theirs"})
    settle([atlas, cms])
    atlas.bridge.retry_parked(atlas.now_ms)
    assert atlas.query("SELECT campaign FROM dids WHERE name = 'd'") == [("ours",)]
    start(atlas)
    atlas.bridge.retry_parked(atlas.now_ms)
    assert "ours" in signed(atlas)
    assert not atlas.parked()
