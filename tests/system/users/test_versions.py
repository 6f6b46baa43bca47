"""Tests an erratum with real servers, storages and daemons, and with the last release (R9.11)."""

from __future__ import annotations

import pytest

from nsync.testbed.instance import client_environment
from nsync.testbed.site import lent_rse
from tests.support.preservation.world import three_instances
from tests.support.testbeds import NSYNC, rucio, succeed
from tests.support.web.released_server import of_release
from tests.support.web.uploaded_records import contents_of, planted

pytestmark = [pytest.mark.long, pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(900)]

SCOPE = "atlas.errata"
FIRST = {"a.csv": "the same", "raw/b.csv": "wrong", "c.csv": "renamed"}
SECOND = {"a.csv": "the same", "raw/b.csv": "right", "raw/d.csv": "renamed"}


def test_a_mirror_copies_only_what_has_changed_and_the_last_release_reads_it(tmp_path):
    with three_instances("postgresql") as world:
        atlas, cms, _ = world.instances
        curator = client_environment(atlas, "root")
        upload = (*NSYNC, "upload", "--rse", lent_rse(atlas), "--publish", "--yes")

        def on_disk(at):
            files = (at.storage / lent_rse(at) / SCOPE).rglob("muons-*")
            return sorted(file.read_text() for file in files if file.is_file())

        rucio(atlas, "scope", "add", SCOPE, "--account", "root")
        succeed(curator, *upload, f"{SCOPE}:muons-v1", str(planted(tmp_path / "first", FIRST)))
        world.wait(lambda: world.type(cms, "did", "status", f"{SCOPE}:muons-v1").returncode == 0)
        world.mirror(cms, "errata", "--scope", SCOPE)
        world.wait(lambda: on_disk(cms) == sorted(FIRST.values()))

        erratum = ("--predecessor", f"{SCOPE}:muons-v1", f"{SCOPE}:muons-v2", str(planted(tmp_path / "second", SECOND)))
        succeed(curator, *upload, *erratum)
        world.wait(lambda: world.query(cms, "SELECT 1 FROM rules WHERE name = 'muons-v2' AND locks_ok_cnt = 3"))
        assert on_disk(atlas) == on_disk(cms) == sorted([*FIRST.values(), "right"])
        transfers = world.query(cms, "SELECT name FROM requests_history WHERE name LIKE 'muons-%' AND state = 'D'")
        assert len(transfers) == 4

        released_user = of_release(client_environment(cms, "root"), is_released=True)
        succeed(released_user, *NSYNC, "download", f"{SCOPE}:muons-v2", "--true-names", "--dir", str(tmp_path / "got"))
        assert contents_of(tmp_path / "got" / "muons-v2") == SECOND

        rucio(atlas, "opendata", "did", "update", f"{SCOPE}:muons-v1", "--state", "suspended")
        world.wait(lambda: len(world.ask(cms, "did", "status", f"{SCOPE}:muons-v1")[1]["still_public"]) == 2)
