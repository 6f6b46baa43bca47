"""Registers the records of files in this Rucio, some hundreds in one transaction.

A second run changes only what differs. So a run that was stopped is simply begun again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, Optional, Union

from rucio.db.sqla import models
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.importing.records import mapping, places, reading
from nsync.importing.records.mapping import BadRecord, MappedRecord
from nsync.importing.records.places import Places
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import REFUSED, ImportedDid, ImportedRse, ImportOutcome
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.records import addresses
from nsync.rucio_bridge.database import RucioDatabase
from nsync.rucio_bridge.host.engine import get_engine
from nsync.rucio_bridge.host.naming_rules import is_valid, name_problem
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.tables.rse_rows import LocalRse, protocol_of, protocol_rows
from nsync.wording import choices, hint, slip_of

SOURCE = "records"
"""Names the source of all records, whatever files they were in."""
BATCH_RECORDS, BATCH_FILES = 200, 10_000
"""Say with how many records or files a transaction is full."""


class RecordOptions(NamedTuple):
    """Holds the options of `nsync import records`."""

    scope: str
    state: Optional[str] = None
    """PUBLIC or SUSPENDED. None makes drafts, and leaves the states of the others."""
    dry_run: bool = False
    rse: Optional[str] = None
    storage: Sequence[str] = ()
    new_scope: bool = False
    account: str = "root"
    allows_removals: bool = False


class RecordOutcome(NamedTuple):
    """Says what has happened to one record, or to a file that cannot be read."""

    path: Path
    recid: Optional[str]
    outcome: ImportOutcome
    applied: dict[str, list[str]]
    """The rules that were applied (`mapping.RULES`)."""


class RecordImport:
    """Makes one run. Raises ConfigError before it writes anything if an option is wrong."""

    def __init__(self, paths: Sequence[Path], options: RecordOptions, dialogue: Dialogue) -> None:
        self.files = reading.files_in(paths)
        self.files_read = 0
        settings = config.read_public()
        self._database = RucioDatabase(get_engine(), settings.charter, settings.me)
        self._options, self._dialogue = options, dialogue
        self._check_scope()
        self._known, self._unshared = self._local_rses()
        self._places = self._chosen_places()
        self._check_account()
        self._importer = Importer(self._database, SOURCE, options.account, options.dry_run)
        self._seen: dict[str, tuple[Path, bytes]] = {}

    def run(self) -> Iterator[RecordOutcome]:
        """Yields the outcome of each record when its transaction has ended."""
        batch: list[tuple[Path, str, MappedRecord]] = []
        files = 0
        for path, recid, found in self._mapped():
            if isinstance(found, str):
                did = Did(self._options.scope, f"record-{recid}" if recid else "")
                yield RecordOutcome(path, recid or None, ImportOutcome(did, REFUSED, notes=(("input", found),)), {})
                continue
            batch.append((path, recid, found))
            files += sum(1 for _ in found.item.files)
            if len(batch) >= BATCH_RECORDS or files >= BATCH_FILES:
                yield from self._write(batch)
                batch, files = [], 0
        yield from self._write(batch)

    def _mapped(self) -> Iterator[tuple[Path, str, Union[MappedRecord, str]]]:
        """Yields each record with its dataset, or with the reason why it has none."""
        for path in self.files:
            try:
                records = reading.records_in(path)
            except reading.UnreadableFile as error:
                records = []
                yield path, "", str(error)
            for number, record in enumerate(records, 1):
                recid = ""
                try:
                    recid = mapping.recid_of(record)
                    if self._is_new(recid, record, path):
                        options = self._options
                        yield path, recid, mapping.mapped(record, options.scope, self._places, options.state)
                except BadRecord as error:
                    yield path, recid, str(error) if recid else f"record number {number} in it: {error}"
            self.files_read += 1

    def _is_new(self, recid: str, record: Any, path: Path) -> bool:
        """Tells whether this is the first record with its recid. Raises BadRecord for another
        one that differs."""
        digest = sha256(json.dumps(record, sort_keys=True).encode()).digest()
        if (first := self._seen.get(recid)) is None:
            self._seen[recid] = (path, digest)
        elif first[1] != digest:
            raise BadRecord(f"a different record in {first[0]} has this recid too, and came first; give it another")
        return first is None

    def _write(self, batch: Sequence[tuple[Path, str, MappedRecord]]) -> Iterator[RecordOutcome]:
        items = [found.item for _, _, found in batch]
        used = {replica.rse for item in items for file in item.files for replica in file.replicas}
        for rse in [rse for rse in self._places.added if rse.name in used]:
            self._places.added.remove(rse)
            self._provide(rse)
        for name in sorted(used & self._unshared):
            self._unshared.remove(name)
            self._dialogue.warn(f"the RSE {name} is not shared, so others cannot read its files; see rse_expression")
        outcomes = {} if self._options.allows_removals else self._tried(items)
        outcomes.update(
            (outcome.did, outcome)
            for outcome in self._importer.write([item for item in items if item.did not in outcomes])
        )
        for path, recid, found in batch:
            yield RecordOutcome(path, recid, outcomes[found.item.did], found.applied)

    def _tried(self, items: Sequence[ImportedDid]) -> dict[Did, ImportOutcome]:
        """Refuses the records that would take files, addresses or a DOI from published data. It
        tries those that may do so; in a dry run it returns the outcomes of all these."""
        with self._database.quick_read() as tx:
            suspects = shrinking(tx.session, items)
        is_dry = self._options.dry_run
        trial = self._importer if is_dry else Importer(self._database, SOURCE, self._options.account, dry_run=True)
        found = {}
        for outcome in trial.write(suspects):
            if outcome.losses:
                lost = " and ".join(outcome.losses)
                why = f"it is published, and this would mean {lost}; if that is right, add --allow-removals"
                found[outcome.did] = ImportOutcome(outcome.did, REFUSED, notes=(("removal", why),))
            elif is_dry:
                found[outcome.did] = outcome
        return found

    # ---- the options

    def _check_scope(self) -> None:
        scope, charter, me = self._options.scope, self._database.charter, self._database.me
        with self._database.quick_read() as tx:
            own = [name for name in names.scopes(tx.connection, charter) if charter.is_home(me, name)]
        if not charter.is_home(me, scope):
            prefixes = getattr(charter.organisation(me.organisation), "scopes", ())
            raise ConfigError(
                f"scope {scope!r} could never be shared: those of {me.organisation} begin with"
                f" {' or '.join(prefixes) or 'a prefix that it has not chosen yet'}{hint(scope, own)}"
            )
        if (problem := name_problem("scope", scope)) is not None:
            raise ConfigError(problem)
        if scope not in own and not self._options.new_scope and (right := slip_of(scope, own)) is not None:
            raise ConfigError(f"there is no scope {scope!r} here. Did you mean {right!r}? To make it, add --new-scope")
        if scope not in own:
            self._dialogue.note(f"The scope {scope} is new.")

    def _check_account(self) -> None:
        with self._database.quick_read() as tx:
            known = [account.external for account in tx.session.execute(select(models.Account.account)).scalars()]
        if (account := self._options.account) not in known:
            raise ConfigError(f"there is no account {account!r} here that could own the data{hint(account, known)}")

    def _local_rses(self) -> tuple[dict[str, list[StorageProtocol]], set[str]]:
        """Returns the own RSEs that store the paths of their files, and which of them are not
        shared."""
        with self._database.quick_read() as tx:
            rses = [rse for rse in tx.rows.all_rses() if rse.fact.instance == tx.me.name and not rse.deleted]
            self._computing = [rse.name for rse in rses if rse.deterministic]
            rses = [rse for rse in rses if not rse.deterministic]
            rows = protocol_rows(tx.session, [rse.id for rse in rses])
            unshared = {rse.name for rse in rses if rse.id not in tx.rows.shared_rse_ids() and _is_private(rse)}
        return {rse.name: list(map(protocol_of, rows[rse.id])) for rse in rses}, unshared

    def _chosen_places(self) -> Places:
        name, known = self._options.rse, self._known
        if self._options.storage:
            if name is not None and not is_valid("rse", name):
                raise ConfigError(f"--rse {name!r} should have capital letters and digits, with '_' or '-' between")
            try:
                rse = places.rse_at(list(map(addresses.parse, self._options.storage)), name)
            except ValueError as error:
                raise ConfigError(f"--storage {' '.join(self._options.storage)}: {error}") from error
            chosen = Places({rse.name: rse.protocols}, may_add=False)
            chosen.added.append(rse)
            return chosen
        if name in self._computing:
            raise ConfigError(f"the RSE {name} is deterministic, so it cannot have files at any path; leave --rse out")
        if name is not None and name not in known:
            raise ConfigError(f"there is no RSE {name!r}; to make it, add --storage. There are: {choices(name, known)}")
        return Places(known if name is None else {name: known[name]}, may_add=name is None)

    def _provide(self, rse: ImportedRse) -> None:
        before = self._known.get(rse.name)
        if before is not None and not set(map(_address, before)) <= set(map(_address, rse.protocols)):
            raise ConfigError(
                f"the RSE {rse.name} has {_addresses(before)}, and its files would lose that address; give it with"
                " --storage too, or choose another name with --rse"
            )
        self._importer.storage([rse])
        if before is None:
            verb = "would be" if self._options.dry_run else "is"
            self._dialogue.note(
                f"The RSE {rse.name} {verb} made for {_addresses(rse.protocols)}, read-only and shared."
            )


def _is_private(rse: LocalRse) -> bool:
    """Tells whether an RSE lacks the mark of open data. The node may not have seen it yet."""
    return rse.attributes.get("OpenData") is not True


def _addresses(protocols: Sequence[StorageProtocol]) -> str:
    return " and ".join(map(_address, protocols))


def _address(protocol: StorageProtocol) -> str:
    return f"{protocol.scheme}://{protocol.hostname}:{protocol.port}{protocol.prefix}"


# ---- Finds the published datasets that have something else than their records now give them.


_COLUMNS = "o.scope, o.name, i.doi, c.child_scope, c.child_name AS file, s.rse, p.path"
_PUBLISHED = """
    (SELECT scope, name FROM dids_opendata WHERE state <> 'D') o
    LEFT JOIN dids_opendata_doi i ON i.scope = o.scope AND i.name = o.name
    LEFT JOIN contents c ON c.scope = o.scope AND c.name = o.name
    LEFT JOIN replicas p ON p.scope = c.child_scope AND p.name = c.child_name AND p.lock_cnt > 0
    LEFT JOIN rses s ON s.id = p.rse_id
    """


def shrinking(session: Session, items: Sequence[ImportedDid]) -> list[ImportedDid]:
    """Returns the items whose datasets have a file, a locked replica or a DOI that the item lacks.
    A curator may have added it, and then it stays."""
    files = {item.did: {names_of(Did(file.scope, file.name)): file for file in item.files} for item in items}
    dois, found = {item.did: item.opendata and item.opendata.doi for item in items}, set()
    rows = look_up(session, _COLUMNS, _PUBLISHED, ("o.scope", "o.name"), list(map(names_of, files)))
    for scope, name, doi, file_scope, file_name, rse, path in rows:
        did = Did(external(scope), name)
        file = files[did].get((file_scope, file_name))
        if file is None:
            is_lacking = file_name is not None
        else:
            is_lacking = path is not None and (rse, path) not in (
                (replica.rse, replica.path) for replica in file.replicas
            )
        if is_lacking or doi not in (None, dois[did]):
            found.add(did)
    return [item for item in items if item.did in found]
