"""Finds the files that have left the shared namespace with a withdrawn collection (R9.9).

They may be millions, and no index has checksums. So callers give the sizes of their new files, and
the database returns only the links with one of these.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from sqlalchemy import Row
from sqlalchemy.orm import Session

from nsync.core.namespace.fields import FILE, Identity
from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import checksum
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.withdrawn_bytes import WithdrawnFile, is_telling, without_corrected

_COLUMNS = "c.scope, c.name, c.child_scope, c.child_name, CAST(c.child_type AS TEXT) AS type, c.bytes, c.adler32, c.md5"


def of_sizes(
    session: Session, catalogue: Catalogue, roots: Collection[Did], sizes: Collection[int]
) -> set[WithdrawnFile]:
    """Returns the files of these sizes that are or were in the withdrawn `roots`, at any depth.
    What has stayed shared is left out, and so is what belongs to another home."""
    home, found = catalogue.charter.home, set()
    root_of, seen = {root: root for root in roots}, set(roots)
    while root_of and sizes:
        links = [
            (child, root_of[Did(external(row.scope), row.name)], row)
            for row in _links(session, root_of, sizes)
            if home((child := Did(external(row.child_scope), row.child_name)).scope) == home(external(row.scope))
        ]
        children = without_corrected(catalogue, {child for child, _, _ in links})
        shown = catalogue.outlines(children) if children else {}
        stated = withdrawals.of(catalogue, {root for _, root, _ in links})
        root_of = {}
        for child, root, row in links:
            is_leaving = root in stated and not stated[root].is_finished
            if child not in children or (child in shown and not is_leaving):
                continue
            if row.type != FILE and child not in seen:
                root_of[child] = root
            elif is_telling(file := Identity(FILE, row.bytes, checksum(row.adler32, 4), checksum(row.md5, 16))):
                found.add(WithdrawnFile(child, file, root))
        seen.update(root_of)
    return found


def _links(session: Session, parents: Collection[Did], sizes: Collection[int]) -> Iterator[Row[Any]]:
    """Yields the links to collections, and to files of these sizes. A former link keeps its size
    and checksums, also after the reaper has deleted the file."""
    numbers, keys = ", ".join(str(int(size)) for size in sorted(sizes)), list(map(names_of, parents))
    for table in ("contents", "contents_history"):
        source = f"(SELECT * FROM {table} WHERE child_type <> 'F' OR bytes IN ({numbers})) c"
        yield from look_up(session, _COLUMNS, source, ("c.scope", "c.name"), keys)
