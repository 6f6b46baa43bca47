"""Lists public datasets with their copies: for `nsync copies` and the dashboard.

The rows are read while they are used, from one snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Optional

from nsync.clocks import wall_ms
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.instance import config, names
from nsync.instance.config import PublicSettings
from nsync.instance.open import snapshot
from nsync.preservation.copies import holders, selection
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.holders import CombinedCopies
from nsync.preservation.copies.staleness import Staleness, StaleReason
from nsync.preservation.copies.tables import CopySum, PublicDataset
from nsync.rucio_access.database import RucioTransaction


class CopyFilter(NamedTuple):
    """Says which datasets are wanted. None stands for all."""

    typed: Sequence[str] = ()
    home: Optional[str] = None
    scope: Optional[str] = None
    own: bool = False
    """Selects those whose home is this organisation."""
    fewer_than: Optional[int] = None
    """Selects those with fewer copies, and those that may have fewer as they are not settled."""
    holder: Optional[str] = None
    """Selects those of which this organisation has any replica."""


class ListedCopies(NamedTuple):
    """Holds the last count of a dataset."""

    dataset: PublicDataset
    stale_reason: Optional[StaleReason]


class ContainerCopies(NamedTuple):
    """Says who holds all datasets of a container."""

    did: Did
    combined: CombinedCopies
    stale_reason: Optional[StaleReason]


class CopyOverview(NamedTuple):
    """Sums up the public data of the federation."""

    sums: list[CopySum]
    stale_reason: Optional[StaleReason]
    """Why all these numbers may be old."""
    remarks: list[str]


class CopyList:
    """Reads the counts that a filter selects, within one snapshot."""

    def __init__(self, tx: RucioTransaction, settings: PublicSettings, wanted: CopyFilter, now_ms: int) -> None:
        """Raises ConfigError if the filter names something that does not exist."""
        self._tx, self.settings, self.now_ms = tx, settings, now_ms
        self.staleness = Staleness(tx, settings, now_ms)
        scope = wanted.scope and selection.common_scope(tx, wanted.scope)
        self._wanted = wanted._replace(scope=scope, home=tx.me.organisation if wanted.own else wanted.home)
        wrong = [names.no_member(tx.charter, name) for name in (wanted.home, wanted.holder) if name is not None]
        wrong += [] if scope is None else [names.no_scope(tx.connection, tx.charter, scope)]
        for text in filter(None, wrong):
            raise ConfigError(text)
        self._named = selection.resolve(tx, wanted.typed)

    def datasets(self) -> Iterator[ListedCopies]:
        """Yields the wanted datasets, each once."""
        wanted = self._wanted
        found = (
            selection.datasets(self._tx, self._named)
            if self._named
            else copies.each(self._tx.connection, home=wanted.home, scope=wanted.scope)
        )
        return filter(self._is_wanted, (ListedCopies(dataset, self.staleness.of(dataset)) for dataset in found))

    def containers(self) -> Iterator[ContainerCopies]:
        """Yields the containers that were named, each with all its datasets."""
        return (self._container(named) for named in self._named if named.did_type == fields.CONTAINER)

    def remarks(self) -> list[str]:
        """Returns what else the reader of the list should know."""
        return [*selection.parts_left_out(self._tx, self._named), *self.staleness.remarks]

    def may_lack(self) -> Optional[str]:
        """Says why public datasets may be missing from the list; None if none can be."""
        return None if self._named else self.staleness.of_list(self._wanted.home)

    def _container(self, named: selection.NamedData) -> ContainerCopies:
        doubts = [self.staleness.of_container(named.did)]

        def noting(dataset: PublicDataset) -> PublicDataset:
            if doubts[0] is None and (doubt := self.staleness.of(dataset)) is not None:
                doubts[0] = doubt._replace(text=f"for {dataset.did} in it: {doubt.text}")
            return dataset

        held = holders.together(map(noting, selection.datasets(self._tx, [named])))
        return ContainerCopies(named.did, held, doubts[0])

    def _is_wanted(self, listed: ListedCopies) -> bool:
        wanted, (dataset, doubt) = self._wanted, listed
        may_have_fewer = doubt is not None and doubt != self.staleness.of_all
        return (
            wanted.home in (None, dataset.home)
            and wanted.scope in (None, dataset.did.scope)
            and (wanted.holder is None or any(holding.organisation == wanted.holder for holding in dataset.holdings))
            and (
                wanted.fewer_than is None
                or may_have_fewer
                or (dataset.files > 0 and dataset.copies < wanted.fewer_than)
            )
        )


@contextmanager
def opened(wanted: CopyFilter) -> Iterator[CopyList]:
    """Opens the list of the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        yield CopyList(tx, settings, wanted, wall_ms())


def overview(tx: RucioTransaction, staleness: Staleness) -> CopyOverview:
    """Sums up all public datasets by their home and their number of copies."""
    changed = copies.of(tx.connection, staleness.changed)
    unlisted = [] if staleness.of_all else [*filter(None, [staleness.of_list(None)])]
    return CopyOverview(copies.by_home(tx.connection, changed), staleness.of_all, [*unlisted, *staleness.remarks])
