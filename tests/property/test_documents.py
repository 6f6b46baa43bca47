"""Tests that documents which arrive in any order say the same to everybody in the end, and that no
organisation is locked out (R4.6, R5.1)."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, Optional

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.charter.charter import Charter, FederationId
from nsync.core.charter.documents import CHARTER, Document, key_entry, new_charter, new_manifest
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.signing import SigningKey, verify

pytestmark = pytest.mark.quick


NAMES = ("atlas", "cms", "belle2", "dune", "ska")
ROOTS = {name: SigningKey(bytes([index + 1]) * 32) for index, name in enumerate(NAMES)}


def entry(name: str) -> dict[str, Any]:
    return {"name": name, "roots": [ROOTS[name].public.hex()], "threshold": 1, "scopes": [f"{name}."], "dois": []}


def with_(known: KnownDocuments, *documents: Document) -> KnownDocuments:
    found, refused = known.with_documents(documents, verify)
    assert refused == [], refused
    return found


class Organisation:
    """Holds the documents that one organisation knows."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.known = KnownDocuments()

    def learn(self, known: KnownDocuments) -> None:
        self.known = with_(self.known, *known)
        if self.known.anchor is None and self.known.member(self.name):
            self.known = self.known.anchored(Anchor(self.known.charter_chain()[-1], self.name))

    @property
    def charter(self) -> Charter:
        return self.known.charter()


class Federation:
    """Plays a federation that atlas founds, and what its organisations do next."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.organisations = {name: Organisation(name) for name in NAMES}
        first = with_(KnownDocuments(), new_charter("test", [entry("atlas")]).with_signature(ROOTS["atlas"]))
        for organisation in self.organisations.values():
            organisation.learn(first)  # an organisation that joins later gets it from a member
        self.federation = FederationId(first.federation)
        self.keys: dict[str, list[SigningKey]] = {name: [] for name in NAMES}
        self._count = 0

    def members(self) -> list[Organisation]:
        own = [
            (organisation, organisation.charter.organisation(organisation.name))
            for organisation in self.organisations.values()
        ]
        return [organisation for organisation, listed in own if listed is not None and not listed.has_left]

    def admit(self) -> None:
        """Lets a member propose an organisation that its own charter does not list yet."""
        by = self.rng.choice(self.members())
        line = by.known.charter_chain()
        previous = by.known.document(line[-1])
        missing = sorted(set(NAMES) - {one["name"] for one in previous.body["organisations"]})
        if missing:
            body = {
                **previous.body,
                "version": previous.body["version"] + 1,
                "federation": self.federation.hex(),
                "previous": previous.hash.hex(),
                "organisations": [*previous.body["organisations"], entry(self.rng.choice(missing))],
            }
            by.learn(with_(by.known, Document(CHARTER, body, {}).with_signature(ROOTS[by.name])))

    def sign(self, by: Optional[Organisation] = None) -> None:
        """Lets an organisation sign everything that it is asked to sign."""
        by = by or self.rng.choice(list(self.organisations.values()))
        signed = [proposal.document.with_signature(ROOTS[by.name]) for proposal in by.known.proposals]
        found, _ = by.known.with_documents(signed, verify)
        by.learn(found)

    def name_a_key(self) -> None:
        """Lets a member add a key to the newest manifest that it knows."""
        by = self.rng.choice(self.members())
        self._count += 1
        key = SigningKey((1000 + self._count).to_bytes(32, "big"))
        before = by.known.manifest(by.name)
        number, listed = (0, []) if before is None else (before.body["number"], before.body["instances"][0]["keys"])
        instance = {
            "name": by.name,
            "url": f"https://{by.name}{self._count}.org",
            "keys": [*listed, key_entry(self.federation, by.name, key)],
        }
        by.learn(
            with_(
                by.known, new_manifest(self.federation, by.name, number + 1, [instance]).with_signature(ROOTS[by.name])
            )
        )
        self.keys[by.name].append(key)

    def pass_on(self) -> None:
        one, other = self.rng.sample(list(self.organisations.values()), 2)
        other.learn(one.known)

    def pass_on_all(self) -> None:
        for one in self.organisations.values():
            for other in self.organisations.values():
                other.learn(one.known)


@given(st.integers(0, 1 << 32))
def test_everybody_reads_the_same_in_the_end_and_nobody_is_locked_out(seed: int) -> None:
    federation = Federation(seed)
    counted: dict[str, set[bytes]] = {name: set() for name in NAMES}
    for _ in range(40):
        federation.rng.choice(
            (
                federation.admit,
                federation.sign,
                federation.name_a_key,
                federation.pass_on,
                federation.pass_on,
                federation.pass_on,
            )
        )()
        for organisation in federation.organisations.values():
            now = {key.author for instance in organisation.charter.instances for key in instance.keys}
            listed = {key.author for one in organisation.charter.organisations for key in one.keys}
            assert now == listed
            counted[organisation.name] |= now
    for _ in range(2 * len(NAMES)):  # who joined by a version that loses is admitted again
        federation.pass_on_all()
        federation.admit()
        federation.pass_on_all()
        for organisation in federation.organisations.values():
            federation.sign(organisation)
    federation.pass_on_all()
    said = {organisation.charter.hash for organisation in federation.organisations.values()}
    assert len(said) == 1, "all organisations use the same charter"
    charter = next(iter(federation.organisations.values())).charter
    assert {one.name for one in charter.organisations if not one.has_left} == set(NAMES), "everybody is a member"
    named = {one.name: {key.key for key in one.keys} for one in charter.organisations}
    assert {name: {key.public for key in keys} for name, keys in federation.keys.items()} == named, (
        "every key that a manifest has ever named counts"
    )
    assert all(key.ends is None for one in charter.organisations for key in one.keys)


@given(st.permutations(range(7)))
def test_order_makes_no_difference(order: Sequence[int]) -> None:
    federation = Federation(1)
    for step in (
        federation.name_a_key,
        federation.admit,
        federation.name_a_key,
        federation.admit,
        federation.sign,
        federation.pass_on_all,
        federation.name_a_key,
        federation.pass_on_all,
    ):
        step()
    documents = list(federation.organisations["atlas"].known)
    shuffled = [documents[index] for index in order if index < len(documents)] + documents[7:]
    found = with_(KnownDocuments(), *shuffled)
    assert (found.digest, found.charter().hash) == (
        federation.organisations["atlas"].known.digest,
        federation.organisations["atlas"].known.charter().hash,
    )
