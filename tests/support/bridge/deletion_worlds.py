"""Makes all small graphs of files, archives, datasets and containers, with Rucio's functions.

Each world has names of its own, so one database and one round of the daemons serve many.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import combinations, combinations_with_replacement, permutations, product
from random import Random
from typing import NamedTuple

from rucio.core import did as core_did
from rucio.core.rse import add_rse
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import key
from tests.support.databases.instances import ROOT, settle
from tests.support.scenarios import daemons

SHARED, PRIVATE, HOMELESS, FOREIGN = "atlas", "atlas.private", "group", "cms"
OWN = (SHARED, PRIVATE)
CONTAINS = {"f": "", "z": "fz", "d": "fz", "c": "dc"}
"""What a file, a zip, a dataset and a container can contain."""

Shape = tuple[tuple[str, tuple[int, ...]], ...]
"""The kind and the children of each node. Children come before their parents."""


class Node(NamedTuple):
    """A DID. Its name begins with its kind."""

    did: Did
    children: list[Did]
    traits: set[str]
    """Any of named, closed, ruled, packed (it has no replica), DRAFT, PUBLIC and SUSPENDED."""

    @property
    def kind(self) -> str:
        return self.did.name[0]


def parse(world: str, suffix: str = "") -> list[Node]:
    """Reads a text like "f; group:d > f, closed; d2 > f, named". The usual scope is private."""
    dids, nodes = {}, []
    for text in world.split("; "):
        head, *traits = text.split(", ")
        written, _, children = head.partition(" > ")
        scope, _, name = written.rpartition(":")
        dids[name] = Did(scope or PRIVATE, name + suffix + (".zip" if name[0] == "z" else ""))
        nodes.append(Node(dids[name], [dids[child] for child in children.split()], set(traits)))
    return nodes


@cache
def shapes(size: int) -> list[Shape]:
    """Returns each connected graph of this size once. Only files are empty. It has at most two
    zips, and these are nested only in graphs of up to four DIDs."""
    found = {}
    for kinds in combinations_with_replacement(CONTAINS, size):
        if kinds.count("z") > 2:
            continue
        orders = [order for order in permutations(range(size)) if tuple(kinds[at] for at in order) == kinds]
        for children in product(*(_contents(kinds, at) for at in range(size))):
            links = [(at, child) for at in range(size) for child in children[at]]
            reached = {0}
            for _ in kinds:
                reached.update(*(link for link in links if reached.intersection(link)))
            if len(reached) == size:
                least = min(sorted((order[parent], order[child]) for parent, child in links) for order in orders)
                found.setdefault((kinds, *least), tuple(zip(kinds, children)))
    return list(found.values())


def _contents(kinds: Sequence[str], at: int) -> Iterator[tuple[int, ...]]:
    if kinds[at] == "f":
        yield ()
    allowed = "f" if kinds[at] == "z" and len(kinds) > 4 else CONTAINS[kinds[at]]
    possible = [child for child in range(at) if kinds[child] in allowed]
    for count in range(1, len(possible) + 1):
        for children in combinations(possible, count):
            if {kinds[child] for child in children} != {"d", "c"}:  # Rucio refuses that mixture
                yield children


@cache
def worlds() -> list[str]:
    """Returns, shuffled, each graph of up to five DIDs with each DID named. Up to three DIDs have
    each choice of scopes, and four have several. A seed draws those, and all other traits."""
    random, found = Random(0), []
    for size, draws in ((1, 1), (2, 4), (3, 16), (4, 4), (5, 1)):
        for shape, named in product(shapes(size), range(size)):
            for others in random.sample(list(product((*OWN, HOMELESS, FOREIGN), repeat=size - 1)), draws):
                scopes = [*others[:named], random.choice(OWN), *others[named:]]
                found.append("; ".join(_drawn(random, shape, at, scopes[at], at == named) for at in range(size)))
    random.shuffle(found)
    return found


def _drawn(random: Random, shape: Shape, at: int, scope: str, is_named: bool) -> str:
    kind, children = shape[at]
    chances = {"named": 1 if is_named else 0.15 if scope in OWN else 0, "ruled": 0.4}
    if kind in "dc":
        chances["closed"] = 0.6
    if kind == "f" and scope != FOREIGN and any(other == "z" and at in inside for other, inside in shape):
        chances["packed"] = 0.6
    if scope in OWN:
        chances[random.choice(("DRAFT", "PUBLIC", "SUSPENDED"))] = 0.6 if kind in "dc" else 0.15
    content = " > " + " ".join(f"{shape[child][0]}{child}" for child in children) if children else ""
    traits = [trait for trait, chance in chances.items() if random.random() < chance]
    return ", ".join([f"{scope}:{kind}{at}{content}", *traits])


def is_made_at_cms(parent: Did, child: Did, nodes: Sequence[Node]) -> bool:
    """Users of atlas make all other links, also in the collections of cms."""
    is_packed = any(node.did == child and "packed" in node.traits for node in nodes)
    return parent.scope == FOREIGN and child.scope in (SHARED, FOREIGN) and not is_packed


def build(atlas, cms, nodes: Sequence[Node]) -> None:
    """Makes the nodes. All rules are at atlas, so that it copies some files of cms."""
    atlas.add_scope(HOMELESS)
    with atlas.session() as session:
        add_rse("YOUR_RSE", session=session)  # for the advice that leaves the choice to the operator
    makers = [cms if node.did.scope == FOREIGN else atlas for node in nodes]
    for node, at in zip(nodes, makers):
        if node.kind in "dc":
            at.add_did(*node.did.names, DIDType.DATASET if node.kind == "d" else DIDType.CONTAINER)
        elif "packed" not in node.traits:
            at.add_files(node.did.scope, [node.did.name])
    settle([atlas, cms])
    for node in nodes:
        for child in node.children:
            with (cms if is_made_at_cms(node.did, child, nodes) else atlas).session() as session:
                dids = [{**key(child), "bytes": 10, "adler32": "00000001"}]
                core_did.attach_dids(**key(node.did), dids=dids, account=ROOT, session=session)
    for node, at in zip(nodes, makers):
        _set_states(at, node)
    settle([atlas, cms])
    for node in nodes:
        if "ruled" in node.traits and "packed" not in node.traits:  # Rucio would put that on the archive
            atlas.add_rule(*node.did.names)
    if atlas.query("SELECT 1 FROM requests"):
        daemons.allow_transfers(atlas)
        daemons.conveyor(atlas)


def _set_states(at, node: Node) -> None:
    states = [state for state in OpenDataDIDState if state.name in node.traits]
    if node.kind in "dc" and node.traits & {"closed", "PUBLIC", "SUSPENDED"}:
        at.set_open(*node.did.names, False)
    if states:
        at.add_open_data(*node.did.names)
    if node.traits & {"PUBLIC", "SUSPENDED"}:
        for state in (OpenDataDIDState.PUBLIC, *states):
            at.set_open_data(*node.did.names, state)
