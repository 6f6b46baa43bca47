"""Tests that sites come back after a pilot, with its key folders and its rucio.cfg."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.store import documents
from tests.support import nodes, released
from tests.support.idle_nodes import wait_until_idle
from tests.support.new_members import NewMember
from tests.support.programs.postgres import Server
from tests.support.released import RELEASE_0_6
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(900)]

REMOVE = ("bridge", "remove", "--data", "--tables", "--yes")
LIST_REPLICAS = """
import sys
from rucio.common.types import InternalScope
from rucio.core.replica import list_replicas
for file in list_replicas([{"scope": InternalScope(scope), "name": "d1"} for scope in sys.argv[1:]]):
    print(*file["pfns"])
"""
OLD_REMOVAL = """
from nsync.store import migrations
migrations.current = lambda connection: migrations.newest()  # the tables may be of a later revision
from nsync.store.peers import peer_table
peer_table.load = lambda connection: {}  # the reports of peers have grown
from nsync.federation import installation
from nsync.instance.dialogue import Dialogue
Dialogue.confirm = lambda *_: None
installation.remove(Dialogue(), data=True)
"""


@pytest.fixture
def sites(tmp_path: Path, postgres_server: Server, rucio_on_postgres: str) -> Iterator[list[NewMember]]:
    with ExitStack() as stack:
        made = [
            NewMember(tmp_path, name, url=stack.enter_context(postgres_server.database(template=rucio_on_postgres)))
            for name in ("ska", "dune")
        ]
        for site in made:
            publish(site)
        yield made
        for site in made:
            for process in site.processes:
                process.kill()
            site.close()
            print(site.said())


def publish(site: NewMember) -> None:
    site.add_scope(f"{site.name}.open")
    site.publish_dataset(f"{site.name}.open", "d1")


def serve(site: NewMember) -> None:
    node = site.start()
    wait_until(lambda: "listens on" in node.said(), node.said)


def join(site: NewMember, by: NewMember, name: str, *options: str) -> None:
    joining = site.start("join", by.invitation(), *site.described, "--name", name, *options)
    wait_until(lambda: "has asked to join" in joining.said() or not joining.running(), joining.said)
    by.says("approve", name, "--yes")
    assert joining.ended() == 0, joining.said()
    serve(site)


def found(ska: NewMember, dune: NewMember, *options: str) -> None:
    ska.says("init", *ska.described)
    serve(ska)
    join(dune, ska, "dune", *options)
    require_sound(ska, dune)


def addresses(site: NewMember, *scopes: str) -> list[str]:
    """Asks Rucio in a process of the site: paths at its own RSEs need its configuration."""
    command = [sys.executable, "-c", LIST_REPLICAS, *scopes]
    return sorted(subprocess.check_output(command, env=site.environment(), text=True).split())


def require_addresses(*sites: NewMember) -> None:
    """Requires that both sites list the same address for each file of both."""
    scopes = [f"{home.name}.open" for home in sites]
    wait_until(lambda: all(site.shows(scope) for site in sites for scope in scopes), sites[0].said)
    wait_until_idle(*sites)
    here, there = (addresses(site, *scopes) for site in sites)
    assert len(here) == 6
    assert here == there


def require_sound(*sites: NewMember) -> None:
    require_addresses(*sites)
    for site in sites:
        assert "listed-elsewhere" not in sound_status(site)


def sound_status(site: NewMember) -> str:
    """Waits until `nsync status` ends with 0, and returns what it prints."""
    runs = []

    def is_sound() -> bool:
        runs.append(nodes.run(["nsync", "status"], site.environment()))
        return runs[-1].returncode == 0

    wait_until(is_sound, lambda: runs[-1].stdout, pause_s=2)
    return runs[-1].stdout


def federation_of(site: NewMember) -> bytes:
    with site.engine.connect() as connection:
        return documents.known(connection).federation


@pytest.mark.long
@pytest.mark.parametrize("is_counted", [False, True], ids=["uncounted", "counted"])
@pytest.mark.parametrize("is_old", [False, True], ids=["present", "0.6.0"])
def test_all_files_have_addresses_after_each_way_back(sites: list[NewMember], is_counted: bool, is_old: bool) -> None:
    def remove(site: NewMember) -> None:
        site.stop()
        if is_counted:
            site.run_abacus()
        if is_old:
            released.python(RELEASE_0_6, OLD_REMOVAL, environment=site.environment())
            site.says("bridge", "remove", "--tables", "--yes")
        else:
            site.says(*REMOVE)
        assert site.query("SELECT name FROM dids WHERE account <> 'root'") == []

    ska, dune = sites
    found(ska, dune)
    pilot = federation_of(ska)

    # as itself
    remove(dune)
    assert "'nsync key rotate'" in dune.says("join", ska.invitation(), "--yes")
    serve(dune)
    require_addresses(ska, dune)
    dune.says("key", "rotate", "--yes")
    require_sound(ska, dune)

    # under a new name
    dune.says("leave", "--forget", "--yes")
    ska.says("approve", "dune", "--yes")
    dune.name = "neu"
    assert "remove --tables" in dune.says("join", ska.invitation(), *dune.described, "--name", "neu", code=1)
    remove(dune)
    publish(dune)
    join(dune, ska, "neu")
    require_addresses(ska, dune)
    dune.set_open_data("dune.open", "d1", OpenDataDIDState.SUSPENDED)  # neu may not publish there
    require_sound(ska, dune)

    # in a new federation, where the scopes of neu belong to a member called dune
    ska.says("leave", "--yes")
    remove(ska)
    remove(dune)
    dune.set_open_data("dune.open", "d1", OpenDataDIDState.PUBLIC)
    found(ska, dune, "--scope", "dune.")
    assert federation_of(ska) != pilot


@pytest.mark.long
def test_data_that_were_not_forgotten_fit_under_a_new_name_by_the_advice(sites: list[NewMember]) -> None:
    ska, dune = sites
    found(ska, dune)
    assert "--forget" in dune.says("leave", "--yes")
    ska.says("approve", "dune", "--yes")
    dune.stop()
    dune.says(*REMOVE)
    dune.name = "neu"
    publish(dune)
    join(dune, ska, "neu")
    require_addresses(ska, dune)
    assert addresses(dune, "dune.open") == addresses(ska, "dune.open") != []

    area = re.findall(r"has a protocol at (\S+),", dune.says("conflict", "list", code=4))[0]
    dune.stop()
    options = f"[nsync]\nallow_storage = {area}\nscope_map = dune.open:earlier"
    dune.config.write_text(dune.config.read_text().replace("[nsync]", options))
    serve(dune)
    require_sound(ska, dune)
    assert addresses(dune, "earlier") == addresses(ska, "dune.open")


@pytest.mark.long
def test_keys_of_a_member_that_has_not_left_are_not_used_unseen(sites: list[NewMember]) -> None:
    ska, dune = sites
    found(ska, dune)
    pilot = federation_of(ska)
    dune.stop()
    dune.says(*REMOVE)
    dune.config.write_text(dune.config.read_text().partition("[nsync]")[0])
    dune.name = "neu"
    assert "--name dune" in dune.says("join", ska.invitation(), *dune.described, code=1)

    ska.stop()
    ska.says(*REMOVE)
    assert "--federation opendata-2" in ska.says("init", *ska.described)
    assert federation_of(ska) == pilot


def test_a_new_federation_takes_neither_the_name_nor_the_key_from_an_old_configuration(sites: list[NewMember]) -> None:
    ska, _ = sites
    with ska.config.open("a") as file:
        file.write(f"instance = pilot\nkey = {ska.home / 'pilot.key'}\n")
    ska.says("init", *ska.described, "--name", "ska", "--dir", str(ska.home / "new"))
    assert "instance = ska\n" in ska.config.read_text()
    assert "pilot" not in ska.config.read_text().replace(str(ska.home), "")


@pytest.mark.long
def test_a_second_instance_is_a_problem_at_the_first_until_its_key_is_confirmed(sites: list[NewMember]) -> None:
    ska, two = sites
    ska.says("init", *ska.described)
    serve(ska)
    two.name = "ska"
    two.set_open_data("dune.open", "d1", OpenDataDIDState.SUSPENDED)  # no member has that scope
    two.says("join", ska.invitation(), *two.described, "--name", "ska-two", "--root", str(ska.home / "nsync/root.key"))
    serve(two)
    ska.says("key", "rotate", "--yes")
    assert f"{two.public_key[:12]} for the instance ska-two at {two.url}" in ska.says("status", code=4)
    ska.says("key", "relist", two.public_key, "--yes")
    assert "listed-elsewhere" not in sound_status(ska)
