"""Writes what differs between the desired states of items and Rucio's rows, with the statements
that write the data of peers.

A new replica counts one lock that no rule has. So Rucio never gives it a tombstone, not even after
a rule on it has ended, and the reaper never deletes its bytes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from rucio.common.config import config_get_bool
from rucio.common.exception import RucioException
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import set_new_dids
from rucio.core.message import add_messages
from rucio.core.rse_counter import increase
from rucio.core.scope import add_scope, check_scope
from rucio.db.sqla.constants import DIDType
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.common.failpoints import failpoint
from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.catalogue.opendata import unique_name
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Did, Fact, Replica
from nsync.importing.writer.desired_state import AT, MADE, Values
from nsync.importing.writer.items import CREATED, DRAFT
from nsync.importing.writer.merging import MergedValues, merged, with_state
from nsync.importing.writer.ownership import Ownership
from nsync.importing.writer.parts import AT_ROW, ImportCase, ImportedPart, PartStore
from nsync.importing.writer.reports import ChangeKind, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.publishing import publish_with_rule
from nsync.rucio_access.tables import bystanders, metadata, opendata
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.operations.own_rows import CollectionWriter, Inserts, Keeper, Removal
from nsync.store.sql.lock_waits import is_lock_timeout
from nsync.store.sql.queries import using_indexes

_NOUNS = {fields.OPENDATA_META: "document", fields.DOI: "DOI", fields.RECORD: "record id", fields.OPENDATA: "state"}
_NOTE_CODES = {fields.DOI: "doi", fields.RECORD: "record-id"}


@dataclass
class _RowChanges:
    """What is written for some DIDs, grouped for the statements that write it."""

    new: dict[Did, DidEntry] = field(default_factory=dict)
    desired: dict[Fact, Optional[Entry]] = field(default_factory=dict)
    """The entries, new or not, whose metadata or open data must be written."""
    actual: dict[Fact, Entry] = field(default_factory=dict)
    """The entries that exist, as their rows are now."""
    drafts: list[Did] = field(default_factory=list)
    replicas: dict[tuple[Did, str], ReplicaEntry] = field(default_factory=dict)
    """The new and changed replicas, by their file and the id of their RSE."""


class _NameClaim(NamedTuple):
    """An item that asks for a DOI or a record id."""

    item: int
    did: Did
    values: Values


class ImportWriter:
    """Writes the rows of some items within one transaction."""

    def __init__(self, tx: RucioTransaction, stage: Stage, source: str, account: InternalAccount) -> None:
        self.tx, self.source, self.account = tx, source, account
        self.parts = PartStore(tx.session, stage)
        self.ownership = Ownership(tx, self.parts, source)
        self.removal, self.keeper = Removal(tx, stage), Keeper(tx, stage)
        self.daemons = DaemonMessages(tx.session, account)
        self.reports: dict[int, ItemReport] = {}
        """The items that are written, by their ids."""
        self._inserts = Inserts(tx.session, stage, is_new=True, is_imported=True)
        self._collections = CollectionWriter(tx.session, stage)
        self._closing: dict[Did, bool] = {}
        """The collections that are closed or reopened at the end."""
        self._refilled: set[Did] = set()
        self._published: set[Did] = set()

    def write(self, cases: Sequence[ImportCase], batch: Sequence[ItemReport]) -> None:
        """Writes the desired states of some DIDs. `batch` has the report of each item, at the index
        by which the cases name it."""
        desired = [self._desired_values(case, batch) for case in cases]
        # Before the merge, so that no item remembers a DOI that it has not written.
        self.leave_out_taken(cases, desired)
        results = [self.merge(case, by_item) for case, by_item in zip(cases, desired)]
        # An attachment needs the rows of both its ends.
        self.write_values(cases, results)
        new_links = self._missing_attachments(cases, batch)
        self._attach(new_links)
        self._announce_new_children(cases, new_links)
        links = (Attachment(batch[index].did, case.did) for case in cases for index, _ in case.desired)
        self.ownership.share_again(chain((case.did for case in cases), links))
        failpoint("import-attached")
        # Last, since a part records whether it was attached, and must not be older than its DID.
        self._record_parts(cases, results, batch, new_links)

    def _missing_attachments(self, cases: Sequence[ImportCase], batch: Sequence[ItemReport]) -> Collection[Attachment]:
        """Returns the attachments of these DIDs to their items that Rucio does not have yet."""
        links = []
        for case in cases:
            for index in dict(case.desired):  # once for each item
                if batch[index].did != case.did:
                    links.append(Attachment(batch[index].did, case.did))
        had_rows = {case.did for case in cases if case.row is not None}
        with using_indexes(self.tx.connection):
            existing = self.tx.rows.read([link for link in links if link.child in had_rows])
        return {link: None for link in links if link not in existing}  # an ordered set

    def _announce_new_children(self, cases: Sequence[ImportCase], new_links: Collection[Attachment]) -> None:
        """Sends the messages for attachments to containers. Rucio sends none for files."""
        in_containers = {case.did for case in cases if case.desired_identity is None}
        if in_containers:
            self.daemons.registered([link for link in new_links if link.child in in_containers])

    def _record_parts(
        self,
        cases: Sequence[ImportCase],
        results: Sequence[MergedValues],
        batch: Sequence[ItemReport],
        new_links: Collection[Attachment],
    ) -> None:
        """Stores what each item has now written of each DID, and counts the DID in its report."""
        changed_parts: dict[tuple[Did, int], Optional[ImportedPart]] = {}
        for case, result in zip(cases, results):
            is_made = case.row is None or case.is_made_by_import()
            for index, state in dict(case.desired).items():  # once for each item
                report = batch[index]
                old_part = case.parts.get(report.id)
                is_added = Attachment(report.did, case.did) in new_links
                is_attached = is_added or (old_part is not None and old_part.is_attached)
                values = result.stated[report.id]
                if is_made and state.identity:  # a container does not make its children
                    values = {**values, MADE: True}
                part = ImportedPart(self.source, values, is_attached)
                if part != old_part:
                    changed_parts[case.did, report.id] = part
                _count(report, case, state.identity, is_added)
        self.parts.write(changed_parts)

    def _desired_values(self, case: ImportCase, batch: Sequence[ItemReport]) -> dict[int, Values]:
        """Returns the values that each item asks for one DID, by the id of the item."""
        by_item = {}
        for index, state in case.desired:
            report = batch[index]
            if report.did == case.did:
                written = case.parts[report.id].values if report.id in case.parts else {}
                by_item[report.id] = with_state(case.values, written, state.values)
            else:
                by_item[report.id] = state.values
        return by_item

    def leave_out_taken(self, cases: Sequence[ImportCase], desired: Sequence[dict[int, Values]]) -> None:
        """Removes from `desired` the DOIs and record ids that other DIDs have, each with a note."""
        for column in opendata.UNIQUE_COLUMNS:
            key = column.field
            claims = _claims(key, cases, desired)
            if not claims:
                continue
            owners = opendata.dids_with_any_case(self.tx.session, column, {claim.values[key] for claim in claims})
            # A value that its DID gives up in this batch is free for another.
            for case, by_item in zip(cases, desired):
                if key in case.values and key in merged(case.values, case.parts, by_item, self.source).changed:
                    owners.pop(unique_name(key, case.values[key]), None)
            for claim in sorted(claims, key=attrgetter("item")):  # the oldest item wins
                owner = owners.setdefault(unique_name(key, claim.values[key]), claim.did)
                if owner != claim.did:
                    taken = claim.values.pop(key)
                    sentence = f"its {_NOUNS[key]} {taken} was left out, since {owner} has it"
                    self.reports[claim.item].note(_NOTE_CODES[key], sentence)

    def merge(self, case: ImportCase, desired: Mapping[int, Values]) -> MergedValues:
        """Decides the values of one DID, and notes for its items which values they do not get."""
        if case.row is None and len(desired) == 1:  # the usual case, with nothing to merge
            ((item, values),) = desired.items()
            return MergedValues(dict(values), {item: values}, [])
        result = merged(case.values, case.parts, desired, self.source, self.ownership.is_sidecar)
        for item, key in result.overruled:
            value = desired[item][key]
            # Closing and suspending win even against a value that was set here (R6.5).
            if (key == fields.CLOSED and value) or (key == fields.OPENDATA and value == fields.SUSPENDED):
                result.changed[key] = result.stated[item][key] = value
            else:
                why = "since a user, a daemon or another record has given it another value"
                if key == fields.OPENDATA and self.ownership.is_sidecar:
                    why += (
                        ", or an import after the backup; to let it follow the source again, suspend it there for "
                        "one round of the import"
                    )
                self.reports[item].note("left", f"the {self._describe(key)} of {case.did} stays as it is here, {why}")
        return result

    def _describe(self, key: str) -> str:
        """Returns what messages call the value with this key."""
        if key.startswith(AT):
            rse_id = key.removeprefix(AT)
            return f"replica at {self.tx.rows.rses([rse_id])[rse_id].name}"
        if key == fields.CLOSED:
            return "status"
        return _NOUNS.get(key) or f"key {key.removeprefix(fields.JSON_PREFIX)!r}"

    # ---- rows

    def write_values(self, cases: Sequence[ImportCase], results: Sequence[MergedValues]) -> None:
        """Makes or changes the DIDs with their replicas. A replica that is in use stays, and
        `results` is amended so that its items remember it."""
        # First, so that a replica that must stay is not counted as removed below.
        files_by_item = self._delete_replicas(cases, results)
        changes = _RowChanges()
        for case, result in zip(cases, results):
            self._collect(case, result, changes)

        # All other rows refer to those of the DIDs.
        self._add_dids(changes.new)
        failpoint("import-dids")
        session = self.tx.session
        metadata.write(session, changes.desired, changes.actual)
        opendata.add_drafts(session, changes.drafts)
        # DOIs and record ids are unique, so old owners give them up before new ones get them.
        opendata.free_names(session, changes.desired, changes.actual, is_home=lambda _: False)
        opendata.write(session, changes.desired, changes.actual)
        self._write_replicas(changes.replicas)
        # Last, since a file may only have moved to another RSE.
        for item, files in files_by_item.items():
            self.reports[item].bystanders |= bystanders.of(session, bystanders.without_copy(session, files))

    def _collect(self, case: ImportCase, result: MergedValues, changes: _RowChanges) -> None:
        """Adds the changed values of one DID to `changes`, and counts them for its items."""
        values = {}
        for key, value in result.changed.items():
            if not key.startswith(AT):
                values[key] = value
            elif value is not None:
                changes.replicas[case.did, key.removeprefix(AT)] = ReplicaEntry(*value)
        self._set_status_aside(case, values, changes)

        entry = case.row or DidEntry(case.desired_identity or Identity(fields.FILE), "", None, None, None)
        if values:
            entry = entry.with_values(values)
            changes.desired[case.did] = entry
        if case.row is None:
            changes.new[case.did] = entry
            return
        changes.actual[case.did] = case.row
        if "events" in values:  # a collection has the sum of its files' events
            self._collections.changed(self.tx.rows.ancestors_of([case.did]))
        if result.changed:
            for item in result.stated:
                _count_values(self.reports[item], case, result.changed)

    def _set_status_aside(self, case: ImportCase, values: Values, changes: _RowChanges) -> None:
        """Takes out of `values` what is written in another way: being closed, and being a draft.
        It also notes a DID that becomes PUBLIC, for `close`."""
        is_closed = values.pop(fields.CLOSED, None)
        is_reopened = is_closed is False and case.row is not None  # a new collection is open anyway
        if is_closed or is_reopened:
            self._closing[case.did] = is_closed
        state = values.get(fields.OPENDATA)
        if state == fields.PUBLIC:
            self._published.add(case.did)
        elif state == DRAFT:
            changes.drafts.append(case.did)
            del values[fields.OPENDATA]

    def _write_replicas(self, replicas: Mapping[tuple[Did, str], ReplicaEntry]) -> None:
        rses = self.tx.rows.rses({rse_id for _, rse_id in replicas})
        entries = {Replica(did, rses[rse_id].fact): entry for (did, rse_id), entry in replicas.items()}
        live_rses = {(rse.fact.instance, rse.fact.rse): rse for rse in rses.values() if not rse.deleted}
        self._inserts.replicas(entries, live_rses)

    def _add_dids(self, new: Mapping[Did, DidEntry]) -> None:
        for scope in sorted({did.scope for did in new}):
            if not check_scope(InternalScope(scope), session=self.tx.session):
                add_scope(InternalScope(scope), self.account, session=self.tx.session)
        self._inserts.dids(new, lambda *_: self.account)
        self.daemons.created({did: entry.identity.type for did, entry in new.items()})

    def _delete_replicas(self, cases: Sequence[ImportCase], results: Sequence[MergedValues]) -> dict[int, set[Did]]:
        """Deletes the replicas that `results` remove, unless a rule or a transfer needs them.
        Returns their files, by the ids of their items."""
        unwanted = {}
        for case, result in zip(cases, results):
            for key, value in result.changed.items():
                if value is None and key.startswith(AT):
                    scope, name = names_of(case.did)
                    unwanted[scope, name, key.removeprefix(AT)] = (case, result, key)
        if not unwanted:
            return {}
        for table in ("locks", "sources"):  # of rules, and of transfers
            files = {(scope, name) for scope, name, _ in unwanted}
            rows = look_up(self.tx.session, f"c.scope, c.name, {RSE_ID}", f"{table} c", AT_ROW, files)
            for in_use in set(map(tuple, rows)):
                if in_use in unwanted:
                    self._retain_replica(*unwanted.pop(in_use))
        self.removal.delete_replicas(list(unwanted))
        files_by_item: dict[int, set[Did]] = {}
        for case, result, _ in unwanted.values():
            for item in result.stated:
                files_by_item.setdefault(item, set()).add(case.did)
        return files_by_item

    def _retain_replica(self, case: ImportCase, result: MergedValues, key: str) -> None:
        """Cancels the removal of a replica. Its items go on stating it, so that it remains the
        importer's and a later import can remove it."""
        del result.changed[key]
        for item in result.stated.keys() & case.parts.keys():
            result.stated[item][key] = case.values[key]
            why = "stays, since a local rule or transfer needs it; a later import removes it"
            self.reports[item].note("in-use", f"the {self._describe(key)} of {case.did} {why}")

    def correct(self, files: Mapping[Did, Identity]) -> None:
        """Gives files another size and other checksums, also in their replicas and attachments."""
        session = self.tx.session
        for did, (_, size, adler32, md5) in files.items():
            values: dict[str, Any] = dict(zip(("scope", "name"), names_of(did)), bytes=size, now=utc_now())
            values.update(adler32=adler32 and adler32.hex(), md5=md5 and md5.hex())
            # The usage of each RSE is adjusted first, while the replicas have their old size.
            for rse_id, old_size in session.execute(_SIZES, values).all():
                if old_size != size:
                    increase(rse_id, 0, size - old_size, session=session)
            for statement in _CORRECT:
                session.execute(statement, values)
        self._collections.changed(self.tx.rows.ancestors_of(files))

    def _attach(self, links: Collection[Attachment]) -> None:
        self.keeper.note_attached(links)
        self._refilled.update(link.parent for link in links)
        missing = self._inserts.attach(links)
        assert missing is None, "both ends were made or checked"

    def detach(self, links: Collection[Attachment]) -> None:
        """Takes DIDs out of collections. Local rules keep their copies (R5.8)."""
        if links:
            self.keeper.note_detaching(links)
            self._refilled.update(link.parent for link in links)
            with using_indexes(self.tx.connection):
                self.daemons.detaching(links)
            self.removal.attachments(links)

    def close(self) -> None:
        """Closes or reopens the collections, and computes their sizes.

        One whose content has changed is closed anew, as a curator would do it. So what has left
        does not count as lost (R7.9), and what has come is not late (R6.5).
        """
        names = list(map(names_of, self._refilled - self._closing.keys()))
        rows = look_up(self.tx.session, "c.scope, c.name, c.is_open", "dids c", AT_ROW, names)
        closed_anew = [Did(external(scope), name) for scope, name, is_open in rows if not is_open]
        opened = [did for did, is_closed in self._closing.items() if not is_closed]
        closed = [did for did, is_closed in self._closing.items() if is_closed]
        self._collections.changed(self._refilled)
        self._collections.set_open([*closed_anew, *opened], True)
        self._collections.set_open([*closed_anew, *closed], False)
        self._collections.recount()
        self.daemons.reopened([*closed_anew, *opened])
        self.daemons.closed([*closed_anew, *closed])
        refused = self.daemons.published(self._published)
        for report in self.reports.values():
            if report.did in refused:
                report.note(
                    "rule",
                    "it is PUBLIC without the replication rule that '[opendata] rule_enable' asks for: "
                    f"{refused[report.did]}",
                )
            self._note_bystanders(report)

    def _note_bystanders(self, report: ItemReport) -> None:
        """Names the collections that have lost something with an item, unless they follow the same
        source."""
        harmed = report.bystanders | bystanders.of(self.tx.session, shrinking=report.shrunk)
        names = list(map(names_of, harmed))
        items = look_up(self.tx.session, "c.scope, c.name, c.source", "nsync_imported c", AT_ROW, names)
        harmed -= {Did(external(scope), name) for scope, name, source in items if source == self.source}
        if harmed:
            report.note("bystanders", bystanders.warning(harmed))


def _claims(key: str, cases: Sequence[ImportCase], desired: Sequence[dict[int, Values]]) -> list[_NameClaim]:
    """Returns the items that ask for a value with this key."""
    claims = []
    for case, by_item in zip(cases, desired):
        for item, values in by_item.items():
            if key in values:
                claims.append(_NameClaim(item, case.did, values))
    return claims


def _count(report: ItemReport, case: ImportCase, identity: Optional[Identity], is_added: bool) -> None:
    """Counts a DID in the totals of its item, and as a change if it is new there."""
    if identity is not None and identity.size is not None:
        report.files, report.bytes = report.files + 1, report.bytes + identity.size
    if is_added:
        report.count("file" if identity else "collection", "added")
    elif case.row is None and report.did == case.did:
        report.result = CREATED


def _count_values(report: ItemReport, case: ImportCase, changed: Values) -> None:
    """Counts the changed values of an existing DID in the report of an item."""
    if case.did in report.replaced:  # it is reported once, as a replaced file
        return
    for key, value in changed.items():
        if key.startswith(AT):
            _count_replica(report, case.values.get(key), value)
        elif key == fields.CLOSED:
            report.change("closed" if value else "reopened")
        elif key == fields.OPENDATA:
            report.change(f"set to {value}")
        elif key in _NOUNS:
            kind = ChangeKind.LOSS if key == fields.DOI else ChangeKind.ORDINARY
            report.change(f"{_NOUNS[key]} {'removed' if value is None else 'changed'}", kind)
        else:
            report.count("metadata value", "changed")


def _count_replica(report: ItemReport, before: Optional[tuple[str, str]], after: Optional[tuple[str, str]]) -> None:
    if after is None:
        report.count("replica", "removed", ChangeKind.LOSS)
    elif before is None:
        report.count("replica", "added")
    else:
        (old_path, _), (path, state) = before, after
        if path != old_path:
            report.count("replica", "moved", ChangeKind.LOSS)
        else:
            report.count("replica", f"set to {state}")


_SIZES = text(f"SELECT {RSE_ID}, c.bytes FROM replicas c WHERE c.scope = :scope AND c.name = :name")
_CORRECT = tuple(
    text(
        f"UPDATE {table} SET bytes = :bytes, adler32 = :adler32, md5 = :md5, updated_at = :now"
        f" WHERE {end}scope = :scope AND {end}name = :name"
    )
    for table, end in (("dids", ""), ("replicas", ""), ("contents", "child_"))
)


# ---- Tells Rucio's daemons of an import as Rucio's own functions would: the messages for Hermes
# (core/did.py), and what the configuration asks for when data are closed or become PUBLIC.


_CREATED = {fields.DATASET: "CREATE_DTS", fields.CONTAINER: "CREATE_CNT"}
_LINK = ("c.scope", "c.name", "c.child_scope", "c.child_name")


class _TypedLink(NamedTuple):
    """An attachment with the types of its ends."""

    parent: Did
    parent_type: DIDType
    child: Did
    child_type: DIDType


class DaemonMessages:
    """Writes messages within one transaction."""

    def __init__(self, session: Session, account: InternalAccount) -> None:
        self._session, self._by = session, {"account": account.external}

    def created(self, types: Mapping[Did, str]) -> None:
        """Announces those of the new DIDs that are collections."""
        more = {**self._by, "expired_at": None}
        self._add((_CREATED[kind], did, more) for did, kind in types.items() if kind in _CREATED)

    def erased(self, collections: Collection[Did]) -> None:
        self._add(("ERASE", did, self._by) for did in collections)

    def registered(self, links: Collection[Attachment]) -> None:
        """Announces new attachments to containers."""
        self._add(("REGISTER_CNT", link.parent, {**self._by, **_child_payload(link)}) for link in self._typed(links))

    def detaching(self, links: Collection[Attachment]) -> None:
        """Announces the end of attachments. Call it while their rows, with the types, exist."""
        events: list[tuple[str, Did, Mapping[str, Any]]] = []
        for link in self._typed(links):
            if link.parent_type is DIDType.CONTAINER:
                events.append(("ERASE_CNT", link.parent, _child_payload(link)))
            child = {"child_scope": link.child.scope, "child_name": link.child.name, "child_type": str(link.child_type)}
            events.append(("DETACH", link.parent, {"did_type": str(link.parent_type), **child}))
        self._add(events)

    def reopened(self, collections: Collection[Did]) -> None:
        self._add(("OPEN", did, {}) for did in collections)

    def closed(self, collections: Collection[Did]) -> None:
        """Announces closed collections with their sizes. Subscriptions may match them again."""
        columns, names = "c.scope, c.name, c.bytes, c.length, c.events", list(map(names_of, collections))
        rows = list(look_up(self._session, columns, "dids c", AT_ROW, names))
        self._add(
            ("CLOSE", Did(external(scope), name), {"bytes": size, "length": length, "events": events})
            for scope, name, size, length, events in rows
        )
        if rows and config_get_bool("subscriptions", "reevaluate_dids_at_close", False, False, session=self._session):
            dids = [{"scope": InternalScope(did.scope), "name": did.name} for did in collections]
            set_new_dids(dids, True, session=self._session)

    def published(self, dids: Collection[Did]) -> dict[Did, str]:
        """Makes the rules that `[opendata] rule_enable` asks for. Returns why Rucio has refused
        some."""
        refused = {}
        if dids and config_get_bool("opendata", "rule_enable", False, False, session=self._session):
            for did in dids:
                try:
                    publish_with_rule(self._session, InternalScope(did.scope), did.name)
                except RucioException as error:
                    if is_lock_timeout(error):
                        raise
                    refused[did] = " ".join(str(error).split())
        return refused

    def _typed(self, links: Collection[Attachment]) -> list[_TypedLink]:
        names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
        rows = look_up(self._session, f"{', '.join(_LINK)}, c.did_type, c.child_type", "contents c", _LINK, names)
        typed = []
        for scope, name, child_scope, child_name, parent_type, child_type in rows:
            parent, child = Did(external(scope), name), Did(external(child_scope), child_name)
            typed.append(_TypedLink(parent, DIDType(parent_type), child, DIDType(child_type)))
        return typed

    def _add(self, events: Iterable[tuple[str, Did, Mapping[str, Any]]]) -> None:
        messages: list[Any] = [
            {"event_type": event, "payload": {"scope": did.scope, "name": did.name, **more}}
            for event, did, more in events
        ]
        if messages:
            add_messages(messages, session=self._session)


def _child_payload(link: _TypedLink) -> dict[str, str]:
    return {"childscope": link.child.scope, "childname": link.child.name, "childtype": link.child_type.name}
