"""Writes the dataset replicas at foreign RSEs."""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.database import RucioTransaction


def update(tx: RucioTransaction, filled: Collection[Did]) -> None:
    """Follows the changes of the catalogue. `filled`: the datasets that got files in sheets."""
