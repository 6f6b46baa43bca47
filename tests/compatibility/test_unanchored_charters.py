"""Tests that the upgrade of a release without an anchor changes no entry unless the operator
agrees. The released code judges the documents and writes the rows."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Callable

from nsync.core.charter.documents import Document
from tests.support import released
from tests.support.charters import after, false_line, founded, key, listed, naming
from tests.support.federation_commands import charter, member  # noqa: F401 - a fixture
from tests.support.fixed_keys import known
from tests.support.new_members import NewMember
from tests.support.waiting import wait_until

COMMIT = "7a2bc27c"
ONE = founded("atlas")
TWO = after(ONE, listed("cms"), by=[key("atlas")])
STRAY = key("false key")

PROGRAM = """
import json, sys, time
from nsync import Namespace, SigningKey, dataset
from nsync.node import config, start
from nsync.rucio_bridge.host.engine import get_engine
from nsync.store import migrations
migrations.upgrade(get_engine())
bridge, now_ms = start.bridge_of(config.read()), int(time.time() * 1000)
for text in json.loads(sys.argv[1]):
    bridge.adopt(text, now_ms)
with Namespace.open("sqlite://", bridge.charter, SigningKey(bytes.fromhex(sys.argv[2]))) as other:
    other.publish(dataset("cms.open:stray"))
    segments = other.log.segments_after({head.author: [] for head in other.log.heads()}, 1 << 20)
bridge.peer_log.receive([segment.frame for segment in segments], "a peer")
while not bridge.work(int(time.time() * 1000)).idle:
    pass
"""


def released_cms(make: Callable[[str], NewMember], later: Sequence[Document]) -> NewMember:
    """Returns cms after the release has joined, learnt `later`, and applied a dataset of STRAY."""
    cms = make("cms")
    joined = known([ONE, TWO, naming(ONE, "cms", key("node"), key("cms"))])
    key("node").save(path := Path(cms.home, "nsync.key"))
    (cms.home / "nsync.key.documents").write_text(joined.text())
    with cms.config.open("a") as file:
        file.write(f"instance = cms\nkey = {path}\nlisten = 127.0.0.1:{cms.port}\n")
    cms.says("bridge", "remove", "--tables", "--yes")
    cms.add_scope("cms.open")
    texts = json.dumps([joined.text(), known(later, joined).text()])
    released.python(COMMIT, PROGRAM, texts, STRAY.seed.hex(), environment=cms.environment())
    assert shown(cms)
    return cms


def shown(cms: NewMember) -> bool:
    return bool(cms.query("SELECT 1 FROM nsync_did WHERE name = 'stray' AND type IS NOT NULL"))


def run_node(cms: NewMember) -> None:
    node = cms.start()
    wait_until(lambda: cms.query("SELECT 1 FROM nsync_kept WHERE name = 'charter anchor'"), node.said)
    wait_until(lambda: "listens on" in node.said(), node.said)
    node.stop()


def test_an_upgrade_stops_at_a_forged_line_until_it_is_dropped(member: Callable[[str], NewMember]) -> None:  # noqa: F811
    false = false_line(ONE, key("atlas"), "cms", 3)
    cms = released_cms(member, false)
    way = f"bridge install --drop {false[-2].hash.hex()} --drop {STRAY.public.hex()}"
    for command in ("bridge install", "serve --run-once", way.rpartition(" --drop")[0]):
        assert way in cms.says(*command.split(), code=1)
    assert "invalidates no such key" in cms.says("bridge", "install", "--drop", "abc", code=1)
    assert shown(cms)
    cms.says(*way.split())
    run_node(cms)
    assert not shown(cms)
    assert charter(cms)["anchor"] == TWO.hash.hex()
    cms.says(*way.split())


def test_an_upgrade_stops_at_the_key_of_a_replaced_root_until_it_is_kept(member: Callable[[str], NewMember]) -> None:  # noqa: F811
    replaced = after(TWO, listed("cms", key("new root")), by=[key("atlas"), key("cms")])
    manifests = [naming(ONE, "cms-old", STRAY, key("cms"), 2), naming(ONE, "cms", key("node"), key("new root"), 3)]
    cms = released_cms(member, [replaced, *manifests])
    way = f"key relist {STRAY.public.hex()}"
    assert way in cms.says("bridge", "install", code=1)
    key("cms").save(cms.home / "root.key")
    key("new root").save(cms.home / "new.key")
    assert "--root" in cms.says(*way.split(), "--yes", code=1)
    cms.says(*way.split(), "--yes", "--root", str(cms.home / "new.key"))
    cms.says("bridge", "install")
    run_node(cms)
    assert shown(cms)
