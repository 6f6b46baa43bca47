"""Finds what becomes public through a draft container (R9.10).

a collection in it that            is
is a draft                         a further record of the release
is PUBLIC, or inherits that        left as it is, with its content
is SUSPENDED                       a refusal, since readers would get the container as incomplete
has no state                       a *part*: it is judged with the container, and so is its content
"""

from __future__ import annotations

from typing import NamedTuple

from rucio.common.exception import UnsupportedOperation
from sqlalchemy.orm import Session

from nsync.core.namespace.fields import CONTAINER
from nsync.errors import some_of
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.lookup import look_up, names_of
from nsync.rucio_access.tables.visibility import Audience, Visibility
from nsync.store.sql.bound_rows import rows_of, same
from nsync.web.auth.rights import DidName
from nsync.web.uploads import review
from nsync.web.uploads.federation import common, public_among

PARTS_MAX = 1000
"""Limits the parts of a container, each of which is judged like a record."""

_KEY = ("c.scope", "c.name")
_OF_CHILD = rows_of(f"{OPEN.name} o", "o.scope = c.child_scope AND o.name = c.child_name")
_STATE = f"(SELECT CAST(o.state AS TEXT) {_OF_CHILD})"
_CHILDREN = f"c.child_scope, c.child_name, CAST(c.child_type AS TEXT) AS type, {_STATE} AS state"
_IN_DATASET = rows_of("contents x", same("x", "scope", "name", of="c"))


class ContainerContent(NamedTuple):
    """Holds the collections in a container."""

    all: set[DidName]
    """The collections in it and in its parts, whatever their state."""
    drafts: set[DidName]
    parts: set[DidName]


def content_of(session: Session, container: DidName) -> ContainerContent:
    """Reads a locked container by the table above, and locks its parts. Raises
    UnsupportedOperation."""
    content, level = ContainerContent(set(), set(), set()), [container]
    while level:
        rows = look_up(session, _CHILDREN, "contents c", _KEY, level)
        children = {DidName(row.child_scope, row.child_name): row for row in rows}
        if suspended := sorted(str(did) for did, row in children.items() if row.state not in (None, "D", "P")):
            raise UnsupportedOperation(f"it contains the SUSPENDED {some_of(suspended)}; detach that, or leave it out")
        stateless = {did for did, row in children.items() if row.state is None} - content.all
        parts = stateless - public_among(session, stateless)
        content.all.update(children)
        content.drafts.update(did for did, row in children.items() if row.state == "D")
        content.parts.update(parts)
        if len(content.parts) > PARTS_MAX:
            raise UnsupportedOperation(
                f"it has more than {PARTS_MAX} collections without a state; make some of them drafts, and publish"
                " these first"
            )
        review.lock(session, parts)
        level = [did for did in parts if children[did].type == CONTAINER]
    return content


def amount_of(session: Session, container: DidName) -> tuple[int, int]:
    """Returns the files and bytes in all datasets of a container, also in the PUBLIC ones."""
    with scope_names.in_effect(session.connection()):
        datasets = list(map(names_of, Visibility(session, Audience.OUTGOING, set).below(common(container))))
    columns = f"(SELECT count(*) {_IN_DATASET}) AS files, (SELECT sum(x.bytes) {_IN_DATASET}) AS bytes"
    rows = list(look_up(session, columns, "dids c", _KEY, datasets))
    return sum(row.files for row in rows), sum(int(row.bytes or 0) for row in rows)
