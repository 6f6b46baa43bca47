"""Tests over histories that no key is valid that neither its organisation nor a majority has
allowed (R5.1).

Members join, replace their roots, list keys, sign competing versions, miss news, and restore their
databases. Meanwhile a forger signs what it likes, on any version, with every root key that it can
have without being a majority at any node: retired ones, the founder's, and those of a minority.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from itertools import count
from pathlib import Path

import pytest

from nsync.core.charter import amendments
from nsync.core.charter import roots as root_rules
from nsync.core.charter.charter import author_id
from nsync.core.charter.documents import CHARTER, Document, charter_body, key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor, CharterLines
from nsync.errors import ConfigError
from nsync.instance import saved_charter
from nsync.signing import SigningKey
from tests.support.charters import after, founded, key, listed, naming, valid_keys
from tests.support.plugins.repetitions import times

pytestmark = pytest.mark.quick


FIRST = founded("m0")


class Node:
    """Holds the database of one organisation, and its backups."""

    def __init__(self, name: str, known: KnownDocuments) -> None:
        self.name, self.known = name, known.anchored(Anchor(known.charter_chain()[-1], name))
        self.backups = [self.known]

    def learn(self, documents: Iterable[Document]) -> None:
        self.known = self.known.with_documents(documents, lambda *_: True)[0]

    @property
    def version(self) -> Document:
        return self.known.document(self.known.charter_chain()[-1])


def roots(version: Document) -> dict[str, bytes]:
    return {member.name: min(member.roots) for member in charter_body(version).present}


class History:
    def __init__(self, seed: int, directory: Path) -> None:
        self.rng, self.numbers, self.key_file = random.Random(seed), count(1), directory / "nsync.key"
        self.nodes = {"m0": Node("m0", KnownDocuments().with_documents([FIRST], lambda *_: True)[0])}
        self.secrets = {key("m0").public: key("m0")}
        self.honest = {FIRST.hash: FIRST}
        self.own_keys: dict[bytes, str] = {}
        self.false_keys: dict[bytes, bytes] = {}
        """The keys of the forger, each with the root that has listed it."""
        self.stolen: set[bytes] = set()
        self.seen: Counter[str] = Counter()

    def fresh(self) -> SigningKey:
        made = key(str(next(self.numbers)))
        self.secrets[made.public] = made
        return made

    def list_key(self, node: Node) -> None:
        named = self.fresh()
        self.own_keys[named.public] = node.name
        own = [self.secrets[public] for public, name in self.own_keys.items() if name == node.name]
        keys = [key_entry(node.known.federation, node.name, one) for one in own]
        root = self.secrets[roots(node.version)[node.name]]
        node.learn([naming(FIRST, node.name, named, root, next(self.numbers), keys=keys)])

    def vote(self, node: Node, name: str) -> bool:
        """Gives `name` a new root, if a majority is at the version of `node`. Only that node learns
        the result, so the others may still sign a competing version."""
        members = roots(node.version)
        voters = self.rng.sample(sorted(members), len(members) // 2 + 1)
        for voter in voters:
            self.nodes[voter].learn(node.known)
        if any(self.nodes[voter].version.hash != node.version.hash for voter in voters):
            return False
        version = amendments.charter_with(node.known, [listed(name, self.fresh())])
        for voter in voters:
            version = version.with_signature(self.secrets[members[voter]])
        self.honest[version.hash] = version
        node.learn([version])
        return node.version.hash == version.hash

    def admit(self, node: Node) -> None:
        name = f"m{len(self.nodes)}"
        if len(self.nodes) < 6 and self.vote(node, name):
            self.nodes[name] = Node(name, node.known)
            self.list_key(self.nodes[name])

    def replace_root(self, node: Node) -> None:
        if self.vote(node, node.name):
            self.list_key(node)

    def exchange(self, node: Node) -> None:
        for other in self.rng.sample([*self.nodes.values()], self.rng.randint(1, len(self.nodes))):
            other.learn(node.known)
        node.backups.append(node.known)

    def restore(self, node: Node) -> None:
        saved_charter.save(node.known, self.key_file)
        before, node.known = node.known, self.rng.choice(node.backups)
        self.seen["old backup"] += node.known.anchor != before.anchor
        node.known = saved_charter.merged(node.known, self.key_file)

    def steal(self) -> None:
        """Takes roots while they are no majority in any honest version that a node can reach."""
        oldest = min(node.version.body["version"] for node in self.nodes.values())
        guarded = [set(roots(one).values()) for one in self.honest.values() if one.body["version"] >= oldest]
        for version in self.honest.values():
            for root in roots(version).values():
                if all(2 * len(members & {root, *self.stolen}) <= len(members) for members in guarded):
                    self.stolen.add(root)

    def forge(self, node: Node) -> None:
        self.steal()
        false_root, victim = self.fresh(), self.rng.choice([*self.nodes])
        signers = [false_root, *(self.secrets[root] for root in sorted(self.stolen))]
        line = [self.rng.choice([one for one in node.known if one.kind == CHARTER])]
        entries = [listed(name, false_root) for name in self.rng.choice([[victim], [*self.nodes]])]
        for _ in range(self.rng.choice([1, 2, node.version.body["version"]])):
            line.append(after(line[-1], *entries, by=signers))
        for root in signers:
            named = self.fresh()
            self.false_keys[named.public] = root.public
            line.append(naming(FIRST, self.rng.choice([victim, f"{victim}-x"]), named, root, 9999))
        node.learn(line)

    def check(self, node: Node) -> None:
        assert node.version.hash in self.honest, "a node follows a forged line"
        members = roots(node.version)
        for member in node.known.charter().organisations:
            for public in (one.key for one in member.keys if one.ends != ()):
                is_allowed = self.own_keys.get(public) == member.name or self.false_keys[public] == members[member.name]
                assert is_allowed, "a forged key is valid"
        if node.known.anchored(None).charter_chain()[-1] != node.version.hash:
            assert node.known.rivals(), "a line that is not followed is reported"
            self.seen["honest rival" if node.known.rivals()[0] in self.honest else "forged rival"] += 1

    def meet(self) -> None:
        documents = [document for node in self.nodes.values() for document in node.known]
        for node in self.nodes.values():
            node.learn(documents)

    def play(self) -> None:
        steps = (self.admit, self.replace_root, self.list_key, self.exchange, self.restore, self.forge)
        for step in (self.list_key, self.admit, *self.rng.choices(steps, (3, 3, 1, 4, 2, 3), k=25)):
            step(node := self.rng.choice([*self.nodes.values()]))
            self.check(node)
        self.meet()
        for node in self.nodes.values():
            self.check(node)

    def agree(self) -> None:
        """Lets all members of the longest honest line take an invitation to it."""
        best = min(self.honest.values(), key=lambda version: (-version.body["version"], version.hash))
        members = [self.nodes[name] for name in roots(best)]
        for node in members:
            node.known = node.known.anchored(node.known.lines.invited(node.known.anchor, best.hash, 1))
            self.restore(node)
            self.list_key(node)
        self.meet()
        assert len({node.known.charter().hash for node in members}) == 1
        assert not any(node.known.rivals() for node in members)
        wanted = {public for public, name in self.own_keys.items() if name in roots(best)}
        assert wanted <= valid_keys(members[0].known.charter())


def play(directory: Path) -> Counter[str]:
    seen: Counter[str] = Counter()
    for seed in range(times(20, 300)):
        print("seed", seed)
        history = History(seed, directory)
        history.play()
        history.agree()
        seen += history.seen
    return seen


def test_no_key_is_valid_that_neither_its_organisation_nor_a_majority_has_allowed(tmp_path: Path) -> None:
    assert play(tmp_path).keys() == {"old backup", "honest rival", "forged rival"}


@pytest.mark.parametrize(
    ("owner", "rule", "without"),
    [
        (KnownDocuments, "counted_manifests", KnownDocuments.manifests),
        (CharterLines, "_has_majority", lambda *_: True),
        (CharterLines, "restored", lambda _, stored, saved: saved if saved.chosen_ms else stored),
    ],
)
def test_the_histories_need_each_rule(
    owner: type, rule: str, without: object, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(owner, rule, without)
    with pytest.raises(AssertionError, match="forged"):
        play(tmp_path)


class RootsHistory:
    """Lets one member add, drop and take back root keys, and rotate its keys with any of them."""

    def __init__(self, seed):
        self.rng, self.numbers = random.Random(seed), count(1)
        self.pool = [key("m0"), *(key(f"root {number}") for number in range(7))]
        self.node = Node("m0", KnownDocuments().with_documents([FIRST], lambda *_: True)[0])
        self.node.learn([naming(FIRST, "m0", key("first"), key("m0"))])

    def present(self):
        return [root for root in self.pool if root.public in self.node.known.member("m0").roots]

    def sign(self, document):
        self.node.learn([document.with_signature(self.rng.choice(self.present()))])

    def rotate(self):
        entry = amendments.instance_entry(self.node.known, "m0", "m0")
        amendments.close_keys(entry, {author_id(bytes.fromhex(entry["keys"][-1]["key"])): []})
        entry["keys"].append(key_entry(self.node.known.federation, "m0", key(str(next(self.numbers)))))
        self.sign(amendments.manifest_with(self.node.known, "m0", entry))
        return "rotated"

    def replace(self):
        known, old = self.node.known, self.present()
        new = {*self.rng.sample(self.pool, 1), *self.rng.sample(old, self.rng.randint(0, len(old)))}
        entry = root_rules.entry_with_roots(known, "m0", [root.public for root in new], None)
        version = amendments.charter_with(known, [entry])
        try:
            root_rules.require_same_manifest(known, charter_body(version).organisation("m0"))
        except ConfigError:
            return "refused"
        self.sign(version)
        if root_rules.needs_manifest(self.node.known, "m0"):
            assert self.node.known.charter().instances == known.charter().instances
            self.sign(amendments.manifest_with(self.node.known, "m0"))
        assert set(self.node.known.charter().by_name("m0").keys) == set(known.charter().by_name("m0").keys)
        for root in (root for root in old if root not in new):
            self.node.learn([naming(FIRST, "m0-x", key(str(next(self.numbers))), root, 9999)])
        assert valid_keys(self.node.known.charter()) == valid_keys(known.charter())
        return "replaced"


def test_replacing_root_keys_changes_no_key_and_ends_the_power_of_the_old_ones() -> None:
    seen = set()
    for seed in range(times(20, 300)):
        print("seed", seed)
        history = RootsHistory(seed)
        seen.update(step() for step in history.rng.choices((history.rotate, history.replace), k=12))
    assert seen == {"rotated", "replaced", "refused"}
