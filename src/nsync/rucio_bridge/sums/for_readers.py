"""Gives readers the sums without late and hidden links (R6.5, R9.4).

The stored sums count all rows, so that a reopening or a close marks no range (R7.15). A request of
a reader reads those ranges again in which such a link may be counted.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import Optional

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.sums.content import ChildDid
from nsync.rucio_bridge.sums.summing import Sums
from nsync.rucio_bridge.sums.table import SummedRange
from nsync.rucio_bridge.sums.values import FileSum, Placement, RangeSums, files_in


class ReaderSums(Sums):
    """Sums up as if late and hidden links had no rows. Its ranges must not be saved."""

    audience = Audience.READER

    @cached_property
    def _is_affected(self) -> dict[Did, bool]:
        """Says for each parent that was checked whether such links may be in its stored sums."""
        return {}

    @cached_property
    def _left_out(self) -> Counter[Did]:
        """Counts for each parent the rows that were read and are not summed up."""
        return Counter()

    @cached_property
    def _files(self) -> dict[Did, tuple[Placement, FileSum]]:
        """The single files that were read. The record of a file asks for it three times."""
        return {}

    def of_files(self, files: Collection[Did]) -> dict[Did, tuple[Placement, FileSum]]:
        self._files.update(super().of_files([did for did in files if did not in self._files]))
        return {did: self._files[did] for did in files if did in self._files}

    def count_rows(self, parents: Mapping[Did, str]) -> dict[Did, int]:
        return {did: count + self._left_out[did] for did, count in super().count_rows(parents).items()}

    def of(self, parents: Mapping[Did, str], way: Optional[str] = None) -> dict[Did, list[RangeSums]]:
        self._invalidate_affected(parents)
        return super().of(parents, way)

    def same_as_stored(self, parents: Collection[Did]) -> Collection[Did]:
        self._invalidate_affected(parents)
        return [did for did in parents if not self._is_affected[did]]

    def _invalidate_affected(self, parents: Collection[Did]) -> None:
        """Marks the ranges that may count a late or hidden link, once for each parent."""
        stored = self.as_stored([did for did in parents if did not in self._is_affected])
        if not stored:
            return
        # A placement names the other datasets of its files, so their late links matter too.
        all_sums = (summed.sums for ranges in stored.values() for summed in ranges if summed.sums is not None)
        others = {dataset for placement, _ in files_in(all_sums) for dataset in placement.datasets}
        reopened = self.tx.rows.reopened(others.union(stored))
        children = sorted(link.child for link in self.tx.rows.attached(reopened, since_closed=True)) if reopened else []
        for did, ranges in stored.items():
            self._is_affected[did] = False
            for index, summed in enumerate(ranges):
                if _may_have_any(summed, children) or (summed.sums is not None and summed.sums.has_hidden_links):
                    self._ranges[did][index] = summed._replace(is_valid=False)
                    self._is_affected[did] = True

    def _counted(self, parent: Did, children: list[ChildDid]) -> list[ChildDid]:
        links = [Attachment(did, child.did) for child in children for did in (parent, *child.placement.datasets)]
        hidden = {Attachment(did, child.did) for child in children for did in child.hidden_in}
        absent = hidden | self.tx.late_among(links)
        if not absent:
            return children
        counted = [_without(absent, child) for child in children if Attachment(parent, child.did) not in absent]
        self._left_out[parent] += len(children) - len(counted)
        return counted


def _may_have_any(summed: SummedRange, sorted_dids: Sequence[Did]) -> bool:
    if summed.sums is None or summed.sums.bounds is None:
        return False
    least, greatest = summed.sums.bounds
    return bisect_left(sorted_dids, least) < bisect_right(sorted_dids, greatest)


def _without(absent: Collection[Attachment], child: ChildDid) -> ChildDid:
    """Takes the datasets of the `absent` links out of the placement of a DID."""
    datasets = tuple(did for did in child.placement.datasets if Attachment(did, child.did) not in absent)
    sources = child.placement.public_through
    if sources is not None:
        sources = tuple(did for did in sources if did in datasets)
    return child._replace(placement=child.placement._replace(datasets=datasets, public_through=sources))
