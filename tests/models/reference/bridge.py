"""States what leaves a Rucio, from its rows and the acts of its users alone (R6.5, R7.2, R7.10,
R7.20, R9.4). It imports nothing of nsync.

Rows and the shared namespace are both sets of facts. A test tells a `Model` of each *act*, which is
one thing that a user or operator does, and of each *run*, which here means that the node works
until it is idle. After a run, `shared` is exactly what a peer must have. A node sees no state
between two runs, so what users have done and undone meanwhile does not count.

A curator of atlas makes the dataset d PUBLIC, so d and its file f enter. The curator suspends d:
both stay shared, but readers get neither. The curator reopens d and detaches f: now f leaves.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import NamedTuple, Optional

DID, LINK, REPLICA, STATE, OPEN, VALUE = "did", "link", "replica", "state", "open", "value"
FILE, PUBLIC, SUSPENDED, DRAFT = "F", "P", "S", "D"
RECORD_FIELDS = ("doi", "document")
"""The values that a draft keeps to itself."""


class Fact(NamedTuple):
    """One thing that a Rucio has about the DID `name`.

    kind      key                         value
    DID                                   the type
    LINK      a child or archive member
    REPLICA   the RSE
    STATE                                 the open-data state
    OPEN                                  (none: the collection is not closed)
    VALUE     the field                   its text
    """

    kind: str
    name: str
    key: str = ""
    value: str = ""

    @property
    def dids(self) -> set[str]:
        return {self.name, self.key} if self.kind == LINK else {self.name}


Facts = frozenset[Fact]
Names = frozenset[str]


def names(facts: Iterable[Fact], kind: str = DID, *values: str) -> Names:
    """Returns the DIDs that have a fact of this kind, with one of `values` if any are given."""
    return frozenset(fact.name for fact in facts if fact.kind == kind and (not values or fact.value in values))


def records(facts: Iterable[Fact]) -> Names:
    return names(facts, STATE, PUBLIC, SUSPENDED)


def links(facts: Iterable[Fact]) -> Facts:
    return frozenset(fact for fact in facts if fact.kind == LINK)


def about(facts: Iterable[Fact], dids: Set[str]) -> Facts:
    """Returns the facts that name nothing but `dids`."""
    return frozenset(fact for fact in facts if fact.dids <= dids)


def below(roots: Set[str], facts: Facts, within: Names) -> Names:
    """Returns `roots` and what they contain, without passing any DID that is not `within`."""
    found = within & roots
    while more := (within - found) & {link.key for link in links(facts) if link.name in found}:
        found |= more
    return found


def as_shared(rows: Facts) -> Facts:
    """Returns rows as a peer would have them: a draft has no state, DOI or document there, and a
    record is always closed."""
    open_data = records(rows)
    hidden = {Fact(OPEN, name) for name in open_data}
    for fact in rows:
        is_of_record = fact.kind == STATE or (fact.kind == VALUE and fact.key in RECORD_FIELDS)
        if is_of_record and fact.name not in open_data:
            hidden.add(fact)
    return rows - hidden


class Model(NamedTuple):
    """Holds what the acts so far have left."""

    rows: Facts = frozenset()
    """The rows that count. Those that are left over, or were changed without permission, do not."""
    shared: Facts = frozenset()
    after_reopening: frozenset[tuple[str, Fact]] = frozenset()
    """The links that were made in a reopened record, each with the instance that must close it."""
    to_erased: Facts = frozenset()
    """The shared links whose child was erased, until a run, or a close after it was made again."""
    withdrawn: Names = frozenset()
    """The DIDs that the operator has withdrawn. The test sets this field, and the next."""
    in_shared_scope: Names = frozenset()
    ever_shared: Names = frozenset()
    files_max: Optional[int] = None
    """The option `publish_max`."""

    # ---- acts

    def after_act(self, before: Facts, after: Facts, instance: str = "") -> Model:
        """Notes how a user with permission has changed the rows of an instance."""
        added = after - before
        # A fact without its value names a row, so a new value replaces the old one.
        replaced = {fact._replace(value="") for fact in before ^ after}
        rows = added | {fact for fact in self.rows if fact._replace(value="") not in replaced}

        # A link that is made in a reopened record waits until the same instance closes it.
        reopened = records(after) & names(after, OPEN)
        closed = names(before, OPEN) - names(after, OPEN)
        waiting = {(instance, link) for link in links(added) if link.name in reopened}
        for maker, link in self.after_reopening:
            if link in rows and not (maker == instance and link.name in closed):
                waiting.add((maker, link))
        # The name of an erased child may return for a private DID. Its old link is then new.
        erased = names(before) - names(after)
        to_erased = self.to_erased | {link for link in links(self.shared) if link.key in erased}
        to_erased -= {link for link in to_erased if link.name in closed and link.key in names(after)}
        return self._replace(rows=rows, after_reopening=frozenset(waiting), to_erased=to_erased)

    def after_restore(self, backup: Model, shared_since: Facts) -> Model:
        """Notes that the database was restored. `shared_since` is all that was shared at some time
        since the backup.

        What is shared comes back from the peers (R4.5). A row of the backup that has left the
        namespace since is left over (R5.7).
        """
        known = {fact._replace(value="") for fact in shared_since}
        private = {fact for fact in backup.rows if fact._replace(value="") not in known}
        return self._replace(
            rows=self.shared | private, after_reopening=backup.after_reopening, to_erased=backup.to_erased
        )

    def after_run(self) -> Model:
        """Notes a run of the node. It decides which DIDs are shared. Then each row that names only
        these is shared, except a late link."""
        entering = self._entering(self._candidates() - self.too_large())
        dids = entering | self._staying(entering)
        shared = about(as_shared(self.rows - self.late()), dids)
        return self._replace(shared=shared, ever_shared=self.ever_shared | dids, to_erased=frozenset())

    # ---- what must be shared

    def late(self) -> Facts:
        """Returns the links that wait for a close: those made in a reopened record (R6.5). One that
        is shared already does not wait, unless its child was erased and made again."""
        return frozenset(link for _, link in self.after_reopening) - (self.shared - self.to_erased)

    def too_large(self) -> Names:
        """Returns the DIDs that would bring more new files than the limit allows (R7.20)."""
        if self.files_max is None:
            return frozenset()
        new = self._entering(self._candidates()) - names(self.shared)
        files, rows = names(self.rows, DID, FILE), self.rows - self.late()
        return frozenset(did for did in new if len(below({did}, rows, new) & files) > self.files_max)

    def _candidates(self) -> Names:
        return names(self.rows) - self.withdrawn

    def _entering(self, candidates: Names) -> Names:
        """Returns the DIDs that have a reason to be shared now (R7.2)."""
        public = below(names(self.rows, STATE, PUBLIC), self.rows - self.late(), candidates)
        return public | (candidates & self.in_shared_scope)

    def _staying(self, entering: Names) -> Names:
        """Returns the shared DIDs that nobody has taken back (R7.10). They need no reason."""
        rows = self.rows - self.late()
        remaining = names(self.shared) & self._candidates()
        detached = {link.key for link in links(self.shared) - rows}
        made_anew = records(self.shared) - records(rows)  # only an erasure ends an open-data state
        gone = names(self.shared) - remaining
        # All below a DID that has gone, or has lost a parent or its state, needs a reason again: a
        # state of its own, or a parent that stays or enters.
        in_question = below(gone | detached | made_anew, self.shared, names(self.shared))
        by_themselves = (remaining - in_question) | records(rows)
        return below(by_themselves | entering, rows, remaining | entering)

    # ---- what follows from it

    def may_be_asserted(self, earlier: Model) -> Facts:
        """Returns what the run since `earlier` may put into the log. It may state again what was
        shared before."""
        return self.shared | earlier.shared

    def may_be_retracted(self, fact: Fact) -> bool:
        """Tells whether the log may retract `fact`, which comes without its value. A retraction
        names DIDs too, so it must not be about private ones."""
        return fact.dids <= self.ever_shared and fact not in {shared._replace(value="") for shared in self.shared}

    def withheld(self) -> Facts:
        """Returns the late links that must be listed as withheld."""
        return frozenset(link for link in about(self.late(), self._candidates()) if link.name in names(self.shared))

    def for_readers(self) -> Facts:
        """Returns what readers get, at the home as at a peer (R9.4). They get an archive as one
        file."""
        listed = self.shared - {link for link in links(self.shared) if link.name in names(self.shared, DID, FILE)}
        not_suspended = names(listed) - names(listed, STATE, SUSPENDED)
        return about(listed, below(names(listed, STATE, PUBLIC), listed, not_suspended))
