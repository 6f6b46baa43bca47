"""Checks into which scope, account and RSEs records are imported."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import select

from nsync.common.wording import choices, hint, slip_of
from nsync.core.namespace import fields
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.importing.records import locations, rucio_download
from nsync.importing.records.locations import Locations
from nsync.importing.writer.importer import Importer, used_by
from nsync.importing.writer.items import ImportedDid, ImportedRse
from nsync.importing.writer.prefixes import ALLOW_STORAGE, ON_DEMAND, RsePrefixes, address_of
from nsync.importing.writer.rses import RECORDS, RseWriter, source_mark
from nsync.instance import names
from nsync.instance.dialogue import Dialogue
from nsync.records import addresses
from nsync.records.pfn import WEB_SCHEMES
from nsync.records.true_names import common_folder
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host.naming_rules import is_valid, name_problem
from nsync.rucio_access.tables.rse_names import SOURCE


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
    """Knows where the records of one import go. Raises ConfigError if an option is wrong."""

    def __init__(self, database: RucioDatabase, options: RecordOptions, dialogue: Dialogue) -> None:
        self._database, self._options, self._dialogue = database, options, dialogue
        self._advised: set[str] = set()
        """The RSEs whose sharing and protocols have been looked at."""
        self.unshared: list[str] = []
        """Why others cannot read the files that this import publishes, for each such RSE."""
        self._check_scope()
        self._read_local_rses()
        self.locations = self._chosen_locations()
        self._check_account()

    def rses_for(self, items: Sequence[ImportedDid]) -> list[ImportedRse]:
        """Returns the RSEs that must be made or changed with these items."""
        return used_by(items, self.locations.added)

    def choose_again(self, error: ConfigError, items: Sequence[ImportedDid]) -> None:
        """Reads the RSEs again after the writer has refused one for these items. Another import may
        have made one meanwhile, and then they must be mapped again. Otherwise it raises ConfigError
        with what to do."""
        before, rses = self._all_protocols, self.rses_for(items)
        self._read_local_rses()
        if self._options.storage:
            raise ConfigError(f"{error}. {self._other_options(rses[0], items)}") from error
        if self._all_protocols == before:
            raise error
        self.locations = self._chosen_locations()

    def _other_options(self, rse: ImportedRse, items: Sequence[ImportedDid]) -> str:
        """Says which options work for these items, in place of a --storage that is refused."""
        paths = [replica.path for item in items for file in item.files for replica in file.replicas]
        protocols, overlap = locations.narrowed(rse.protocols, common_folder(paths), self._prefixes)
        name = locations.free_name(rse.name.removesuffix(ON_DEMAND), protocols, self._prefixes)
        if overlap is None:
            options = [word for protocol in protocols for word in ("--storage", address_of(protocol))]
            return f"Use these options instead: {shlex.join(['--rse', name, *options])}"
        folder = addresses.parse(self._options.storage[0])
        anywhere = Locations(self._protocols, True, self._prefixes, self._stated)
        try:
            for path in paths:
                anywhere.located(folder._replace(path=addresses.as_folder(folder.path) + path))
        except ValueError:
            return f"Move the files, or allow the folder with '{ALLOW_STORAGE}', restart the node and use --rse {name}"
        return (
            "Leave out --storage and --rse, so that each file goes to the RSE that has its address, or to a new one"
            " beside the others"
        )

    def note_written(self, items: Sequence[ImportedDid], importer: Importer) -> None:
        """Tells the operator of the RSEs of these items, once for each."""
        used = {replica.rse for item in items for file in item.files for replica in file.replicas}
        for rse in [rse for rse in self.locations.added if rse.name in used]:
            self.locations.added.remove(rse)
            if rse.name not in self._protocols:
                made = "would be made" if self._options.dry_run else "is made"
                self._dialogue.note(f"The RSE {rse.name} {made} for {_addresses(rse.protocols)}, read-only.")
        for name in sorted(used - self._advised):
            self._advised.add(name)
            warnings = importer.rse_warnings([name])
            if self._options.state == fields.PUBLIC:
                self.unshared += importer.unshared([name])
            else:
                warnings += importer.unshared([name])
            for warning in warnings:
                self._dialogue.warn(warning)
            if not name.endswith(ON_DEMAND):
                self._note_missing_https(name)
                rucio_download.report(
                    name, self.locations.protocols(name), self._how_to_add_https(name), self._dialogue
                )

    def _note_missing_https(self, name: str) -> None:
        """Says how to give browsers the files of an RSE on disk, if they cannot get them."""
        protocols = self.locations.protocols(name)
        if any(protocol.scheme in WEB_SCHEMES for protocol in protocols):
            return
        self._dialogue.note(
            f"The RSE {name} has no HTTPS address, so a browser cannot download its files, and their pages have no"
            f" links. If a web server has the folder {_addresses(protocols)} too, {self._how_to_add_https(name)}"
        )

    def _how_to_add_https(self, name: str) -> str:
        if name in self._protocols and name not in self._imported:
            return f"add it with 'rucio rse protocol add {name}'"
        options = ["--rse", name]
        for address in (*map(address_of, self.locations.protocols(name)), "https://SERVER/FOLDER/"):
            options += ["--storage", address]
        return f"import its records again with that address as the last of these options: {shlex.join(options)}"

    def _check_scope(self) -> None:
        """Raises ConfigError if the scope cannot be shared, or is new and looks like a typing
        error."""
        scope, charter, me = self._options.scope, self._database.charter, self._database.me
        with self._database.quick_read() as tx:
            own = [name for name in names.scopes(tx.connection, charter) if charter.is_home(me, name)]
        if not charter.is_home(me, scope):
            prefixes = getattr(charter.organisation(me.organisation), "scopes", ())
            raise ConfigError(
                f"scope {scope!r} could never be shared: the scopes of {me.organisation} begin with "
                f"{' or '.join(prefixes) or 'a prefix that it has not chosen yet'}{hint(scope, own)}"
            )
        if (problem := name_problem("scope", scope)) is not None:
            raise ConfigError(problem)
        if scope not in own and not self._options.new_scope and (right := slip_of(scope, own)) is not None:
            raise ConfigError(f"there is no scope {scope!r} here. Did you mean {right!r}? To make it, add --new-scope")
        if scope not in own:
            self._dialogue.note(f"The scope {scope} is new.")

    def _check_account(self) -> None:
        with self._database.quick_read() as tx:
            accounts = [account.external for account in tx.session.execute(select(models.Account.account)).scalars()]
        if (account := self._options.account) not in accounts:
            raise ConfigError(f"there is no account {account!r} here that could own the data{hint(account, accounts)}")

    def _read_local_rses(self) -> None:
        """Sorts this instance's RSEs by what an import can do with them."""
        with self._database.quick_read() as tx:
            own = [rse for rse in tx.rows.all_rses() if rse.fact.instance == tx.me.name and not rse.deleted]
            usable = [rse for rse in own if not rse.deterministic]  # only these store the path of a file
            self._prefixes, writer = RsePrefixes.read(tx.rows), RseWriter(tx, RECORDS)
        self._all_protocols = {name: set(protocols) for name, protocols in self._prefixes.protocols.items()}
        self._deterministic = [rse.name for rse in own if rse.deterministic]
        self._imported = {rse.name for rse in usable if rse.attributes.get(SOURCE) == source_mark(RECORDS)}
        self._protocols = {rse.name: self._prefixes.protocols.get(rse.name, ()) for rse in usable}
        self._stated = {
            rse.name: former
            for rse in usable
            if rse.name in self._imported and (former := writer.before_moving(rse.id, self._protocols[rse.name]))
        }

    def _chosen_locations(self) -> Locations:
        """Returns the RSEs at which files may lie: the one that --storage describes, the one that
        --rse names, or else any. Raises ConfigError."""
        name, usable = self._options.rse, self._protocols
        if self._options.storage:
            if name is not None and not is_valid("rse", name):
                raise ConfigError(f"--rse {name!r} should have capital letters and digits, with '_' or '-' between")
            try:
                rse = locations.rse_at(list(map(addresses.parse, self._options.storage)), name)
            except ValueError as error:
                raise ConfigError(f"--storage {' '.join(self._options.storage)}: {error}") from error
            chosen = Locations({rse.name: rse.protocols}, may_add=False)
            chosen.added.append(rse)
            return chosen
        if name in self._deterministic:
            raise ConfigError(f"the RSE {name} is deterministic, so it cannot have files at any path; leave --rse out")
        if name is not None and name not in usable:
            raise ConfigError(
                f"there is no RSE {name!r}; to make it, add --storage. There are: {choices(name, usable)}"
            )
        return Locations(usable if name is None else {name: usable[name]}, name is None, self._prefixes, self._stated)


def _addresses(protocols: Sequence[StorageProtocol]) -> str:
    return " and ".join(map(address_of, protocols))
