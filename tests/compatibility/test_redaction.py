"""Tests redactions beside released nodes: the last release accepts what the present code accepts,
and an older node that a redaction has stalled goes on after its upgrade (R5.10)."""

from __future__ import annotations

import json

import pytest

from nsync.core.charter import open_orders
from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import keys_of, set_meta
from tests.support.charters import signed
from tests.support.databases.instances import everything
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import ROOTS
from tests.support.nodes import nsync
from tests.support.released import LAST_RELEASE, RELEASE_0_7, RELEASE_0_8, RELEASED, mixed, python, wait_for
from tests.support.stores.redacting import D1, D2, RedactingFederation

NEWCOMER = """
import json, sys
from nsync.core.charter import open_orders
from nsync.core.charter.documents import plain_document
from tests.support.stores.redacting import RedactingFederation

with open(sys.argv[1]) as stages, RedactingFederation() as federation:
    for documents, frames in json.load(stages):
        member = federation.member("belle2")
        member.learn([plain_document(document) for document in json.loads(documents)])
        refused = member.receive([bytes.fromhex(frame) for frame in frames])
        waiting = [order.number for order in open_orders.waiting(member.known)]
        print(member.known.charter().hash.hex(), waiting, refused, sorted(member.marks()))
"""
"""Says what a new member accepts of each set of documents and segments."""


def test_the_last_release_accepts_the_same_charters_and_segments(tmp_path, monkeypatch, capsys):
    with RedactingFederation() as federation:
        atlas, newcomer, stages = federation.atlas, federation.member("belle2"), []

        def record():
            stages.append((atlas.known.text(), [frame.hex() for frame in newcomer.lacking(atlas)]))

        for did in (D1, D1, D2, D2):
            atlas.state(did, "json.contact")
        atlas.vote(mistaken := atlas.order(D1))
        late_vote = signed(open_orders.version_with(atlas.known, mistaken), [ROOTS["belle2"]])
        record()
        atlas.vote(open_orders.next_order(atlas.known, "atlas", ()))
        record()
        atlas.vote(right := atlas.order(D2))
        atlas.learn([late_vote])
        record()
        federation.approve(right)
        record()
    (path := tmp_path / "stages.json").write_text(json.dumps(stages))

    monkeypatch.setattr("sys.argv", ["", str(path)])
    exec(NEWCOMER, {})
    present = capsys.readouterr().out
    assert python(LAST_RELEASE, NEWCOMER, path) == present
    assert [line.partition(" ")[2] for line in present.splitlines()] == [
        "[1] [] ['MARK1X', 'MARK2X', 'MARK3X', 'MARK4X']",
        "[] [] ['MARK1X', 'MARK2X', 'MARK3X', 'MARK4X']",
        "[3] [] ['MARK2X', 'MARK3X', 'MARK4X']",
        "[] [] ['MARK2X', 'MARK4X']",
    ]


@pytest.mark.long
@pytest.mark.postgres
def test_a_voter_on_the_last_release_follows_a_cancellation_and_a_key(postgres_server, rucio_on_postgres, tmp_path):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (None, LAST_RELEASE)) as sites:
        (atlas, old), did = sites, Did("atlas", "d1")
        for site in sites:
            root_of(site)
            site.serve()
        atlas.publish_dataset(*did.names, 1)
        for keys in ({"contact": "person-of-d1", "checked": "on monday"}, {"contact": "desk", "checked": "today"}):
            set_meta(atlas, did, keys)
            wait_for(lambda: "d1" in old.names("atlas") and keys_of(old, did) == keys, *sites)  # noqa: B023

        for words, offered in (([str(did)], 1), (["--cancel"], 0), ([str(did), "--key", "contact"], 1)):
            atlas.says("did", "redact", *words, "--yes")
            wait_for(lambda: len(old.json("approve")) == offered, *sites)  # noqa: B023
        old.says("approve", "atlas", "--yes")
        wait_for(lambda: not any("person-of" in repr(everything(site)) for site in sites), *sites)
        assert "on monday" in old.says("log", str(did))


@pytest.mark.postgres
@pytest.mark.long
@pytest.mark.parametrize("commit", [RELEASED, RELEASE_0_7])
def test_a_released_node_waits_at_a_redacted_segment_until_its_upgrade(
    commit, postgres_server, rucio_on_postgres, tmp_path
):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (RELEASE_0_8, RELEASE_0_8, commit)) as sites:
        atlas, cms, old = sites

        def publish_and_correct(name, at):
            did = Did("atlas", name)
            atlas.publish_dataset(*did.names, 1)
            wait_for(lambda: name in at.names("atlas"), *sites)
            for value in (f"person-of-{name}", "desk"):
                set_meta(atlas, did, {"contact": value})
                wait_for(lambda: keys_of(at, did) == {"contact": value}, *sites)  # noqa: B023

        def states():
            instances = atlas.json("did", "status", "atlas:held")["redaction"]["instances"]
            return [instances[site.name]["state"] for site in sites if instances]

        def holders():
            return [site.name for site in sites if "person-of" in repr(everything(site))]

        for site in sites:
            root_of(site)
            site.serve()
        publish_and_correct("held", old)
        wait_for(lambda: nsync(atlas, "did", "redact", "atlas:held", "--yes").returncode == 0, *sites)
        wait_for(lambda: nsync(cms, "approve", "atlas", "--yes").returncode == 0, *sites)
        wait_for(lambda: states() == ["done", "done", "not yet"], *sites)

        old.node.stop()
        publish_and_correct("missed", cms)
        atlas.says("did", "redact", "atlas:missed", "--yes", "--stall-older")
        wait_for(lambda: "--stall-older" in nsync(cms, "approve", "atlas", "--yes").stderr, *sites)
        cms.says("approve", "atlas", "--yes", "--stall-older")
        wait_for(lambda: holders() == ["belle2"], *sites)
        old.serve()
        wait_for(lambda: "not those that its header signs" in old.node.said(), *sites)

        for site in sites:
            site.upgrade()
            site.serve()
        wait_for(lambda: "missed" in old.names("atlas") and keys_of(old, Did("atlas", "missed")), *sites)
        wait_for(lambda: states() == ["done"] * 3, *sites)
        assert holders() == []
        old.says("doctor", "--segments", codes=(0, 3, 4, 5))
        assert old.query("SELECT * FROM nsync_damaged") == []
