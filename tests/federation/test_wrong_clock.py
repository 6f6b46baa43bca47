"""Tests that no command signs while the clock here is ahead of the peers' clocks (R3.7), and that a
refused command has changed nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.common.clocks import wall_ms
from nsync.rucio_bridge.capture import triggers
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.support.fixed_keys import ROOTS
from tests.support.node_probes import rename_column
from tests.support.nodes import Federation, Site, everything, nsync

WRONG = "the clock here is more than 30 s ahead"


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path)
    made = bed.site("atlas", ["atlas"])
    made.add_scope("atlas")
    made.publish_dataset("atlas", "d1")
    made.work()
    ROOTS["atlas"].save(made.home / "root.key")
    yield made
    bed.close()


def is_refused(site: Site, command: str, reason: str) -> None:
    before = everything(site.path)
    done = nsync(site, *command.split())
    assert done.returncode == 1, (command, done.stdout, done.stderr)
    assert reason in done.stderr, (command, done.stdout, done.stderr)
    with site.engine.connect() as connection:
        assert everything(site.path) == before, command
        assert not triggers.missing(connection), command


def test_no_command_signs_with_a_wrong_clock(atlas: Site) -> None:
    grant = json.loads(nsync(atlas, "grant", "add", "cms", "atlas", "write", "--json").stdout)["grant"]
    atlas.publish_dataset("atlas", "d2")
    PeerTable(atlas.engine).save(
        PeerRecord(name, contact_ms=wall_ms(), offset_ms=-45_000) for name in ("cms", "belle2")
    )
    for command in ("leave --forget --yes", "grant add belle2 atlas write", f"grant revoke {grant}", "bridge rebuild"):
        is_refused(atlas, command, WRONG)
    tried = nsync(atlas, "serve", "--dry-run")
    assert "would publish: not known" in tried.stdout, tried.stderr
    assert WRONG in tried.stdout.splitlines()[0], tried.stderr


def test_an_instance_that_cannot_leave_keeps_its_triggers_and_its_data(atlas: Site) -> None:
    is_refused(atlas, f"leave --forget --yes --root {atlas.home / 'none.key'}", "there is no root key")
    rename_column(atlas, "closed_at", "closed_on")
    is_refused(atlas, "leave --forget --yes", "nothing is removed")
