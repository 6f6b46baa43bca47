"""Holds what runs have changed in one transaction, compressed: a million files take some 20 MB."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import zstandard

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import codec
from nsync.core.namespace.runs import RunTopic


class ChangedRun(NamedTuple):
    """Names packed files of which a run has changed a column or a replica."""

    topic: RunTopic
    origin: str
    """The instance that has stated it."""
    positions: Sequence[LogPosition]
    size: int
    """How many files these are."""
    compressed: bytes

    @classmethod
    def of(
        cls, topic: RunTopic, origin: str, positions: Sequence[LogPosition], columns: Sequence[Sequence[Any]]
    ) -> ChangedRun:
        """Returns the run with these `columns`."""
        return cls(topic, origin, positions, len(columns[0]), zstandard.compress(codec.pack(columns), 1))

    def columns(self) -> Sequence[Sequence[Any]]:
        """Returns the names of the files, and their new values or None. For a column, the three
        parts of their identities follow."""
        return codec.load(zstandard.decompress(self.compressed))  # type: ignore[no-any-return]
