"""Reads documents as the releases without an anchor did. The catalogue in their databases was
derived that way, so an upgrade must know what it changes.

They follow the longest line that claims to be signed by their organisation, and take the keys from
the manifests of all lines. `joined` is the stored version that admitted the organisation.
"""

from __future__ import annotations

from typing import Optional

from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.core.charter.quorum import has_signed


class UnanchoredDocuments(KnownDocuments):
    """Tells what the documents `known` said to such a release."""

    def __init__(self, known: KnownDocuments, joined: Optional[Anchor]) -> None:
        super().__init__()
        self._documents, self._bodies = known._documents, known._bodies
        if joined is not None:
            ends = (end for end in self.lines.ends() if self._claims_member(joined, end))
            self.anchor = next(map(Anchor, ends), None)

    def _claims_member(self, joined: Anchor, end: bytes) -> bool:
        for version in self.lines.line_to(end):
            listed = self.lines.versions[version].organisation(joined.organisation)
            if version == joined.version or (listed is not None and has_signed(self.document(version), listed)):
                return True
        return False

    def counted_manifests(self, organisation: str) -> list[Document]:
        return self.manifests(organisation)


def first_anchor(known: KnownDocuments, joined: Optional[Anchor]) -> Optional[Anchor]:
    """Returns the anchor for a database that has none: the end of the longest line that really
    keeps its organisation. Returns None if no charter is valid."""
    lines = known.lines
    if joined is None:
        return next(map(Anchor, lines.ends()), None)
    return next(joined._replace(version=end) for end in lines.ends() if lines.keeps_member(joined, lines.line_to(end)))
