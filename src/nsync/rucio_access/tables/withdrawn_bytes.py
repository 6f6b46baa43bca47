"""Says which of some files have withdrawn bytes, which no upload, release or import may publish
again under a new DID (R9.9).

    a withdrawn file                  is found through                has its checksums in
    is named in a log                 the index of the logs           its claims, and its row
    is only on the operator's list    that list                       its row, or its former links
    lies in a withdrawn collection    the links of that collection    its present or former link

The index and the list only yield candidates, and `named_among` decides. So an answer is as new as
the last withdrawal or undo, and nothing has to be renewed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple, Optional

from sqlalchemy import bindparam, text
from sqlalchemy.orm import Session

from nsync.common.withdrawal_reasons import is_correction
from nsync.core.charter.charter import Organisation
from nsync.core.namespace.fields import FILE, Identity
from nsync.core.namespace.keys import Did
from nsync.records.same_bytes import Content, SameBytes
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.metadata import checksum
from nsync.rucio_access.tables.scope_names import swapped_sql
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.bound_rows import KeyedSql
from nsync.store.sql.queries import chunks

_CONTENT = "c.bytes, c.adler32, c.md5"
_OF_LINKS = f"c.scope, c.name, c.child_scope, c.child_name, CAST(c.child_type AS TEXT) AS type, {_CONTENT}"
_OF_DIDS = f"CAST(c.did_type AS TEXT) AS type, {_CONTENT}"
_KEY = ("c.scope", "c.name")
_FORMER_LINKS = text(
    f"SELECT {_OF_LINKS} FROM contents_history c WHERE c.child_scope = :scope AND c.child_name IN :names"
).bindparams(bindparam("names", expanding=True))


class WithdrawnFile(NamedTuple):
    """Describes a file whose bytes must not return."""

    did: Did
    identity: Identity
    within: Optional[Did] = None
    """The collection with which it has left; None if it was withdrawn by name."""


def content_of(file: Identity) -> Content:
    return file.size, file.adler32, file.md5


def has_any(catalogue: Catalogue) -> bool:
    """Tells whether anything may be withdrawn, here or by another member."""
    return withdrawn.has_any(catalogue.connection) or withdrawals.has_any(catalogue)


def named_among(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that were withdrawn by name, not as the content of another. Only the
    logs tell a grantee of them, and only the home's list has those that never left."""
    listed = withdrawn.among(catalogue.connection, dids)
    listed -= withdrawn.unsent_content(catalogue.connection, listed)
    stated = withdrawals.of(catalogue, withdrawals.ever_stated(catalogue, dids))
    return (listed | stated.keys()) - {did for did, withdrawal in stated.items() if withdrawal.within is not None}


def without_corrected(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Leaves out the files that an import has replaced. Their wrong checksums may be right for
    other files."""
    stated = withdrawals.of(catalogue, withdrawals.ever_stated(catalogue, dids))
    return set(dids) - {did for did, withdrawal in stated.items() if is_correction(withdrawal.reason)}


def like(
    session: Session, catalogue: Catalogue, home: Optional[Organisation], contents: Collection[Content]
) -> set[WithdrawnFile]:
    """Returns the withdrawn files of one home that fit one of `contents`, whose
    checksums are bytes. The map of scopes must be in effect."""
    contents = [content for content in contents if content[0]]  # all empty files are equal
    if not contents or not has_any(catalogue):
        return set()
    search = _Search(session, catalogue, contents)
    candidates = {*withdrawals.with_bytes_like(catalogue, contents), *search.listed()}
    named = named_among(catalogue, [did for did in candidates if catalogue.charter.home(did.scope) == home])
    return {*search.files(without_corrected(catalogue, named)), *search.content(named)}


class _Search:
    """Reads the rows and claims that fit some contents."""

    def __init__(self, session: Session, catalogue: Catalogue, contents: Collection[Content]) -> None:
        self._session, self._catalogue, self._sql = session, catalogue, KeyedSql.of(session.connection())
        self._asked = SameBytes((content, None) for content in contents)
        self._sizes = json.dumps(sorted({size for size, *_ in contents}))
        sizes = "json_array_elements_text(CAST(:sizes AS json))" if self._sql.is_postgresql else "json_each(:sizes)"
        self._has_size = f"bytes IN (SELECT CAST(value AS bigint) FROM {sizes})"

    def listed(self) -> set[Did]:
        """Returns the DIDs on the operator's list that the index of the logs may lack."""
        join = self._sql.join("dids", "c", f"c.scope = {swapped_sql('w.scope')} AND c.name = w.name", is_outer=True)
        query = (
            f"SELECT w.scope, w.name, {_OF_DIDS} FROM nsync_withdrawn w {join}"
            f" WHERE w.since_ms <> :unsent AND (c.name IS NULL OR c.did_type <> 'F' OR {self._has_size})"
        )
        found, erased = set(), set()
        for row in self._session.execute(text(query), {"sizes": self._sizes, "unsent": withdrawn.WITH_COLLECTION_MS}):
            if row.type is None:
                erased.add(Did(row.scope, row.name))
            elif row.type != FILE or self._fits(_identity(row)):
                found.add(Did(row.scope, row.name))
        return found | (erased - withdrawals.ever_stated(self._catalogue, erased))

    def files(self, dids: Collection[Did]) -> Iterator[WithdrawnFile]:
        """Yields the files among `dids` that fit."""
        for some in chunks(dids):
            rows = look_up(self._session, f"c.scope, c.name, {_OF_DIDS}", "dids c", _KEY, list(map(names_of, some)))
            known = [(Did(external(row.scope), row.name), _identity(row)) for row in rows]
            for did, about in self._catalogue.about(some).items():
                known += [(did, Identity(*claim.value)) for claim in about.claims]
            known += self._of_former_links(set(some).difference(did for did, _ in known))
            yield from (WithdrawnFile(did, file) for did, file in known if self._fits(file))

    def _of_former_links(self, dids: Collection[Did]) -> Iterator[tuple[Did, Identity]]:
        """Describes files that were never shared, and are deleted. Rucio has no index for this."""
        for scope in {did.scope for did in dids}:
            values = {"scope": internal(scope), "names": [did.name for did in dids if did.scope == scope]}
            yield from (
                (Did(scope, row.child_name), _identity(row)) for row in self._session.execute(_FORMER_LINKS, values)
            )

    def content(self, roots: Collection[Did]) -> Iterator[WithdrawnFile]:
        """Yields the files that fit, and are or were in `roots` at any depth. What has stayed
        shared is left out, and so is what belongs to another home."""
        catalogue, home = self._catalogue, self._catalogue.charter.home
        root_of, seen = {root: root for root in roots}, set(roots)
        while root_of:
            links = [
                (child, root_of[Did(external(row.scope), row.name)], row)
                for row in self._links(root_of)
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
                if row.type == FILE:
                    yield WithdrawnFile(child, _identity(row), root)
                elif child not in seen:
                    root_of[child] = root
            seen.update(root_of)

    def _links(self, parents: Collection[Did]) -> Iterator[Any]:
        """Yields the links to collections, and to the files that fit. A former link keeps its size
        and checksums, also after the reaper has deleted the file."""
        keys = list(map(names_of, parents))
        for table in ("contents", "contents_history"):
            source = f"(SELECT * FROM {table} WHERE child_type <> 'F' OR {self._has_size}) c"
            rows = look_up(self._session, _OF_LINKS, source, _KEY, keys, sizes=self._sizes)
            yield from (row for row in rows if row.type != FILE or self._fits(_identity(row)))

    def _fits(self, file: Identity) -> bool:
        """Tells whether a file fits. One without any checksum cannot be recognised."""
        return bool(file.adler32 or file.md5) and self._asked.has(content_of(file))


def _identity(row: Any) -> Identity:
    return Identity(FILE, row.bytes, checksum(row.adler32, 4), checksum(row.md5, 16))
