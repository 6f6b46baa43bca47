"""Finds data that another member's collection has exposed against the will of their home (R5.9).

cms may attach a DID of atlas to its own PUBLIC container. But that link *passes* the state on to
the DID only if atlas has made the link, or has granted `publish` to cms (`Inheritance.passing`).
Each case begins at a link that does not pass:

    leaked    Own DIDs that the log has shared, or has left shared, only because such a collection
              contained them. They stay shared until the operator withdraws them.
    listed    DIDs that are not public, and lie in a public collection of another home. Rucio's own
              public route lists them, unless nsync is loaded in its server.

Each case has a link between two homes, and few collections have one. The node looks for these
among all shared collections when it starts, when such a link has changed, and after a full audit.
After any other change it searches only those that it has found. It takes no lock and stores the
first cases of each kind, and `nsync status` only looks at those again.
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import NamedTuple, Optional

from sqlalchemy import Connection, func, select, text

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace.keys import Attachment, Constituent, Did, did_of
from nsync.crdt import Slot
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.content_links import CONTENT, INTO_OTHER_SCOPES, links_from
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import stale
from nsync.store import schema
from nsync.store.inheritance import ContentLink
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks, using_indexes
from nsync.store.sql.transactions import retried

CASES_MAX = 200
"""How many cases of each kind are stored."""
LOOK_S, REST_TIMES = 30.0, 100
"""How often the node looks whether the logs have grown, and how many times as long as a search took
it rests."""

_STORED = "exposed data"

_LinksAbove = dict[Did, set[ContentLink]]
"""For some DIDs, the links into foreign collections from which they can be reached."""


class ExposedDid(NamedTuple):
    """One case."""

    did: Did
    collection: Did
    """The collection of another member through which it is or was exposed."""


class ExposedData(NamedTuple):
    """The result of a search."""

    leaked: list[ExposedDid]
    """Only the outermost ones: their content leaves with them."""
    further_leaked: int
    listed: list[ExposedDid]


# ---- searching


def linked_collections(tx: RucioTransaction) -> set[Did]:
    """Returns the collections at which a case can begin: own ones without a state that a foreign
    one has ever contained, and all that contain a DID of another home."""
    named = select(schema.did.c.scope, schema.did.c.name).where(text("type IN ('C', 'D')"))
    collections = [Did(*row) for row in tx.connection.execute(named)]
    linked: set[Did] = set()
    with using_indexes(tx.connection):
        for some in chunks([did for did in collections if _is_own(tx, did)]):
            linked.update(link.child for link in _stated_by_others(tx, some))
        for links in links_from(tx.session, INTO_OTHER_SCOPES, collections):
            linked.update(link.parent for link in _crossing(tx, links))
    return linked


def search(tx: RucioTransaction, linked: Optional[Collection[Did]] = None) -> ExposedData:
    """Reads all cases. `linked` has the `linked_collections`, if they are known. The map of scopes
    must be in effect, as in each transaction of a `RucioDatabase`."""
    collections = sorted(linked_collections(tx) if linked is None else linked)
    leaked: dict[Did, Did] = {}
    listed: list[ExposedDid] = []
    with using_indexes(tx.connection):
        # A collection that a foreign one contained earlier, by the logs.
        for some in chunks([did for did in collections if _is_own(tx, did)]):
            leaked.update(_leaked_through(tx, _stated_by_others(tx, some)))
        # What foreign collections contain now, by Rucio's rows.
        for links in links_from(tx.session, INTO_OTHER_SCOPES, collections):
            crossing = _crossing(tx, links)
            blocked = crossing - tx.inheritance.passing(crossing)
            leaked.update(_leaked_through(tx, [link for link in blocked if _is_own(tx, link.child)]))
            if len(listed) < CASES_MAX:
                listed += still_listed(tx, [ExposedDid(link.child, link.parent) for link in sorted(blocked)])
    first = [ExposedDid(did, leaked[did]) for did in sorted(leaked)[:CASES_MAX]]
    return ExposedData(first, len(leaked) - len(first), listed[:CASES_MAX])


def _crossing(tx: RucioTransaction, links: Iterable[Attachment]) -> set[Attachment]:
    return {link for link in links if tx.inheritance.crosses(link.parent.scope, link.child.scope)}


def _stated_by_others(tx: RucioTransaction, collections: Collection[Did]) -> set[Attachment]:
    """Returns the links by which the logs have put these collections into foreign ones, also if
    they are retracted. It leaves out those that are still there by the will of the home."""
    links: list[Attachment] = []
    for about in tx.catalogue.about(_without_state(tx, collections)).values():
        links += [key for key in about.slots if isinstance(key, Attachment) and not _is_own(tx, key.parent)]
    rows = tx.rows.read(links)
    # A link that has lost its row passes nothing any more, whoever has made it.
    return set(links) - tx.inheritance.passing(link for link in links if link in rows)


def _leaked_through(tx: RucioTransaction, links: Iterable[ContentLink]) -> dict[Did, Did]:
    """Returns the leaked DIDs at and below the children of `links`, each with the parent of its
    link. A DID has leaked if it has no reason of its own to be shared, and the statement that
    shared it had seen the foreign link."""
    first_assert = cache(lambda link: _first_assert(tx, link))
    reader, shared_scopes = SlotReader(tx.catalogue.rulings), _shared_scopes(tx.connection)
    level: _LinksAbove = defaultdict(set)
    for link in links:
        level[link.child].add(link)
    leaked: dict[Did, Did] = {}
    while level:
        stateless = _without_state(tx, level)
        for did, decisions in _decisions(tx, [did for did in stateless if did.scope not in shared_scopes]):
            for link in sorted(level[did]):
                attached = first_assert(link)
                if attached is not None and any(reader.saw(decision, attached) for decision in decisions):
                    leaked.setdefault(did, did_of(link))
        # The content of a leaked DID leaves with it, so it needs no search.
        level = _level_below(tx, stateless - leaked.keys(), level)
    return leaked


def _level_below(tx: RucioTransaction, parents: Collection[Did], links_above: _LinksAbove) -> _LinksAbove:
    """Returns the own children of `parents`, each with the foreign links above its parents."""
    below: _LinksAbove = defaultdict(set)
    for links in links_from(tx.session, CONTENT, parents):
        for link in links:
            if _is_own(tx, link.child):
                below[link.child] |= links_above[link.parent]
    return below


def _decisions(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[tuple[Did, list[Slot]]]:
    """Yields for each DID the statements by which it was shared, or detached and left shared. If
    none had seen a foreign link, that link was not the reason."""
    for some in chunks(dids):
        for did, about in tx.catalogue.about(some).items():
            decisions = list(about.slots.get(did, ()))  # about the DID itself
            # `about` also has the links to the DID's parents. When atlas detached it from an own
            # collection, it would have left, unless something else kept it shared.
            for key, slots in about.slots.items():
                if isinstance(key, (Attachment, Constituent)) and _is_own(tx, did_of(key)):
                    decisions += [slot for slot in slots if slot.retract]
            yield did, decisions


def _first_assert(tx: RucioTransaction, link: ContentLink) -> Optional[Slot]:
    slots = (statement.slot for statement, _ in tx.catalogue.statements.history(link))
    return next((slot for slot in slots if not slot.retract), None)


def _without_state(tx: RucioTransaction, dids: Iterable[Did]) -> set[Did]:
    """Returns those of `dids` that are shared, and neither are open data nor inherit a state."""
    return {did for did, located in tx.visibility(Audience.GUEST).above_each(dids).items() if located.state is None}


def _is_own(tx: RucioTransaction, did: Did) -> bool:
    return tx.charter.is_home(tx.me, did.scope)


def _shared_scopes(connection: Connection) -> set[str]:
    return set(connection.execute(select(schema.shared_scope.c.scope)).scalars())


# ---- looking at stored cases again


def still_leaked(tx: RucioTransaction, cases: Collection[ExposedDid]) -> list[ExposedDid]:
    """Leaves out what the operator has withdrawn, published or shared since."""
    stateless, shared_scopes = _without_state(tx, [case.did for case in cases]), _shared_scopes(tx.connection)
    return [case for case in cases if case.did in stateless and case.did.scope not in shared_scopes]


def still_listed(tx: RucioTransaction, cases: Collection[ExposedDid]) -> list[ExposedDid]:
    """Returns the cases in which a public collection has a row for a child that is not public."""
    links = {case: Attachment(case.collection, case.did) for case in cases}
    rows = tx.rows.read(list(links.values()))
    public = tx.visibility(Audience.READER).public_among(did for case in cases for did in case)
    return [case for case in cases if links[case] in rows and case.collection in public and case.did not in public]


def stored(connection: Connection) -> ExposedData:
    """Returns what the node has found last."""
    leaked, further_leaked, listed = json.loads(named_values.read(connection, _STORED) or "[[], 0, []]")
    return ExposedData(_read_cases(leaked), further_leaked, _read_cases(listed))


def store(connection: Connection, result: ExposedData) -> None:
    """Replaces the last result."""
    values = [_case_names(result.leaked), result.further_leaked, _case_names(result.listed)]
    named_values.write(connection, _STORED, json.dumps(values).encode())


def _case_names(cases: Iterable[ExposedDid]) -> list[list[str]]:
    return [[*case.did.names, *case.collection.names] for case in cases]


def _read_cases(names: Iterable[list[str]]) -> list[ExposedDid]:
    return [ExposedDid(Did(scope, name), Did(*collection)) for scope, name, *collection in names]


# ---- the job of the node


class ExposureSearch:
    """Repeats the search whenever the logs have grown."""

    def __init__(self, database: RucioDatabase, threads: JobThreads) -> None:
        self._database = database
        self._threads = threads
        self._searched: Optional[tuple[int, int]] = None
        """Two counts at the last search: the applied ops, and `stale.crossings_noted`. The bridge
        raises the second when a link between two homes changes, and at the end of a full audit."""
        self._linked: set[Did] = set()
        """The `linked_collections`. They are read again only when the second count has changed."""

    def job(self) -> Job:
        """Returns the job."""
        return Job(self._step, ErrorPolicy("exposed data were not searched for", Pause(LOOK_S)), once=self._step)

    async def _step(self) -> Pause:
        began_s = time.monotonic()
        searched, changed = await self._threads.run(self._read)
        took_s = time.monotonic() - began_s
        if changed is not None:
            await self._threads.write(self._write, changed)
        self._searched = searched
        return Pause(max(LOOK_S, REST_TIMES * took_s))

    def _read(self) -> tuple[Optional[tuple[int, int]], Optional[ExposedData]]:
        """Returns the new value of `_searched`, and the result if it is a new one."""
        with self._database.reading() as tx:
            ops = tx.connection.scalar(select(func.sum(schema.branch.c.applied))) or 0
            crossings = stale.crossings_noted(tx.connection)
            # Nothing has changed, or Rucio's tables are of a release that nsync does not know.
            if (ops, crossings) == self._searched or not self._database.is_known(tx):
                return self._searched, None
            if self._searched is None or crossings != self._searched[1]:
                self._linked = linked_collections(tx)
            result = search(tx, self._linked)
            return (ops, crossings), None if result == stored(tx.connection) else result

    @retried
    def _write(self, result: ExposedData) -> None:
        with self._database.writing() as tx:
            store(tx.connection, result)
