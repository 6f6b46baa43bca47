"""Holds what a round is told, and how far it has come."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nsync.core.namespace.keys import Did
from nsync.importing.remote import tables
from nsync.importing.remote.choice import LocalScopes, SourceChoice
from nsync.importing.remote.plan import Plan, PlannedDid
from nsync.importing.remote.tables import Amount, SourceDid, total
from nsync.importing.writer.importer import Importer
from nsync.store.inheritance import reached_from
from nsync.store.sql.transactions import writing_unlocked


class RoundTerms(NamedTuple):
    """Holds what a round is told."""

    choice: SourceChoice
    now_ms: int
    pass_ms: int
    reading_s_max: float
    is_followed: bool
    """Tells whether further rounds follow this one (--follow)."""
    is_rechosen: bool
    may_remove: Callable[[Amount, Amount, bool, Callable[[], None]], bool]
    """Decides from what is here, what would go, and whether only an empty list says so. It calls
    the last argument before it asks the operator."""


@dataclass
class RoundState:
    """Says how far one round has come. Its DIDs have their names here, except in `plan`.

    `ImportRound` makes it from the database, and it is discarded with the round, also after an
    error. So nothing is ever undone in it. The next round starts from the stored rows, which is why
    `store` writes them at once.

    A selected DID that is due gets one of these results:

        result      when                                            where it is noted
        equal       it is written                                   `equal`, and its row
        left        it has failed, or is skipped or refused         the `problem` of its row
        postponed   it would lose something, or waits for such      `postponed`

    At the end of the round a postponed DID is read again, and is then equal or left. Or it waits
    for the operator. Whatever is `here` and not `equal` may differ from the source.
    """

    importer: Importer
    scopes: LocalScopes
    rows: dict[Did, SourceDid]
    """How each DID was last read, also if it could not be imported."""
    here: set[Did]
    """The DIDs of this source that are in this Rucio. A dry run writes none, so what it would have
    added is `equal` and not `here`."""
    plan: Plan = field(default_factory=Plan)
    """It is set once. Before that nothing is selected, so every DID may differ from the source."""
    equal: set[Did] = field(default_factory=set)
    postponed: dict[Did, tuple[PlannedDid, Amount]] = field(default_factory=dict)
    """Each with how much it would lose."""

    def local(self, did: Did) -> Did:
        """Returns the name that a DID of the source has here."""
        return Did(self.scopes.proposed(did.scope), did.name)

    def row_of(self, planned: PlannedDid) -> SourceDid:
        """Returns the stored row of a DID, or an empty one."""
        did = self.local(planned.did)
        return self.rows.get(did) or SourceDid(did, planned.did.scope, planned.row.did_type)

    def amount_of(self, dids: Iterable[Did]) -> Amount:
        """Counts imported DIDs, with their files and replicas."""
        return total(Amount(1, self.rows[did].files, self.rows[did].replicas) for did in dids)

    def drops_removed_child(self, planned: PlannedDid) -> bool:
        """Tells whether a container has lost a child that is to be removed here."""
        dropped = set(self.row_of(planned).children) - set(planned.children)
        return any(self.local(child) in self.plan.going for child in dropped)

    def unproven_below(self, start: Iterable[Did]) -> list[SourceDid]:
        """Returns the collections at or below `start`, which has names at the source, that may have
        more here than there."""
        unproven = []
        for did in reached_from(start, self.plan.children):
            planned, local = self.plan.selected.get(did), self.local(did)
            if planned is None or local not in self.here or local in self.equal:
                continue
            row = self.rows[local]
            if has_changed(row, planned) or local in self.postponed or row.problem or not planned.row.counts_content:
                unproven.append(row)
        return unproven

    def store(self, rows: Sequence[SourceDid]) -> None:
        """Notes rows, and writes them unless this is a dry run."""
        self.rows.update((row.did, row) for row in rows)
        self._persist(tables.put_dids, rows)

    def drop(self, dids: set[Did]) -> None:
        """Notes that DIDs are not here, and deletes their rows unless this is a dry run."""
        self.here -= dids
        self._persist(tables.drop_dids, dids)

    def _persist(self, write: Callable[..., None], values: Any) -> None:
        if values and not self.importer.dry_run:
            with writing_unlocked(self.importer.database.engine) as connection:
                write(connection, self.importer.source, values)


def has_changed(row: SourceDid, planned: PlannedDid) -> bool:
    """Tells whether the listings of the source say something new about a DID."""
    return (row.stamp, row.children) != (planned.stamp, planned.children)
