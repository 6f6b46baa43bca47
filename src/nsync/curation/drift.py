"""Compares Rucio's rows with the catalogue, and repairs the rows of other instances' data."""

from __future__ import annotations

from typing import NamedTuple, Optional

from nsync.common.clocks import wall_ms
from nsync.common.wording import hint
from nsync.core.namespace.keys import Fact
from nsync.errors import ConfigError
from nsync.instance import config, names
from nsync.instance.open import bridge_of
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.host.schema_version import unknown_schema
from nsync.rucio_access.tables import bystanders
from nsync.rucio_bridge.diagnosis.drift import (
    DRIFT,
    EXTRA,
    FACTS_MAX,
    STANDINGS,
    Comparison,
    Difference,
    RepairResult,
    bystanders_of,
)


class Differences(NamedTuple):
    """The differences at one moment."""

    compared: int
    counts: dict[str, int]
    listed: list[Difference]
    repair_warning: str = ""
    """Names the local collections that rely on rows which a repair removes."""

    @property
    def drifts(self) -> bool:
        """Tells whether somebody has to act."""
        return bool(self.counts["drift"] or self.counts["unheard"])


def compare(scope: Optional[str] = None, listed_max: Optional[int] = None, keeps_keys: bool = True) -> Differences:
    """Counts all differences, everywhere or in `scope`, and lists the first `listed_max`. With
    `keeps_keys`, metadata that users here added are none. It needs no key. Raises ConfigError."""
    settings = config.read_public()
    first_differences: list[Difference] = []
    extra: list[Fact] = []
    with RucioDatabase(get_engine(), settings.charter, settings.me).reading() as tx:
        reason = unknown_schema(tx.connection)
        if reason is not None:
            raise ConfigError(reason)
        if tx.catalogue.is_behind:
            raise ConfigError("the catalogue is behind the logs; run 'nsync bridge rebuild'")
        finder = Comparison(tx, keeps_keys)
        for difference in finder.differences(scope):
            if listed_max is None or len(first_differences) < listed_max:
                first_differences.append(difference)
            if (difference.standing, difference.what) == (DRIFT, EXTRA) and len(extra) < FACTS_MAX:
                extra.append(difference.fact)
        if scope is not None and not finder.compared and not any(finder.counts.values()):
            raise ConfigError(
                f"the catalogue has nothing in scope {scope!r}; 'nsync status --json' lists the scopes that it has"
                + hint(scope, names.scopes(tx.connection, settings.charter) - {scope})
            )
        counts, harmed = {standing: finder.counts[standing] for standing in STANDINGS}, bystanders_of(tx, extra)
        return Differences(finder.compared, counts, first_differences, bystanders.warning(harmed) if harmed else "")


def repair(scope: Optional[str] = None, keeps_keys: bool = True) -> RepairResult:
    """Writes the catalogue's entries back into the rows of other instances' data."""
    return bridge_of(config.read()).repair_drift(scope, wall_ms(), keeps_keys)
