"""Plays random histories twice, with and without the acts of a member that has no grant (R5.9).

With them, the log of atlas may have no more of its names, and readers may get no more of its data.
That comparison is the only oracle.
"""

import random
import re
from contextlib import suppress
from functools import partial

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import settle_and_compare, signed
from tests.support.bridge.foreign_links import WRITE, answer_to, attach, audit, grant, make_public, revoke, suspend
from tests.support.databases.instances import REFUSALS, settle
from tests.support.plugins.repetitions import seeds
from tests.support.web.guest_server import serving

SCOPES = {"atlas": ["atlas", "atlas.private"], "cms": ["cms", "cms.private"], "belle2": ["belle2"]}
"""The first scope of each member is shared."""
KINDS = (("top", 1), ("box", 1), ("set", 3), ("file", 4))
ROUNDS = 4
ALONE = {"0": [0]}
"""The arguments of the cases that mutation tests run."""
NAME_OF_ATLAS = re.compile(r"x(?:atlas|atlasprivate)(?:top|box|set|file)\dx")


def dids_of(members, level):
    """Returns DIDs whose names are one word, and different in all scopes."""
    kind, count = KINDS[level]
    scopes = [scope for member in members for scope in SCOPES[member]]
    return [Did(scope, f"x{scope.replace('.', '')}{kind}{n}x") for scope in scopes for n in range(count)]


def create(at):
    for scope in SCOPES[at.name]:
        at.add_files(scope, [did.name for did in dids_of([at.name], 3) if did.scope == scope])
    for level in range(3):
        for did in dids_of([at.name], level):
            at.add_did(*did.names, DIDType.DATASET if level == 2 else DIDType.CONTAINER)


def attach_again(at, parent, children):
    """Attaches as a curator does, who reopens a closed collection first."""
    is_closed = at.query("SELECT 1 FROM dids WHERE name = :name AND NOT is_open", name=parent.name)
    if is_closed:
        at.set_open(*parent.names, True)
    for child in children:
        with suppress(*REFUSALS):
            attach(at, parent, [child])
    if is_closed:
        at.set_open(*parent.names, False)


def detach(at, parent, child):
    at.set_open(*parent.names, True)
    at.detach(*parent.names, [child.names])
    at.set_open(*parent.names, False)


class History:
    """Holds steps that do not depend on any result, so that both runs have the same ones."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.steps = [(member, create) for member in SCOPES]
        self.links = {member: [] for member in SCOPES}
        for _ in range(12):
            self.attach("atlas", ["atlas"], ["atlas"])
        for _ in range(ROUNDS):
            self.steps.append((None, settle))
            for member in ("cms", "cms", "belle2", "atlas"):
                self.attach(member, [member], SCOPES)
                self.attach(member, [member], ["atlas"])
                self.change(member, [member])
            self.attach("cms", ["atlas"], ["atlas"])
            self.attach("belle2", ["atlas"], SCOPES)
            self.attach("atlas", ["cms"], ["atlas"], chance=0.3)
            self.change("cms", ["atlas"])
            self.change("atlas", ["atlas"])
            self.grant()
            self.steps += [(None, settle), ("atlas", audit)]

    def attach(self, member, homes_of_parents, homes_of_children, chance=1.0):
        if self.rng.random() < chance:
            level = self.rng.choice([0, 1, 1, 2, 2])
            parent = self.rng.choice(dids_of(homes_of_parents, level))
            children = self.rng.sample(dids_of(homes_of_children, level + 1), 2)
            self.links[member] += [(parent, child) for child in children]
            self.steps.append((member, partial(attach_again, parent=parent, children=children)))

    def change(self, member, homes):
        """Publishes or suspends a collection that the member has filled, or detaches from it."""
        links = [link for link in self.links[member] if link[0].scope.partition(".")[0] in homes]
        parent, child = self.rng.choice(links)
        actions = [partial(make_public, did=parent)] * (2 if member == "atlas" else 8)
        actions += [partial(suspend, did=parent), partial(detach, parent=parent, child=child)]
        self.steps.append((member, self.rng.choice(actions)))
        if member == "atlas" and self.rng.random() < 0.4:
            self.steps += [(None, settle), (member, partial(suspend, did=parent))]

    def grant(self):
        scope = self.rng.choice(SCOPES["atlas"])
        to_belle2 = partial(grant, to="belle2", scope=scope, verbs=self.rng.choice([WRITE, ["publish"]]))
        self.steps.append(("atlas", self.rng.choice([to_belle2, partial(revoke, scope=scope)])))
        if self.rng.random() < 0.5:  # nobody can refuse a grant
            self.steps.append(("cms", partial(grant, to="atlas", scope="cms", verbs=[*WRITE, "publish"])))

    def given_to_cms(self):
        """Returns the names of what atlas itself has attached to collections of cms, with all that
        atlas or its grantee have put into that."""
        found = {child for parent, child in self.links["atlas"] if parent.scope in SCOPES["cms"]}
        for _ in KINDS:
            found |= {child for parent, child in self.links["atlas"] + self.links["belle2"] if parent in found}
        return {did.name for did in found}

    def play(self, instances, without=None):
        """Returns the names of atlas in its log, and those that readers get at each member."""
        by_name = {at.name: at for at in instances}
        for member, step in self.steps:
            if member is None:
                step(instances)
            elif member != without:
                with suppress(*REFUSALS):
                    step(by_name[member])
        settle_and_compare(instances)
        found = {f"readers at {at.name}": names_for_readers(at) for at in instances}
        return {"log": set(NAME_OF_ATLAS.findall(signed(by_name["atlas"]))), **found}


def names_for_readers(at):
    answers, hits = [], set()
    with serving(at) as client:
        for did in (did for level in range(len(KINDS)) for did in dids_of(SCOPES, level)):
            if NAME_OF_ATLAS.fullmatch(did.name) and answer_to(client, "records", text=did.name)["records"]:
                hits.add(did.name)
            if record := answer_to(client, "record", did):
                answers += [record, answer_to(client, "files", did), answer_to(client, "content", did)]
            # The list of its own PUBLIC rows is Rucio's alone.
            answers.append((answer_to(client, "rucio", did) or {}).get("files"))
    return hits.union(NAME_OF_ATLAS.findall(repr(answers)))


@pytest.mark.parametrize("seed", seeds(1, 24))
def test_a_member_without_a_grant_makes_nothing_of_the_home_shared_or_public(seed, request, tmp_path_factory):
    prepared = request.getfixturevalue("prepared_postgresql" if seed % 2 else "prepared_sqlite")
    history = History(seed)
    with prepared.copied(tmp_path_factory.mktemp("with")) as instances:
        with_cms = history.play(instances)
    with prepared.copied(tmp_path_factory.mktemp("without")) as instances:
        without_cms = history.play(instances, without="cms")
    assert without_cms["log"]
    further = {where: with_cms[where] - without_cms[where] - history.given_to_cms() for where in with_cms}
    assert further == {where: set() for where in further}
