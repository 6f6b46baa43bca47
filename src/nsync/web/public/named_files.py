"""Lists those files of a collection whose true names contain a text, in pages.

No index finds a part of a name, and only the record's document tells the true ones. So all names
are read, but only as texts. The true name of a file, and whether it is shown, cost more. They are
found in the order of the page, until that is full.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Collection, Iterator
from functools import cache
from operator import itemgetter
from typing import Any

from more_itertools import chunked

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.records.true_names import TrueNames, composed
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.visibility import Located
from nsync.store.records.documents import DOCUMENTS_AT_ONCE, published_documents
from nsync.web.public import links
from nsync.web.public.files import Cursor, page_of
from nsync.web.public.view import PublicView

FILES_MAX = 100_000
"""The size of the largest collection that may be searched. Each page of a search reads all names,
at about 2 CPU microseconds for each."""


def page(view: PublicView, located: Located, text: str, cursor: Cursor, limit: int) -> dict[str, Any]:
    """Returns the next files that have `text` in their names, in any letter case. A text with a
    star is also a pattern for the whole name, with or without its folders."""
    files: list[Did] = []
    # Only one batch of documents is in memory. Each may have files for this page.
    for datasets in view.catalogue.batches(view.datasets_in(located.did), DOCUMENTS_AT_ONCE):
        for some in chunked(_matching(view, located, datasets, _compared(text), cursor), limit + 1):
            shown = (link.child for link in links.shown_among(view, some))
            files = sorted({*files, *shown}, reverse=cursor.is_backward)[: limit + 1]
            if len(files) > limit and not cursor._replace(did=some[-1].child).precedes(files[-1]):
                break  # the further files of this batch come after the page
    return page_of(view, located, files, limit)


def _compared(name: str) -> str:
    return composed(name).casefold()


def _matching(
    view: PublicView, located: Located, datasets: Collection[Did], wanted: str, cursor: Cursor
) -> Iterator[Attachment]:
    """Yields in the order of the page the links to files whose names match, shown or not. The names
    are those that `files.true_names` gives."""
    documents, common_scope = dict(published_documents(view.catalogue, datasets)), cache(external)
    start, candidates = cursor.did.names, []
    for dataset, children in links.names_in(view, datasets):
        names = TrueNames(documents.get(dataset))
        folder = f"{dataset.name}/" if located.did_type == fields.CONTAINER else ""
        piece = max((part for part in re.split("[/*]", wanted) if part not in _compared(folder)), key=len, default="")
        for child in children:
            scope, _, name = child.partition(":")
            key = common_scope(scope), name
            if (key < start if cursor.is_backward else key > start) and names.may_have(piece, name):
                candidates.append((key, dataset, names, folder))

    pattern = re.compile(fnmatch.translate(re.sub(r"[\[?]", r"[\g<0>]", f"*/{wanted}")))
    for (scope, name), dataset, names, folder in sorted(candidates, key=itemgetter(0), reverse=cursor.is_backward):
        path = names.of(name)
        path = _compared(path if path == name else folder + path)
        if wanted in path or ("*" in wanted and pattern.match(f"/{path}")):
            yield Attachment(dataset, Did(scope, name))
