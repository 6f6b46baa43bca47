"""Lists public datasets with their copies: for `nsync copies` and the dashboard.

The rows are read while they are used, from one snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Optional

from sqlalchemy import text

from nsync.common.clocks import wall_ms
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.instance import config, names
from nsync.instance.config import PublicSettings
from nsync.instance.open import snapshot
from nsync.preservation.copies import selection
from nsync.preservation.copies.staleness import Staleness, StaleReason
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_bridge.copies import holders
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.holders import CombinedCopies
from nsync.rucio_bridge.copies.tables import CopySum, PublicDataset

_IS_BARE = text("SELECT 1 FROM dids WHERE scope = :scope AND name = :name AND adler32 IS NULL AND md5 IS NULL")
_HAS_BARE_FILE = text(
    "SELECT 1 FROM contents c JOIN dids d ON d.scope = c.child_scope AND d.name = c.child_name"
    " WHERE c.scope = :scope AND c.name = :name AND d.adler32 IS NULL AND d.md5 IS NULL LIMIT 1"
)
"""The queries for a file without a checksum: a single one, and one in a dataset."""


class CopyFilter(NamedTuple):
    """Selects datasets. A field that is None does not restrict them."""

    typed: Sequence[str] = ()
    """DIDs, patterns, DOIs and record ids, as the operator has typed them."""
    home: Optional[str] = None
    scope: Optional[str] = None
    own: bool = False
    """Selects those whose home is this organisation."""
    fewer_than: Optional[int] = None
    """Selects those with fewer verified copies, and those whose count is not settled."""
    holder: Optional[str] = None
    """Selects those of which this organisation has any replica."""


class ListedCopies(NamedTuple):
    """The last count of a dataset, with the reason why it may be out of date."""

    dataset: PublicDataset
    stale_reason: Optional[StaleReason]
    lacks_checksums: Optional[bool] = None
    """Whether a file has no checksum. It is looked up only for `fewer_than`."""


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

    def __init__(self, tx: RucioTransaction, settings: PublicSettings, copy_filter: CopyFilter, now_ms: int) -> None:
        """Raises ConfigError if the filter names something that does not exist."""
        self._tx = tx
        self.settings = settings
        self.now_ms = now_ms
        self.staleness = Staleness(tx, settings, now_ms)
        scope = copy_filter.scope and selection.common_scope(tx, copy_filter.scope)
        home = tx.me.organisation if copy_filter.own else copy_filter.home
        self._filter = copy_filter._replace(scope=scope, home=home)
        for organisation in (copy_filter.home, copy_filter.holder):
            if organisation is not None and (mistake := names.no_member(tx.charter, organisation)):
                raise ConfigError(mistake)
        if scope is not None and (mistake := names.no_scope(tx.connection, tx.charter, scope)):
            raise ConfigError(mistake)
        self._named = selection.with_parts(tx, selection.resolve(tx, copy_filter.typed))

    def datasets(self) -> Iterator[ListedCopies]:
        """Yields the datasets that the filter selects, each once."""
        if self._named:
            candidates = selection.datasets(self._tx, self._named)
        else:
            candidates = copies.each(self._tx.connection, home=self._filter.home, scope=self._filter.scope)
        for dataset in candidates:
            stale_reason = self.staleness.of(dataset)
            if self._is_selected(dataset, stale_reason):
                lacks_checksums = None if self._filter.fewer_than is None else self.lacks_checksums(dataset)
                yield ListedCopies(dataset, stale_reason, lacks_checksums)

    def lacks_checksums(self, dataset: PublicDataset) -> bool:
        """Tells whether a file of a dataset has no checksum, so that no copy can be verified. No
        count says that, so it reads the rows of the files, unless a copy is verified."""
        if dataset.verified_copies:
            return False
        scope, name = names_of(dataset.did)
        query = _IS_BARE if dataset.did_type == fields.FILE else _HAS_BARE_FILE
        return self._tx.connection.execute(query, {"scope": scope, "name": name}).first() is not None

    def containers(self) -> Iterator[ContainerCopies]:
        """Yields the containers that were named, each with the sum of all its datasets."""
        return (self._container(named) for named in self._named if named.did_type == fields.CONTAINER)

    def remarks(self) -> list[str]:
        """Returns what else the reader of the list should know."""
        return [*selection.parts_left_out(self._tx, self._named), *self.staleness.remarks]

    def may_lack(self) -> Optional[str]:
        """Says why public datasets may be missing from the list; None if none can be."""
        return None if self._named else self.staleness.of_list(self._filter.home)

    def _container(self, named: selection.NamedData) -> ContainerCopies:
        """Sums up the datasets of a container. The sum is not settled if the container or any of
        its datasets is not."""
        stale_reason = self.staleness.of_container(named.did)

        def datasets() -> Iterator[PublicDataset]:
            # The datasets are read only once, so the first reason is noted while they are summed.
            nonlocal stale_reason
            for dataset in selection.datasets(self._tx, [named]):
                if stale_reason is None and (its_reason := self.staleness.of(dataset)) is not None:
                    stale_reason = its_reason._replace(text=f"for {dataset.did} in it: {its_reason.text}")
                yield dataset

        combined = holders.together(datasets())
        return ContainerCopies(named.did, combined, stale_reason)

    def _is_selected(self, dataset: PublicDataset, stale_reason: Optional[StaleReason]) -> bool:
        """Tells whether a dataset meets all conditions of the filter."""
        holder, fewer_than = self._filter.holder, self._filter.fewer_than
        # A reason that concerns every count does not make this one more suspect than the others.
        may_have_fewer = stale_reason is not None and stale_reason != self.staleness.of_all
        if self._filter.home not in (None, dataset.home) or self._filter.scope not in (None, dataset.did.scope):
            return False
        if holder is not None and not any(holding.organisation == holder for holding in dataset.holdings):
            return False
        if fewer_than is None or may_have_fewer:
            return True
        return dataset.files > 0 and dataset.verified_copies < fewer_than


@contextmanager
def opened(copy_filter: CopyFilter) -> Iterator[CopyList]:
    """Opens the list of the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        yield CopyList(tx, settings, copy_filter, wall_ms())


def overview(tx: RucioTransaction, staleness: Staleness) -> CopyOverview:
    """Sums up all public datasets by their home and their number of copies."""
    changed = copies.of(tx.connection, staleness.changed)
    remarks = []
    if not staleness.of_all and (why_incomplete := staleness.of_list(None)):
        remarks.append(why_incomplete)
    sums = copies.by_home(tx.connection, changed)
    return CopyOverview(sums, staleness.of_all, remarks + staleness.remarks)
