"""Compares the rows of packed files with what is shown of them, for an audit (R7.1).

Both come as sheets, so most files are compared column by column.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.sheets import Sheet
from nsync.rucio_bridge.database import RucioTransaction


def unchanged_files(
    rows: Sequence[Sheet], positions: Mapping[str, Optional[LogPosition]], tx: RucioTransaction
) -> Iterator[str]:
    """Yields those files in `rows` of which the catalogue shows the same, apart from the replicas
    of other instances. They are of one scope, and `positions` has the op of each."""
    places = {name: (number, index) for number, one in enumerate(rows) for index, name in enumerate(one.names)}
    files = {name: position for name in places if (position := positions[name]) is not None}
    for sheet in tx.catalogue.packed.columns(rows[0].scope, files).sheets() if files else ():
        shown = sheet._replace(places=tuple(place for place in sheet.places if place.instance == tx.me.name))
        if shown == rows[places[shown.names[0]][0]]:
            yield from shown.names
            continue
        pairs: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for j, (number, i) in enumerate(map(places.__getitem__, shown.names)):
            pairs[number].append((i, j))
        for number, its in pairs.items():
            one, (in_rows, in_shown) = rows[number], zip(*its)
            if one.only(in_rows) != shown.only(in_shown):
                its = [(i, j) for i, j in its if one.statements(i) == shown.statements(j)]
            yield from (one.names[i] for i, _ in its)
