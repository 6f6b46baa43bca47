"""Holds what the checks read, and describes what they find."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple, Optional

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from nsync.errors import ConfigError
from nsync.instance import config
from nsync.instance.config import PublicSettings
from nsync.instance.state import StatusReport, has_left, read_report
from nsync.instance.summary import InstanceSummary
from nsync.monitoring.checks import public_routes
from nsync.monitoring.checks.public_routes import PublicAnswer
from nsync.preservation.mirrors import progress, tables
from nsync.preservation.mirrors.tables import MirrorProblem
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host.engine import engine_problem
from nsync.rucio_bridge.host.schema_version import unknown_schema
from nsync.rucio_bridge.keeping import kept_copies
from nsync.rucio_bridge.keeping.kept_copies import KeptGroup
from nsync.rucio_bridge.tables.lookup import utc_now
from nsync.store import migrations


class Fault(NamedTuple):
    """Describes one thing that a check has found."""

    text: str
    """Says what is wrong, with the names and the reason."""
    fix: Optional[str] = None
    """Holds the command that fixes it, if it is not the one in the row of the check."""
    things: int = 1
    """Says how many things this is about."""
    who: str = ""
    """Holds the other instance that must act; empty if this one must."""
    is_rest: bool = False
    """Tells whether it only counts the things that are not named one by one."""


class Needs(IntEnum):
    """Says what must be in order before a check can run. Each includes those before it."""

    DATABASE = 0
    TABLES = 1
    """Holds a database that suits nsync, with the nsync tables at the revision of this nsync."""
    SETTINGS = 2
    KNOWN_RUCIO = 3
    """Rucio's tables are as nsync knows them, so its rows can be read."""


class LiveNode(NamedTuple):
    """Holds what a node knows about itself. It is newer than what the node has written down."""

    failure: str
    """Says why its last transaction was rolled back; empty if it was not."""
    clock: Optional[str]
    """Says why it signs nothing (R3.7); None if it may sign."""


class Subject:
    """Reads one instance for one run of checks. Each part is read when a check first needs it.
    Nothing is written."""

    def __init__(
        self,
        connection: Connection,
        now_ms: int,
        settings: Optional[PublicSettings] = None,
        live: Optional[LiveNode] = None,
    ) -> None:
        """Without `settings`, rucio.cfg is read. `live` is given by a node that checks itself."""
        self.connection = connection
        self.now_ms = now_ms
        self.live = live
        self.corrected: Sequence[str] = ()
        """Says what 'nsync doctor --segments' has just corrected in the stored logs."""
        self._settings = settings

    def has(self, needs: Needs) -> bool:
        """Tells whether a check with these needs can run."""
        return not (
            (needs >= Needs.TABLES and (self.database_problem or self.tables_problem))
            or (needs >= Needs.SETTINGS and self.settings_problem)
            or (needs >= Needs.KNOWN_RUCIO and self.schema_problem)
        )

    @cached_property
    def database_problem(self) -> Optional[str]:
        """Says why nsync cannot work with this database; None if it can. Whoever has read the
        settings has passed this check."""
        return None if self._settings else engine_problem(self.connection.engine)

    @cached_property
    def tables_problem(self) -> Optional[str]:
        """Says why the nsync tables cannot be used; None if they can."""
        return migrations.outdated(self.connection)

    @cached_property
    def schema_problem(self) -> Optional[str]:
        """Says why nsync does not know Rucio's tables; None if it does."""
        return unknown_schema(self.connection)

    @cached_property
    def settings_problem(self) -> Optional[str]:
        """Says why the settings cannot be read; None if they can."""
        try:
            self._settings = self.settings
        except ConfigError as error:
            return str(error)
        return None

    @property
    def settings(self) -> PublicSettings:
        """Returns the settings. Raises ConfigError."""
        return self._settings or config.read_public()

    @cached_property
    def report(self) -> StatusReport:
        """Returns what the database holds about logs, peers and data. No check has run for it."""
        return read_report(self.connection, self.settings, self.now_ms, self.schema_problem is None)

    @property
    def has_left(self) -> bool:
        """Tells whether this instance is known to have left the federation, or to be expelled."""
        return self.has(Needs.SETTINGS) and has_left(self.settings)

    @cached_property
    def kept(self) -> list[KeptGroup]:
        """Returns what rules keep although it has left their collections."""
        return kept_copies.groups(self.connection)

    @cached_property
    def mirror_problems(self) -> dict[str, list[MirrorProblem]]:
        """Returns what is wrong with each mirror."""
        tx = RucioTransaction(Session(bind=self.connection), self.settings.charter, self.settings.me)
        return {name: progress.problems(tx, one, utc_now()) for name, one in tables.mirrors(self.connection).items()}

    @cached_property
    def public_answer(self) -> Optional[PublicAnswer]:
        """Returns what a reader gets at the published address of this Rucio's server; None if there
        is no such address."""
        url = self.settings.me.rucio
        return None if url is None else public_routes.ask(url, config.egress_proxy())

    @cached_property
    def summary(self) -> InstanceSummary:
        """Returns the state of the node and its peers."""
        return self.report.summary._replace(runs=self.report.summary.runs or self.live is not None)
