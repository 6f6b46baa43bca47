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
        with_several = [name for name in self._voters if len(self._held_by([name])) > 1]
        counts = [self._count(name, name in proposers) for name in dict.fromkeys([*proposers, *with_several])]
        return [*counts, *self._kept_by_leavers()]

    def _count(self, name: str, is_proposer: bool) -> str:
        held = self._held_by([name])
        text = f"{name} would hold {self._share(held)}"
        if others := [voter for voter in held if voter != name]:
            text += f": it votes for {' and '.join(others)}"
        rekeyed = [voter for voter in self._voters if voter not in held and self._gets_a_key(voter)]
        if is_proposer and rekeyed:
            most = self._held_by([name, *rekeyed])
            text += f". If it holds the new root keys of {' and '.join(rekeyed)}, it has {self._share(most)}"
        return text

    def _share(self, held: Collection[str]) -> str:
        total = len(self._voters)
        majority = ", which is A MAJORITY ON ITS OWN" if total > 1 and 2 * len(held) > total else ""
        return f"{len(held)} of {total} votes{majority}"

    def _kept_by_leavers(self) -> Iterator[str]:
        for name, entry in self._new.items():
            if "left" in entry and "left" not in self._old.get(name, {}):
                for kept in self._held_by([name]):
                    yield (
                        f"{name} KEEPS the vote of {kept}, and the instances that it runs for {kept}, such as a"
                        f" sidecar, stay. To end that, another heir runs 'nsync charter roots {kept} --root KEY'"
                    )

    def _held_by(self, names: Collection[str]) -> list[str]:
        """Returns the voters for which the organisations `names` can sign together."""
        held = set(names)
        while True:
            keys = {root for name in held for root in self._roots.get(name, ())}
            gained = {name for name in self._new if name not in held and self._is_held(name, held, keys)}
            if not gained:
                return [name for name in self._voters if name in held]
            held |= gained

    def _is_held(self, name: str, holders: Collection[str], keys: set[bytes]) -> bool:
        entry, roots = self._new[name], self._roots[name]
        if heir_in(entry) in holders or len(roots & keys) >= entry["threshold"]:
            return True
        # An heir keeps its keys when a version only stops naming it.
        return heir_in(self._old.get(name, {})) in holders and not roots.isdisjoint(self._old_roots[name])

    def _gets_a_key(self, name: str) -> bool:
        return bool(self._roots[name] - self._old_roots.get(name, set()))
