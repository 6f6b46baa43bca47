"""Tests what an operator changes while the node runs, and what the commands say of it."""

from __future__ import annotations

import signal

import pytest

from tests.system.sites.site import ROLE, configure, wait_for


def doctor(site) -> str:
    return " ".join(site.says("doctor", codes=(4,)).split())


@pytest.mark.long
def test_after_sighup_the_options_take_effect_unless_one_is_wrong(new_site):
    site = new_site("ska")
    site.add_did(site.scope, "not-public")
    site.found()
    configure(site.config, nsync={"shared_scopes": site.scope, "bulk": "many"})
    site.node.send_signal(signal.SIGHUP)
    wait_for(lambda: "continues with the old ones: [nsync] bulk = many" in site.logs(), site)
    configure(site.config, nsync={"bulk": "100", "private_metadata": "note_*"})
    site.node.send_signal(signal.SIGHUP)
    wait_for(lambda: site.shares("not-public"), site)
    assert site.query("SELECT 1 FROM nsync_kept WHERE position('note_*' IN encode(value, 'escape')) > 0")


def test_replicas_leave_with_their_rse_although_a_full_audit_begins_at_that_moment(new_site):
    site = new_site("ska")
    site.publish_dataset(site.scope, "d1")
    site.install()
    site.says("init", *site.description())
    site.says("serve", "--run-once")
    configure(site.config, nsync={"rse_expression": "OpenData=True&tier=1", "private_metadata": "note_*"})
    site.says("serve", "--run-once")
    assert "no difference" in site.says("diff")


@pytest.mark.long
def test_the_commands_say_what_is_to_be_done(new_site):
    ska, dune = new_site("ska"), new_site("dune")
    ska.found()
    dune.join(ska)
    wait_for(lambda: not ska.json("status")["audits"], ska)
    assert "does not have this scope" in ska.says("grant", "add", "dune", ska.scope, "write")

    ska.as_owner("DROP FUNCTION nsync_capture_dids_insert CASCADE")
    ska.install()
    wait_for(lambda: ska.logs().count("the full audit has ended") == 2, ska)

    configure(ska.config, nsync={"rse_expression": "OpenData=True&"})
    said = doctor(ska)
    assert "[nsync] rse_expression = OpenData=True& is not a valid RSE expression" in said
    assert f"{ska.rucio_url}/ping does not answer" in said, "Apache does not run"

    ska.as_owner(f"REVOKE ALL ON dids_opendata_record FROM {ROLE}")
    assert "lacks a right on Rucio's own tables" in ska.problems()["unknown-schema"]
