"""Tests that the dry run of an import names the keys and RSEs that the node then signs (R7.23)."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did

from nsync.core.namespace.keys import Did
from nsync.instance import config
from nsync.rucio_bridge.node.dry_run import dry_run
from tests.compatibility.observed import json_lines
from tests.support import cli
from tests.support.bridge.curating import set_open_data
from tests.support.json_page import undocumented


def dataset(site, name, state, **keys):
    site.dataset(name, 2, state)
    with site.source.session() as session:
        for key, value in keys.items():
            core_did.set_metadata(InternalScope(site.scope), name, key, value, session=session)


def previewed_keys(site, *options):
    """Imports after a dry run, whose lists must be those of the node. Returns its keys."""
    site.at_peer()
    found = site.run(*options, "--dry-run")
    assert not undocumented(json_lines("import rucio", found))
    site.run(*options)
    signed = dry_run(site.home.bridge, [], {}, site.home.now_ms + 1000).preview
    assert found["preview"]["keys"] == [key._asdict() for key in signed.metadata()]
    rses = [rse._replace(sample="")._asdict() for rse in signed.rses()]
    assert [{**rse, "sample": ""} for rse in found["preview"]["rses"]] == rses
    return {key["key"] for key in found["preview"]["keys"]}


def test_it_names_what_the_node_then_signs(site):
    dataset(site, "inner", None, note="see /home/someone", campaign="run1")
    dataset(site, "private", None, secret=1)
    site.container("c", "inner")
    set_open_data(site.source, Did(site.scope, "c"), meta={"authors": [{"mail": "someone@example.org"}]})
    assert previewed_keys(site, "--select", "scope") == {"campaign", "authors[].mail"}


@pytest.mark.long
def test_it_names_the_keys_of_drafts_when_they_leave_and_none_twice(site):
    options = ("--select", "scope")
    dataset(site, "collected", None, first=1)
    dataset(site, "published", None, second=2)
    assert previewed_keys(site, *options) == set()
    site.container("inner", "collected", state=None)
    site.container("c", "inner")
    assert previewed_keys(site, *options) == {"first"}
    assert previewed_keys(site, *options, "--publish") == {"second"}
    site.source.edit(
        f"UPDATE rse_protocols SET port = 1095 WHERE rse_id = (SELECT id FROM rses WHERE rse = '{site.rse}')"
    )
    assert previewed_keys(site, *options, "--publish") == set()


def test_the_text_has_the_address_and_no_private_key_and_warns_of_a_mistyped_one(site, monkeypatch):
    monkeypatch.setattr(config, "private_metadata", lambda: ("internal_*", "reviewer_mial"))
    dataset(site, "d", "PUBLIC", internal_note="hush", reviewer_mail="someone@example.org")
    done = cli.run(*site.arguments("--dry-run"))
    assert "someone@" not in done.stdout + done.stderr
    assert f"root://{site.scope}.example.org:1094//eos/open" in done.stdout
    assert "hush" not in done.stdout
    assert "withhold reviewer_mail from the peers until you decide: reviewer_mial" in done.stderr
