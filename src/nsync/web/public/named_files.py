"""Lists those files of a collection whose true names contain a text, in pages.

No index finds a part of a name, and only the record's document tells the true ones. So all names
are read. Whether a file is shown costs more, and is asked only for about a page of them.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.records.true_names import TrueNames, composed
from nsync.rucio_access.tables.visibility import Located
from nsync.store.records.documents import DOCUMENTS_AT_ONCE, published_documents
from nsync.store.sql.queries import chunks
from nsync.web.public import links
from nsync.web.public.files import PAGE_MAX, Cursor, page_of
from nsync.web.public.view import PublicView

FILES_MAX = 100_000
"""The size of the largest collection that may be searched. Each page of a search reads all names,
at 9 to 17 CPU microseconds for each."""


def page(view: PublicView, located: Located, text: str, cursor: Cursor, limit: int) -> dict[str, Any]:
    """Returns the next files that have `text` in their names, in any letter case. A text with a
    star is also a pattern for the whole name, with or without its folders."""
    wanted = _compared(text)
    pattern = re.compile(fnmatch.translate(re.sub(r"[\[?]", r"[\g<0>]", f"*/{wanted}")))
    names = ((link, _compared(name)) for link, name in _names(view, located))
    matching = [link for link, name in names if wanted in name or ("*" in wanted and pattern.match(f"/{name}"))]
    following = [link for link in matching if cursor.precedes(link.child)]
    following.sort(key=attrgetter("child"), reverse=cursor.is_backward)
    files: dict[Did, None] = {}
    for some in chunks(following, PAGE_MAX):
        shown = links.shown_among(view, some)
        files.update((link.child, None) for link in some if link in shown)
        if len(files) > limit:
            break
    return page_of(view, located, list(files), limit)


def _compared(name: str) -> str:
    return composed(name).casefold()


def _names(view: PublicView, located: Located) -> Iterator[tuple[Attachment, str]]:
    """Yields each link to a file with the name that `files.true_names` gives it, shown or not."""
    for datasets in view.catalogue.batches(view.datasets_in(located.did), DOCUMENTS_AT_ONCE):
        documents = dict(published_documents(view.catalogue, datasets))
        true_names = {dataset: TrueNames(documents.get(dataset)) for dataset in datasets}
        for link in links.all_in(view, datasets):
            name = true_names[link.parent].of(link.child.name)
            if name != link.child.name and located.did_type == fields.CONTAINER:
                name = f"{link.parent.name}/{name}"
            yield link, name
