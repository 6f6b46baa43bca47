"""Counts the signatures of a document, and says which are missing (R5.1)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from nsync.core.charter.charter import Organisation
from nsync.core.charter.documents import (
    CharterBody,
    Document,
)


class Proposal(NamedTuple):
    """Holds a document that is not valid yet."""

    document: Document
    missing: tuple[str, ...]
    """The signatures that it lacks: a text that counts them, then one text for each
    organisation."""
    asked: tuple[str, ...]
    """The names of these organisations."""


class Quorum(NamedTuple):
    """Says who decides about a document."""

    organisations: Sequence[Organisation]
    needed: int
    """How many of them must sign."""
    what: str
    """The name of the document in texts."""

    @classmethod
    def of_charter(cls, body: CharterBody, charters: Mapping[bytes, CharterBody]) -> Quorum:
        """Returns who decides about a charter: all founders about the first version, and later more
        than half of those who are present in the version before, which must be in `charters`."""
        what = f"version {body.version} of the charter"
        if body.previous is None:
            return cls(body.organisations, len(body.organisations), what)
        present = charters[body.previous].present
        return cls(present, len(present) // 2 + 1, what)

    def is_reached(self, document: Document) -> bool:
        """Tells whether enough organisations have signed `document`."""
        signers = [organisation for organisation in self.organisations if has_signed(document, organisation)]
        return len(signers) >= self.needed

    def proposal(self, document: Document) -> Proposal:
        """Returns `document` with the signatures that it lacks."""
        lacking = [organisation for organisation in self.organisations if not has_signed(document, organisation)]
        texts = [_describe_lack(document, organisation) for organisation in lacking]
        signed = len(self.organisations) - len(lacking)
        count = f"{signed} of the {self.needed} required organisations signed {self.what}"
        return Proposal(document, (count, *texts), tuple(organisation.name for organisation in lacking))


def _describe_lack(document: Document, organisation: Organisation) -> str:
    if organisation.threshold == 1:
        return f"{organisation.name} has not signed"
    count = _count(document, organisation)
    return f"{organisation.name} has {count} valid signatures of the {organisation.threshold} needed"


def has_signed(document: Document, organisation: Organisation) -> bool:
    """Tells whether enough root keys of `organisation` have signed."""
    return _count(document, organisation) >= organisation.threshold


def _count(document: Document, organisation: Organisation) -> int:
    """Returns how many root keys of `organisation` have signed."""
    return len(organisation.roots & document.signatures.keys())


def roots_of(organisations: Iterable[Organisation]) -> frozenset[bytes]:
    """Returns the root keys of all `organisations`."""
    return frozenset(root for organisation in organisations for root in organisation.roots)
