"""Finds the suspended files of which a public record's document still tells readers. A document is
its curator's text, so nsync does not edit it."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Fault, Subject
from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external
from nsync.store.inheritance import children_by_parent
from nsync.store.sql.bound_rows import has_row, same

FILES_MAX = 1000
"""How many of the newest suspended files are looked up, since `status` must stay quick."""
_IS_FILE = has_row("dids", "d", f"{same('d', 'scope', 'name', of='o')} AND d.did_type = 'F'")
_SUSPENDED = text(
    f"SELECT o.scope, o.name FROM dids_opendata o WHERE o.state = 'S' AND {_IS_FILE}"  # noqa: S608 - constants
    f" ORDER BY o.updated_at DESC LIMIT {FILES_MAX}"
)


def named_in_documents(subject: Subject) -> Iterator[Fault]:
    """Names each own PUBLIC record whose document has the name or address of a suspended file."""
    rows = subject.connection.execute(_SUSPENDED).all()
    if not rows:
        return
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    files = {Did(external(scope), name) for scope, name in rows}
    children = children_by_parent(link for link in tx.rows.links_above(files) if link.child in files)
    own = sorted(did for did in children if tx.charter.is_home(tx.me, did.scope))
    entries = tx.catalogue.entries(own)
    for record in own:
        entry = entries.get(record)
        if not isinstance(entry, DidEntry) or entry.opendata != fields.PUBLIC:
            continue
        names = TrueNames(entry.document)
        if named := [
            str(file) for file in sorted(children[record]) if names.lists(file.name) or file.name in names.stored
        ]:
            yield Fault(
                f"the public document of {record} still has the name or address of the suspended {some_of(named)}."
                f" Take that out of its keys files and {ADDED}, or suspend the record"
            )
