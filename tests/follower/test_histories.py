"""Tests that one random history ends the same by the bridge and by the follower, as Rucio's own
client sees it.

Atlas and cms write. Belle2 only receives: its Rucio is the member with a bridge, and its database
is also the sidecar that the follower reads.
"""

from __future__ import annotations

import random
import signal
from collections import Counter
from contextlib import ExitStack
from itertools import islice

import pytest

from nsync import Did, Namespace
from nsync.rucio_access.host import release
from nsync.store import followed
from tests.support.databases.prepared import KINDS, POSTGRESQL, prepare
from tests.support.fixed_keys import learn_documents
from tests.support.follower.plain_rucio import VO, PlainRucio
from tests.support.follower.site import note_node
from tests.support.plugins.repetitions import times
from tests.support.programs.postgres import SCHEMA
from tests.support.scenarios.histories import FIRST_STEPS, Chooser, act, everybody_hears
from tests.support.scenarios.steps import Story

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.timeout(1200)]

OLDEST = release.TESTED[0]
PARTS, CHOICES = times(2, 8), times(10, 25)


@pytest.fixture(scope="module")
def prepared(postgres_server, rucio_on_postgres, tmp_path_factory):
    with prepare(
        KINDS[POSTGRESQL], None, postgres_server, rucio_on_postgres, tmp_path_factory.mktemp("members")
    ) as made:
        yield made


def steps(story, rng):
    """Yields the next steps of a history. It ends with a publication, since those are rare."""
    chooser = Chooser(story, rng)
    for _ in range(CHOICES):
        yield from chooser.next()
    who = rng.choice(["atlas", "cms"])
    yield act(who, "publish", Did(who, f"open{rng.randrange(1000)}"), ("f1", f"g{rng.randrange(3)}"))


def play(story, some_steps):
    for name, *arguments in some_steps:
        if name != "act" or arguments[0].who != "belle2":
            getattr(story, name)(*arguments)


@pytest.mark.parametrize(
    ("database", "rucio", "seed"),
    [
        ("mariadb", OLDEST, 1),
        pytest.param("postgresql", None, 2, marks=pytest.mark.long),
        pytest.param("mariadb", None, 3, marks=pytest.mark.long),
        pytest.param("postgresql", OLDEST, 4, marks=pytest.mark.long),
    ],
)
def test_a_history_ends_the_same_by_the_bridge_and_by_the_follower(request, prepared, tmp_path, database, rucio, seed):
    rng = random.Random(seed)
    with ExitStack() as stack:
        story = Story(stack.enter_context(prepared.copied(tmp_path)))
        belle2 = story.instances["belle2"]
        learn_documents(belle2.engine)
        followed.note(belle2.engine, "belle2")
        url = belle2.engine.url.render_as_string(hide_password=False)
        sidecar_url = f"{url}&options=-csearch_path%3D{SCHEMA}"
        sidecar = stack.enter_context(Namespace.of_sidecar(sidecar_url))
        bridged = PlainRucio(tmp_path / "bridged", url, vo=None)
        bridged.write("rucio.cfg", database={"schema": SCHEMA})
        if database == "mariadb":
            empty = request.getfixturevalue("mariadb_server").database("rucio")
        else:
            empty = request.getfixturevalue("postgres_server").database()
        site = PlainRucio(tmp_path / "site", stack.enter_context(empty), VO, rucio)
        site.follows(sidecar_url)
        for rucio_of_member in (bridged, site):
            stack.enter_context(rucio_of_member.running())
        site.ask("build", VO, "ali")
        for rucio_of_member in (bridged, site):
            rucio_of_member.ask("serve", rucio_of_member.port)

        assert site.client("ping")["version"] == (rucio or release.installed())

        play(story, (*FIRST_STEPS, *everybody_hears()))
        ends = Counter()
        for _ in range(PARTS):
            remaining = steps(story, rng)
            while some := list(islice(remaining, 1)):
                play(story, some)
                if rng.random() < 0.15:
                    play(story, everybody_hears())
                    ends[site.ask("follow", 3, rng.randint(4, 9))] += 1
            story.settle()
            note_node(belle2.engine)
            assert site.ask("follow", 3) == 0
            dids = [str(did) for did in sidecar]
            by_bridge, by_follower = bridged.ask("listed", dids), site.ask("listed", dids)
            for entry in by_bridge.values() if rucio == OLDEST else ():
                entry.update({"record_id": None} if "record_id" in entry else {})
            assert by_follower.keys() == by_bridge.keys()
            for name, entry in by_bridge.items():
                assert by_follower[name] == entry, name
        assert ends[-signal.SIGKILL]
        assert ends.keys() <= {-signal.SIGKILL, 0, 3, 4}
        assert sum(name.startswith("public ") for name in by_follower) >= 2
        assert any(entry.get("urls") for entry in by_follower.values())
