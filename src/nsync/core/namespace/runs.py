"""Encodes and recognises runs. A run says the same kind of thing about many files of one scope:
where they are at one RSE, or what one of their columns or JSON keys is.

A run travels as plain ops of statements, so no rule of the catalogue knows runs, and every release
reads them. They only let the store keep files packed (`store.catalogue.run_index`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Did, Rse, Wire, typed_key
from nsync.core.namespace.ops import OP_BYTES_MAX, STATEMENTS_KIND, STATEMENTS_MAX

STATEMENTS_MIN = 8
"""How many statements an op of a run has at least. Whoever reads a packed file reads all such
ops about it and its neighbours, so they must not become many."""

COLUMNS = frozenset(fields.METADATA) - {"transient"}
"""The columns that a run can change. A flag is none of them, since false is no value."""

JSON_CHARS_MAX = 1000
"""How long the value of a JSON key may be in a run. A packed file has few ops of runs, so it stays
within the limit for the metadata of a DID, which only the rules apply."""


class RunTopic(NamedTuple):
    """Says what a run is about. It has either an `rse`, or a `column`, which may also be the field
    of a JSON key."""

    scope: str
    column: Optional[str] = None
    rse: Optional[Rse] = None

    @property
    def is_json(self) -> bool:
        """Tells whether the run is about a JSON key."""
        return self.column is not None and self.column.startswith(fields.JSON_PREFIX)

    def keys(self, names: Sequence[str]) -> list[Wire]:
        """Returns the wire key for each file."""
        scope = self.scope
        if self.rse is None:
            return [(fields.ATTRIBUTE, self.column, fields.DID, scope, name) for name in names]
        _, instance, rse = self.rse
        return [(fields.REPLICA, scope, name, instance, rse) for name in names]

    def facts(self, names: Sequence[str]) -> list[Any]:
        """Returns the fact that changes for each file: the file itself, or its replica."""
        return list(map(typed_key, self.keys(names))) if self.rse else [Did(self.scope, name) for name in names]

    def by_name(self, stated: Mapping[Wire, Any]) -> dict[str, Any]:
        """Returns the values of an op about this topic by the names of the files."""
        at = 4 if self.rse is None else 2
        return {key[at]: value for key, value in stated.items()}


def topic_of(key: Wire) -> Optional[RunTopic]:
    """Returns the topic of a run that can have a statement about `key`; None if none can."""
    if key[0] == fields.REPLICA:
        return RunTopic(key[1], rse=typed_key((fields.RSE, *key[3:])))  # type: ignore[arg-type]
    if key[0] != fields.ATTRIBUTE or key[2] != fields.DID:
        return None
    topic = RunTopic(key[3], column=key[1])
    return topic if topic.column in COLUMNS or topic.is_json else None


def common_topic(stated: Mapping[Wire, Any]) -> Optional[RunTopic]:
    """Returns the topic of an op that has the form of a run; None for any other op."""
    if len(stated) < STATEMENTS_MIN or (topic := topic_of(first := next(iter(stated)))) is None:
        return None
    if set(map(len, stated)) != {len(first)}:
        return None
    if topic.keys(list(topic.by_name(stated))) != list(stated):
        return None
    return None if topic.is_json and not are_short(stated.values()) else topic


def are_short(json_values: Iterable[Optional[str]]) -> bool:
    """Tells whether a run can have each of these values of JSON keys."""
    return all(value is None or len(value) <= JSON_CHARS_MAX for value in json_values)


def ops_of_run(topic: RunTopic, values: Mapping[str, Any]) -> Iterator[tuple[Sequence[str], bytes]]:
    """Yields the ops that give the files these values, each with the names of its files. None is
    a Retract. All ops are about equally long, and none is checked."""
    names = list(values)
    said = [(key,) if value is None else (key, value) for key, value in zip(topic.keys(names), values.values())]
    count = -(-len(said) // STATEMENTS_MAX)
    for number in range(count):
        part = slice(number * len(said) // count, (number + 1) * len(said) // count)
        yield from _small_enough(names[part], said[part])


def _small_enough(names: Sequence[str], said: Sequence[Any]) -> Iterator[tuple[Sequence[str], bytes]]:
    """Yields the op with these statements, or its halves if long values make it too large."""
    op, half = codec.pack((STATEMENTS_KIND, *said)), len(said) // 2
    if len(op) <= OP_BYTES_MAX or not half:
        yield names, op
    else:
        yield from _small_enough(names[:half], said[:half])
        yield from _small_enough(names[half:], said[half:])
