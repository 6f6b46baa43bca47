"""Bounds batches of DIDs by the bytes of their documents and metadata, which can have megabytes
each. A limit on their number alone would allow gigabytes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Optional, TypeVar

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import Did, Fact, Key, anchor_of, ends_of, fact_of

PART_BYTES = 16 << 20
"""How many bytes of values are worked on at once. That takes some ten times as much memory."""
FEW_DIDS = 8
"""Up to how many DIDs are read together without asking for their sizes: at most 40 MiB."""
SMALL_BYTES = 1000
"""Up to which size the values of a DID do not count, since the limits on numbers bound them."""

Sizes = Callable[[Collection[Did]], Mapping[Did, int]]
"""Returns the bytes of the values of those DIDs that have more than SMALL_BYTES."""

K = TypeVar("K", bound=Key)


def in_parts(keys: Collection[K], *sources: Sizes) -> Iterator[Collection[K]]:
    """Splits `keys` into at least one part, so that the DIDs which each part names have about
    PART_BYTES in all `sources`. The keys about a DID stay with its replicas, and with its links to
    the DIDs that contain it."""
    dids, sizes = _named_dids(keys), Counter[Did]()
    if len(dids) > FEW_DIDS:
        for source in sources:
            sizes.update(source(dids))
    if sum(sizes.values()) <= PART_BYTES:
        yield keys
        return
    by_anchor: dict[Fact, list[K]] = {}
    for key in keys:
        by_anchor.setdefault(anchor_of(key), []).append(key)
    part, part_sizes = list[K](), dict[Did, int]()
    for group in by_anchor.values():
        added = {did: sizes[did] for did in _named_dids(group) if did in sizes and did not in part_sizes}
        if added and sum(part_sizes.values()) >= PART_BYTES:
            yield part
            part, part_sizes = [], {did: sizes[did] for did in _named_dids(group) if did in sizes}
        part += group
        part_sizes.update(added)
    yield part


def value_bytes(entry: Optional[Entry]) -> int:
    """Returns about how many bytes the document and the metadata of an entry have."""
    if not isinstance(entry, DidEntry):
        return 0
    return len(entry.opendata_meta or "") + sum(len(value) for _, value in entry.meta if type(value) is str)


def _named_dids(keys: Iterable[Key]) -> set[Did]:
    return {did for fact in map(fact_of, keys) for did in ends_of(fact) or (fact,) if isinstance(did, Did)}
