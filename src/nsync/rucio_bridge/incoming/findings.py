"""Remembers what the attempts to write a batch have found in the way, and decides which facts wait
alone (R7.6). It only reads Rucio's rows; `parking` writes what follows from it.

A batch normally waits as a whole. But three kinds of facts wait alone, while the rest is written:

    a foreign RSE         atlas shares an RSE whose name is taken at cms
    a DID with a twin     atlas publishes atlas:f, and a user of cms has a private file of that name
    an accepted fact      the operator of cms has accepted a parked batch without this fact, or has
                          hidden it

Their dependants wait with them: the replicas at that RSE, and the attachments of that file.

An attempt collects what does not fit in its `Refusals`, which end with it. `Findings` has what the
next attempt must know, so that it does not fail in the same way. `Parking` makes one for each
batch. It only grows, and a rollback leaves it as it is: the rows in the way were there before the
attempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Optional

from nsync.core.namespace.keys import Did, Fact, Rse, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming.checks import EntryChecks, erased_here, is_row_of
from nsync.rucio_bridge.status import parked, twins
from nsync.rucio_bridge.status.changed_fields import ChangedFields
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import Reason

ALONE_MAX = 100_000
"""How many facts of one batch can wait alone. If more do not fit, nothing is written. Each takes
about 500 bytes of memory."""


class Refusals:
    """The facts that one attempt has refused. The attempt succeeds only if there are none."""

    def __init__(self, reasons: dict[Fact, Reason], facts_max: int) -> None:
        self.reasons, self._facts_max = reasons, facts_max
        self.missing_ends: set[Fact] = set()
        """The DIDs and RSEs that refused links need, and that this Rucio lacks."""

    def add(self, reasons: Mapping[Fact, Reason]) -> None:
        """Notes facts that do not fit, until the limit is reached."""
        for fact, reason in reasons.items():
            if len(self.reasons) >= self._facts_max:
                return
            self.reasons[fact] = reason


class Findings:
    """What is in the way of one batch, as far as its attempts have found."""

    def __init__(self, tx: RucioTransaction, checks: EntryChecks, changed: ChangedFields) -> None:
        self._tx, self._checks, self._changed = tx, checks, changed
        self.waiting_alone: dict[Fact, Reason] = {}
        """The facts that wait alone for reasons of their own."""
        self.with_twins: dict[Fact, twins.Twin] = {}
        """Those of `waiting_alone` that have a twin."""
        self._without_row: set[Fact] = set()
        """The waiting facts that have no row here. Their links can have none either, and wait."""
        self.refused_dependants: set[Fact] = set()
        """The links that were refused only because an end is parked, or is a missing RSE."""
        self.made_by_users: set[Fact] = set()
        """The facts that have left the namespace, and whose rows belong to local users. The table
        of parked facts tells this only until they are unparked, and a later part may ask again."""

    # ---- what attempts find

    def refuse_link(self, link: Fact, refusals: Refusals) -> None:
        """Refuses a link because one of its ends has no row here.

        atlas attaches f to d, and cms has no row of f. If f is parked, the link is its dependant.
        Otherwise somebody has erased f at cms, and the reason tells the operator to restore it.
        """
        here = self._tx.rows.read(ends_of(link))
        missing = next(end for end in ends_of(link) if end not in here)
        refusals.missing_ends.add(missing)
        if isinstance(missing, Did) and not parked.among(self._tx.session, [missing]):
            refusals.add({link: erased_here(missing)})
        else:
            self.refused_dependants.add(link)
            refusals.add({link: parked.waits_for(missing, "is not in this Rucio")})

    def leave_out(self, refusals: Refusals) -> bool:
        """Lets the facts that an attempt has refused wait alone, so that the next attempt leaves
        them out. Returns False if they may not wait alone: then the whole batch must be parked.

        A changeset of atlas has a record, and a new RSE whose name is taken at cms. The RSE and its
        replicas wait alone, and the record is written. If a file of the record is refused instead,
        the whole changeset waits, since nobody may see half a record.
        """
        # Only new facts count. So each further attempt leaves out more, and the attempts end.
        refused = refusals.reasons.keys() - self.waiting_alone.keys()
        if not refused or len(self.waiting_alone) >= ALONE_MAX:
            return False

        foreign_rses = {fact for fact in refused if self._is_foreign_rse(fact)}
        if foreign_rses:  # only these for now; the next attempt shows what else does not fit
            self._let_wait_alone(foreign_rses, refusals)
            # An RSE that only a replica needs is not among the changes, and would not be parked.
            self._tx.catalogue.changes.add(foreign_rses)
            return True

        have_all_waited_alone = self._changed.has_parked and refused == parked.waiting_alone(self._tx.session, refused)
        if have_all_waited_alone:
            self._let_wait_alone(refused, refusals)
            self._without_row |= refusals.missing_ends
            return True
        return False

    def _is_foreign_rse(self, fact: Fact) -> bool:
        return isinstance(fact, Rse) and fact.instance != self._tx.me.name

    def _let_wait_alone(self, refused: set[Fact], refusals: Refusals) -> None:
        self._tx.rows.forget_rses()  # the failed attempt may have made some, which are undone now
        entries = self._tx.catalogue.entries(refused)
        actual = self._tx.rows.read(refused)
        for fact in refused:
            self.waiting_alone[fact] = refusals.reasons[fact]
            if not is_row_of(actual.get(fact), entries.get(fact)):
                self._without_row.add(fact)

    def add_twins(self, part: ChangedEntries) -> None:
        """Lets each DID that `part` names wait alone if it has a twin (R7.27).

        atlas publishes atlas:f, and a user of cms has a private file of that name. At cms, f waits
        alone with its links. If both files are equal, the links are written all the same.
        """
        found = self._find_twins(part)
        hidden = parked.hidden(self._tx.session, found)
        in_private_scopes = self._checks.in_private_scopes(found)
        for did, twin in found.items():
            if did in hidden or did in in_private_scopes:  # it is parked for that reason instead
                continue
            has_left = did in part and part[did] is None
            if has_left:
                self.made_by_users.add(did)
                continue
            self.with_twins[did] = twin
            self.waiting_alone[did] = twin.reason
            if not twin.is_same_file:
                self._without_row.add(did)

    def _find_twins(self, part: ChangedEntries) -> dict[Did, twins.Twin]:
        """Returns the twins of the DIDs in `part`, and of the parked DIDs that its links need."""
        named: set[Fact] = set()
        if self._changed.has_parked:
            named.update(part, chain.from_iterable(map(ends_of, part)))
        parked_without_row = twins.without_row(self._tx, [did for did in named if isinstance(did, Did)])
        shown = self._tx.catalogue.entries(parked_without_row) if parked_without_row else {}
        if not self._changed.is_captured:  # else the drain has judged these rows
            for fact, new_entry in part.items():
                entry = new_entry or part.before.get(fact)  # a DID that leaves may have a twin too
                if entry:
                    shown[fact] = entry
        return twins.find(self._tx, shown, part.new, parked_without_row)

    # ---- what follows for a fact

    def reasons_to_wait_alone(self, part: ChangedEntries, only_rses_and_twins: bool) -> dict[Fact, Reason]:
        """Returns the facts of `part` that wait alone, and their dependants, each with its reason.
        A removal is never among them.

        `only_rses_and_twins`: it returns only RSEs, DIDs with twins, and the links of these DIDs.
        """
        reasons: dict[Fact, Reason] = {}
        if not self.waiting_alone:
            return reasons
        for fact, entry in part.items():
            if entry is None:
                continue
            if only_rses_and_twins and not isinstance(fact, Rse) and self.twin_in(fact) is None:
                continue
            if fact in self.waiting_alone:
                reasons[fact] = self.waiting_alone[fact]
            elif (end := self._end_without_row(fact)) is not None:
                reasons[fact] = parked.waits_for(end, "does not fit here")
        return reasons

    def separate_batch_of(self, fact: Fact) -> Optional[parked.Batch]:
        """Returns the batch in which a fact waits alone; None if that is the one it came in. A
        foreign RSE and its replicas have a batch of their own, and so have the DIDs of one instance
        that have twins."""
        cause = self._end_without_row(fact) or fact
        if isinstance(cause, Rse) and self._is_foreign_rse(cause):
            return parked.batch_of_rse(cause)
        twin = self.twin_in(fact)
        return None if twin is None else twin.batch

    def is_dependant(self, fact: Fact) -> bool:
        """Tells whether a fact would fit, and waits only for a DID or RSE that it connects."""
        return fact in self.refused_dependants or self._end_without_row(fact) is not None

    def links_a_twin(self, link: Fact) -> bool:
        """Tells whether one end of a link is a private row, even if the shared DID has left."""
        return any(end in self.with_twins or end in self.made_by_users for end in ends_of(link))

    def twin_in(self, fact: Fact) -> Optional[twins.Twin]:
        """Returns the twin for which a DID or link waits. The links of an equal file do not."""
        if fact in self.with_twins:
            return self.with_twins[fact]
        for end in ends_of(fact):
            if end in self.with_twins and end in self._without_row:
                return self.with_twins[end]
        return None

    def _end_without_row(self, fact: Fact) -> Optional[Fact]:
        """Returns a DID or RSE that `fact` needs, and that waits without a row; else None."""
        return next((end for end in ends_of(fact) if end in self._without_row), None)
