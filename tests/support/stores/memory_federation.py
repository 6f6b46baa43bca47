"""Runs three instances in memory that write in one shared scope. Short functions make their
statements."""

from __future__ import annotations

from typing import Any, Optional

from nsync.core.catalogue.entries import Conflict, DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Identity, Scope
from nsync.core.namespace.ops import Assert, Retract
from tests.support.fixed_keys import GRANTS, NAMES, Writer
from tests.support.stores.outcomes import by_the_rules

SHARED = "atlas.shared"
KINDS = {"f": fields.FILE, "d": fields.DATASET, "c": fields.CONTAINER}
"""The type of each DID. A name begins with the letter of its type."""


def did(name: str, scope: str = SHARED) -> Did:
    return Did(scope, name)


def is_in(parent: str, child: str) -> Attachment:
    return Attachment(did(parent), did(child))


def exists(name: str, scope: str = SHARED, size: int = 1) -> Assert:
    kind = KINDS[name[0]]
    return Assert(did(name, scope), Identity(kind, size, bytes([size]) * 4) if kind == fields.FILE else Identity(kind))


def field(name: str, what: str, value: Any, scope: str = SHARED) -> Assert:
    return Assert(Attribute(did(name, scope), what), value)


def attach(parent: str, *children: str) -> list[Assert]:
    return [Assert(is_in(parent, child), True) for child in children]


def detach(parent: str, child: str) -> Retract:
    return Retract(is_in(parent, child))


def close(name: str, value: bool = True) -> Assert:
    return field(name, fields.CLOSED, value)


def publish(name: str, state: str = fields.PUBLIC) -> Assert:
    return field(name, fields.OPENDATA, state)


class Federation:
    """Holds atlas, which is the home of the shared scope, and cms and belle2, which may write in
    it. Their clocks differ by a second, and move at each exchange."""

    def __init__(self) -> None:
        self.writers = [Writer(name, 1_700_000_000_000 + 1000 * place) for place, name in enumerate(NAMES)]
        self.atlas, self.cms, self.belle2 = self.writers
        grants = self.atlas.publish(GRANTS)
        self.cms.receive(grants)
        self.belle2.receive(grants)

    def begin(self, *names: str) -> None:
        """Lets atlas make the scope and these DIDs. Then all instances receive them."""
        self.atlas.say(Assert(Scope(SHARED), True), *map(exists, names))
        self.sync()

    def sync(self) -> None:
        """Lets all instances receive everything, and checks that they agree with each other and
        with the reference."""
        for _ in range(2):
            for one in self.writers:
                for other in self.writers:
                    one.fetch(other)
                one.now_ms += 1000
        self.agree()

    def agree(self) -> None:
        first, *others = [(writer.state.catalogue, writer.state.conflicts) for writer in self.writers]
        assert others == [first] * len(others)
        assert self.atlas.state.recomputed() == first
        assert self.atlas.state.outcome == by_the_rules(self.atlas.state.history)

    def acknowledge(self) -> None:
        """Lets atlas receive everything, and then make a statement. So it acknowledges what the
        others have said."""
        self.sync()
        self.atlas.say(Assert(Scope("atlas"), True))
        self.sync()

    def shown(self, fact: Fact) -> bool:
        return fact in self.atlas.state.catalogue

    def entry(self, name: str, scope: str = SHARED) -> DidEntry:
        found = self.atlas.state.catalogue[did(name, scope)]
        assert isinstance(found, DidEntry)
        return found

    def content(self, parent: str) -> set[str]:
        """Returns the names of what a collection shows."""
        return {
            fact.child.name
            for fact in self.atlas.state.catalogue
            if isinstance(fact, Attachment) and fact.parent == did(parent)
        }

    def conflict(self, fact: Fact) -> Optional[Conflict]:
        """Returns the conflict about `fact`, or None. There may be at most one."""
        found = self.atlas.state.conflicts.get(fact, [])
        assert len(found) < 2, found
        return found[0] if found else None

    def rule(self, fact: Fact) -> Optional[str]:
        found = self.conflict(fact)
        return found.rule if found is not None else None
