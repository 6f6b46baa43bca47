"""Computes what must be shown in the most obvious way: from whole logs, without slots, and not
incrementally.

`tests.reference.world` decides which statements count. Their result is not read from slots, as
everywhere else, but from all statements that were ever made. The model does not compute every
entry. It tells what no correct catalogue may show or leave out:

    R3.4        a DID, scope or RSE is shown iff some Assert is not silenced by a Retract
    R3.6        a DID has the identity that its home stated or saw first, by its stamps
    R6.2, R6.5  the closed and open-data state follow from the statements that nobody answered
    R6.4        an attachment or replica is shown only if it stands and both ends are shown
                if a rule hides something of this, there is a conflict
    R6.3, R6.6  there is no cycle of containers, and no DOI on two DIDs
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from nsync.core.catalogue.entries import Conflict, DidEntry, Entry
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, Replica, Rse, Scope, ends_of
from tests.reference.world import History, LoggedStatement
from tests.support.simulator.ledger import require


class Model:
    """Holds all statements that count."""

    def __init__(self, world: History) -> None:
        self._world = world
        self._said: dict[Key, list[LoggedStatement]] = defaultdict(list)
        for said, ruling in world.rulings:
            if ruling.effective:
                self._said[said.key].append(said)

    def facts(self) -> set[Fact]:
        """Returns every fact with an effective statement."""
        return {key for key, said in self._said.items() if said and not isinstance(key, Attribute)}

    def _saw(self, later: LoggedStatement, earlier: LoggedStatement) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        return self._world.saw(later.slot.dot, earlier.slot.dot)

    # ---- readings

    def stands(self, key: Key) -> bool:
        """Tells whether some Assert of `key` is in the past of no Retract that may silence it
        (R3.4)."""
        retracts = [r for r in self._said[key] if r.slot.retract]
        asserts = [a for a in self._said[key] if not a.slot.retract]
        return any(
            not any(self._saw(r, a) and self._world.silences(key, r.slot, a.slot) for r in retracts) for a in asserts
        )

    def unanswered(self, key: Key) -> list[Any]:
        """Returns the values that their authors have not replaced or withdrawn, and that nobody
        answered who had seen them."""
        name = self._world.charter.name_of
        said = self._said[key]
        replaced = [
            one
            for one in said
            for other in said
            if name(other.slot.dot.author) == name(one.slot.dot.author) and self._saw(other, one)
        ]
        current = [one for one in said if not one.slot.retract and one not in replaced]
        return [one.slot.value for one in current if not any(self._saw(other, one) for other in current)]

    def identity(self, did: Did) -> Any:
        """Returns the identity that the home stated or saw first (R3.6)."""
        claims = [said for said in self._said[did] if not said.slot.retract]
        return min(claims, key=lambda claim: self._place(did.scope, claim)).slot.value

    def _place(self, scope: str, claim: LoggedStatement) -> tuple[Any, ...]:
        """Returns when the home made the claim, or had it in its past. Claims that it has not seen
        come last."""
        home = self._world.charter.home(scope)
        assert home is not None, "what counts is in a scope with a home"
        nodes = [node for key in home.keys for node in self._world.counted_segments(key.author)]
        seen = [
            (node.header.stamp, node != claim.node)
            for node in nodes
            if node == claim.node or claim.node.hash in node.past
        ]
        return (not seen, min(seen, default=None), claim.slot.order)


def check(model: Model, shown: Mapping[Fact, Entry], conflicts: Mapping[Fact, Sequence[Conflict]]) -> None:
    """Raises BrokenPromise if a catalogue shows what it must not, or leaves out what it must
    show."""
    facts = model.facts() | set(shown)
    for fact in facts:
        if isinstance(fact, (Did, Scope, Rse)):
            stands = model.stands(fact)
            require(
                stands == (fact in shown),
                f"{fact} is {'not ' * stands}shown, and {'it stands' if stands else 'it does not stand'}",
            )
    for did, entry in shown.items():
        if isinstance(did, Did) and isinstance(entry, DidEntry):
            _check_did(model, did, entry)
    for fact in facts:
        if isinstance(fact, (Attachment, Replica)):
            _check_between(model, fact, shown, conflicts)
    _check_unique([entry.doi for entry in shown.values() if isinstance(entry, DidEntry) and entry.doi is not None])
    _check_acyclic([fact for fact in shown if isinstance(fact, Attachment)])


def _check_did(model: Model, did: Did, entry: DidEntry) -> None:
    identity = model.identity(did)
    require(entry.identity == identity, f"{did} is shown as {entry.identity}, and its home's log puts {identity} first")
    states = model.unanswered(Attribute(did, keys.OPENDATA))
    state = max(states, default=None)
    require(entry.opendata == state, f"{did} is shown as {entry.opendata}, and what is said of it is {states}")
    closed = (
        None
        if identity.type == keys.FILE
        else True in model.unanswered(Attribute(did, keys.CLOSED)) or state is not None
    )
    require(entry.closed == closed, f"{did} is shown with closed = {entry.closed}, and it is {closed}")


def _check_between(
    model: Model, fact: Attachment | Replica, shown: Mapping[Fact, Entry], conflicts: Mapping[Fact, Sequence[Conflict]]
) -> None:
    possible = model.stands(fact) and all(end in shown for end in ends_of(fact))
    require(possible or fact not in shown, f"{fact} is shown, and it is retracted or one of its ends is not there")
    if isinstance(fact, Attachment) and possible and fact not in shown:
        require(bool(conflicts.get(fact)), f"{fact} is not shown, and no conflict says why")


def _check_unique(dois: Sequence[str]) -> None:
    twice = sorted({doi for doi in dois if dois.count(doi) > 1})
    require(not twice, f"the DOIs {twice} are on several DIDs")


def _check_acyclic(edges: Iterable[Attachment]) -> None:
    left = set(edges)
    while True:
        parents = {edge.parent for edge in left}
        kept = {edge for edge in left if edge.child in parents}
        if kept == left:
            break
        left = kept
    require(not left, f"these attachments make a cycle: {', '.join(sorted(map(str, left)))}")
