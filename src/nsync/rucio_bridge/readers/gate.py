"""Decides for each route without an account whether this member answers for a DID (R9.4).

Readers are answered from Rucio's rows. But the rows may lag behind the catalogue, and the catalogue
behind the logs (ADR 63). atlas adds files to the PUBLIC dataset d, and cms must park that change.
The rows at cms now show too few files, so d is *outdated* there (`status.outdated`). cms answers
"cannot tell" for it (status 503), and the reader asks another member.

The routes of nsync use `admit` for one DID, and `current` for a list:

    the catalogue says   the DID here is     the answer
    not public           anything            as for an absent DID
    public               outdated            "cannot tell"; lists leave it out
    public               current             by its rows (`rucio_access.tables.visibility`)

What is hidden here for another reason stays absent: by the operator, by a suspension in the row, or
since its PUBLIC state waits (R7.21). So "cannot tell" betrays no hidden name.

Rucio's own open-data route reads only the rows, and also serves records that nsync does not share.
So the gate can only refuse some of its rows, with `admits_row` and `refused_rows`. The first line
that applies decides:

    the row is                                  the answer
    withdrawn here                              refused
    of local users, and no shared DID           left to Rucio
    outdated, parked or left over               refused
    foreign, and not PUBLIC in the catalogue    refused
    anything else                               left to Rucio
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import Any, Optional

from rucio.common.exception import ServiceUnavailable
from sqlalchemy import ColumnElement, Connection, exists, select, text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Instance
from nsync.core.namespace.fields import CONTAINER, OPENDATA, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import schema_version
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience, Located, as_in_nsync
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.status import changed_fields, outdated, parked
from nsync.store import restores, schema, withdrawn
from nsync.store.inheritance import children_by_parent, reached_from

_RECORD, _OUTDATED = schema.record.c, schema.outdated.c


class CannotTell(ServiceUnavailable):  # type: ignore[misc]  # Rucio has no types
    """Tells a reader that public data are outdated here."""

    def __init__(self, member: str, why: str = "is still applying a change of these data") -> None:
        super().__init__(f"{member} {why}; try again later, or ask another member")


def require_informed(connection: Connection, me: Instance) -> None:
    """Raises CannotTell while any data may have been taken back without an effect here: after a
    restore (R7.30), and while Rucio's schema keeps the node from applying suspensions (R7.7)."""
    if restores.must_wait(connection, me):
        raise CannotTell(me.name, "may have been restored from a backup, and its node has not caught up since")
    if schema_version.may_miss_suspensions(connection):
        raise CannotTell(me.name, "may lack suspensions, since its nsync did not support its Rucio's database schema")


def is_outdated(common_scope: Any, name: Any) -> ColumnElement[bool]:
    """Returns the condition that lists leave a record out, for two columns of nsync."""
    return exists().where(_OUTDATED.scope == common_scope, _OUTDATED.name == name)


class Gate:
    """Answers within one transaction, and writes nothing. It remembers only whether any DID is
    outdated, so make a new one for each transaction.

    The map of scopes must be in effect (`scope_names`), since a foreign scope can have another name
    in Rucio's rows than in the catalogue.
    """

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._readers = tx.visibility(Audience.READER)

    def admit(self, did: Did) -> Optional[Located]:
        """Returns a DID that readers get; None if it is absent for them. Raises CannotTell."""
        located = self._readers.above(did.scope, [did.name]).get(did)
        if located is None and self._waits_for_rows(did):
            raise CannotTell(self._tx.me.name)
        if located is not None and self._is_outdated(located):
            raise CannotTell(self._tx.me.name)
        return located

    def waits_as_suspended(self, did: Did) -> bool:
        """Tells whether the rows of a SUSPENDED record are outdated. Its tombstone needs none."""
        if not self._has_outdated or self.current({did}) or withdrawn.among(self._tx.connection, [did]):
            return False
        return self._stated([did]).get(did) == SUSPENDED

    def current(self, dids: set[Did]) -> set[Did]:
        """Returns those of some public records that a list may show."""
        return dids - outdated.among(self._tx.connection, dids)

    def homes_left_out(self, scope: Optional[str]) -> list[str]:
        """Returns the homes of the outdated records in a scope, or in all. It takes no other terms
        of a search, since a match would tell of their old values."""
        if not self._has_outdated:
            return []
        query = select(_RECORD.scope).where(_RECORD.state == PUBLIC, is_outdated(_RECORD.scope, _RECORD.name))
        if scope:
            query = query.where(_RECORD.scope == scope)
        homes = map(self._tx.charter.home, self._tx.connection.execute(query.distinct()).scalars())
        return sorted({home.name for home in homes if home is not None})

    @cached_property
    def _has_outdated(self) -> bool:
        """Tells whether any DID is outdated. Usually none is, which saves the other queries."""
        return outdated.has_any(self._tx.connection)

    def _is_outdated(self, located: Located) -> bool:
        """Tells whether the rows of a DID that readers find may lack a change."""
        tx, did = self._tx, located.did
        # If a lagging log has changed a value, its rest may change that again (R7.21). A record is
        # then in the table of outdated DIDs. The files and collections in it are too many for that
        # table, so for them the statements are asked.
        if not located.is_record and tx.backlog.has_changed(tx.catalogue, did):
            return True
        if not self._has_outdated:
            return False
        # With a DID, the table gets the containers that are above it at that time. A container that
        # has got it later is not in the table, so all collections in it are looked up.
        dids = self._readers.collections_in(did) if located.did_type == CONTAINER else [did]
        return bool(outdated.among(tx.connection, dids))

    def _waits_for_rows(self, did: Did) -> bool:
        """Tells whether readers would get a DID that they do not find, if all that is parked were
        written.

        atlas adds the file f to its PUBLIC record d, and cms parks that. f has no row at cms, but
        "absent" would be wrong: the catalogue shows f in d, and d is outdated.
        """
        if not self._has_outdated:
            return False
        for record in self._public_records_of(did):
            if outdated.among(self._tx.connection, {did, record}) and self._may_be_known(record):
                return True
        return False

    def _public_records_of(self, did: Did) -> list[Did]:
        """Returns the PUBLIC records from which a DID has its state in the catalogue: the DID
        itself, or collections above it."""
        tx = self._tx
        links = outdated.shown_links_above(tx.catalogue, {did})
        dids = {did, *(link.parent for link in links)}
        # These are dropped first, so that they neither count as records nor pass a state on.
        dids = dids.difference(parked.hidden(tx.session, dids), withdrawn.among(tx.connection, dids))
        states = self._stated(dids)

        # A state passes only to children that have none of their own (R5.9). `passing_for_readers`
        # leaves out the links that pass no state on, those whose removal is parked, and those that
        # a lagging log has added and may take back.
        inheriting = {child for child, state in states.items() if state is None}
        children = children_by_parent(tx.passing_for_readers([link for link in links if link.child in inheriting]))
        public = [record for record, state in states.items() if state == PUBLIC]
        return [record for record in public if did in reached_from([record], children)]

    def _may_be_known(self, record: Did) -> bool:
        """Tells whether the row of a PUBLIC record has that state, or only waits to get it. If not,
        readers must not even learn that the record exists."""
        tx = self._tx
        row = tx.rows.read_states([record]).get(record)
        if row is not None and row.opendata == PUBLIC:
            return True
        # Unless the record is parked, no retry will change its row. And while a log lags, its rest
        # may take the record back (R7.21).
        if not parked.among(tx.session, [record]) or tx.backlog.blocked_scopes(tx.catalogue, [record.scope]):
            return False
        # A row with another state keeps that, unless the state is among the parked changes.
        unwritten = changed_fields.fields_of(tx.connection, [record]).get(record, {})
        return row is None or row.opendata is None or OPENDATA in unwritten

    def _stated(self, dids: Collection[Did]) -> dict[Did, Optional[str]]:
        """Returns the states of those of `dids` that the catalogue shows."""
        entries = self._tx.catalogue.outlines(dids)
        return {did: entry.opendata for did in dids if isinstance(entry := entries.get(did), DidEntry)}

    # ---- Rucio's own route, which also serves records that are not shared

    def admits_row(self, did: Did) -> bool:
        """Tells whether Rucio may answer for a DID by its rows. Raises CannotTell."""
        if self._stated([did]).get(did) == PUBLIC and not self._unshared({did}):
            self.admit(did)  # first, so that outdated public data get "cannot tell", and not "absent"
        return not self._refused({did})

    def refused_rows(self) -> set[Did]:
        """Returns the PUBLIC rows that Rucio's list must leave out."""
        # One query finds the few rows that may be refused: those that are no PUBLIC records in the
        # catalogue's index, and the outdated ones.
        scope, name = as_in_nsync(self._tx.session, "o.scope", "o.name")
        public, is_same = f"SELECT o.scope, o.name FROM {OPEN.name} o", f"t.scope = {scope} AND t.name = {name}"
        suspects = f"""
            {public} WHERE o.state = 'P'
                AND NOT EXISTS (SELECT 1 FROM nsync_record t WHERE {is_same} AND t.state = '{PUBLIC}')
            UNION {public} JOIN nsync_outdated t ON {is_same} WHERE o.state = 'P'
            """
        return self._refused({Did(external(row.scope), row.name) for row in self._tx.session.execute(text(suspects))})

    def _refused(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` whose rows the second table of this module refuses. It goes
        through that table from the bottom, so that each line overrules those below it."""
        tx = self._tx
        foreign = [did for did in dids if not tx.charter.is_home(tx.me, did.scope)]
        refused = {did for did, state in self._stated(foreign).items() if state != PUBLIC}
        refused |= outdated.among(tx.connection, dids)
        refused |= dids & parked.among(tx.session, dids)
        refused -= self._unshared(refused)
        return refused | withdrawn.among(tx.connection, dids)

    def _unshared(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` whose rows are local users' own, and are no shared DIDs."""
        tx, proxies = self._tx, proxy_accounts(self._tx.charter)
        key = ("d.scope", "d.name")
        rows = look_up(tx.session, "d.scope, d.name, d.account", "dids d", key, list(map(names_of, dids)))
        # nsync writes rows with the proxy accounts of the members, so users have made all others.
        of_users = {Did(external(scope), name) for scope, name, account in rows if account not in proxies}
        waiting = of_users & parked.among(tx.session, of_users)

        # A user of cms has a record atlas:d, and the shared atlas:d is parked because of it. The
        # row only has the name of the shared DID: it is a twin, or lies in a private scope.
        namesakes = {*parked.among(tx.session, waiting, had_row=(False,)), *EntryChecks(tx).in_private_scopes(waiting)}

        # Any other row is not shared if the catalogue lacks its DID. But suppose that a record
        # which users of cms have shared is erased elsewhere, and cms parks that removal. The
        # catalogue lacks the record then, and its row is still that of the shared DID.
        leaving = outdated.among(tx.connection, waiting)
        not_in_catalogue = of_users - self._stated(of_users).keys()
        return (of_users & namesakes) | (not_in_catalogue - leaving)
