"""Finds the archives that have the bytes of a file, even of one that is withdrawn (R7.10)."""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.namespace.keys import Constituent, Did
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.inheritance import reached_from
from nsync.store.sql.queries import chunks


def ever_around(catalogue: Catalogue, files: Collection[Did]) -> dict[Did, set[Did]]:
    """Returns those of `files` that any log has put into an archive, each with these archives at
    any depth. A retracted link counts, since the archive's bytes stay the same."""
    parents: dict[Did, set[Did]] = {}
    level = set(files)
    while level:
        for some in chunks(sorted(level)):
            for did, about in catalogue.about(some).items():
                parents[did] = {key.archive for key in about.slots if isinstance(key, Constituent)}
        level = {archive for did in level for archive in parents.setdefault(did, set())} - parents.keys()
    return {file: reached_from([file], parents) - {file} for file in files if parents[file]}
