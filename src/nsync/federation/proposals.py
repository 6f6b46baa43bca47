"""Checks a proposed charter against what this instance knows, before it is signed."""

from __future__ import annotations

from sqlalchemy import Connection

from nsync.core.charter import roots
from nsync.core.charter.charter import author_id, organisation_of
from nsync.core.charter.documents import Document, charter_body
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.store.logs.branches import Branches


def review(connection: Connection, known: KnownDocuments, charter: Document, dialogue: Dialogue) -> None:
    """Warns if a charter replaces root keys. Raises ConfigError if the new ones are unfit, or if it
    ends a log at an unknown position: the key would stay valid, and no later charter can take a
    position back."""
    branches, body = Branches(connection, known.charter()), charter_body(charter)
    closed_before = known.current_version().closed
    for key, ends in body.closed.items():
        if missing := branches.missing(author_id(key), sorted(set(ends) - set(closed_before.get(key, ())))):
            name = branches.charter.name_of(author_id(key))
            raise ConfigError(
                f"this proposal makes {missing[0].text()} the last valid position in the log of {name}, and that "
                "position is not applied here. Let the node catch up. If it never arrives, run "
                f"'nsync charter expel {organisation_of(name)}' instead"
            )
    for member, with_new_roots in roots.replacements(known, charter):
        dialogue.warn(roots.warning(member.name))
        roots.require_usable(known, charter, with_new_roots)
        roots.require_same_manifest(known, with_new_roots)
