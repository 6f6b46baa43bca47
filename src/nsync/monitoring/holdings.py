"""Reads who holds how many public bytes, how many of them were verified, and how far the mirrors
here are: for the dashboard. It reads the count of each dataset, so it is apart from the
overview."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple, Optional

from nsync.instance import config
from nsync.instance.open import snapshot
from nsync.preservation.mirrors import manage
from nsync.preservation.mirrors import tables as mirrors
from nsync.preservation.mirrors.manage import MirrorReport
from nsync.rucio_bridge.copies import holders
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import Holding, PublicDataset


@dataclass
class StoredBytes:
    """Sums up what one organisation holds. A file counts once for each dataset that it is in."""

    total: int = 0
    for_others: int = 0
    """The bytes of datasets that have another home."""
    verified: int = 0
    """The bytes of datasets of which it has read all that it holds."""
    oldest_check_ms: Optional[int] = None
    bad_files: int = 0

    def add(self, dataset: PublicDataset, holding: Holding) -> None:
        """Adds what it holds of one dataset."""
        holder = holders.holder_of(holding, dataset.files)
        self.total += holding.bytes
        self.bad_files += holder.bad_files
        if dataset.home != holding.organisation:
            self.for_others += holding.bytes
        if holder.verified_ms is None:
            return
        self.verified += holding.bytes
        if self.oldest_check_ms is None or holder.verified_ms < self.oldest_check_ms:
            self.oldest_check_ms = holder.verified_ms


class HoldingsReport(NamedTuple):
    """The sums of each organisation, and the mirrors of this instance."""

    organisation: str
    """The organisation of this instance."""
    stored: dict[str, StoredBytes]
    mirrors: list[MirrorReport]


def report() -> HoldingsReport:
    """Reads the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        reports = [
            manage.report(tx, mirror, settings.rse_expression, checks_grants=False)
            for mirror in mirrors.mirrors(tx.connection).values()
        ]
        return HoldingsReport(settings.me.organisation, by_organisation(copies.each(tx.connection)), reports)


def by_organisation(datasets: Iterable[PublicDataset]) -> dict[str, StoredBytes]:
    """Sums up any number of datasets by their holders."""
    stored: dict[str, StoredBytes] = {}
    for dataset in datasets:
        for holding in dataset.holdings:
            stored.setdefault(holding.organisation, StoredBytes()).add(dataset, holding)
    return stored
