"""Generates what the simulated users publish: random statements about few names, so that they meet.

Most ops are correct. Some conflict in type or content. Some concern scopes in which the author has
no rights, and must have no effect. Homes grant rights and revoke them.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity, Key, Replica, Rse, Scope
from nsync.core.namespace.ops import (
    ACKNOWLEDGE,
    VERBS,
    Assert,
    Grant,
    Retract,
    Revoke,
    Statement,
    encode_grant,
    encode_op,
    encode_revoke,
)
from tests.support.simulator.federation import SHARED

FILES, DATASETS, CONTAINERS = ("f1", "f2"), ("d1", "d2"), ("c1", "c2", "c3")
TYPES = {
    **dict.fromkeys(FILES, keys.FILE),
    **dict.fromkeys(DATASETS, keys.DATASET),
    **dict.fromkeys(CONTAINERS, keys.CONTAINER),
}
KINDS = ("did",) * 4 + ("edge",) * 4 + ("close",) * 2 + ("opendata", "doi", "rse", "replica", "scope")
OPS_MAX = 4
"""How many ops a normal changeset has at most. Most changesets are small."""
RIGHTS_SHARE, REVOKING_SHARE = 0.1, 0.3
"""The share of grants among all ops, and the share of grants and revocations for a home that has
granted something."""
PERMANENT_PREFIX = "kept"
"""The beginning of the names of datasets that nobody ever retracts."""
LONG_OPS = 4097
"""One op more than a segment holds, so the changeset has two segments."""


def sharing(home: str, others: Sequence[str]) -> list[bytes]:
    """Returns the ops by which `home` lets `others` write and publish in its shared scope."""
    verbs = tuple(sorted((*VERB_SETS["write"], *VERB_SETS["publish"])))
    return [encode_grant(Grant(name, home + SHARED, "", verbs, None)) for name in others]


class Workload:
    """Draws ops from one stream of random numbers."""

    def __init__(self, rng: random.Random, names: Sequence[str]) -> None:
        self._rng = rng
        self._names = names
        self._permanent_count = 0
        self._grants: dict[str, Sequence[Revoke]] = {name: () for name in names}
        """What each home can revoke."""

    def changeset(self, author: str, long: bool = False) -> list[bytes]:
        """Returns the ops of one changeset by `author`. With `long`, it has more ops than fit into
        one segment."""
        ops = [self.op(author) for _ in range(self._rng.randint(1, OPS_MAX))] + [self._permanent_dataset(author)]
        filling = [ACKNOWLEDGE] * (LONG_OPS - len(ops)) if long else []
        return [*ops[:1], *filling, *ops[1:]]

    def _permanent_dataset(self, author: str) -> bytes:
        """Returns an op for a dataset about which there is no other statement. An instance that has
        shown it must always show it."""
        self._permanent_count += 1
        return encode_op([Assert(Did(author, f"{PERMANENT_PREFIX}{self._permanent_count}"), Identity(keys.DATASET))])

    def granted(self, name: str, revocable: Sequence[Revoke]) -> None:
        """Sets what `name` can revoke from now on."""
        self._grants[name] = revocable

    def opening(self, author: str) -> list[bytes]:
        """Returns the first ops of `author`: all others may do anything in its own scope, and write
        in its shared scope."""
        others = [name for name in self._names if name != author]
        return [encode_grant(Grant(name, author, "", VERBS, None)) for name in others] + sharing(author, others)

    def op(self, author: str) -> bytes:
        """Returns one op: statements about one to three keys, a grant, or a revocation."""
        if self._rng.random() < (REVOKING_SHARE if self._grants[author] else RIGHTS_SHARE):
            return self._right(author)
        said = [self._statement(author) for _ in range(self._rng.choice((1, 1, 2, 3)))]
        return encode_op({statement.key: statement for statement in said}.values())

    def _right(self, author: str) -> bytes:
        if self._grants[author] and self._rng.randrange(2):
            return encode_revoke(self._rng.choice(self._grants[author]))
        scope = self._rng.choice((author, author, self._rng.choice(self._names)))
        to, prefix = self._rng.choice(self._names), self._rng.choice(("", "", "d", "f"))
        return encode_grant(
            Grant(to, scope, prefix, tuple(sorted(self._rng.sample(VERBS, self._rng.randint(1, len(VERBS))))), None)
        )

    def _statement(self, author: str) -> Statement:
        key, value = getattr(self, f"_{self._rng.choice(KINDS)}")(author)
        return Retract(key) if self._rng.randrange(4) == 0 else Assert(key, value)

    def _did(self, author: str) -> tuple[Key, object]:
        did = self._draw_did(author)
        kind = TYPES[did.name] if self._rng.randrange(10) else self._rng.choice("FDC")
        return did, self._content() if kind == keys.FILE else Identity(kind)

    def _edge(self, author: str) -> tuple[Key, object]:
        parent = self._draw_did(author, DATASETS + CONTAINERS)
        below = FILES if parent.name in DATASETS else DATASETS + CONTAINERS
        child = self._draw_did(author, below if self._rng.randrange(8) else tuple(TYPES))
        return Attachment(parent, child), True

    def _close(self, author: str) -> tuple[Key, object]:
        return Attribute(self._draw_did(author, DATASETS + CONTAINERS), keys.CLOSED), self._rng.choice(
            (True, True, False)
        )

    def _opendata(self, author: str) -> tuple[Key, object]:
        return Attribute(self._draw_did(author), keys.OPENDATA), self._rng.choice((keys.PUBLIC, keys.SUSPENDED))

    def _doi(self, author: str) -> tuple[Key, object]:
        prefix = self._rng.choice(self._names).upper()
        return Attribute(self._draw_did(author), keys.DOI), f"10.5072/{prefix}.{self._rng.randint(1, 2)}"

    def _rse(self, author: str) -> tuple[Key, object]:
        return Rse(author, "DISK"), True

    def _replica(self, author: str) -> tuple[Key, object]:
        return Replica(self._draw_did(author, FILES), Rse(author, "DISK")), self._rng.choice(("p/1", "p/2"))

    def _scope(self, author: str) -> tuple[Key, object]:
        return Scope(self._draw_scope(author)), True

    def _draw_did(self, author: str, names: Sequence[str] = tuple(TYPES)) -> Did:
        return Did(self._draw_scope(author), self._rng.choice(names))

    def _draw_scope(self, author: str) -> str:
        """Draws a scope: usually one of two scopes where the instances meet. In one of them all may
        write, and in the other one they need a grant."""
        if self._rng.randrange(4):
            return self._rng.choice((self._names[0] + SHARED, self._names[0] + SHARED, self._names[0]))
        return self._rng.choice((author, author + SHARED, self._rng.choice(self._names)))

    def _content(self) -> Identity:
        size = self._rng.randint(1, 2)
        return Identity(keys.FILE, size, bytes([size] * 4), None)
