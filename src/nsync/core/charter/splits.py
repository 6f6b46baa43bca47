"""Finds the versions of a charter that can split a federation, or have split it (R5.1, ADR 33).

Two versions *compete* if they follow the same one. Any two majorities share a member, so both
become valid only if a member signs both. If neither changes the members, all nodes then choose the
same one. Otherwise anchors can keep them on different lines.
"""

from __future__ import annotations

from nsync.core.charter.documents import CHARTER, CharterBody, Document, charter_body
from nsync.core.charter.known_documents import KnownDocuments


def competing(known: KnownDocuments, document: Document) -> list[Document]:
    """Returns the other versions, valid or proposed, that follow the same one as `document`. A
    manifest has none."""
    if document.kind != CHARTER:
        return []
    charters = (other for other in known if other.kind == CHARTER and other.hash != document.hash)
    return [other for other in charters if other.body.get("previous") == document.body.get("previous")]


def changes_members(known: KnownDocuments, proposal: Document) -> bool:
    """Tells whether a proposal has other members or root keys than the version before it."""
    body = charter_body(proposal)
    return body.previous is None or _voters(body) != _voters(known.lines.versions[body.previous])


def _voters(body: CharterBody) -> set[tuple[str, frozenset[bytes], int]]:
    return {(member.name, member.roots, member.threshold) for member in body.present}


def member_changes(version: CharterBody, other: CharterBody) -> list[str]:
    """Names the admissions and departures that `version` has, and `other` lacks."""
    admitted = [member.name for member in version.present if other.organisation(member.name) is None]
    present = {member.name for member in other.present}
    gone = [member.name for member in version.organisations if member.has_left and member.name in present]
    return [f"admits {name}" for name in admitted] + [f"removes {name}" for name in gone]


def unsettled_lines(known: KnownDocuments) -> list[bytes]:
    """Returns the ends of the other lines that nodes may follow, the winning one first.

    These are the lines that would win without the anchor, and those with a change of the members
    that the line in effect lacks. An invitation settles a line by deciding against it.
    """
    if known.anchor is None:
        return []
    versions, rivals = known.lines.versions, known.rivals()
    undecided = [end for end in known.lines.ends() if end not in known.anchor.declined]
    return [end for end in undecided if end in rivals or member_changes(versions[end], versions[known.anchor.version])]
