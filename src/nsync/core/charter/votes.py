"""Counts the votes that a member would hold under a proposed version of the charter (R5.1).

    a member holds    its own vote, those of the members whose heir it is, and those of the members
                      for which its root keys can sign
    it may hold       the vote of each member that gets a new root key

No document proves who holds a new key, and the proposer decides whether an heir is recorded. So
voters are told both numbers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from nsync.core.charter.documents import Document
from nsync.core.charter.prefixes import entries_of
from nsync.core.charter.roots import heir_in, keys_in


class Votes:
    """Tells who holds which votes once the version `after` has followed `before`."""

    def __init__(self, before: Document, after: Document) -> None:
        self._old, self._new = entries_of(before), entries_of(after)
        self._roots = {name: keys_in(entry) for name, entry in self._new.items()}
        self._old_roots = {name: keys_in(entry) for name, entry in self._old.items()}
        self._voters = [name for name, entry in self._new.items() if "left" not in entry]

    def describe(self, proposers: Sequence[str]) -> list[str]:
        """Says how many votes each of `proposers` would hold, and anybody else with several."""
        with_several = [name for name in self._voters if len(self._votes_of([name])) > 1]
        counts = [self._count(name, name in proposers) for name in dict.fromkeys([*proposers, *with_several])]
        return [*counts, *self._votes_of_leavers()]

    def _count(self, name: str, is_proposer: bool) -> str:
        votes = self._votes_of([name])
        text = f"{name} would hold {self._share(votes)}"
        if foreign_votes := [voter for voter in votes if voter != name]:
            text += f": it votes for {' and '.join(foreign_votes)}"
        rekeyed = [voter for voter in self._voters if voter not in votes and self._gets_a_key(voter)]
        if is_proposer and rekeyed:
            possible_votes = self._votes_of([name, *rekeyed])
            text += f". If it holds the new root keys of {' and '.join(rekeyed)}, it has {self._share(possible_votes)}"
        return text

    def _share(self, votes: Collection[str]) -> str:
        total = len(self._voters)
        majority = ", which is A MAJORITY ON ITS OWN" if total > 1 and 2 * len(votes) > total else ""
        return f"{len(votes)} of {total} votes{majority}"

    def _votes_of_leavers(self) -> Iterator[str]:
        """Warns of each vote that a leaving member could still cast for another one."""
        for name, entry in self._new.items():
            if "left" in entry and "left" not in self._old.get(name, {}):
                for voter in self._votes_of([name]):
                    yield (
                        f"{name} KEEPS the vote of {voter}, and the instances that it runs for {voter}, such as a"
                        f" sidecar, stay. To end that, another heir runs 'nsync charter roots {voter} --root KEY'"
                    )

    def _votes_of(self, names: Collection[str]) -> list[str]:
        """Returns the voters for which the organisations `names` can sign together."""
        controlled = set(names)
        while True:  # a member that is gained may be the heir of another one
            keys = {root for name in controlled for root in self._roots.get(name, ())}
            gained = {
                name for name in self._new if name not in controlled and self._is_controlled(name, controlled, keys)
            }
            if not gained:
                return [name for name in self._voters if name in controlled]
            controlled |= gained

    def _is_controlled(self, name: str, controllers: Collection[str], keys: set[bytes]) -> bool:
        """Tells whether the organisations `controllers`, which have the root keys `keys`, can sign
        for `name`."""
        entry, roots = self._new[name], self._roots[name]
        if heir_in(entry) in controllers or len(roots & keys) >= entry["threshold"]:
            return True
        # An heir keeps its keys when a version only stops naming it.
        return heir_in(self._old.get(name, {})) in controllers and not roots.isdisjoint(self._old_roots[name])

    def _gets_a_key(self, name: str) -> bool:
        return bool(self._roots[name] - self._old_roots.get(name, set()))
