"""Tests what the node and the commands do when a pattern leaves `private_metadata` (R7.2)."""

import json
import signal
from contextlib import closing

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import private_values
from tests.support.bridge.curating import set_meta, signed
from tests.support.nodes import Federation, nsync
from tests.support.waiting import wait_until

ALLOW = ("bridge", "allow", "--metadata", "campaign")


def test_a_slip_publishes_nothing_and_the_release_shows_the_values_and_asks(template_database, tmp_path):
    def refusal(*words):
        done = nsync(atlas, *words)
        assert done.returncode == 1
        return " ".join(done.stderr.split())

    with closing(Federation(template_database, tmp_path, ["atlas"])) as federation:
        atlas = federation.site("atlas")
        atlas.add_scope("atlas")
        atlas.publish_dataset("atlas", "d")
        set_meta(atlas, Did("atlas", "d"), {"campaign": "hush"})
        atlas.options["private_metadata"] = "campaign"
        node = atlas.serve()
        wait_until(lambda: "d.f0" in signed(atlas), node.said)
        assert "remove it there" in refusal(*ALLOW, "--yes")

        atlas.options["private_metadata"] = "campagin"
        assert "the running node still has campaign" in refusal(*ALLOW, "--yes")
        node.send(signal.SIGHUP)
        wait_until(lambda: "nsync " + " ".join(ALLOW) in node.said(), node.said)
        atlas.publish_dataset("atlas", "later")
        wait_until(lambda: "later.f0" in signed(atlas), node.said)
        assert "have left [nsync] private_metadata: campaign" in refusal(*ALLOW[:-1], "camp*", "--yes")
        said = refusal(*ALLOW)
        assert 'campaign (column, 1 DID): "hush" in atlas:d' in said
        assert "add --yes" in said
        assert "hush" not in signed(atlas)

        assert json.loads(nsync(atlas, *ALLOW, "--yes", "--json").stdout) == {
            "allowed": "campaign",
            "was_held_back": True,
            "released": 1,
            "keys": [{"kind": "column", "key": "campaign", "dids": 1, "sample": '"hush"', "sample_did": "atlas:d"}],
        }
        wait_until(lambda: "hush" in signed(atlas), node.said)


def test_a_value_is_released_after_its_question_and_a_key_also_beforehand(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path, ["atlas"])) as federation:
        atlas = federation.site("atlas")
        atlas.add_scope("atlas")
        atlas.publish_dataset("atlas", "d")
        set_meta(atlas, Did("atlas", "d"), {"campaign": "help@example.org", "project": "bob@example.org"})
        set_meta(atlas, Did("atlas", "d.f0"), {"campaign": "ann@example.org"})
        assert nsync(atlas, "bridge", "allow", "--metadata", "project", "--yes").returncode == 0
        nsync(atlas, "serve", "--run-once")
        assert nsync(atlas, "bridge", "allow", "--value", "/", "--yes").returncode == 1
        done = nsync(atlas, "bridge", "allow", "--value", "help@example.org", "--yes", "--json")
        assert 'campaign (column, 1 DID): "help@example.org" in atlas:d' in done.stderr
        assert json.loads(done.stdout)["released"] == 1
        nsync(atlas, "serve", "--run-once")
        assert [name for name in ("help@", "bob@", "ann@") if name in signed(atlas)] == ["help@", "bob@"]


def test_the_tables_are_not_dropped_while_only_they_know_a_pattern(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path, ["atlas"])) as federation:
        atlas = federation.site("atlas")
        with atlas.engine.begin() as connection:
            private_values.store(connection, ["campaign"])
        for way in ("--yes", "--dry-run"):
            refused = nsync(atlas, "bridge", "remove", "--tables", way)
            assert (refused.returncode, refused.stdout) == (1, "")
            assert "these fields are private: campaign" in " ".join(refused.stderr.split())
        atlas.options["private_metadata"] = "campaign"
        assert nsync(atlas, "bridge", "remove", "--tables", "--yes").returncode == 0
