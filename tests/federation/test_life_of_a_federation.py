"""Tests the whole life of a federation, by the commands of its operators alone: it is founded,
others join, a key is changed, a backup is restored, a machine is copied, a key is stolen, and
members leave.

Nobody edits a file, or sends one to another member. Real nodes run on SQLite and PostgreSQL, and
call each other over TLS. Each has only copies of its operator's rucio.cfg and of its own keys.
"""

from __future__ import annotations

import configparser
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.testbed.layout import free_ports
from tests.support.idle_nodes import wait_until_idle
from tests.support.new_members import NewMember
from tests.support.nodes import Process
from tests.support.programs.postgres import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(300)]


@pytest.fixture
def members(
    template_database: Path, tmp_path: Path, postgres_server: Server, rucio_on_postgres: str
) -> Iterator[dict[str, NewMember]]:
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = {
            "ska": NewMember(tmp_path, "ska", template_database, in_pod=True),
            "dune": NewMember(tmp_path, "dune", url=url, in_pod=True),
            "cta": NewMember(tmp_path, "cta", template_database, in_pod=True),
            "ska-two": NewMember(tmp_path, "two", template_database, in_pod=True),
        }
        yield made
        for member in made.values():
            for process in member.processes:
                process.kill()
            member.close()
            print(member.said())


def asks_to_join(member: NewMember, by: NewMember) -> Process:
    """Starts `nsync join`, which waits for the members."""
    joining = member.start("join", by.invitation(), *member.described)
    wait_until(lambda: "has asked to join" in joining.said() or not joining.running(), joining.said)
    return joining


def publishes(member: NewMember, name: str) -> None:
    scope = f"{member.name}.open"
    if not member.query("SELECT 1 FROM scopes WHERE scope = :scope", scope=scope):
        member.add_scope(scope)
    member.publish_dataset(scope, name)


def test_from_the_first_member_to_the_last(members: dict[str, NewMember]) -> None:
    ska, dune, cta, two = members.values()

    # founded and joined: four commands until the first dataset of the other is there
    publishes(ska, "s1")
    begun = time.monotonic()
    assert "public datasets and containers: 1, files: 3, in the scopes ska.open" in ska.says("init", *ska.described)
    ska.start()
    wait_until(lambda: "listens on" in ska.said(), ska.said)
    joining = asks_to_join(dune, ska)
    assert "dune.open" not in ska.says("approve")
    assert "dune wants to join" in ska.says("approve")
    ska.says("approve", "dune", "--yes")
    assert joining.ended() == 0, joining.said()
    dune.start()
    wait_until(lambda: dune.shows("ska.open") == {"s1"}, dune.said)
    print(f"the first dataset of the other came after {time.monotonic() - begun:.1f} s")

    # of two members both must approve
    joining = asks_to_join(cta, dune)
    assert "still needs" in dune.says("approve", "cta", "--yes")
    wait_until(lambda: "cta wants to join" in ska.says("approve"), ska.said)
    assert ska.says("status", code=4).count("\napproval: ") == 1
    assert "is in effect" in ska.says("approve", "cta", "--yes")
    assert joining.ended() == 0, joining.said()
    cta.start()
    publishes(cta, "c1")
    wait_until(lambda: dune.shows("cta.open") == ska.shows("cta.open") == {"c1"}, dune.said)

    # another key, while users publish
    before = (ska.home / "nsync" / "nsync.key").read_text()
    rotating = ska.start("key", "rotate", "--yes")
    published = 0
    while rotating.running():
        published += 1
        publishes(ska, f"r{published}")
        ska.pod.mount(ska.home / "nsync" / "nsync.key", "nsync.key")
        time.sleep(0.5)  # one after the other, as users do
    assert rotating.ended() == 0
    assert before != (ska.home / "nsync" / "nsync.key").read_text()
    publishes(ska, "last")
    everything = {"s1", "last", *(f"r{number}" for number in range(1, published + 1))}
    wait_until(lambda: dune.shows("ska.open") == cta.shows("ska.open") == everything, dune.said)
    assert published > 0
    wait_until(lambda: "revoked, valid up to" in dune.says("charter", "show"), dune.said)
    assert rotating.printed().count("is in effect") <= 3, "what others publish needs no new manifest"

    # a second instance of ska needs no approval, and takes only its own data along
    root = ["--root", str(ska.home / "nsync" / "root.key")]
    two.says("join", dune.invitation(), "--name", "ska-two", "--url", two.url, "--yes", *root)
    two.start()
    two.add_scope("ska.two")
    two.publish_dataset("ska.two", "t1")
    wait_until(lambda: dune.shows("ska.two") == {"t1"} and two.shows("ska.open") == everything, two.said)
    two.says("leave", "--forget", "--yes", *root)
    wait_until(lambda: dune.shows("ska.two") == set(), two.said)
    assert dune.shows("ska.open") == cta.shows("ska.open") == ska.shows("ska.open") == everything
    two.stop()

    # a backup is restored, and a copy of the machine runs
    wait_until_idle(cta, ska)
    cta.stop()
    cta.close()
    shutil.copyfile(cta.path, cta.home / "backup.db")
    cta.start()
    publishes(cta, "c2")
    wait_until(lambda: ska.shows("cta.open") == {"c1", "c2"}, ska.said)
    wait_until_idle(cta, ska)
    cta.stop()
    cta.close()
    for rest in cta.home.glob("rucio.db-*"):
        rest.unlink()
    shutil.copyfile(cta.home / "backup.db", cta.path)
    thief = copy_of(cta, members)
    cta.start()
    wait_until(lambda: cta.shows("cta.open") == {"c1", "c2"}, cta.said)
    publishes(cta, "c3")
    wait_until(lambda: ska.shows("cta.open") == {"c1", "c2", "c3"}, ska.said)
    wait_until_idle(cta, ska)  # or the copy would first sign what is still due for c3
    cta.stop()  # or the copy would sign nothing
    publishes(thief, "junk")  # before its start, since a branch is described by its first ops
    thief.start()
    wait_until(lambda: "junk" in ska.shows("cta.open"), thief.said)
    cta.start()
    wait_until(lambda: "junk" in cta.shows("cta.open"), thief.said)
    wait_until(lambda: {"c3", "junk"} <= dune.shows("cta.open"), dune.said)
    assert dune.says("status", code=4).count("\nbranched-log: ") == 1

    # the copy was a thief
    said = cta.says("key", "rotate", "--stolen", "--yes")
    assert "signed elsewhere" in said, said
    assert "junk" in said, said
    assert "the node publishes nothing until it has" in said
    cta.pod.configure()
    lost = re.search(r"up to (\d+:[0-9a-f]{32}), .*signed elsewhere.*c2", said)
    assert lost is not None, said
    wait_until(lambda: "junk" not in ska.shows("cta.open") | dune.shows("cta.open"), ska.said)
    cta.says("key", "rotate", "--keep", lost.group(1), "--yes")
    publishes(cta, "c4")
    wait_until(lambda: ska.shows("cta.open") == {"c1", "c2", "c3", "c4"}, lambda: ska.said() + cta.said())
    thief.stop()

    # one leaves and stays visible, the other one takes everything with it
    cta.says("leave", "--forget", "--yes")
    wait_until(lambda: ska.shows("cta.open") == dune.shows("cta.open") == set(), ska.said)
    assert cta.shows("cta.open") >= {"c1", "c2", "c3", "c4"}, "its own Rucio stays as it is"
    wait_until(lambda: "cta wants to leave" in ska.says("approve"), ska.said)
    wait_until_idle(ska)
    assert "is in effect" in ska.says("approve", "cta", "--yes"), "two of three have signed"
    assert "that is final" in cta.says("join", ska.invitation(), *cta.described, code=1)
    said = cta.says("status", code=4)
    assert said.startswith("this instance has left")
    assert "bridge install" not in said
    assert "key rotate" not in said
    assert "is in the federation 'opendata', with dune\n" in ska.says("init", "--yes")
    assert "can never come back" in dune.says("leave", "--yes")
    publishes(dune, "afterwards")
    wait_until(lambda: "dune wants to leave" in ska.says("approve"), ska.said)
    for member in members.values():
        member.stop()


def copy_of(member: NewMember, members: dict[str, NewMember]) -> NewMember:
    """Returns a copy of the whole machine of `member`, with the same key. Peers do not call it."""
    copy = NewMember(member.home, "copy", member.path)
    members["copy"] = copy
    copy.name = member.name
    shutil.copytree(member.home / "nsync", copy.home / "nsync")
    config = configparser.ConfigParser(interpolation=None)
    config.read(member.config)
    config["database"]["default"] = copy.database
    config["nsync"].update(key=str(copy.home / "nsync" / "nsync.key"), listen=f"127.0.0.1:{free_ports(1)[0]}")
    with copy.config.open("w", encoding="utf-8") as file:
        config.write(file)
    return copy
