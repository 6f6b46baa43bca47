"""Reports the progress of mirrors, and what is wrong with them."""

from __future__ import annotations

from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.clocks import wall_ms
from nsync.errors import ConfigError
from nsync.instance import config
from nsync.preservation.mirrors import progress, tables, visibility
from nsync.preservation.mirrors.progress import MirrorAmounts
from nsync.preservation.mirrors.tables import Mirror, MirrorProblem
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.host.engine import get_engine
from nsync.rucio_bridge.host.release import worded
from nsync.rucio_bridge.tables.lookup import utc_now
from nsync.store.peers import running_nodes
from nsync.wording import choices

NO_NODE = MirrorProblem(
    "node-down", "the node does not run, so later data get no rules", "start it with 'nsync serve'", is_note=True
)


class MirrorHost(NamedTuple):
    """Holds the instance that has the mirrors."""

    database: RucioDatabase
    shared_expression: str
    """Holds `[nsync] rse_expression`."""


class MirrorReport(NamedTuple):
    """Holds all that `nsync mirror list` shows of one mirror."""

    mirror: Mirror
    amounts: MirrorAmounts
    problems: list[MirrorProblem]


def here() -> MirrorHost:
    """Returns the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    return MirrorHost(RucioDatabase(get_engine(), settings.charter, settings.me), settings.rse_expression)


def reports(host: MirrorHost, name: Optional[str] = None) -> list[MirrorReport]:
    """Reports one mirror, or all. Raises ConfigError."""
    with host.database.reading() as tx:
        mirrors = tables.mirrors(tx.connection).values() if name is None else [named(tx.connection, name)]
        return [report(tx, one, host.shared_expression) for one in mirrors]


def report(tx: RucioTransaction, mirror: Mirror, shared_expression: str) -> MirrorReport:
    """Reports a mirror within a snapshot."""
    taken = tables.datasets(tx.connection, mirror.name, progress.IS_TAKEN, progress.IS_PUBLIC)
    problems = progress.problems(tx, mirror, utc_now()) + progress.bad_files(tx, mirror)
    problems += visibility.problems(tx, mirror, (one.did for one in taken), shared_expression, wall_ms())
    problems += [NO_NODE] * (not node_runs(tx.connection))
    return MirrorReport(mirror, progress.amounts(tx, mirror), [one._replace(fix=worded(one.fix)) for one in problems])


def named(connection: Connection, name: str) -> Mirror:
    """Returns the mirror `name`. Raises ConfigError."""
    if name not in (known := tables.mirrors(connection)):
        raise ConfigError(f"there is no mirror {name!r}; this instance has {choices(name, known)}")
    return known[name]


def node_runs(connection: Connection) -> bool:
    """Tells whether a node works on this database."""
    return any(one.runs(wall_ms()) for one in running_nodes.load(connection))
