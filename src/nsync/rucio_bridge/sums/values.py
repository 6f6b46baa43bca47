"""Defines the sums of a range, and adds them up. It does no I/O.

Sums name RSEs by their ids, and do not depend on their state. So a downtime reads no file.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, Optional

from rucio.db.sqla.constants import ReplicaState

from nsync.core.catalogue.inventory import added
from nsync.core.namespace.fields import Inventory
from nsync.core.namespace.holds import HELD
from nsync.core.namespace.keys import Did

PRIVATE, SUSPENDED, SHOWN = "private", "suspended", "shown"
"""What a file or an archive is to readers. A suspended one is shared."""
NOT_PUBLIC = "not public"
"""What a shared file is to readers if its home has not made it public, whoever lists it (R5.9). It
depends on other collections, so it is never stored (`Sums.as_readers_see`)."""

AVAILABLE: str = ReplicaState.AVAILABLE.value
BAD = (ReplicaState.BAD.value, ReplicaState.TEMPORARY_UNAVAILABLE.value)
"""Replicas in other states than these three are not summed."""


class StoredAt(NamedTuple):
    """A replica with the size of its file."""

    rse_id: str
    state: str
    hold: str = HELD
    """Its hold state (`core.namespace.holds`) by the rows here. It means nothing at a foreign
    RSE."""
    archive: str = ""
    """Empty for a replica of the file itself; otherwise what its archive is to readers."""


class Placement(NamedTuple):
    """All that decides where a file counts. Most files of a dataset have the same."""

    scope: str
    prefix: str
    """The longest prefix of a grant of `replica` with which its name begins."""
    visibility: str
    replicas: tuple[StoredAt, ...]
    datasets: tuple[Did, ...]
    """The shared datasets that contain it, besides the parent that was read."""
    public_through: Optional[tuple[Did, ...]] = None
    """None if the file is PUBLIC, or inherits the state of that parent. Otherwise those of
    `datasets` whose state it inherits."""

    def available_at(self, archives: Collection[str] = ()) -> set[str]:
        """Returns the ids of the RSEs that have the file, or an archive of these kinds with it."""
        return {at.rse_id for at in self.replicas if at.state == AVAILABLE and at.archive in ("", *archives)}


class FileSum(NamedTuple):
    """The files that have one placement."""

    files: int
    bytes: int
    example: str
    """The name of one of them, not empty if that is possible."""


class CauseCount(NamedTuple):
    """How often rows differ from the catalogue for one cause, and the first case."""

    cause: str
    cases: int
    text: str
    fix: str
    """Empty for the usual advice."""


class Digest(NamedTuple):
    """The share of some DIDs in an inventory."""

    inventory: Inventory
    causes: tuple[CauseCount, ...]


Publishers = tuple[tuple[str, str], ...]
"""The scopes in a range whose home is not that of the parent, each with a text that stands for its
grants of `publish`. The placements were made by these grants."""


class RangeSums(NamedTuple):
    """What a parent has within a range of names."""

    links: int
    """How many DIDs these are."""
    bounds: Optional[tuple[Did, Did]]
    """The least and the greatest of them by their bytes, which is the order of readers' pages."""
    placements: Mapping[Placement, FileSum]
    inner: Mapping[Did, str]
    """The parents among them, with their types."""
    digests: Mapping[str, Digest]
    """By the way in which they were compared (`completeness.digests`)."""
    prefixes: tuple[tuple[str, str], ...]
    """The scopes and prefixes of the grants by which the placements were made."""
    publishers: Publishers = ()
    has_hidden_links: bool = False
    """Whether the catalogue hides a link to one of these DIDs. Readers cannot use such sums."""

    @property
    def rse_ids(self) -> set[str]:
        """Returns the RSEs with a replica."""
        return {at.rse_id for placement in self.placements for at in placement.replicas}

    @property
    def amounts(self) -> tuple[int, dict[Placement, tuple[int, int]]]:
        """Returns what readers count: the links, and the files and bytes of each placement."""
        return self.links, {placement: (amount.files, amount.bytes) for placement, amount in self.placements.items()}


def joined(first: RangeSums, second: RangeSums) -> RangeSums:
    """Returns the sums of two ranges as one."""
    ends = [*(first.bounds or ()), *(second.bounds or ())]
    digests = {}
    for way in first.digests.keys() & second.digests.keys():
        ours, theirs = first.digests[way], second.digests[way]
        digests[way] = Digest(added([ours.inventory, theirs.inventory]), ours.causes + theirs.causes)
    return RangeSums(
        first.links + second.links,
        (min(ends), max(ends)) if ends else None,
        by_placement([*first.placements.items(), *second.placements.items()]),
        {**first.inner, **second.inner},
        digests,
        tuple(sorted({*first.prefixes, *second.prefixes})),
        tuple(sorted({*first.publishers, *second.publishers})),
        first.has_hidden_links or second.has_hidden_links,
    )


def by_placement(amounts: Iterable[tuple[Placement, FileSum]]) -> dict[Placement, FileSum]:
    """Adds up the amounts with the same placement."""
    totals: dict[Placement, FileSum] = {}
    for placement, amount in amounts:
        before = totals.get(placement, FileSum(0, 0, amount.example))
        totals[placement] = FileSum(before.files + amount.files, before.bytes + amount.bytes, before.example)
    return totals


def files_in(ranges: Iterable[RangeSums]) -> Iterator[tuple[Placement, FileSum]]:
    """Yields the files of these ranges."""
    for sums in ranges:
        yield from sums.placements.items()


def amount_in(ranges: Iterable[RangeSums]) -> tuple[int, int]:
    """Returns how many files and bytes these ranges have."""
    amounts = [amount for _, amount in files_in(ranges)]
    return sum(amount.files for amount in amounts), sum(amount.bytes for amount in amounts)


def distinct_files(datasets: Mapping[Did, Iterable[RangeSums]]) -> Iterator[tuple[Placement, FileSum]]:
    """Yields the files of several datasets. A file that is in more than one counts in the first."""
    for dataset, ranges in datasets.items():
        for placement, amount in files_in(ranges):
            if not any(other < dataset and other in datasets for other in placement.datasets):
                yield placement, amount


# ---- as JSON, since a sum of bytes may have more than 64 bits

_HIDDEN_LINKS = ["", "hidden links"]
"""The mark for `has_hidden_links`."""


def encode(sums: RangeSums) -> str:
    """Returns the stored form."""
    placements = []
    for placement, amount in sums.placements.items():
        columns = [
            placement.scope,
            placement.prefix,
            placement.visibility,
            placement.replicas,
            _names(placement.datasets),
            amount,
        ]
        if placement.public_through is not None:
            columns.append(_names(placement.public_through))
        placements.append(columns)
    inner = [(*did.names, did_type) for did, did_type in sums.inner.items()]
    digests = {
        way: (inventory.files, inventory.content.hex(), inventory.metadata.hex(), causes)
        for way, (inventory, causes) in sorted(sums.digests.items())
    }
    values = [sums.links, _names(sums.bounds or ()), placements, inner, digests, sums.prefixes, *sums.publishers]
    if sums.has_hidden_links:
        values.append(_HIDDEN_LINKS)
    return json.dumps(values, separators=(",", ":"))


def decode(text: str) -> RangeSums:
    """Reads the stored form."""
    links, bounds, listed_placements, inner, listed_digests, prefixes, *publishers = json.loads(text)
    placements, digests = {}, {}
    for scope, prefix, visibility, replicas, datasets, amount, *rest in listed_placements:
        public_through = _dids(rest[0]) if rest else None
        stored_at = tuple(map(StoredAt._make, replicas))
        placement = Placement(scope, prefix, visibility, stored_at, _dids(datasets), public_through)
        placements[placement] = FileSum(*amount)
    for way, (files, content, metadata, causes) in listed_digests.items():
        inventory = Inventory(files, bytes.fromhex(content), bytes.fromhex(metadata))
        digests[way] = Digest(inventory, tuple(map(CauseCount._make, causes)))
    return RangeSums(
        links,
        (Did(*bounds[0]), Did(*bounds[1])) if bounds else None,
        placements,
        {Did(scope, name): did_type for scope, name, did_type in inner},
        digests,
        tuple(map(tuple, prefixes)),
        tuple(tuple(publisher) for publisher in publishers if publisher != _HIDDEN_LINKS),
        _HIDDEN_LINKS in publishers,
    )


def _names(dids: Iterable[Did]) -> list[tuple[str, str]]:
    return [did.names for did in dids]


def _dids(names: Iterable[Iterable[str]]) -> tuple[Did, ...]:
    return tuple(Did(scope, name) for scope, name in names)
