"""Names the situations that the rule tells apart, so that tests can check that their histories get
there. Each is recognised in the model, before and after a run of the nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from tests.models.reference.bridge import (
    DRAFT,
    LINK,
    OPEN,
    PUBLIC,
    STATE,
    SUSPENDED,
    Model,
    Names,
    links,
    names,
    records,
)


def _entered(before: Model, after: Model) -> Names:
    return names(after.shared) - names(before.shared)


def _left(before: Model, after: Model) -> Names:
    return names(before.shared) - names(after.shared)


def _detached(before: Model) -> set[str]:
    return {link.key for link in links(before.shared) - before.rows} & names(before.rows)


def _children(model: Model, parents: Names) -> set[str]:
    return {fact.key for fact in model.rows if fact.kind == LINK and fact.name in parents}


def _reopened(model: Model) -> Names:
    return records(model.rows) & names(model.rows, OPEN)


SITUATIONS: Mapping[str, Callable[[Model, Model], object]] = {
    "enters by its state": lambda before, after: _entered(before, after) & names(after.rows, STATE, PUBLIC),
    "enters by a parent": lambda before, after: _entered(before, after) - records(after.rows) - after.in_shared_scope,
    "enters by its scope": lambda before, after: _entered(before, after) & after.in_shared_scope,
    "returns": lambda before, after: _entered(before, after) & before.ever_shared,
    "enters a reopened record": lambda before, after: any(
        link.name in _reopened(after) for link in links(after.shared - before.shared)
    ),
    "is private in a suspended record": lambda _, after: (
        _children(after, names(after.shared) - names(after.for_readers())) - names(after.shared) - after.withdrawn
    ),
    "is a draft": lambda _, after: names(after.rows, STATE, DRAFT) & names(after.shared),
    "is suspended": lambda _, after: names(after.shared, STATE, SUSPENDED),
    "is late and private": lambda _, after: {link.key for link in after.withheld()} - names(after.shared),
    "is late and shared": lambda _, after: {link.key for link in after.withheld()} & names(after.shared),
    "is withdrawn in a shared parent": lambda _, after: _children(after, names(after.shared)) & after.withdrawn,
    "is too large": lambda _, after: after.too_large(),
    "is erased": lambda before, after: _left(before, after) - names(after.rows),
    "has the name of an erased record": lambda before, after: (
        (records(before.shared) & names(after.rows)) - records(after.rows)
    ),
    "leaves by a detachment": lambda before, after: _left(before, after) & _detached(before),
    "leaves with its parent": lambda before, after: (
        (_left(before, after) & names(after.rows)) - _detached(before) - after.withdrawn
    ),
    "stays after a detachment": lambda before, after: _detached(before) & names(after.shared),
    "stays without a reason": lambda _, after: (
        names(after.shared) - after.in_shared_scope - records(after.rows) - {link.key for link in links(after.shared)}
    ),
}


def situations(before: Model, after: Model) -> set[str]:
    return {name for name, is_reached in SITUATIONS.items() if is_reached(before, after)}
