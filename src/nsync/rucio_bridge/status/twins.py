"""Finds the *twins*: private rows that only have the name of another instance's DID (R7.27).

Nobody else can see which names are taken here. So a row is a twin if a local account has made it,
and nothing shows that it is the shared DID:

    this instance states the DID itself      after a restore, a new installation, or a merge
    its scope is shared                      unless it is withdrawn, or older than the grant
    a file has the same size and checksum    in an own scope or with a document or DOI, only if the
                                             own organisation states it
    the own organisation states it, and      as after a move from a sidecar, which has imported
    the row contains nothing private         these very rows

The shared DID is parked without a row, and that entry is all that is stored of a twin. An equal
file in an own scope is a twin that takes the links and replicas of others. It becomes the shared
DID when local users publish it.

The question arises when a DID arrives, while it is parked without a row, and when its row has been
made anew. So a row that was merged before `begin` stays shared.

Only this module decides what is a twin, from the present rows and logs. Ask `among`, or
read through `SharedRows`. `find` and `parked_among` read less, and are for drains and parking.

A table of twins could not be complete: no trigger fires if a user takes a name that has left the
namespace, in a scope that is not shared. Nor can twins be hidden from all other code. A twin can
contain shared files, which a deletion must not take from it, and imports, repairs and the guard of
the public route need all rows too.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from rucio.common.types import InternalAccount
from sqlalchemy import Connection, select

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.charter import organisation_of
from nsync.core.namespace.fields import FILE, Identity
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import accounts, erasing, scope_names
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.private_values import OF_DRAFTS
from nsync.rucio_bridge.status import outdated, parked
from nsync.store import schema, withdrawn, withheld
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode
from nsync.store.sql import named_values
from nsync.store.sql.queries import using_indexes

_SINCE = "twins since"
"""Names the stored time from which this database tells twins apart."""


class Twin(NamedTuple):
    """Describes a private row and the shared DID of its name."""

    did: Did
    account: str
    row: Identity
    shared: DidEntry
    expires: str = ""
    """When Rucio may erase the row; empty if it has no lifetime."""
    before_erasing: str = ""
    """The end of the advice to erase the row (`erasing.precondition`)."""

    @property
    def is_same_file(self) -> bool:
        """Tells whether both are files with an equal size and an equal stated checksum."""
        row, shared = self.row, self.shared.identity
        checksums = ((row.adler32, shared.adler32), (row.md5, shared.md5))
        has_equal_checksum = any(ours is not None and ours == theirs for ours, theirs in checksums)
        return row.type == FILE and row.agrees(shared) and row.size == shared.size and has_equal_checksum

    @property
    def batch(self) -> parked.Batch:
        """Returns the batch in which the shared DID waits with its links. Like the name of a
        changeset, its name begins with that of the instance."""
        return parked.Batch(f"{self.shared.origin} twins", BatchKind.PARTIAL, self.shared.origin)

    @property
    def reason(self) -> Reason:
        """Returns why the shared DID is parked, with the ways out. Rucio cannot rename a DID."""
        local_name = shlex.quote(f"{scope_names.swapped(self.did.scope)}:{self.did.name}")
        merge = f"'nsync conflict accept {shlex.quote(str(self.did))} --merge'"
        if self.is_same_file:
            return Reason(
                ReasonCode.TWIN,
                f"{self.shared.origin} shares {self.did}, which is a private file of account {self.account!r} here. Its"
                f" metadata and replicas stay private, so readers get it only from other members. To share them, run"
                f" {merge}",
            )
        if self.expires:
            way_out = f"wait until Rucio has erased the local one, which expires at {self.expires}"
        elif self.row.type == FILE:
            way_out = (
                "upload the local one under another name, attach that in its place, end its rules, and let the reaper"
                f" delete each replica: 'rucio replica remove {local_name} --rse RSE'"
            )
        else:
            way_out = (
                "make the local one again under another name, with its content and rules, and erase it:"
                f" 'rucio did remove {local_name}'"
            )
        text = (
            f"{self.did} exists here as a private {self.row} of account {self.account!r}, which stays private. So the"
            f" {self.shared.identity} that {self.shared.origin} shares under this name is parked. To get the shared"
            f" DID, {way_out}{self.before_erasing}"
        )
        if self.row.agrees(self.shared.identity):
            text += f". If both are the same data, run {merge}"
        return Reason(ReasonCode.TWIN, text)


class _LocalRow(NamedTuple):
    account: str
    is_recent: bool
    """Whether it was made after `begin`."""
    expires: str


def begin(connection: Connection) -> None:
    """Notes once that no row is merged by accident from now on."""
    if named_values.read(connection, _SINCE) is None:
        named_values.write(connection, _SINCE, str(utc_now()).encode())


def find(
    tx: RucioTransaction, shown: Mapping[Fact, Entry], new: Collection[Fact] = (), waiting: Collection[Fact] = ()
) -> dict[Did, Twin]:
    """Returns the twins of the DIDs in `shown`. The `new` ones have just entered the namespace, and
    the `waiting` ones are parked without a row."""
    entries = {
        did: entry
        for did, entry in shown.items()
        if isinstance(did, Did) and isinstance(entry, DidEntry)
        if entry.origin != tx.me.name or did in new or did in waiting
    }
    local = _local_rows(tx, entries)
    local = {did: row for did, row in local.items() if row.is_recent or did in new or did in waiting}
    if not local:
        return {}

    # A twin stays one when its scope becomes shared, which a grant can bring about.
    suspects = local.keys() - _shared_by_scope(tx, local.keys() - set(waiting))
    reader, statements = SlotReader(tx.catalogue.rulings), tx.catalogue.about(suspects)
    twins, of_colleagues = {}, set()
    for did, row in tx.rows.read_dids(suspects).items():
        twin = Twin(did, local[did].account, row.identity, entries[did], local[did].expires)
        has_had_row = did not in new and did not in waiting
        claims = statements[did].claims if has_had_row else reader.standing(did, statements[did].slots.get(did, ()))
        claimants = {reader.name(claim.dot.author) for claim in claims}
        is_of_organisation = tx.me.organisation in map(organisation_of, claimants)
        if tx.me.name in claimants or (is_of_organisation and (has_had_row or row.opendata is not None)):
            continue
        # Readers would get the document and DOI of a draft as soon as the home publishes the file.
        is_draft = not has_had_row and any(getattr(row, field) is not None for field in OF_DRAFTS)
        if twin.is_same_file and (is_of_organisation or not (is_draft or tx.charter.is_home(tx.me, did.scope))):
            continue
        twins[did] = twin._replace(before_erasing=erasing.precondition(tx.session, did))
        if is_of_organisation and row.identity.type != FILE:
            of_colleagues.add(did)
    sources = _with_only_shared_content(tx, of_colleagues)
    return {did: twin for did, twin in twins.items() if did not in sources}


def among(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns all twins among `dids`: those whose shared DIDs are parked, those that users have
    made since the last drain, and those whose shared DIDs have left the namespace."""
    if not dids:
        return set()
    shown = tx.catalogue.entries(dids)
    of_shown = find(tx, shown, waiting=without_row(tx, [did for did in dids if did in shown]))
    return of_shown.keys() | _of_departed(tx, [did for did in dids if did not in shown])


def _of_departed(tx: RucioTransaction, unshown: Collection[Did]) -> set[Did]:
    """Returns the local rows under names that only other organisations have ever shared.

    cms has erased its d1. A private d1 at atlas is a twin, whether it is older than that or newer.
    """
    local = _local_rows(tx, unshown)
    departed = {did_of(did) for did in tx.catalogue.names.without_new(local)}
    if not departed:
        return set()
    found = set()
    for did, about in tx.catalogue.about(departed).items():
        claimants = {organisation_of(tx.charter.name_of(claim.dot.author)) for claim in about.claims}
        if claimants and tx.me.organisation not in claimants:
            found.add(did)
    return found


def parked_among(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, Twin]:
    """Returns the twins of those `dids` that are parked. It reads little while nothing is."""
    waiting = without_row(tx, dids)
    return find(tx, tx.catalogue.entries(waiting), waiting=waiting) if waiting else {}


def with_content(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns those of `dids` that are twins, or are not shared and lie in one."""
    if not dids or not parked.has_twins(tx.connection):
        return set()
    unshown = dids.difference(tx.catalogue.entries(dids))
    children = children_by_parent(tx.rows.links_above(unshown))
    found = parked_among(tx, {*dids, *children}).keys()
    return (found & dids) | (reached_from(found, children) & unshown)


def without_row(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are parked, and have never had a row."""
    if not dids or not parked.has_any(tx.session):
        return set()
    return set(dids).intersection(parked.among(tx.session, dids, had_row=(False,)))


def park(tx: RucioTransaction, twins: Iterable[Twin], now_ms: int) -> None:
    """Parks shared DIDs whose rows were erased and made anew, with their links and replicas."""
    for twin in twins:
        stated = (key for key in tx.catalogue.about([twin.did])[twin.did].slots if not isinstance(key, Attribute))
        shown = tx.catalogue.entries({*stated, *tx.catalogue.links_to([twin.did])})
        links = [fact for fact in shown if twin.did in ends_of(fact)]
        reasons: dict[Fact, Reason] = dict.fromkeys(links, parked.waits_for(twin.did, "does not fit here"))
        parked.park_each(tx.session, twin.batch, {twin.did: twin.reason, **reasons}, now_ms, waiting=links)
        outdated.add_parked(tx, twin.batch, {twin.did: False})


def with_local_rows(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` whose rows a local account has made."""
    return set(_local_rows(tx, dids))


def _local_rows(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, _LocalRow]:
    """Returns the rows that no installation of nsync has written."""
    if not dids:
        return {}
    proxies = {InternalAccount(name).internal for name in accounts.proxy_accounts(tx.charter)}
    columns, names = "d.scope, d.name, d.account, d.created_at, d.expired_at", list(map(names_of, dids))
    with using_indexes(tx.connection):
        found = look_up(tx.session, columns, "dids d", ("d.scope", "d.name"), names)
        rows = [row for row in found if row.account not in proxies]
    if not rows:
        return {}
    owners = {name: InternalAccount(name, from_external=False) for name in {row.account for row in rows}}
    owners = {name: account for name, account in owners.items() if not accounts.is_proxy(tx.session, account)}
    since = named_values.read(tx.connection, _SINCE)
    return {
        Did(external(scope), name): _LocalRow(
            owners[account].external, bool(since and str(made) > since.decode()), f"{str(end)[:16]} UTC" if end else ""
        )
        for scope, name, account, made, end in rows  # SQLite gives the times as text
        if account in owners
    }


def _shared_by_scope(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    scopes = set(tx.connection.scalars(select(schema.shared_scope.c.scope)))
    in_scopes = {did for did in dids if did.scope in scopes}
    before_grant = (row.fact for row in withheld.of(tx.connection, in_scopes) if row.digest == withheld.MADE)
    return in_scopes.difference(before_grant, withdrawn.among(tx.connection, in_scopes))


def _with_only_shared_content(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns the collections of which the catalogue shows all content. An empty one must lie in a
    collection as the catalogue shows it."""
    if not dids:
        return set()
    placed = {ends_of(link)[1] for link in tx.catalogue.entries(tx.rows.links_of(dids))}
    filled, private = set[Did](), set[Did]()
    for links in tx.rows.content_of(dids):
        shown = tx.catalogue.entries(links)
        filled.update(map(did_of, links))
        private.update(did_of(link) for link in links if link not in shown)
    return (filled | dids.intersection(placed)) - private
