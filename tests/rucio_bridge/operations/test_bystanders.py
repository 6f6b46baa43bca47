"""Tests that an operator's commands harm no collection of a user without naming it first. Rucio's
own daemons and listings judge. Uploads, guests, imports and the follower have such a test too."""

from __future__ import annotations

import pytest
from click.testing import CliRunner
from rucio.db.sqla.constants import DIDType

from nsync.cli import did as did_commands
from nsync.cli.diff import diff
from nsync.core.namespace.keys import Did
from nsync.curation import decisions, drift
from nsync.errors import ConfigError
from nsync.preservation.releasing.commands import release_kept, remove_mirror
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.operations import BroughtData
from tests.support.bridge import mirrors
from tests.support.bridge.bystanders import Bystanders
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.held_copies import settings_of
from tests.support.bridge.held_files import holders, mirrored
from tests.support.bridge.kept_copies import C, D, mirror
from tests.support.bridge.releasing import InProcess
from tests.support.databases.instances import settle
from tests.support.scenarios import daemons

FILE, OTHER, ZIP, MEMBER = (Did("atlas", name) for name in ("file", "other", "a.zip", "member"))
WITH_FILE, WITH_MEMBER = {"plain", "plain-box"}, {"packed", "packed-box"}


@pytest.fixture
def pair(sqlite_pair):
    """Provides atlas and cms. The public dataset of atlas has two files and an archive."""
    atlas, cms = sqlite_pair
    names = [FILE.name, OTHER.name, ZIP.name]
    atlas.add_files("atlas", names)
    Bystanders(atlas).pack(ZIP, MEMBER)
    mirrors.publish(atlas, D.name, names)
    settle_and_compare([atlas, cms])
    return atlas, cms


def users_of(cms, member=MEMBER):
    users = Bystanders(cms)
    users.dataset("plain", FILE)
    users.dataset("packed", users.pack(ZIP) if member is None else member)
    users.archive("own.zip", OTHER)
    return users


def hide(at, did, monkeypatch):
    monkeypatch.setattr(decisions, "_bridge_for", lambda *_: at.bridge)
    decisions.hide(did, heard := mirrors.Heard())
    return heard.text


def test_a_release_of_last_copies_names_who_loses_them(pair):
    atlas, cms = pair
    mirror(cms)
    users, heard = users_of(cms, member=None), mirrors.Heard()
    atlas.delete_replicas("atlas", [FILE.name, OTHER.name, ZIP.name])
    settle(pair)
    assert users.harmed() == set()
    release_kept(cms.bridge.database, [str(D)], heard, True, InProcess(cms))
    assert users.harmed() == WITH_FILE | WITH_MEMBER
    assert users.named_in(heard.text) == WITH_FILE | WITH_MEMBER


def test_the_removal_of_a_mirror_names_only_who_loses_a_last_copy_before_it_asks(pair):
    atlas, cms = pair
    mirrors.add(cms, str(D))
    mirrors.copy_all(cms, pair)
    users, heard = users_of(cms, member=None), mirrors.Heard()
    atlas.delete_replicas("atlas", [OTHER.name, ZIP.name])
    settle_and_compare(pair)
    with daemons.as_rucio(cms):
        remove_mirror(cms.bridge.database, "m", heard, last_too=True, outside=InProcess(cms))
    assert users.harmed() == WITH_MEMBER
    assert users.named_in(heard.text.partition("End the rules")[0]) == WITH_MEMBER


def test_hiding_refuses_what_users_hold_and_names_who_loses_it_indirectly(pair, monkeypatch):
    _, cms = pair
    users = users_of(cms)
    users.container("whole", D)
    for did in (FILE, OTHER, MEMBER, D):
        with pytest.raises(ConfigError, match="use it"):
            hide(cms, did, monkeypatch)
    said = hide(cms, ZIP, monkeypatch)
    assert users.harmed() == {"whole", *WITH_MEMBER}
    assert users.named_in(said) == {"whole", *WITH_MEMBER}


def test_hiding_needs_a_confirmation_only_if_a_local_collection_loses_content(pair, monkeypatch):
    _, cms = pair
    monkeypatch.setattr(decisions, "_bridge_for", lambda *_: cms.bridge)
    assert CliRunner().invoke(did_commands.hide, [str(FILE)]).exit_code == 0
    users = Bystanders(cms)
    users.container("whole", D)

    refused = CliRunner().invoke(did_commands.hide, [str(OTHER)])
    assert "--yes" in str(refused.exception)
    assert (users.named_in(refused.output), users.harmed()) == ({"whole"}, set())

    assert CliRunner().invoke(did_commands.hide, [str(OTHER), "--yes"]).exit_code == 0
    assert OTHER.name not in cms.names("atlas")


def test_hiding_takes_no_copy_from_a_rule_above(pair, monkeypatch):
    """With the grouping NONE, no row of the rule names the dataset."""
    atlas, cms = pair
    mirrors.publish(atlas, C.name, [D.name], DIDType.CONTAINER)
    settle(pair)
    mirror(cms, C, grouping="NONE")
    with pytest.raises(ConfigError, match="local rules use it"):
        hide(cms, D, monkeypatch)
    daemons.judge_evaluator(cms)
    assert daemons.reaper(cms) == []


def test_the_removal_of_foreign_data_keeps_the_archive_of_a_needed_member(pair):
    _, cms = pair
    users = users_of(cms)
    triggers.remove_live(cms.engine)
    BroughtData(cms.bridge.database).remove()
    assert users.harmed() == set()
    assert D.name not in cms.names("atlas")


def test_a_repair_names_who_relies_on_the_drift_before_it_asks(pair, monkeypatch):
    _, cms = pair
    users = users_of(cms, member=None)
    cms.add_files(users.scope, ["added"])
    cms.set_open(*D.names, True)
    cms.attach(*D.names, [(users.scope, "added")])
    users.container("whole", D)
    cms.work()
    monkeypatch.setattr(drift.config, "read_public", lambda: settings_of(cms))
    monkeypatch.setattr(drift, "get_engine", lambda: cms.engine)
    monkeypatch.setattr(drift, "repair", lambda *_: cms.bridge.repair_drift(None, cms.now_ms))
    done = CliRunner().invoke(diff, ["--repair"], input="y\n")
    assert done.exit_code == 0, done.output
    assert users.harmed() == {"whole", *WITH_MEMBER}
    assert users.named_in(done.output.partition("Restore the")[0]) == {"whole", *WITH_MEMBER}


def test_the_verifier_harms_nobody_whether_or_not_it_can_repair(sqlite_pair):
    with holders(sqlite_pair) as (atlas, cms):
        packed, lost, _ = mirrored(atlas, cms, count=3)
        atlas.put([ZIP.name])
        mirrors.publish(atlas.instance, "unruled", [ZIP.name])
        users = Bystanders(atlas.instance)
        users.dataset("plain", Did("atlas", lost))
        users.dataset("packed", users.pack(ZIP))
        users.archive("own.zip", Did("atlas", packed))
        users.container("whole", D)
        settle_and_compare([atlas.instance])
        atlas.damage(packed, lost, ZIP.name)
        cms.lose(lost)
        found = atlas.verify(bad_share=1).bad
        assert sorted(bad.declared for bad in found) == [False, False, True]
        assert users.harmed() == set()
