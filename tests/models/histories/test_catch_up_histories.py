"""Lets a member join or return at any point of random histories (R7.3, R7.21).

It never shows what had been taken back when it began, and it ends like a twin that applies each
changeset singly.
"""

import random
from contextlib import suppress

import pytest

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.node.worker import Turn
from tests.support.bridge.backlogs import announce, apply_singly, lacking_frames, receive, states
from tests.support.bridge.curating import set_meta
from tests.support.bridge.foreign_links import collection, container, files, make_public, suspend
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import REFUSALS, settle
from tests.support.databases.prepared import SHARED, copied
from tests.support.fixed_keys import CHARTER
from tests.support.plugins.repetitions import seeds
from tests.support.stores.both_ways import facts_in_feed

pytestmark = pytest.mark.usefixtures("untimed_turns")

SCOPE = "atlas.private"
TOP = Did(SCOPE, "top")
JOINT = Did("atlas.shared", "joint")


class Authors:
    """Lets atlas publish and take back, while belle2 fills a dataset together with it."""

    def __init__(self, rng, atlas, belle2):
        self.rng, self.atlas, self.belle2 = rng, atlas, belle2
        self.datasets, self.count = [], 0
        make_public(atlas, container(atlas, TOP, []))
        collection(atlas, JOINT, [])
        self.publish()

    def step(self):
        actions = [self.publish] * 3 + [self.take_back] * 4 + [self.edit] * 3 + [self.move_file, self.fill] * 2
        with suppress(ConfigError, *REFUSALS):
            self.rng.choice(actions)()
        settle([self.atlas, self.belle2])

    def new_name(self):
        self.count += 1
        return f"n{self.count}"

    def publish(self):
        content = files(self.atlas, SCOPE, *(self.new_name() for _ in range(self.rng.randint(1, 3))))
        self.datasets.append(collection(self.atlas, Did(SCOPE, self.new_name()), content))
        if self.rng.random() < 0.4:
            change(self.atlas, TOP, attach=self.datasets[-1:])
        if self.rng.random() < 0.8:
            make_public(self.atlas, self.datasets[-1])

    def take_back(self):
        did = self.rng.choice(self.datasets)
        kind = self.rng.choice(["suspend", "withdraw", "withdraw", "detach", "undo", "publish"])
        if kind == "suspend":
            suspend(self.atlas, did)
        elif kind == "detach":
            change(self.atlas, TOP, detach=[did])
        elif kind == "publish":
            make_public(self.atlas, did)
        else:
            withdraw(self.atlas, did, undo=kind == "undo")

    def edit(self):
        field = self.rng.choice(["project", "datatype"])
        set_meta(self.atlas, self.rng.choice(self.datasets), {field: self.rng.choice(["a", "b", None])})

    def move_file(self):
        source, target = self.rng.choice(self.datasets), self.rng.choice(self.datasets)
        for name in sorted(self.atlas.children(*source.names))[:1]:
            change(self.atlas, source, detach=[Did(SCOPE, name)])
            self.atlas.work()
            change(self.atlas, target, attach=[Did(SCOPE, name)])

    def fill(self):
        settle([self.atlas, self.belle2])
        at = self.rng.choice([self.atlas, self.belle2])
        at.attach(*JOINT.names, [file.names for file in files(at, JOINT.scope, self.new_name())])
        set_meta(at, JOINT, {"run_number": self.count})


def for_readers(at):
    with at.bridge.database.reading() as tx:
        return {did.name for did in tx.visibility(Audience.READER).above(SCOPE, ["", *at.names(SCOPE)])}


def public_names(at):
    """Returns what Rucio's own listing, readers and mirrors get."""
    return for_readers(at) | {name for name, state in states(at).items() if state == "P"}


def work_locally(at, seed, number):
    """Protects a copy, edits a foreign row, and changes own data."""
    rng = random.Random(seed)
    datasets = sorted(at.query("SELECT name FROM dids WHERE scope = :scope AND did_type = 'D'", scope=SCOPE))
    for (name,) in rng.sample(datasets, min(2, len(datasets))):
        with suppress(*REFUSALS):
            set_meta(at, Did(SCOPE, name), {"project": "local"})
            at.add_files(SCOPE, sorted(at.children(SCOPE, name)))
            at.add_rule(SCOPE, name)
    at.add_files("cms", [f"local{number}"])


def result(at):
    return {
        "rows": at.rows(),
        "own values": sorted(at.query("SELECT name, project FROM dids WHERE project IS NOT NULL")),
        "states": states(at),
        "links": sorted(at.query("SELECT scope, name, child_name FROM contents WHERE scope LIKE 'atlas%'")),
        "kept": sorted(at.query("SELECT scope, name, changeset FROM nsync_kept_file")),
        "parked": sorted(at.query("SELECT scope, name, batch, code FROM nsync_parked"), key=repr),
        "catalogue": at.catalogue(),
        "conflicts": at.conflicts(),
        "feed": {name: facts for name, facts in facts_in_feed(at.engine, CHARTER) if not name.startswith("cms")},
    }


@pytest.mark.parametrize("seed", seeds(1, 40))
def test_a_member_that_catches_up_shows_the_present_and_ends_like_one_that_applies_singly(
    seed, request, tmp_path_factory
):
    rng = random.Random(seed)
    prepared = request.getfixturevalue("prepared_postgresql" if seed % 4 == 1 else "prepared_sqlite")
    with (
        prepared.copied(tmp_path_factory.mktemp("members")) as (atlas, cms, belle2),
        copied(prepared.server, prepared.places["cms"], tmp_path_factory.mktemp("twin"), "cms", SHARED["cms"]) as twin,
    ):
        apply_singly(twin)
        authors = Authors(rng, atlas, belle2)
        for number in range(3):
            for _ in range(rng.randint(4, 14)):
                authors.step()
            allowed = public_names(cms) | for_readers(atlas)
            cms.now_ms = twin.now_ms = max(atlas.now_ms, belle2.now_ms)
            announce(cms, atlas)
            frames = lacking_frames(cms, atlas)
            while frames:
                count = rng.choice([1, 3, 8, 30])
                receive(cms, frames[:count])
                frames = frames[count:]
                while not cms.bridge.work(cms.now_ms, turn=Turn.LONG).idle:
                    assert public_names(cms) <= allowed
            twin.fetch(atlas)
            twin.work()
            assert result(cms) == result(twin)
            assert public_names(cms) == for_readers(atlas)
            for at in (cms, twin):
                work_locally(at, seed * 10 + number, number)
        cms.work()
        assert {Did("cms", f"local{number}") for number in range(3)} <= cms.catalogue().keys()
