"""Checks into which scope, account and RSEs records are imported."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import select

from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.importing.records import places
from nsync.importing.records.places import Places
from nsync.importing.writer.importer import used_by
from nsync.importing.writer.items import ImportedDid, ImportedRse
from nsync.importing.writer.rses import SOURCE
from nsync.instance import names
from nsync.instance.dialogue import Dialogue
from nsync.records import addresses
from nsync.records.pfn import WEB_SCHEMES
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host.naming_rules import is_valid, name_problem
from nsync.rucio_access.tables.rse_rows import LocalRse, protocol_of, protocol_rows
from nsync.wording import choices, hint, slip_of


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
    allows_corrections: bool = False
    republishes: bool = False
    expands_published: bool = False
    index_folder: Optional[Path] = None


class ImportTarget:
    """Knows where the records of one run go. Raises ConfigError if an option is wrong."""

    def __init__(self, database: RucioDatabase, options: RecordOptions, dialogue: Dialogue) -> None:
        self._database, self._options, self._dialogue = database, options, dialogue
        self._told: set[str] = set()
        """The RSEs whose protocols have been looked at."""
        self._check_scope()
        self._known, self._unshared = self._local_rses()
        self.places = self._chosen_places()
        self._check_account()

    def rses_for(self, items: Sequence[ImportedDid]) -> list[ImportedRse]:
        """Returns the RSEs that must be made or changed with these items. Raises ConfigError."""
        needed = used_by(items, self.places.added)
        for rse in needed:
            before = self._known.get(rse.name, [])
            if not set(map(_address, before)) <= set(map(_address, rse.protocols)):
                raise ConfigError(
                    f"the RSE {rse.name} has {_addresses(before)}, and its files would lose that address; give it with"
                    " --storage too, or choose another name with --rse"
                )
        return needed

    def note_written(self, items: Sequence[ImportedDid]) -> None:
        """Tells the operator of the RSEs of these items, once for each."""
        used = {replica.rse for item in items for file in item.files for replica in file.replicas}
        for rse in [rse for rse in self.places.added if rse.name in used]:
            self.places.added.remove(rse)
            if rse.name not in self._known:
                made = "would be made" if self._options.dry_run else "is made"
                self._dialogue.note(f"The RSE {rse.name} {made} for {_addresses(rse.protocols)}, read-only and shared.")
        for name in sorted(used & self._unshared):
            self._unshared.remove(name)
            self._dialogue.warn(f"the RSE {name} is not shared, so others cannot read its files; see rse_expression")
        for name in sorted(used - self._told):
            self._told.add(name)
            self._note_missing_door(name)

    def _note_missing_door(self, name: str) -> None:
        """Says how to give browsers the files of an RSE on disk, if they cannot get them."""
        protocols = self.places.protocols(name)
        if name.endswith(places.ON_DEMAND) or any(protocol.scheme in WEB_SCHEMES for protocol in protocols):
            return
        if name in self._known and name not in self._imported:
            how = f"add it with 'rucio rse protocol add {name}'"
        else:
            options = ["--rse", name]
            for address in (*map(_address, protocols), "https://SERVER/FOLDER/"):
                options += ["--storage", address]
            how = f"import its records again with that address as the last of these options: {shlex.join(options)}"
        self._dialogue.note(
            f"The RSE {name} has no HTTPS address, so a browser cannot download its files, and their pages have no"
            f" links. If a web server has the folder {_addresses(protocols)} too, {how}"
        )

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
            self._imported = {rse.name for rse in rses if rse.attributes.get(SOURCE) == "import records"}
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


def _is_private(rse: LocalRse) -> bool:
    """Tells whether an RSE lacks the mark of open data. The node may not have seen it yet."""
    return rse.attributes.get("OpenData") is not True


def _addresses(protocols: Sequence[StorageProtocol]) -> str:
    return " and ".join(map(_address, protocols))


def _address(protocol: StorageProtocol) -> str:
    return f"{protocol.scheme}://{protocol.hostname}:{protocol.port}{protocol.prefix}"
