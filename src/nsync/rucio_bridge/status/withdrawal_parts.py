"""Stores the remaining work of a large withdrawal, or of its undo (R7.10, ADR 38).

A collection with very many files cannot leave or return in one transaction. So its content is
divided into *parts*, which are published one after the other:

    withdrawal    the collection is suspended and detached; then its content leaves, part by part;
                  then it leaves itself
    undo          the collection returns as a plain one; then its content, part by part; then it
                  becomes PUBLIC

Each part is a row, or *mark*, in nsync_audit. So it survives a kill, `status` shows it, and the
node does it between other changes. `roots` names the collections, and `place` the links to their
content. The links are stored because users may detach them, or erase the collection, before their
turn.

What Rucio erases or detaches leaves by the same parts (`outgoing.leaving_parts`).

A part only names links. The drain decides by the rows of its own moment what is shared.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import Enum
from itertools import islice
from typing import NamedTuple, Optional, TypeVar

from sqlalchemy import Connection, delete, func, insert, select, update
from sqlalchemy.orm import Session

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, did_of
from nsync.core.namespace.ops import Statement
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store import schema
from nsync.store.inheritance import ContentLink
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import rows_of


class PartKind(Enum):
    """Says what a part publishes. Parts are done in this order. The values are stored."""

    LEAVES = "leaves"
    EMPTIED = "emptied"
    RETURNS = "returns"
    PUBLIC_AGAIN = "public-again"


LEAVES, EMPTIED, RETURNS, PUBLIC_AGAIN = PartKind
STORED_KINDS = [kind.value for kind in PartKind]
"""The values of the column `kind` that tell a part from an audit."""

DESCRIPTIONS = {
    LEAVES: "withdrawn content leaves",
    EMPTIED: "a collection leaves after its content",
    RETURNS: "withdrawn content returns",
    PUBLIC_AGAIN: "a collection becomes public again once its content is shared again",
}
REMOVED_LEAVES = "erased or detached content leaves"
"""The description of LEAVES where nothing is withdrawn."""

ROWS_PER_LINK = 8
"""For how many rows of an audit one link counts. Its file goes fact by fact, and not in a sheet."""

T = TypeVar("T")

_MARK = schema.audit.c
_LINK_TYPES: dict[int, type[ContentLink]] = {fields.ATTACHMENT: Attachment, fields.CONSTITUENT: Constituent}
_IN_DID = rows_of("contents c", "c.scope = d.scope AND c.name = d.name")
_IN_CHILD = rows_of("contents i", "i.scope = c.child_scope AND i.name = c.child_name")
_CONTENT_SIZE = f"CASE WHEN c.child_type = 'F' THEN 0 ELSE (SELECT count(*) {_IN_CHILD}) END"
_SOURCES = ((Attachment, "contents c", _CONTENT_SIZE), (Constituent, "archive_contents c", "0"))


class WithdrawalPart(NamedTuple):
    """A mark that waits."""

    id: int
    kind: PartKind
    collections: set[Did]
    links: list[ContentLink]
    description: str


class PartPlan(NamedTuple):
    """Tells a drain how it differs from others, since it publishes a part."""

    links_max: Optional[int] = None
    """How much content may leave at once with its collections; None for any amount."""
    leaving_links: Collection[ContentLink] = ()
    """Links of collections that leave. They are retracted now, and their children may leave."""
    emptied: Collection[Did] = ()
    """The collections whose content has left."""
    without_content: Collection[Did] = ()
    """The DIDs whose content returns in later parts."""
    public_again: Collection[Did] = ()
    """The collections whose content has returned."""
    returns_content: bool = False
    statements: Sequence[Statement] = ()
    """What the changeset states beside the rows: the withdrawal itself, or its end."""
    shared_anyway: Collection[Did] = ()
    """The DIDs that are shared with their content although nothing PUBLIC holds them."""
    description: str = DESCRIPTIONS[LEAVES]
    """What `status` says about the content that this drain leaves to later parts."""


WHOLE = PartPlan()


def is_large(session: Session, dids: Collection[Did], links_max: int) -> bool:
    """Tells whether `dids` hold more than one part, at any depth."""
    room, level = links_max, set(dids)
    while level:
        links = [link for link, _ in islice(_content(session, level), room + 1)]
        room -= len(links)
        if room < 0:
            return True
        level = {link.child for link in links}
    return False


def request(session: Session, kind: PartKind, dids: Collection[Did], links_max: int) -> None:
    """Adds parts for what `dids` hold directly. A collection among that counts with its own links,
    since the rules derive all of them when it comes or goes."""
    for links in grouped(_content(session, dids), links_max):
        add(session.connection(), kind, set(map(did_of, links)), links)


def grouped(items: Iterable[tuple[T, int]], links_max: int) -> Iterator[list[T]]:
    """Groups links or collections into parts. Each is given with the number of links in it."""
    part: list[T] = []
    size = 0
    for item, content_size in items:
        if part and size + 1 + content_size > links_max:
            yield part
            part, size = [], 0
        part.append(item)
        size += 1 + content_size
    if part:
        yield part


def holding_more(session: Session, dids: Collection[Did], links_max: int) -> set[Did]:
    """Returns the collections among `dids` that have more than `links_max` attachments."""
    beyond = f"(SELECT 1 {_IN_DID} LIMIT 1 OFFSET {links_max})"
    rows = look_up(session, f"d.scope, d.name, {beyond}", "dids d", ("d.scope", "d.name"), list(map(names_of, dids)))
    return {Did(external(scope), name) for scope, name, has_more in rows if has_more}


def request_last(connection: Connection, kind: PartKind, did: Did) -> None:
    """Adds the last part of a withdrawal or of an undo: EMPTIED or PUBLIC_AGAIN."""
    add(connection, kind, [did], [])


def cancel_last(connection: Connection, dids: set[Did]) -> None:
    """Takes `dids` out of the parts of the kind EMPTIED."""
    for mark in connection.execute(select(_MARK.id, _MARK.roots).where(_MARK.kind == EMPTIED.value)).all():
        roots = _dids_in(mark.roots)
        if roots <= dids:
            connection.execute(delete(schema.audit).where(_MARK.id == mark.id))
        elif roots & dids:
            connection.execute(update(schema.audit).where(_MARK.id == mark.id).values(roots=_stored(roots - dids)))


def waiting_for(connection: Connection, kind: PartKind) -> set[Did]:
    """Returns the DIDs that wait for such a last part."""
    return collections_of(connection, kind)[kind]


def collections_of(connection: Connection, *kinds: PartKind) -> dict[PartKind, set[Did]]:
    """Returns for each of `kinds` the collections of its waiting parts."""
    collections: dict[PartKind, set[Did]] = {kind: set() for kind in kinds}
    if not query_cache.is_known_empty(connection, schema.audit):
        marks = select(_MARK.kind, _MARK.roots).where(_MARK.kind.in_([kind.value for kind in kinds]))
        for kind, roots in connection.execute(marks):
            collections[PartKind(kind)] |= _dids_in(roots)
    return collections


def collections_by_description(connection: Connection) -> dict[str, set[Did]]:
    """Returns the collections of all waiting parts, by what `status` says about these."""
    collections: dict[str, set[Did]] = {}
    marks = select(_MARK.reason, _MARK.roots).where(_MARK.kind.in_(STORED_KINDS)).order_by(_MARK.id)
    for reason, roots in connection.execute(marks):
        collections.setdefault(reason, set()).update(_dids_in(roots))
    return collections


def remaining(connection: Connection) -> dict[PartKind, int]:
    """Returns how many parts wait, for each kind that has any, in the order of the kinds."""
    query = select(_MARK.kind, func.count()).where(_MARK.kind.in_(STORED_KINDS)).group_by(_MARK.kind)
    counts = {PartKind(kind): count for kind, count in connection.execute(query)}
    return {kind: counts[kind] for kind in PartKind if kind in counts}


def describe(connection: Connection) -> list[str]:
    """Says what waits, and how many parts it has, in the order of the kinds."""
    columns = (_MARK.kind, _MARK.reason)
    query = select(*columns, func.count()).where(_MARK.kind.in_(STORED_KINDS)).group_by(*columns)
    rows = sorted(connection.execute(query), key=lambda row: (STORED_KINDS.index(row.kind), row.reason))
    return [f"{reason} (parts to do: {count})" for _, reason, count in rows]


def next_part(connection: Connection) -> Optional[WithdrawalPart]:
    """Returns the part whose turn it is, or None."""
    kind = next(iter(remaining(connection)), None)
    if kind is None:
        return None
    mark = connection.execute(select(schema.audit).where(_MARK.kind == kind.value).order_by(_MARK.id).limit(1)).one()
    links = [
        _LINK_TYPES[link_type](Did(scope, name), Did(child_scope, child_name))
        for link_type, scope, name, child_scope, child_name in json.loads(mark.place)
    ]
    return WithdrawalPart(mark.id, kind, _dids_in(mark.roots), links, mark.reason)


def finish(connection: Connection, part: WithdrawalPart) -> None:
    """Deletes the mark of a part that is published."""
    connection.execute(delete(schema.audit).where(_MARK.id == part.id))


def add(
    connection: Connection,
    kind: PartKind,
    collections: Collection[Did],
    links: Sequence[ContentLink],
    description: Optional[str] = None,
) -> None:
    """Adds one part."""
    reason = description or DESCRIPTIONS[kind]
    mark = {"kind": kind.value, "reason": reason, "roots": _stored(collections), "place": json.dumps(links)}
    connection.execute(insert(schema.audit).values(mark))


def _stored(dids: Collection[Did]) -> str:
    return json.dumps(sorted(map(names_of, dids)))


def _dids_in(roots: str) -> set[Did]:
    return {Did(external(scope), name) for scope, name in json.loads(roots)}


def _content(session: Session, dids: Collection[Did]) -> Iterator[tuple[ContentLink, int]]:
    """Yields the links in Rucio to what `dids` hold, each with the number of attachments in it."""
    names = list(map(names_of, dids))
    for link_type, source, content_size in _SOURCES:
        columns = f"c.scope, c.name, c.child_scope, c.child_name, {content_size} AS content_size"
        rows = look_up(session, columns, source, ("c.scope", "c.name"), names, many=True)
        for scope, name, child_scope, child_name, size in rows:
            yield link_type(Did(external(scope), name), Did(external(child_scope), child_name)), size
