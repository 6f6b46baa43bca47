"""Tests that everything that a copy of an instance publishes is valid, until its organisation
declares that the key was stolen. Then nothing of the copy is valid, and everything else comes back
(R4.5, R5.1).

A copy signs only without a proof that the original runs. The machines use PostgreSQL, and their
peers come and go.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed.layout import free_ports
from tests.support.databases.instances import common_rows
from tests.support.databases.prepared import database_of
from tests.support.fixed_keys import NAMES, ROOTS
from tests.support.network.postgres_nodes import PostgresSite
from tests.support.nodes import Federation, Process, nsync
from tests.support.programs.postgres import Server
from tests.support.scenarios.user_actions import reaper, undertaker
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(400)]


class Bed:
    """Holds instances on databases of their own, and the nodes that run on them."""

    def __init__(self, federation: Federation, server: Server, template: str, opened: ExitStack) -> None:
        self._federation, self._server, self._template, self._opened = federation, server, template, opened
        self.nodes: dict[PostgresSite, Process] = {}

    def site(self, name: str, like: PostgresSite | None = None) -> PostgresSite:
        """Makes a new instance. With `like`, it is another machine with a copy of that instance's
        database. Peers do not call it."""
        template = self._template if like is None else database_of(like.database)
        url = self._opened.enter_context(self._server.database(template=template))
        port = self._federation.ports[name] if like is None else free_ports(1)[0]
        made = PostgresSite(self._federation, self._federation.directory / f"{name}-{port}", url, name, [name], port)
        self._opened.callback(made.close)
        return made

    def start(self, *sites: PostgresSite) -> None:
        for site in sites:
            self.nodes[site] = site.serve()

    def stop(self, *sites: PostgresSite) -> None:
        for site in sites:
            self.nodes.pop(site).stop()
            site.close()

    def said(self) -> str:
        return "\n".join(f"{node.url}:\n{node.said()[-3000:]}" for node in self.nodes.values())


@pytest.fixture
def bed(template_database: Path, tmp_path: Path, postgres_server: Server, rucio_on_postgres: str) -> Iterator[Bed]:
    with ExitStack() as opened:
        federation = Federation(template_database, tmp_path)
        made = Bed(federation, postgres_server, rucio_on_postgres, opened)
        opened.callback(federation.close)
        yield made


def public(site: PostgresSite) -> set[str]:
    """Returns the public datasets of cms that Rucio shows at `site` with all their files."""
    whole = (
        "SELECT o.name FROM dids_opendata o WHERE o.scope = 'cms' AND CAST(o.state AS VARCHAR(10)) IN ('P', 'PUBLIC')"
        " AND "
    )
    return {
        str(name)
        for (name,) in site.query(
            f"{whole} (SELECT count(*) FROM contents c WHERE c.scope = 'cms' AND c.name = o.name) = 3"
        )
    }


def test_a_copy_signs_nothing_while_the_original_runs(bed: Bed) -> None:
    atlas, cms = bed.site("atlas"), bed.site("cms")
    cms.add_scope("cms")
    cms.publish_dataset("cms", "x1")
    cms.close()
    copy = bed.site("cms", like=cms)
    ROOTS["cms"].save(copy.home / "root.key")
    copy.publish_dataset("cms", "trial")
    bed.start(atlas, cms)
    assert nsync(copy, "status").stdout.startswith("this is a copy of a running instance"), "before any node has run"

    bed.start(copy)
    wait_until(lambda: "this is a copy of cms" in bed.nodes[copy].said(), bed.said)
    for command in ("grant add atlas cms replica", "key rotate --stolen --yes", "leave --yes", "bridge rebuild"):
        done = nsync(copy, *command.split())
        assert done.returncode == 1, done
        assert "this is a copy of cms" in done.stderr, done
        assert "waiting" not in done.stdout + done.stderr, done
    assert nsync(cms, "grant", "add", "atlas", "cms", "replica").returncode == 0
    cms.publish_dataset("cms", "x2")
    wait_until(lambda: public(atlas) == {"x1", "x2"}, bed.said)
    assert "clone" not in [problem["code"] for problem in json.loads(nsync(cms, "status", "--json").stdout)["problems"]]
    assert copy.query("SELECT name FROM nsync_kept WHERE name LIKE 'own %'") == [], "it has signed no segment"
    bed.stop(*list(bed.nodes))


@pytest.mark.long
def test_a_copy_at_work_is_valid_until_its_organisation_revokes_the_stolen_key(bed: Bed) -> None:
    atlas, cms, belle2 = (bed.site(name) for name in NAMES)
    cms.add_scope("cms")
    cms.publish_dataset("cms", "x1")
    bed.start(atlas, cms, belle2)
    wait_until(lambda: public(atlas) == public(belle2) == {"x1"}, bed.said)

    bed.stop(cms, belle2)
    copy = bed.site("cms", like=cms)
    bed.start(copy)
    copy.publish_dataset("cms", "junk")
    wait_until(lambda: public(atlas) == {"x1", "junk"}, bed.said)
    copy.delete_did("cms", "x1")
    wait_until(lambda: public(atlas) == {"junk"}, bed.said)
    bed.start(cms)
    cms.publish_dataset("cms", "x2")
    wait_until(lambda: public(atlas) == {"x2", "junk"} and "junk" in public(cms), bed.said)
    for site in (atlas, cms):
        (branched,) = json.loads(nsync(site, "status", "--json").stdout)["branched"]
        assert (branched["instance"], branched["branches"]) == ("cms", 2)
        assert "nsync key rotate --stolen" in nsync(site, "status").stdout

    wait_until(lambda: "clone proven" in {name for (name,) in copy.query("SELECT name FROM nsync_kept")}, bed.said)
    copy.publish_dataset("cms", "late")  # the original is back, so nobody sees this
    assert len(cms.children("cms", "x1")) == 3, "what the users of cms made there stays in its Rucio"

    bed.stop(atlas, copy)
    ROOTS["cms"].save(cms.home / "root.key")
    said = nsync(cms, "key", "rotate", "--stolen", "--yes")
    assert said.returncode == 0, said.stdout + said.stderr
    assert "is in effect" in said.stdout, said.stdout + said.stderr
    assert "signed elsewhere" in said.stderr, said.stdout + said.stderr
    cms.publish_dataset("cms", "x3")
    honest = {"x1", "x2", "x3"}
    bed.start(belle2)  # belle2 knows neither the copy nor the new key
    wait_until(lambda: public(belle2) == public(cms) == honest, bed.said)
    bed.start(atlas)
    wait_until(lambda: public(atlas) == honest, bed.said)

    for site in (atlas, cms, belle2):
        undertaker(site)
        reaper(site)
    wait_until(
        lambda: public(atlas) == public(cms) == public(belle2) == honest and bool(common_rows(atlas, cms, belle2)),
        bed.said,
    )
    assert cms.query("SELECT count(*) FROM replicas WHERE scope = 'cms' AND name LIKE 'x%'") == [(9,)]
    for site in (atlas, cms, belle2):
        found = json.loads(nsync(site, "status", "--json").stdout)
        assert found["branched"] == [], "the key is revoked, so no branches are reported"
    bed.stop(*list(bed.nodes))
