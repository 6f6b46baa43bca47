"""Reads the links of datasets to their files all at once, where `files` reads them in pages."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.web.public.view import PublicView

_LINK = ("c.scope", "c.name", "c.child_scope", "c.child_name")


def counts(view: PublicView, datasets: Collection[Did], most: int) -> dict[Did, int]:
    """Returns how many links each dataset has, but counts no further than `most`."""
    first = f"SELECT 1 FROM contents c WHERE c.scope = d.scope AND c.name = d.name LIMIT {most}"
    columns = f"d.scope, d.name, (SELECT count(*) FROM ({first}) some_links)"
    rows = look_up(view.session, columns, "dids d", ("d.scope", "d.name"), list(map(names_of, datasets)))
    return {Did(external(scope), name): count for scope, name, count in rows}


def all_in(view: PublicView, datasets: Collection[Did]) -> Iterator[Attachment]:
    """Yields all links of these datasets, also the private ones."""
    keys = list(map(names_of, datasets))
    return map(_link, look_up(view.session, ", ".join(_LINK), "contents c", _LINK[:2], keys, many=True))


def names_in(view: PublicView, datasets: Collection[Did]) -> Iterator[tuple[Did, list[str]]]:
    """Yields each dataset with the same children, as SCOPE:NAME in Rucio's spelling. One row for
    each dataset takes a fraction of the time of one for each file."""
    aggregate = "json_agg" if view.is_postgresql else "json_group_array"
    children = f"SELECT CAST({aggregate}(c.child_scope || ':' || c.child_name) AS TEXT) FROM contents c"
    columns = f"d.scope, d.name, ({children} WHERE c.scope = d.scope AND c.name = d.name)"
    rows = look_up(view.session, columns, "dids d", ("d.scope", "d.name"), list(map(names_of, datasets)))
    return ((Did(external(scope), name), json.loads(names or "[]")) for scope, name, names in rows)


def shown_among(view: PublicView, links: Collection[Attachment]) -> set[Attachment]:
    """Returns the links that the audience sees."""
    columns = f"{', '.join(_LINK)}, {view.visibility.shows_sql(*_LINK[2:])} AS is_shown"
    keys = [(*names_of(link.parent), *names_of(link.child)) for link in links]
    rows = look_up(view.session, columns, "contents c", _LINK, keys)
    return view.visibility.shown_links([_link(row) for row in rows if row.is_shown])


def _link(row: Sequence[Any]) -> Attachment:
    return Attachment(Did(external(row[0]), row[1]), Did(external(row[2]), row[3]))
