"""Finds where Rucio's own public route would list this site's data through a collection of another
member, although they are not public (R9.4). `incoming.route_guard` acts on that.

For example, a dataset of cms with a private file lies in a PUBLIC container of atlas. Rucio's route
at cms would list that file. To prevent it, cms *holds* the container: it writes SUSPENDED in place
of PUBLIC. Or it parks the attachment.

That route lists all files below a PUBLIC row. Each such path has a *crossing*: an attachment of one
of the site's DIDs to a collection of another member. Crossings are rare, so the search finds them
first, and then reads only what lies above and below them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from sqlalchemy import Connection

from nsync.core.namespace.fields import CONTAINER, DATASET, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Attachment, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.content_links import ATTACHED, INTO_OTHER_SCOPES, links_from
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.status import parked, waiting_states
from nsync.store import withdrawn
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql import named_values

_IS_UNFILTERED = "public route is unfiltered"


class Exposure(NamedTuple):
    """Says that the route would list `private` below the record `top`, through `crossing`."""

    top: Did
    crossing: Attachment
    private: Did

    @property
    def reason(self) -> str:
        """Says why a state is held or a link is parked, and how to end that."""
        return (
            f"Rucio's public route would list {self.private}, which is not public, through {self.top}; this ends when"
            " a Rucio server that has loaded nsync answers a request (docs/operator/readers.md)"
        )


def is_unfiltered(connection: Connection) -> bool:
    """Tells whether the node has found that the route may be served without nsync."""
    return named_values.read(connection, _IS_UNFILTERED) == b"true"


def note_unfiltered(connection: Connection, value: bool) -> None:
    """Stores whether the route may be served without nsync, for all processes that write rows."""
    named_values.write(connection, _IS_UNFILTERED, str(value).lower().encode())


def links_to_park(tx: RucioTransaction, exposures: Iterable[Exposure]) -> dict[Attachment, Reason]:
    """Returns the crossings that must have no row, since local users may suspend the record above
    them: a held state would hide that. A link that the site has made or permitted stays (R5.9)."""
    inheritance = tx.inheritance
    of_own = {found.crossing: found for found in exposures if _may_suspend(tx, found.top)}
    unwanted = inheritance.of_other_members(of_own) - inheritance.passing(of_own)
    return {link: Reason(ReasonCode.LOCAL, of_own[link].reason) for link in unwanted}


def _may_suspend(tx: RucioTransaction, record: Did) -> bool:
    is_own = not tx.inheritance.has_other_home(record.scope)
    return is_own or tx.catalogue.rulings.may(tx.me, record.scope, record.name, "suspend").effective


def still_refused(tx: RucioTransaction, facts: Collection[Fact]) -> dict[Attachment, Reason]:
    """Returns the parked crossings among `facts` that must still have no row."""
    if not parked.has_any(tx.session) or not is_unfiltered(tx.connection):
        return {}
    crossings = [link for link in facts if isinstance(link, Attachment) and is_crossing(tx, link)]
    waiting = parked.waiting_alone(tx.session, crossings)
    return links_to_park(tx, through(tx, [link for link in crossings if link in waiting]))


def is_crossing(tx: RucioTransaction, link: Attachment) -> bool:
    """Tells whether a link puts a DID of this site into a collection of another member."""
    inheritance = tx.inheritance
    return inheritance.has_other_home(link.parent.scope) and not inheritance.has_other_home(link.child.scope)


def crossings_below(tx: RucioTransaction, dids: Collection[Did]) -> set[Attachment]:
    """Returns the crossings at any depth below some DIDs. It reads no link within a dataset's own
    scope, so it costs by the number of collections."""
    inheritance = tx.inheritance
    crossings: set[Attachment] = set()
    seen: set[Did] = set()
    level = set(dids)
    while level:
        seen |= level
        types = _types(tx, level)
        datasets = [did for did in types if types[did] == DATASET and inheritance.has_other_home(did.scope)]
        for links in links_from(tx.session, INTO_OTHER_SCOPES, datasets):
            crossings.update(link for link in links if is_crossing(tx, link))
        level = set()
        for links in links_from(tx.session, ATTACHED, [did for did in types if types[did] == CONTAINER]):
            crossings.update(link for link in links if is_crossing(tx, link))
            level.update(link.child for link in links if link.child not in seen)
    return crossings


def crossings_by(tx: RucioTransaction, links: Collection[Attachment]) -> set[Attachment]:
    """Returns the crossings among some links and below them, as far as they have rows."""
    types = _types(tx, {link.parent for link in links})
    direct = [link for link in links if is_crossing(tx, link)]
    below = crossings_below(tx, {link.child for link in links if types.get(link.parent) == CONTAINER})
    return below.union(link for link in tx.rows.read(direct) if isinstance(link, Attachment))


def through(tx: RucioTransaction, crossings: Collection[Attachment]) -> Iterator[Exposure]:
    """Yields one exposure for each record and each of `crossings` through which it lists too much.
    The records that are held for that reason count as PUBLIC, and a crossing needs no row."""
    if not crossings:
        return
    held = waiting_states.held(tx.connection).keys()
    by_parent: dict[Did, list[Attachment]] = defaultdict(list)
    for link in crossings:
        by_parent[link.parent].append(link)
    above = {link for link in tx.rows.links_above(by_parent.keys()) if isinstance(link, Attachment)}
    rows = tx.rows.read_states({*by_parent, *(link.parent for link in above)})
    tops = [did for did, row in rows.items() if row.opendata == PUBLIC or did in held]
    if not tops:
        return

    passing = _passing(tx, above.union(crossings), held)
    children, heirs = children_by_parent(above), children_by_parent(above & passing)
    for top in sorted(tops):
        inheriting = reached_from([top], heirs)
        entered = (link for parent in reached_from([top], children) for link in by_parent.get(parent, ()))
        inherits = {link: link.parent in inheriting and link in passing for link in entered}
        for crossing, private in _first_private(tx, inherits, held).items():
            yield Exposure(top, crossing, private)


class _Path(NamedTuple):
    """How a DID is reached: through which crossing, and whether it inherits PUBLIC that way."""

    crossing: Attachment
    inherits: bool


def _first_private(
    tx: RucioTransaction, inherits: Mapping[Attachment, bool], held: Collection[Did]
) -> dict[Attachment, Did]:
    """Returns for each crossing one DID of the site at or below it that is not public, if any is.
    `inherits` says for each crossing whether its child inherits PUBLIC by it."""
    found: dict[Attachment, Did] = {}
    readers, inheritance = tx.visibility(Audience.READER), tx.inheritance
    parts: Iterable[list[tuple[Did, _Path]]] = [[(link.child, _Path(link, inherits[link])) for link in inherits]]
    while True:
        collections: dict[Did, set[_Path]] = defaultdict(set)
        for part in parts:
            own = [(did, path) for did, path in part if not inheritance.has_other_home(did.scope)]
            own = [(did, path) for did, path in own if path.crossing not in found]
            public = readers.public_among(did for did, path in own if not path.inherits)
            types = _types(tx, {did for did, _ in own})
            for did, path in sorted(own):
                if not path.inherits and did not in public:
                    found.setdefault(path.crossing, did)
                elif types.get(did) in (DATASET, CONTAINER):
                    collections[did].add(path._replace(inherits=True))
        if not collections:
            return found
        parts = _content(tx, collections, held)


def _content(
    tx: RucioTransaction, collections: Mapping[Did, set[_Path]], held: Collection[Did]
) -> Iterator[list[tuple[Did, _Path]]]:
    """Yields, in parts, the children of some public collections, each with its paths."""
    for links in links_from(tx.session, ATTACHED, collections.keys()):
        passing = _passing(tx, links, held)
        yield [
            (link.child, path._replace(inherits=link in passing)) for link in links for path in collections[link.parent]
        ]


def _passing(tx: RucioTransaction, links: Collection[Attachment], held: Collection[Did]) -> set[Attachment]:
    """Returns the links by which a child becomes public with its parent (R5.9). It need not be
    shared yet: the next drain does that, and only while the row above it is PUBLIC."""
    passing = tx.inheritance.passing(links) - tx.late_among(links)
    rows = tx.rows.read_states({link.child for link in passing})
    hidden = {did for did, row in rows.items() if row.opendata == SUSPENDED and did not in held}
    hidden |= withdrawn.among(tx.connection, rows)
    return {link for link in passing if link.child not in hidden}


def _types(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    columns, key = "d.scope, d.name, CAST(d.did_type AS TEXT)", ("d.scope", "d.name")
    rows = look_up(tx.session, columns, "dids d", key, list(map(names_of, dids)))
    return {Did(external(scope), name): did_type for scope, name, did_type in rows}
