"""Follows, with the model of the bridge, the scopes in which only one instance of a long history
may write: its shared scope and its private one.

The model has one writer. So it judges no private DID exactly that has lain in a collection of
another scope, where others can publish at any moment. Such a DID may be shared only if it has been
below a PUBLIC row.
"""

from __future__ import annotations

from collections.abc import Iterable

from tests.models.reference.bridge import DID, LINK, OPEN, PUBLIC, STATE, Fact, Facts, Model, Names, about, below, names
from tests.support.databases.instances import Instance
from tests.support.histories.facts import in_words, rows_at

_SHAPE = (DID, LINK, STATE, OPEN)


class OwnScopes:
    """Holds the model of one instance."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._model = Model()
        self._among_others: Names = frozenset()
        """The DIDs that have lain in a collection of another scope."""
        self._once_public: Names = frozenset()

    def note_users(self) -> None:
        """Takes over what users and daemons have changed."""
        self._model = self._model.after_act(self._model.rows, self._read())

    def note_run(self) -> None:
        """Runs the model after the node, which must have changed none of these rows."""
        rows = self._read()
        assert rows == self._model.rows, f"nsync has changed at its home: {in_words(rows ^ self._model.rows)}"
        self._model = self._model._replace(in_shared_scope=self._in(names(rows), self._instance.name)).after_run()

    def check_shared(self, shown: Iterable[Fact]) -> None:
        """Compares the model with what another instance shows."""
        judged = self._own(names(shown) | names(self._model.shared)) - self._in(self._among_others, self._private)
        found, expected = (_shape(about(facts, judged)) for facts in (shown, self._model.shared))
        assert not found - expected, f"{self._instance.name} shares {in_words(found - expected)}"
        assert not expected - found, f"{self._instance.name} does not share {in_words(expected - found)}"

    def check_named(self, in_the_logs: Names) -> None:
        allowed = self._model.ever_shared | (self._among_others & self._once_public)
        leaked = self._in(in_the_logs, self._private) - allowed
        assert not leaked, f"the logs name the private {sorted(leaked)}"

    @property
    def _private(self) -> str:
        return f"{self._instance.name}.private"

    def _read(self) -> Facts:
        rows = rows_at(self._instance)
        dids = names(rows)
        self._among_others |= below(dids - self._own(dids), rows, dids)
        self._once_public |= below(names(rows, STATE, PUBLIC), rows, dids)
        return about(rows, self._own(dids))

    def _own(self, dids: Names) -> Names:
        return self._in(dids, self._instance.name) | self._in(dids, self._private)

    @staticmethod
    def _in(dids: Names, scope: str) -> Names:
        return frozenset(did for did in dids if did.startswith(f"{scope}:"))


def _shape(facts: Facts) -> Facts:
    """Leaves out values and replicas, which can lose against those of others."""
    return frozenset(fact for fact in facts if fact.kind in _SHAPE)
