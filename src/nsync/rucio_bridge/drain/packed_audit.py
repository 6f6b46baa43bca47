"""Compares the rows of packed files with what is shown of them, for an audit (R7.1).

Both come as sheets, so most files are compared column by column.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.sheets import Sheet
from nsync.rucio_bridge.database import RucioTransaction


def unchanged_files(rows: Sheet, positions: Mapping[str, Optional[LogPosition]], tx: RucioTransaction) -> Iterator[str]:
    """Yields those files in `rows` of which the catalogue shows the same, apart from the replicas
    of other instances. `positions` has the op of each packed file."""
    files = {name: position for name in rows.names if (position := positions[name]) is not None}
    index_of = dict(zip(rows.names, range(len(rows.names))))
    for sheet in tx.catalogue.packed.columns(rows.scope, files).sheets():
        shown = sheet._replace(places=tuple(place for place in sheet.places if place.instance == tx.me.name))
        in_rows = list(map(index_of.__getitem__, shown.names))
        if rows.only(in_rows) != shown:
            in_rows = [i for j, i in enumerate(in_rows) if rows.statements(i) == shown.statements(j)]
        yield from (rows.names[index] for index in in_rows)
