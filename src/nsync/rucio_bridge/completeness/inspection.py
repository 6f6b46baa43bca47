"""Compares one public collection in this Rucio with the inventory of its home (R7.9).

Both sides sum up the rows of their own Rucio, so nothing between them is taken on trust. The
catalogue is read only to tell why sums differ, and to leave out the keys that local users have
added to foreign DIDs. The usual case, where all is equal, takes one pass over the rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.inventory import InventorySum, compared_values, is_compared, keeper_of
from nsync.core.charter.charter import organisation_of
from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import Identity, Inventory
from nsync.core.namespace.keys import Attachment, Did, Fact, anchor_of, key_of
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.completeness.causes import AT_HOME, Causes, Troubles, fix_of_unreadable
from nsync.rucio_bridge.completeness.due import readable_rses
from nsync.rucio_bridge.completeness.members import Member, members
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.metadata import NoJsonEntry, agree
from nsync.store import comparisons as codes
from nsync.store import schema, withheld
from nsync.store.comparisons import COMPLETE, NOT_COMPARED, UNSTATED, Verdict
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import FEW_ROWS, chunks

PART_MEMBERS = 1000
"""How many DIDs are in memory at once."""
SUSPECTS_MAX = 50_000
"""How many rows of each list of troubles are read. With more, every DID is compared with the
catalogue."""


class Inspected(NamedTuple):
    """Holds the result for one collection."""

    verdict: Optional[Verdict]
    """None if it is not public any more."""
    inventory: Optional[Inventory] = None
    """What this instance has to state; None if nothing."""


class Inspector:
    """Compares collections within one snapshot of the database. It writes nothing."""

    def __init__(self, tx: RucioTransaction) -> None:
        self.tx = tx
        self.rses = readable_rses(tx.rows)

    @cached_property
    def suspects(self) -> Optional[set[Any]]:
        """Returns the DIDs of which something is withheld, overruled, parked or not written; None
        for all."""
        found: set[Any] = set()
        for table in (schema.withheld, schema.conflict, schema.parked, schema.unwritten):
            rows = self.tx.connection.execute(select(table.c.key, table.c.whole).limit(SUSPECTS_MAX)).all()
            if len(rows) == SUSPECTS_MAX:
                return None
            found.update(anchor_of(key_of(codec.load(row.whole or row.key))) for row in rows)
        return found

    def inspect(self, roots: Collection[Did]) -> Iterator[tuple[Did, Inspected]]:
        """Compares one collection after the other, as long as the caller takes the results."""
        for some in chunks(roots, FEW_ROWS):
            entries, rows = self.tx.catalogue.entries(some), self.tx.rows.read_dids(some)
            yield from ((root, self._inspect(root, entries.get(root), rows.get(root))) for root in some)

    def _inspect(self, root: Did, entry: Optional[Entry], row: Optional[DidEntry]) -> Inspected:
        tx = self.tx
        if not is_compared(entry) and not is_compared(row):
            return Inspected(None)
        keeper = keeper_of(tx.charter, root, entry) if isinstance(entry, DidEntry) else None
        causes = Causes(root, keeper or tx.me.name)
        if not isinstance(entry, DidEntry) or not is_compared(entry):
            return Inspected(self._only_here(root, causes))
        waits = parked.coded_reasons(tx.connection, [root]).get(root)
        if row is None or (waits is not None and not parked.among(tx.session, [root], had_row=(True,))):
            causes.add(*_absent(root, waits))
            return Inspected(causes.verdict(0))
        return _Inspection(self, Member(None, root, row), entry, keeper).run()

    def _only_here(self, root: Did, causes: Causes) -> Optional[Verdict]:
        for withholding in withheld.of(self.tx.connection, [root]):
            causes.add(codes.WITHHELD, str(withholding), withholding.fix)
        if not causes.found and (waits := parked.reasons(self.tx.connection, [root]).get(root)) is not None:
            causes.add(codes.PARKED, f"{root} is PUBLIC in this Rucio, and not in the shared namespace: {waits}")
        if not causes.found:
            fix = f"'nsync explain {root} opendata' says why"
            causes.add(codes.EDITED, f"{root} is PUBLIC in this Rucio, and not in the shared namespace", fix)
        return causes.verdict(0)


class _Inspection:
    """Compares one collection that has a row and an entry."""

    def __init__(self, inspector: Inspector, root: Member, entry: DidEntry, keeper: Optional[str]) -> None:
        self.tx, self.suspects = inspector.tx, inspector.suspects
        self.root, self.stated, self.home = root, entry.inventory, keeper or organisation_of(entry.origin)
        self.is_keeper = keeper == self.tx.me.name
        # What only the home itself can read is not open.
        self.rse_ids = [rse_id for rse_id, is_shared in inspector.rses.items() if is_shared or not self.is_keeper]
        is_dataset = root.row.identity.type == fields.DATASET
        self.collections = {root.did} if is_dataset else self.tx.rows.collections_below([root.did], set)
        self.causes = Causes(root.did, self.home)
        self.counts: Counter[tuple[str, ...]] = Counter()
        """How many DIDs each collection holds, by its scope and name."""

    def run(self) -> Inspected:
        held = self._sum_up(thorough=False)
        return self._at_home(held) if self.is_keeper else self._elsewhere(held)

    def _elsewhere(self, held: Inventory) -> Inspected:
        """Compares the sums with those that the home has stated."""
        self._find_parked_links()  # first, since a known cause saves the thorough pass
        stated = self.stated
        if stated is None:
            text = f"{self.home} has not stated yet what it holds in it; with nsync 0.2.0 it never does"
            return Inspected(self.causes.verdict(held.files) or Verdict(NOT_COMPARED, UNSTATED, text, "", held.files))
        if stated.lacks:
            if not held.agrees(stated) or stated.lacks == codes.LOST:
                self.causes.add_of_home(stated.lacks)
        elif not held.agrees(stated) and not self._is_explained:
            held = self._explained(held, stated)
        return Inspected(self.causes.verdict(held.files) or Verdict(COMPLETE, files=held.files))

    def _at_home(self, held: Inventory) -> Inspected:
        """Looks for losses, and returns the inventory to state if it has changed."""
        own = {did: self.counts[did.names] for did in self.collections if self._is_own(did)}
        for did, count in sorted(losses.lost(self.tx.session, own).items()):
            self.causes.add(codes.LOST, f"{did} has lost {count} of its DIDs since it was closed")
        self._find_parked_links()
        held = held._replace(lacks=next((cause for cause in self.causes.found if cause in AT_HOME), ""))
        verdict = self.causes.verdict(held.files) or Verdict(COMPLETE, files=held.files)
        return Inspected(verdict, held if held != self.stated else None)

    @property
    def _is_explained(self) -> bool:
        return any(cause != codes.UNREADABLE for cause in self.causes.found)

    def _explained(self, held: Inventory, stated: Inventory) -> Inventory:
        """Finds out why the sums differ. They may be equal without the keys of local users."""
        if held.files < stated.files:
            self.causes.add(
                codes.REMOVED, f"this Rucio has {held.files} of the {stated.files} files that {self.home} holds"
            )
            return held
        self.causes = Causes(self.root.did, self.home)
        held = self._sum_up(thorough=True)
        if not held.agrees(stated) and not self._is_explained:
            what = "files" if held.content != stated.content else "metadata"
            # The home may not know yet that a rule has overruled it.
            overruled = min(self.tx.catalogue.conflicts(self.collections), default=self.root.did)
            text = f"the {what} here are not those that {self.home} holds"
            Troubles(self.tx, [overruled]).add(self.causes, overruled, text, codes.DIFFERS)
        return held

    def _find_parked_links(self) -> None:
        if self.suspects == set():  # None means that all DIDs are suspects
            return
        for did in sorted(self.collections):
            if (first := parked.first_attachment(self.tx.connection, did)) is not None:
                reason = Reason(first.code, first.reason)
                self.causes.add(*_absent(first.fact, reason, is_hidden=first.kind is BatchKind.HIDDEN))

    # ---- one pass over the rows

    def _sum_up(self, thorough: bool) -> Inventory:
        """Sums up the rows. `thorough`: each of them is compared with the catalogue."""
        total = InventorySum()
        self.counts.clear()
        for part in _parts(chain([self.root], members(self.tx, self.collections, self.rse_ids, self.is_keeper))):
            doubtful = [member for member in part if thorough or self._is_doubtful(member)]
            shared = self._as_shared(doubtful) if doubtful else {}
            for link, did, row, is_readable in part:
                identity, values = shared.get(did) or (row.identity, compared_values(row))
                total.add(link, did, identity, values)
                if link is not None:
                    self.counts[link.parent_names] += 1
                if not is_readable:
                    self._add_unreadable(did)
        return total.inventory()

    def _add_unreadable(self, did: Did) -> None:
        is_example = not self.is_keeper and codes.UNREADABLE not in self.causes.found
        text = f"{did} has no replica that {'others' if self.is_keeper else 'users here'} can read"
        self.causes.add(codes.UNREADABLE, text, fix_of_unreadable(self.tx, did) if is_example else "")

    def _is_own(self, did: Did) -> bool:
        return self.is_keeper and self.tx.charter.is_home(self.tx.me, did.scope)

    def _is_doubtful(self, member: Member) -> bool:
        """Tells whether the row may have more, or something else, than what is shared."""
        if self.suspects is None or member.did in self.suspects or member.row.closed is not None:
            return True
        return self.is_keeper and (not self._is_own(member.did) or bool(self.tx.private.public_values(member.row)))

    def _as_shared(self, doubtful: Sequence[Member]) -> dict[Did, tuple[Identity, dict[str, Any]]]:
        """Returns the identity and the shared values of each row, and notes where they are not
        those of the catalogue."""
        facts: set[Fact] = {fact for member in doubtful for fact in (member.did, member.link) if fact is not None}
        entries, troubles = self.tx.catalogue.entries(facts), Troubles(self.tx, facts)
        found = {}
        for link, did, row, _ in doubtful:
            entry = entries.get(did)
            if link is not None and link not in entries and not troubles.is_withheld(self.causes, link, did):
                troubles.add(self.causes, link, f"{link} is in this Rucio, and not in the shared namespace")
            if isinstance(entry, DidEntry):
                found[did] = identity, values = self._shared_values(did, row, entry)
                wanted = compared_values(entry)
                names = sorted(wanted.keys() | values.keys())
                wrong = [field for field in names if not agree(field, wanted.get(field), values.get(field))]
                if identity != entry.identity:
                    wrong.append("size or checksum")
                if wrong and not troubles.is_withheld(self.causes, did):
                    troubles.add_fields(self.causes, did, wrong, isinstance(row, NoJsonEntry))
        return found

    def _shared_values(self, did: Did, row: DidEntry, entry: DidEntry) -> tuple[Identity, dict[str, Any]]:
        """Returns what is compared of a row: at the home all that is not private, and elsewhere the
        fields that are shared."""
        values, wanted = compared_values(row), compared_values(entry)
        if not self._is_own(did):
            parts = (None if there is None else here for here, there in zip(row.identity, entry.identity))
            return Identity._make(parts), {field: values[field] for field in values.keys() & wanted.keys()}
        for field, public in self.tx.private.public_values(row).items():
            if public is None and field in wanted:
                public = wanted[field]  # another instance has stated it
            if not agree(field, values[field], wanted.get(field)):
                values[field] = public
        return row.identity, {field: value for field, value in values.items() if value is not None}


def _absent(fact: Fact, waits: Optional[Reason], is_hidden: bool = False) -> tuple[str, str]:
    """Returns the cause and the text for a fact that has no row."""
    if waits is None:
        return codes.REMOVED, f"{fact} was removed from this Rucio"
    if is_hidden or waits.code is ReasonCode.HIDDEN:
        return codes.HIDDEN, f"{fact.child if isinstance(fact, Attachment) else fact} is hidden here"
    return codes.PARKED, f"{fact} is parked: {waits.text}"


def _parts(stream: Iterable[Member]) -> Iterator[list[Member]]:
    rest = iter(stream)
    while part := _next_part(rest):
        yield part


@collector_paused()
def _next_part(rest: Iterator[Member]) -> list[Member]:
    return list(islice(rest, PART_MEMBERS))
