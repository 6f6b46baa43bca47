"""Finds the suspended and withdrawn files of which a public record's document still tells readers.
A document is its curator's text, so nsync does not edit it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from shlex import quote

from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.common.withdrawal_reasons import is_correction
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.errors import some_of
from nsync.instance.checks import Fault, Subject
from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.inheritance import children_by_parent
from nsync.store.sql.bound_rows import has_row, same

FILES_MAX = 1000
"""How many of the newest suspended files are looked up, since `status` must stay quick."""
WITHDRAWN_MAX = 100
"""The same for withdrawn DIDs, whose former records are read from the logs."""
_IS_FILE = has_row("dids", "d", f"{same('d', 'scope', 'name', of='o')} AND d.did_type = 'F'")
_SUSPENDED = text(
    f"SELECT o.scope, o.name FROM {OPEN.name} o WHERE o.state = 'S' AND {_IS_FILE}"  # noqa: S608 - constants
    f" ORDER BY o.updated_at DESC LIMIT {FILES_MAX}"
)


def named_in_documents(subject: Subject) -> Iterator[Fault]:
    """Names each own PUBLIC record whose document has the name or address of such a file."""
    rows = subject.connection.execute(_SUSPENDED).all()
    taken_back = withdrawn.newest(subject.connection, WITHDRAWN_MAX)
    if not rows and not taken_back:
        return
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    files = {Did(external(scope), name) for scope, name in rows}
    links = [link for link in tx.rows.links_above(files) if link.child in files]
    children = children_by_parent([*links, *_former_links(tx, taken_back)])
    own = sorted(did for did in children if tx.charter.is_home(tx.me, did.scope))
    for record, entry in _public_records(tx, own):
        names = TrueNames(entry.document)
        named = {file for file in children[record] if file.name in names.stored}
        listed = {file for file in children[record] if names.lists(file.name)}
        if listed - files:  # a new version may have taken the path of a withdrawn file
            others = {names.of(link.child.name) for link in tx.rows.links_in([record]) if link.child not in listed}
            listed = {file for file in listed if names.of(file.name) not in others}
        if not named and not listed:
            continue
        advice = f"Take the name or address out of the document's keys files and {ADDED}, or suspend the record"
        if not listed and files.isdisjoint(named):
            advice = f"If the file is detached, 'nsync upload --publish {quote(str(record))}' removes its name"
        yield Fault(
            f"the public document of {record} still has the name or address of the suspended or withdrawn"
            f" {some_of(sorted(map(str, named | listed)))}. {advice}"
        )


def _public_records(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[tuple[Did, DidEntry]]:
    for some in tx.catalogue.batches(dids, FILES_MAX):
        entries = tx.catalogue.entries(some)
        for did in some:
            entry = entries.get(did)
            if isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC:
                yield did, entry


def _former_links(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[Attachment]:
    """Yields the links that withdrawn DIDs have or had, unless an import has corrected them."""
    by_operator = [
        did for did, stated in withdrawals.of(tx.catalogue, dids).items() if not is_correction(stated.reason)
    ]
    yield from (link for link in tx.rows.links_of(by_operator) if isinstance(link, Attachment))  # never shared
    for about in tx.catalogue.about(by_operator).values():
        yield from (key for key in about.slots if isinstance(key, Attachment))
