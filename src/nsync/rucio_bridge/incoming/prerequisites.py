"""Makes what foreign data need in this Rucio before their rows can be written: accounts, scopes and
read-only RSEs (R7.3, R7.4).

These are few rows with side effects, so Rucio's own functions write them, in the bridge's session.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from rucio.common.types import InternalAccount, InternalScope
from sqlalchemy import select, update

from nsync.core.catalogue.entries import Entry, RseEntry
from nsync.core.namespace.keys import Did, Fact, Rse, Scope, scope_of
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import late
from nsync.rucio_access.tables.accounts import account_of, ensure_account, is_abandoned, owner_of_scope, proxy_accounts
from nsync.rucio_access.tables.rows import DIDS, SCOPES
from nsync.rucio_access.tables.scope_names import store_map, stored_map, swapped
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.storage import foreign_rses, transfers
from nsync.store import withheld


def map_scopes(tx: RucioTransaction, scope_map: Mapping[str, str]) -> None:
    """Shows foreign scopes under the local names in `scope_map` from now on.

    Existing rows are not renamed. So the name of a scope can change only while none of its DIDs is
    here. Otherwise it raises ConfigError.
    """
    old_map = stored_map(tx.connection)
    for scope in sorted(old_map.keys() | scope_map.keys()):
        home = tx.charter.home(scope)
        old_name, new_name = old_map.get(scope, scope), scope_map.get(scope, scope)
        if home is not None and old_name != new_name:
            _check_renaming(tx, scope, home.name, old_name, new_name)
    if scope_map != old_map:
        store_map(tx.connection, scope_map)
        _forget_clashes(tx, scope_map.keys() - old_map.keys())


def _forget_clashes(tx: RucioTransaction, scopes: Collection[str]) -> None:
    """Takes off the list what was withheld because these private scopes had foreign names. No drain
    reads their rows any more. What is older than a grant stays listed, since the map may end."""
    clashes = withheld.listing(tx.connection, [withheld.TWIN, withheld.NO_GRANT])
    facts = {row.fact for row in clashes if scope_of(row.fact) in scopes}
    before_grant = [row for row in withheld.of(tx.connection, facts) if row.digest]
    withheld.forget(tx.connection, facts)
    withheld.add(tx.connection, before_grant)


def _check_renaming(tx: RucioTransaction, scope: str, home: str, old_name: str, new_name: str) -> None:
    """Raises ConfigError if the foreign `scope` has DIDs under its old local name, or if the new
    name is that of somebody else's scope."""
    session, account_of_home = tx.session, InternalAccount(account_of(home))
    first_did = select(DIDS.c.name).where(DIDS.c.scope == InternalScope(old_name)).limit(1)
    if owner_of_scope(session, old_name) == account_of_home and session.execute(first_did).first():
        way_out = f"write {scope}:{old_name} there" if old_name != scope else f"take {scope} out of it"
        raise ConfigError(
            f"[nsync] scope_map: DIDs of {home}'s scope {scope} are here as {old_name}, and cannot be renamed;"
            f" {way_out}"
        )
    owner = owner_of_scope(session, new_name)
    if new_name == scope or owner is None or owner == account_of_home:
        return
    if owner.external in proxy_accounts(tx.charter) or not is_abandoned(session, new_name, owner):
        raise ConfigError(
            f"[nsync] scope_map = {scope}:{new_name}: scope {new_name} belongs to account {owner} here; choose a name"
            " that no scope has"
        )


class Prerequisites:
    """Makes accounts, scopes and RSEs within one transaction."""

    def __init__(self, tx: RucioTransaction, checks: EntryChecks) -> None:
        self._checks = checks
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self._owners: dict[str, InternalAccount] = {}

    def create(self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        """Makes the scopes and RSEs that the entries in `desired` need and that are missing."""
        self._take_over_scopes()
        self._create_scopes(desired, actual)
        self._write_foreign_rses(desired, actual)

    def owner(self, scope: str, origin: str) -> InternalAccount:
        """Returns the account that owns a DID in `scope` that `origin` made. A DID of this instance
        that came back belongs to the owner of its scope."""
        if origin != self.instance:
            if origin not in self._checks.seen_accounts:
                ensure_account(self.session, origin)
            return InternalAccount(account_of(origin))
        if scope not in self._owners:
            self._owners[scope] = owner_of_scope(self.session, swapped(scope)) or InternalAccount("root")
        return self._owners[scope]

    def _take_over_scopes(self) -> None:
        """Gives the abandoned scopes to the accounts of their present homes. Not all releases of
        Rucio have a function for that."""
        for name in sorted(self._checks.abandoned_scopes):
            home = self.charter.home(name)
            assert home is not None
            account, scope = self.owner(name, home.name), InternalScope(swapped(name))
            change = update(SCOPES).where(SCOPES.c.scope == scope, SCOPES.c.account != account)
            self.session.execute(change.values(account=account))

    def _create_scopes(self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        scopes = {fact.scope for fact in desired if isinstance(fact, (Scope, Did)) and fact not in actual}
        for name in sorted(scopes - self._checks.seen_scopes):
            home = self.charter.home(name)
            scope = InternalScope(swapped(name))
            if home is not None and not late.scope.check_scope(scope, session=self.session):
                late.scope.add_scope(scope, self.owner(name, home.name), session=self.session)

    def _write_foreign_rses(self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        """Makes or updates the foreign RSEs whose rows differ from their entries."""
        for fact, entry in desired.items():
            if (
                not isinstance(fact, Rse)
                or not isinstance(entry, RseEntry)
                or fact.instance == self.instance
                or entry == actual.get(fact)
            ):
                continue
            foreign_rses.write(self.session, fact, entry, self.rows.reusable_rse(fact))
            self.rows.forget_rses()
            transfers.connect(self.session)
