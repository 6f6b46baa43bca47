"""Makes what foreign data need in this Rucio before their rows can be written: accounts, scopes and
read-only RSEs (R7.3, R7.4).

These are few rows with side effects, so Rucio's own functions write them, in the bridge's session.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Optional

from rucio.common.types import InternalAccount, InternalScope
from rucio.core.scope import add_scope, check_scope
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import Entry, RseEntry
from nsync.core.namespace.keys import Did, Fact, Rse, Scope
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.accounts import account_of, ensure_account
from nsync.rucio_access.tables.rows import DIDS, SCOPES
from nsync.rucio_access.tables.scope_names import store_map, stored_map, swapped
from nsync.rucio_bridge.materialise.checks import EntryChecks
from nsync.rucio_bridge.storage import foreign_rses, transfers


def map_scopes(tx: RucioTransaction, scope_map: Mapping[str, str]) -> None:
    """Shows foreign scopes under the local names in `scope_map` from now on.

    Existing rows are not renamed. So the name of a scope can change only while none of its DIDs is
    here. Otherwise it raises ConfigError.
    """
    session, charter, before = tx.session, tx.charter, stored_map(tx.connection)
    for scope in sorted(before.keys() | scope_map.keys()):
        home, was, name = charter.home(scope), before.get(scope, scope), scope_map.get(scope, scope)
        if home is None or was == name:
            continue
        mine = InternalAccount(account_of(home.name))
        if (
            _owner(session, was) == mine
            and session.execute(select(DIDS.c.name).where(DIDS.c.scope == InternalScope(was)).limit(1)).first()
        ):
            way_out = f"write {scope}:{was} there" if was != scope else f"take {scope} out of it"
            raise ConfigError(
                f"[nsync] scope_map: DIDs of {home.name}'s scope {scope} are here as {was}, and cannot be renamed;"
                f" {way_out}"
            )
        owner = _owner(session, name)
        if name != scope and owner not in (None, mine):
            raise ConfigError(
                f"[nsync] scope_map = {scope}:{name}: scope {name} belongs to account {owner} here; choose a name that"
                " no scope has"
            )
    if scope_map != before:
        store_map(tx.connection, scope_map)


def _owner(session: Session, scope: str) -> Optional[InternalAccount]:
    owner: Optional[InternalAccount] = session.execute(
        select(SCOPES.c.account).where(SCOPES.c.scope == InternalScope(scope))
    ).scalar()
    return owner


class Prerequisites:
    """Makes accounts, scopes and RSEs within one transaction."""

    def __init__(self, tx: RucioTransaction, checks: EntryChecks) -> None:
        self._checks = checks
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self._owners: dict[str, InternalAccount] = {}

    def create(self, wanted: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        """Makes the scopes and RSEs that the entries in `wanted` need and that are missing."""
        self._scopes(wanted, actual)
        self._rses(wanted, actual)

    def owner(self, scope: str, origin: str) -> InternalAccount:
        """Returns the account that owns a DID in `scope` that `origin` made. A DID of this instance
        that came back belongs to the owner of its scope."""
        if origin != self.instance:
            if origin not in self._checks.seen_accounts:
                ensure_account(self.session, origin)
            return InternalAccount(account_of(origin))
        if scope not in self._owners:
            self._owners[scope] = _owner(self.session, swapped(scope)) or InternalAccount("root")
        return self._owners[scope]

    def _scopes(self, wanted: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        scopes = {fact.scope for fact in wanted if isinstance(fact, (Scope, Did)) and fact not in actual}
        for name in sorted(scopes - self._checks.seen_scopes):
            home = self.charter.home(name)
            scope = InternalScope(swapped(name))
            if home is not None and not check_scope(scope, session=self.session):
                add_scope(scope, self.owner(name, home.name), session=self.session)

    def _rses(self, wanted: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        for fact, entry in wanted.items():
            if (
                not isinstance(fact, Rse)
                or not isinstance(entry, RseEntry)
                or fact.instance == self.instance
                or entry == actual.get(fact)
            ):
                continue
            foreign_rses.write(self.session, fact, entry, self.rows.rse_of(fact))
            self.rows.forget_rses()
            transfers.connect(self.session)
