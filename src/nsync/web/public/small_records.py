"""Lists many small records together with their files, by as many queries as one takes.

This is only a shortcut, as `lookup` is. It has the PUBLIC datasets that are complete, and leaves
all others out. The client asks for those one by one, and is then told what they lack.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from nsync.core.namespace.keys import Did
from nsync.records.file_lists import shortfall
from nsync.records.true_names import TrueNames
from nsync.rucio_access.tables.visibility import Located
from nsync.rucio_bridge import completeness
from nsync.store import comparisons
from nsync.web.public import links, records, storage
from nsync.web.public.files import PAGE_MAX
from nsync.web.public.view import PublicView

FILES_MAX = 100
"""How many files a small record has at most. For a larger one, two requests of its own matter
little."""
DOCUMENTS_CHARS_MAX = 1 << 20
"""Once the documents of an answer have this size, no further record is added."""


def listed(view: PublicView, dids: Sequence[Did]) -> dict[str, Any]:
    """Returns the small records among the first of `dids`, and how many of `dids` it has read."""
    small, read = _small_datasets(view, dids)
    content = _whole_content(view, small)
    described = storage.describe(view, sorted({file for files in content.values() for file in files}), {})
    by_did = {Did(file["scope"], file["name"]): file for file in described}

    answered: list[dict[str, Any]] = []
    chars = 0
    for did, record in zip(content, records.without_holdings(view, [small[did] for did in content])):
        if chars >= DOCUMENTS_CHARS_MAX:
            return {"read": dids.index(did), "records": answered}
        chars += len(json.dumps(record))
        names = TrueNames(record["document"])
        files = [{**by_did[file], "path": names.of(file.name)} for file in content[did] if file in by_did]
        size = sum(file["bytes"] or 0 for file in files)
        if len(files) == len(content[did]) and not shortfall(record["document"], len(files), size):
            record.update(length=len(files), bytes=size, incomplete=None, suspended=[], files=files)
            answered.append(record)
    return {"read": read, "records": answered}


def _small_datasets(view: PublicView, dids: Sequence[Did]) -> tuple[dict[Did, Located], int]:
    """Returns the small PUBLIC datasets among as many of `dids` as have a page of files, and that
    number."""
    located = view.public_datasets(dids)
    counts = links.counts(view, located, FILES_MAX + 1)
    small: dict[Did, Located] = {}
    files = 0
    for number, did in enumerate(dids):
        if did in counts and counts[did] <= FILES_MAX:
            files += counts[did]
            if files > PAGE_MAX:
                return small, number
            small[did] = located[did]
    return small, len(dids)


def _whole_content(view: PublicView, datasets: dict[Did, Located]) -> dict[Did, list[Did]]:
    """Returns the files of each dataset that hides none, has lost none, and lacks none that its
    home has stated."""
    all_links = sorted(links.all_in(view, datasets))
    hiding = {link.parent for link in set(all_links) - links.shown_among(view, all_links)}
    content: dict[Did, list[Did]] = defaultdict(list)
    for link in all_links:
        content[link.parent].append(link.child)
    me = view.sums.tx.me
    own = {did: len(content[did]) for did in datasets if view.charter.is_home(me, did.scope)}
    lost = completeness.lost(view.session, own)
    inventories = {did: stated for did, (stated, _) in completeness.inventories(view.catalogue, datasets).items()}
    whole = {}
    for did in datasets:
        stated = inventories.get(did)
        lacks_some = stated is not None and (stated.files > len(content[did]) or stated.lacks == comparisons.LOST)
        if not lacks_some and did not in hiding and did not in lost:
            whole[did] = content[did]
    return whole
