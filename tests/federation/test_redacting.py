"""Tests `nsync did redact` and the vote on it, with the real commands (R5.10)."""

from __future__ import annotations

import json
import re

import pytest

from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert, Grant, encode_grant
from nsync.errors import ConfigError
from nsync.federation.instance_files import InstanceFiles
from nsync.library import votes
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import OLDEST_SERVED, PeerRecord
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.compatibility.observed import json_lines
from tests.support.charters import signed
from tests.support.databases.instances import everything, settle
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import ROOTS
from tests.support.json_page import undocumented
from tests.support.nodes import nsync
from tests.support.voting_members import bed  # noqa: F401 - a fixture

RUN1, RUN2 = Did("atlas.open", "run1"), Did("atlas.open", "run2")


def set_contact(site, did, value, key="contact"):
    """Signs the value without a row, since Rucio has no JSON metadata on SQLite."""
    site.publish(Assert(Attribute(did, f"json.{key}"), json.dumps(value)))


@pytest.fixture
def members(bed):  # noqa: F811
    """Provides three members, and two records of atlas whose key `contact` was corrected."""
    bed.atlas.add_scope(RUN1.scope)
    for did in (RUN1, RUN2):
        bed.atlas.publish_dataset(*did.names, files=1)
        bed.atlas.work()
        for value in (f"person-of-{did.name}", "desk"):
            set_contact(bed.atlas, did, value)
    settle(bed.sites)
    return bed


def let_belle2_run(members, version):
    for site in (members.atlas, members.cms):
        with writing(site.engine) as connection:
            peer_table.save(connection, [PeerRecord("belle2", version=version)])


def carry_out(members):
    for site in members.sites:
        site.bridge.adopt(members.known(site).text(), site.now_ms)


def holders(members):
    return [site.name for site in members.sites if "person-of" in repr(everything(site))]


def answer(site, command, *words, code=0):
    done = nsync(site, *command.split(), *words, "--json")
    assert done.returncode == code, done.stderr
    assert undocumented(json_lines(command, json.loads(done.stdout))) == []
    return json.loads(done.stdout)


def test_the_home_proposes_and_a_majority_approves_also_offline(members, tmp_path):
    atlas, cms, first = members.atlas, members.cms, members.known(members.atlas).digest
    assert "belongs to atlas" in members.says(cms, "did", "redact", str(RUN1), code=1)
    listed = answer(atlas, "did redact", str(RUN1), "--dry-run")
    assert [(one["did"], one["field"], len(one["stated"])) for one in listed["fields"]] == [
        (str(RUN1), "json.contact", 1)
    ]
    asked = nsync(atlas, "did", "redact", str(RUN1), f"{RUN1}.f0").stderr
    assert "add --yes" in asked
    assert f"nothing is removed of {RUN1}.f0" in asked
    assert f'json.contact of {RUN1}: "person-of-run1"' in asked
    with_content = nsync(atlas, "did", "redact", str(RUN1), f"{RUN2}.f0", "--with-content", "--dry-run")
    assert f"nothing is removed of {RUN2}.f0 itself" in with_content.stderr
    assert members.known(atlas).digest == first

    # The second order replaces the first, and a repetition signs the same one.
    for dids in ([RUN1], [RUN1, RUN2], [RUN1, RUN2]):
        said = members.says(atlas, "did", "redact", *map(str, dids))
        assert ("nsync approve atlas" in said, "REPLACES" in said) == (True, False)
    assert len(members.known(cms).proposals) == 2
    assert "person-of" not in members.known(cms).text()
    assert answer(atlas, "did status", str(RUN1))["redaction"] == {
        "redacted": 0,
        "waiting": 1,
        "instances": {},
        "remaining": [],
        "other_fields": [],
        "concurrent": [],
        "repeated": [],
        "withheld": [],
        "in_rows": [],
        "imported": [],
        "is_erased": False,
    }
    assert "approval" in [problem["code"] for problem in answer(cms, "status", code=4)["problems"]]

    file = tmp_path / "vote.json"
    said = members.says(cms, "approve", "atlas", "--export", file)
    assert all(f"{did}  json.contact" in said for did in (RUN1, RUN2))
    assert "REDACT old values of atlas" in members.says(cms, "charter", "sign", file, "--root", root_of(cms))
    assert "is in effect" in members.says(cms, "approve", "atlas", "--import", file)
    assert holders(members) == ["atlas", "cms", "belle2"]
    assert "no further old value" in members.says(atlas, "did", "redact", str(RUN1))
    carry_out(members)
    assert holders(members) == []

    said = [one["said"] for one in answer(cms, "log", str(RUN1))["statements"] if "contact" in one["about"]]
    assert said == ["redacted", '"desk"']
    states = answer(atlas, "did status", str(RUN2))["redaction"]["instances"]
    assert {name: one["state"] for name, one in states.items()} == {
        "atlas": "done",
        "cms": "cannot tell",
        "belle2": "cannot tell",
    }


def test_a_program_votes_and_a_change_of_root_keys_comes_first(members):
    atlas, cms, belle2 = members.sites
    members.says(atlas, "did", "redact", str(RUN1), str(RUN2))
    members.roots(atlas, root_of(atlas), members.spare)
    assert "REDACT" not in members.says(cms, "approve", "atlas")
    assert len(members.known(cms).member("atlas").roots) == 2
    carry_out(members)

    for site in (cms, belle2):
        files = InstanceFiles(site.home / "rucio.cfg", site.home / "nsync.key")
        with writing(site.engine) as connection:
            tx = Transaction(connection, site.bridge.charter)
            ((id_, text),) = votes.open_proposals(tx).items()
            assert "REDACT old values of atlas" in text
            votes.sign_proposal(tx, files, site.name, id_)
        members.spread(members.known(site))
    carry_out(members)
    assert holders(members) == []


@pytest.mark.parametrize("way_forward", ["upgrade", "expel"])
def test_nobody_signs_a_redaction_beside_an_older_peer(members, way_forward):
    atlas, cms = members.atlas, members.cms
    members.says(atlas, "did", "redact", str(RUN1))  # an unknown release blocks nothing
    let_belle2_run(members, "0.8.0")
    assert "nsync charter expel belle2" in members.says(atlas, "did", "redact", str(RUN2), code=1)
    assert "nsync charter expel belle2" in members.says(cms, "approve", "atlas", code=1)
    with writing(cms.engine) as connection:
        tx = Transaction(connection, cms.bridge.charter)
        (id_,) = votes.open_proposals(tx)
        with pytest.raises(ConfigError, match="belle2"):
            votes.sign_proposal(tx, InstanceFiles(cms.home / "rucio.cfg", cms.home / "nsync.key"), "cms", id_)

    if way_forward == "upgrade":
        let_belle2_run(members, OLDEST_SERVED)
    else:
        members.says(atlas, "charter", "expel", "belle2")
        members.says(cms, "approve", "belle2")
    members.says(atlas, "did", "redact", str(RUN1), str(RUN2))
    members.says(cms, "approve", "atlas")
    carry_out(members)
    assert not {"atlas", "cms"} & set(holders(members))


def test_a_concurrent_value_is_named_and_needs_attention(members):
    atlas, key = members.atlas, Attribute(RUN1, "json.contact")
    atlas.bridge.publish_ops([encode_grant(Grant("cms", RUN1.scope, "", ("meta",), None))], atlas.now_ms)
    settle(members.sites)
    set_contact(members.cms, RUN1, "person-of-cms")
    set_contact(atlas, RUN1, "office")
    settle(members.sites)
    assert answer(atlas, "did redact", str(RUN1), "--yes", code=4)["concurrent"] == [str(key)]
    assert answer(atlas, "did status", str(RUN1))["redaction"]["concurrent"] == [key.field]
    set_contact(atlas, RUN1, "new office")
    settle(members.sites)
    assert answer(atlas, "did redact", str(RUN1), str(RUN2), "--yes")["concurrent"] == []
    members.spread(members.known(atlas))
    members.says(members.cms, "approve", "atlas")
    carry_out(members)
    assert holders(members) == []


def codes(site):
    report = json.loads(nsync(site, "status", "--json").stdout)
    return {one["code"]: one for one in (*report["problems"], *report["notes"])}


def test_done_speaks_of_the_fields_that_the_operator_chose(members):
    atlas = members.atlas
    for hour in range(3):
        set_contact(atlas, RUN1, hour * 100, key="checked")
    settle(members.sites)
    assert "Did you mean 'json.contact'" in members.says(atlas, "did", "redact", str(RUN1), "--key", "contcat", code=1)
    plan = answer(atlas, "did redact", str(RUN1), "--key", "contact", "--yes")
    assert [one["field"] for one in plan["fields"]] == ["json.contact"]
    assert plan["other_fields"] == [str(Attribute(RUN1, "json.checked"))]
    assert 100 < plan["room"]["needed"] < 150 < plan["room"]["left"]
    members.spread(members.known(atlas))
    members.says(members.cms, "approve", "atlas")
    carry_out(members)

    def report():
        found = answer(atlas, "did status", str(RUN1))["redaction"]
        return found["instances"]["atlas"]["state"], found["remaining"], found["other_fields"]

    assert report() == ("done", [], ["json.checked"])
    set_contact(atlas, RUN1, "office")
    assert report() == ("not yet", ["json.contact"], ["json.checked"])
    assert "unredacted" not in codes(atlas)
    assert nsync(atlas, "did", "withdraw", str(RUN1), "--reason", "request").returncode == 0
    assert codes(atlas)["unredacted"]["command"] == f"nsync did redact {RUN1} --key json.contact"


def test_an_order_is_cancelled_with_an_offline_key(members, tmp_path):
    atlas, file = members.atlas, tmp_path / "cancel.json"
    members.says(atlas, "did", "redact", str(RUN1))
    members.says(atlas, "did", "redact", "--cancel", "--export", file)
    assert answer(atlas, "did status", str(RUN1))["redaction"]["waiting"] == 1
    assert "remove nothing" in members.says(atlas, "charter", "sign", file, "--root", root_of(atlas))
    members.says(atlas, "did", "redact", "--cancel", "--import", file)
    assert answer(atlas, "did status", str(RUN1))["redaction"] is None
    assert "has no pending request" in members.says(members.cms, "approve", "atlas", code=1)


def test_an_order_is_replaced_and_cancelled_and_late_votes_are_reported(members):
    atlas, cms = members.atlas, members.cms
    members.says(atlas, "did", "redact", str(RUN1))
    cms_before = members.known(cms)
    plan = answer(atlas, "did redact", str(RUN2), "--yes")
    assert [one["did"] for one in plan["fields"]] == [str(RUN2)]
    assert plan["dropped"] == [str(Attribute(RUN1, "json.contact"))]

    let_belle2_run(members, "0.7.0")  # which refuses a redaction, and not its cancellation
    assert "late votes" in members.says(atlas, "did", "redact", "--cancel")
    assert answer(atlas, "did redact", "--cancel") == {"dropped": []}
    assert "has no pending request" in members.says(cms, "approve", "atlas", code=1)
    assert answer(cms, "charter show")["proposals"] == []
    assert not {"unsigned", "late-redaction"} & codes(atlas).keys()

    (first,) = cms_before.proposals
    members.spread([signed(first.document, [ROOTS["cms"]])])
    carry_out(members)
    assert str(RUN1) in codes(atlas)["late-redaction"]["text"]
    assert "has had a majority" in members.says(atlas, "did", "redact", "--cancel", code=1)
    assert set(re.findall(r"person-of-run\d", repr([everything(site) for site in members.sites]))) == {"person-of-run2"}
