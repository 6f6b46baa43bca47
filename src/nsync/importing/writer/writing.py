"""Writes what differs between the wishes of items and Rucio's rows, with the statements that write
the data of peers.

A new replica counts one lock that no rule has. So Rucio never gives it a tombstone, not even after
a rule on it has ended, and the reaper never deletes its bytes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, Optional

from rucio.common.config import config_get_bool
from rucio.common.exception import RucioException
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import set_new_dids
from rucio.core.message import add_messages
from rucio.core.opendata import update_opendata_state
from rucio.core.rse_counter import increase
from rucio.core.scope import add_scope, check_scope
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.catalogue.opendata import unique_name
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Did, Fact, Replica
from nsync.failpoints import failpoint
from nsync.importing.writer.desired_state import AT, MADE, Values
from nsync.importing.writer.items import CREATED, DRAFT
from nsync.importing.writer.merging import MergedValues, merged, with_state
from nsync.importing.writer.parts import AT_ROW, ImportCase, ImportedPart, PartStore
from nsync.importing.writer.reports import ChangeKind, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import metadata, opendata
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.own_rows import CollectionWriter, Inserts, Keeper, Removal
from nsync.store.sql.lock_waits import is_lock_timeout
from nsync.store.sql.queries import using_indexes

_WORDS = {fields.OPENDATA_META: "document", fields.DOI: "DOI", fields.RECORD: "record id", fields.OPENDATA: "state"}
_CODES = {fields.DOI: "doi", fields.RECORD: "record-id"}


class ImportWriter:
    """Writes the rows of some items within one transaction."""

    def __init__(self, tx: RucioTransaction, stage: Stage, source: str, account: InternalAccount) -> None:
        self.tx, self.source, self.account = tx, source, account
        self.parts = PartStore(tx.session, stage)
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

    def write(self, cases: Sequence[ImportCase], places: Sequence[ItemReport]) -> None:
        """Follows the wishes for some DIDs. `places` has the items of the batch."""
        wishes = [self._wishes(case, places) for case in cases]
        self._leave_out_taken(cases, wishes)
        results = [self.merge(case, by_item) for case, by_item in zip(cases, wishes)]
        self.write_values(cases, results)
        links = [
            Attachment(places[place].did, case.did)
            for case in cases
            for place in dict(case.wishes)
            if places[place].did != case.did
        ]
        known = {case.did for case in cases if case.row is not None}
        with using_indexes(self.tx.connection):
            there = self.tx.rows.read([link for link in links if link.child in known])
        self._attach(added := {link: None for link in links if link not in there})
        children = {case.did for case in cases if case.wishes[0][1].identity is None}
        self.daemons.registered([link for link in added if link.child in children] if children else ())
        failpoint("import-attached")
        parts: dict[tuple[Did, int], Optional[ImportedPart]] = {}
        for case, result in zip(cases, results):
            is_made = case.row is None or any(MADE in part.values for part in case.parts.values())
            for place, wish in dict(case.wishes).items():
                report = places[place]
                was, is_added = case.parts.get(report.id), (Attachment(report.did, case.did) in added)
                values = (
                    {**result.stated[report.id], MADE: True} if is_made and wish.identity else result.stated[report.id]
                )
                part = ImportedPart(self.source, values, is_added or (was is not None and was.is_attached))
                if part != was:
                    parts[case.did, report.id] = part
                _count(report, case, wish.identity, is_added)
        self.parts.write(parts)

    def _wishes(self, case: ImportCase, places: Sequence[ItemReport]) -> dict[int, Values]:
        found = {}
        for place, wish in case.wishes:
            report = places[place]
            found[report.id] = wish.values
            if report.did == case.did:
                before = case.parts[report.id].values if report.id in case.parts else {}
                found[report.id] = with_state(case.values, before, wish.values)
        return found

    def _leave_out_taken(self, cases: Sequence[ImportCase], wishes: Sequence[dict[int, Values]]) -> None:
        """Takes the DOIs and record ids that other DIDs have out of `wishes`."""
        for column in opendata.UNIQUE_COLUMNS:
            key = column.field
            wanting = [
                (item, case.did, values)
                for case, by_item in zip(cases, wishes)
                for item, values in by_item.items()
                if key in values
            ]
            if not wanting:
                continue
            owners = opendata.dids_with_any_case(self.tx.session, column, {values[key] for *_, values in wanting})
            for case, desired in zip(cases, wishes):  # what they give up is free
                if key in case.values and key in merged(case.values, case.parts, desired, self.source).changed:
                    owners.pop(unique_name(key, case.values[key]), None)
            for item, did, values in sorted(wanting, key=itemgetter(0)):  # the oldest item wins
                if (owner := owners.setdefault(unique_name(key, values[key]), did)) != did:
                    said = f"its {_WORDS[key]} {values.pop(key)} was left out, since {owner} has it"
                    self.reports[item].note(_CODES[key], said)

    def merge(self, case: ImportCase, wishes: Mapping[int, Values]) -> MergedValues:
        """Decides the values of one DID, and tells its items what is left as it is."""
        if case.row is None and len(wishes) == 1:
            ((item, values),) = wishes.items()
            return MergedValues(dict(values), {item: values}, [])
        found = merged(case.values, case.parts, wishes, self.source)
        for item, key in found.left:
            if key == fields.CLOSED and wishes[item][key]:
                found.changed[key] = found.stated[item][key] = True
            elif key == fields.OPENDATA and wishes[item][key] == fields.SUSPENDED:
                found.changed[key] = found.stated[item][key] = fields.SUSPENDED  # it always wins (R6.5)
            else:
                why = "since a user, a daemon or another record has given it another value"
                self.reports[item].note("left", f"the {self._word(key)} of {case.did} stays as it is here, {why}")
        return found

    def _word(self, key: str) -> str:
        if key.startswith(AT):
            return f"replica at {self.tx.rows.rses([key[len(AT) :]])[key[len(AT) :]].name}"
        return "status" if key == fields.CLOSED else _WORDS.get(key) or f"key {key.removeprefix(fields.JSON_PREFIX)!r}"

    # ---- rows

    def write_values(self, cases: Sequence[ImportCase], results: Sequence[MergedValues]) -> None:
        """Makes or changes the DIDs with their replicas. A replica that is in use stays, and its
        items remember it."""
        self._delete_replicas(cases, results)
        desired: dict[Fact, Optional[Entry]] = {}
        actual: dict[Fact, Entry] = {}
        new: dict[Did, DidEntry] = {}
        replicas: dict[tuple[Did, str], ReplicaEntry] = {}
        drafts = []
        for case, (changed, stated, _) in zip(cases, results):
            values = {}
            for key, value in changed.items():
                if not key.startswith(AT):
                    values[key] = value
                elif value is not None:
                    replicas[case.did, key[len(AT) :]] = ReplicaEntry(*value)
            if (is_closed := values.pop(fields.CLOSED, None)) or (is_closed is False and case.row is not None):
                self._closing[case.did] = is_closed
            if values.get(fields.OPENDATA) == fields.PUBLIC:
                self._published.add(case.did)
            elif values.get(fields.OPENDATA) == DRAFT:
                drafts.append(case.did)
                del values[fields.OPENDATA]
            entry = case.row or DidEntry(case.wishes[0][1].identity or Identity(fields.FILE), "", None, None, None)
            if values:
                entry = desired[case.did] = entry.with_values(values)
            if case.row is None:
                new[case.did] = entry
                continue
            actual[case.did] = case.row
            if "events" in values:
                self._collections.changed(self.tx.rows.ancestors_of([case.did]))
            for item in stated if changed else ():
                _count_values(self.reports[item], case, changed)
        self._add_dids(new)
        failpoint("import-dids")
        metadata.write(self.tx.session, desired, actual)
        opendata.add_drafts(self.tx.session, drafts)
        opendata.release_names(self.tx.session, desired, actual, is_home=lambda _: False)
        opendata.write(self.tx.session, desired, actual)
        rses = self.tx.rows.rses({rse_id for _, rse_id in replicas})
        wanted = {Replica(did, rses[rse_id].fact): entry for (did, rse_id), entry in replicas.items()}
        self._inserts.replicas(
            wanted, {(rse.fact.instance, rse.fact.rse): rse for rse in rses.values() if not rse.deleted}
        )

    def _add_dids(self, new: Mapping[Did, DidEntry]) -> None:
        for scope in sorted({did.scope for did in new}):
            if not check_scope(InternalScope(scope), session=self.tx.session):
                add_scope(InternalScope(scope), self.account, session=self.tx.session)
        self._inserts.dids(new, lambda *_: self.account)
        self.daemons.created({did: entry.identity.type for did, entry in new.items()})

    def _delete_replicas(self, cases: Sequence[ImportCase], results: Sequence[MergedValues]) -> None:
        going = {
            (*names_of(case.did), key[len(AT) :]): (case, result, key)
            for case, result in zip(cases, results)
            for key, value in result.changed.items()
            if value is None and key.startswith(AT)
        }
        if not going:
            return
        for table in ("locks", "sources"):
            rows = look_up(
                self.tx.session,
                f"c.scope, c.name, {RSE_ID}",
                f"{table} c",
                AT_ROW,
                {(scope, name) for scope, name, _ in going},
            )
            for case, result, key in [going.pop(at) for at in set(map(tuple, rows)) if at in going]:
                del result.changed[key]
                for item in result.stated.keys() & case.parts.keys():
                    result.stated[item][key] = case.values[key]
                    why = "stays, since a local rule or transfer needs it; a later import removes it"
                    self.reports[item].note("in-use", f"the {self._word(key)} of {case.did} {why}")
        self.removal.delete_replicas([(scope, name, rse_id) for scope, name, rse_id in going])

    def correct(self, files: Mapping[Did, Identity]) -> None:
        """Gives files another size and other checksums, also in their replicas and attachments."""
        session = self.tx.session
        for did, (_, size, adler32, md5) in files.items():
            values: dict[str, Any] = dict(zip(("scope", "name"), names_of(did)), bytes=size, now=utc_now())
            values.update(adler32=adler32 and adler32.hex(), md5=md5 and md5.hex())
            for rse_id, was in session.execute(_SIZES, values).all():
                if was != size:
                    increase(rse_id, 0, size - was, session=session)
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
        again = [Did(external(scope), name) for scope, name, is_open in rows if not is_open]
        opened = [did for did, is_closed in self._closing.items() if not is_closed]
        closed = [did for did, is_closed in self._closing.items() if is_closed]
        self._collections.changed(self._refilled)
        self._collections.set_open([*again, *opened], True)
        self._collections.set_open([*again, *closed], False)
        self._collections.recount()
        self.daemons.reopened([*again, *opened])
        self.daemons.closed([*again, *closed])
        refused = self.daemons.published(self._published)
        for report in (report for report in self.reports.values() if report.did in refused):
            report.note("rule", f"it is PUBLIC without the rule of '[opendata] rule_enable': {refused[report.did]}")


def _count(report: ItemReport, case: ImportCase, identity: Optional[Identity], is_added: bool) -> None:
    if identity is not None and identity.size is not None:
        report.files, report.bytes = report.files + 1, report.bytes + identity.size
    if is_added:
        report.count("file" if identity else "collection", "added")
    elif case.row is None and report.did == case.did:
        report.result = CREATED


def _count_values(report: ItemReport, case: ImportCase, changed: Values) -> None:
    if case.did in report.replaced:
        return
    for key, value in changed.items():
        if key.startswith(AT):
            _count_replica(report, case.values.get(key), value)
        elif key == fields.CLOSED:
            report.change("closed" if value else "reopened")
        elif key == fields.OPENDATA:
            report.change(f"set to {value}")
        elif key in _WORDS:
            kind = ChangeKind.LOSS if key == fields.DOI else ChangeKind.ORDINARY
            report.change(f"{_WORDS[key]} {'removed' if value is None else 'changed'}", kind)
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
        self._add(("REGISTER_CNT", did, {**self._by, **_child(*child)}) for did, _, *child in self._typed(links))

    def detaching(self, links: Collection[Attachment]) -> None:
        """Announces the end of attachments. Call it while they are there."""
        found: list[tuple[str, Did, Mapping[str, Any]]] = []
        for did, kind, scope, name, child_type in self._typed(links):
            if kind is DIDType.CONTAINER:
                found.append(("ERASE_CNT", did, _child(scope, name, child_type)))
            child = {"child_scope": scope, "child_name": name, "child_type": str(child_type)}
            found.append(("DETACH", did, {"did_type": str(kind), **child}))
        self._add(found)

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
                    with self._session.begin_nested():
                        at: dict[str, Any] = {"scope": InternalScope(did.scope), "name": did.name}
                        update_opendata_state(**at, state=OpenDataDIDState.PUBLIC, session=self._session)
                except RucioException as error:
                    if is_lock_timeout(error):
                        raise
                    refused[did] = " ".join(str(error).split())
        return refused

    def _typed(self, links: Collection[Attachment]) -> list[tuple[Did, DIDType, str, str, DIDType]]:
        names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
        rows = look_up(self._session, f"{', '.join(_LINK)}, c.did_type, c.child_type", "contents c", _LINK, names)
        return [(Did(external(r[0]), r[1]), DIDType(r[4]), external(r[2]), r[3], DIDType(r[5])) for r in rows]

    def _add(self, events: Iterable[tuple[str, Did, Mapping[str, Any]]]) -> None:
        messages: list[Any] = [
            {"event_type": event, "payload": {"scope": did.scope, "name": did.name, **more}}
            for event, did, more in events
        ]
        if messages:
            add_messages(messages, session=self._session)


def _child(scope: str, name: str, child_type: DIDType) -> dict[str, str]:
    return {"childscope": scope, "childname": name, "childtype": child_type.name}
