"""Makes what foreign data need in this Rucio before their rows can be written: accounts, scopes and
read-only RSEs (R7.3, R7.4).

These are few rows with side effects, so Rucio's own functions write them, in the bridge's session.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Optional

from rucio.common.types import InternalAccount, InternalScope
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute, del_rse_attribute, update_rse
from rucio.core.scope import add_scope, check_scope
from rucio.db.sqla import models
from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import Entry, RseEntry
from nsync.core.namespace.keys import Did, Fact, Rse, Scope
from nsync.errors import ConfigError
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.materialise.accounts import account_of, ensure_account
from nsync.rucio_bridge.storage import transfers
from nsync.rucio_bridge.tables.rows import DIDS, SCOPES, SHARED_ATTRIBUTES
from nsync.rucio_bridge.tables.rse_names import ORIGIN, rse_name
from nsync.rucio_bridge.tables.scope_names import store_map, stored_map, swapped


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
                f"[nsync] scope_map: DIDs of {home.name}'s scope {scope} stand here as {was}, and cannot be renamed;"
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


_FOREIGN = {
    "deterministic": False,
    "availability_read": True,
    "availability_write": False,
    "availability_delete": False,
}
"""The properties of a foreign RSE: each replica has its own path, and nothing is ever written there
(R7.4)."""


class Prerequisites:
    """Makes accounts, scopes and RSEs within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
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
            return ensure_account(self.session, origin)
        if scope not in self._owners:
            self._owners[scope] = _owner(self.session, swapped(scope)) or InternalAccount("root")
        return self._owners[scope]

    def _scopes(self, wanted: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        scopes = {fact.scope for fact in wanted if isinstance(fact, (Scope, Did)) and fact not in actual}
        for name in sorted(scopes):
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
            local = self.rows.rse_of(fact)
            rse_id = local.id if local is not None else self._add_rse(fact)
            if local is not None and local.deterministic:  # the operator has added it
                update_rse(rse_id, dict(_FOREIGN), session=self.session)
            self._define(rse_id, entry, had=dict(local.attributes) if local is not None else {})
            self.rows.forget_rses()
            transfers.connect(self.session)

    def _add_rse(self, fact: Rse) -> str:
        rse_id: str = add_rse(
            rse_name(fact),
            **_FOREIGN,
            session=self.session,
        )
        add_rse_attribute(rse_id, ORIGIN, fact.instance, session=self.session)
        return rse_id

    def _define(self, rse_id: str, entry: RseEntry, had: Mapping[str, Any]) -> None:
        """Replaces the protocols and attributes of a foreign RSE. Only its own instance decides
        about them."""
        protocols = models.RSEProtocol.__table__
        self.session.execute(delete(protocols).where(protocols.c.rse_id == rse_id))
        for protocol in entry.protocols:
            lan, wan, tpc = protocol.lan or 0, protocol.wan or 0, protocol.tpc or 0
            domains = {
                "lan": {"read": lan, "write": 0, "delete": 0},
                "wan": {
                    "read": wan,
                    "write": 0,
                    "delete": 0,
                    "third_party_copy_read": tpc,
                    "third_party_copy_write": 0,
                },
            }
            parameter = {**protocol._asdict(), "domains": domains, "extended_attributes": None}
            add_protocol(
                rse_id, {k: v for k, v in parameter.items() if k not in ("lan", "wan", "tpc")}, session=self.session
            )
        stated = dict(entry.attributes)
        for key in SHARED_ATTRIBUTES:
            if key in had:
                del_rse_attribute(rse_id, key, session=self.session)
            if key in stated:
                add_rse_attribute(
                    rse_id, key, {"True": True, "False": False}.get(stated[key], stated[key]), session=self.session
                )
