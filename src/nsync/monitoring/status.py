"""Reports how this instance and its peers are: for `nsync status` and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sqlalchemy import Connection

from nsync.common.clocks import wall_ms
from nsync.importing.remote.checks import sources
from nsync.importing.remote.tables import SourceRecord
from nsync.instance import config
from nsync.instance.checks import Subject
from nsync.instance.config import PublicSettings
from nsync.instance.state import Problem, StatusReport
from nsync.monitoring.causes import Cause, grouped
from nsync.monitoring.checks.outputs import checked_report
from nsync.monitoring.checks.table import CHECKS
from nsync.monitoring.headline import sentence
from nsync.rucio_access.host.engine import get_engine
from nsync.store.logs.progress import LogStatus


class CheckedInstance(NamedTuple):
    """The result of the quick checks, and what they have read."""

    settings: PublicSettings
    report: StatusReport
    sources: Sequence[SourceRecord] = ()

    @property
    def headline(self) -> str:
        """Returns the one sentence that summarises the state."""
        return sentence(self.report.summary)

    @property
    def causes(self) -> list[Cause]:
        """Returns the problems and then the notes, with each fix once."""
        return grouped((*self.report.summary.problems, *self.report.summary.notes))

    @property
    def has_outage(self) -> bool:
        """Tells whether readers or publishing are down."""
        return any(CHECKS[problem.code].is_outage for problem in self.report.summary.problems)

    def as_json(self) -> dict[str, object]:
        """Returns what `nsync status --json` prints."""
        report, tally = self.report, self.report.summary.tally
        return {
            "summary": self.headline,
            "problems": list(map(_problem_json, report.summary.problems)),
            "notes": list(map(_problem_json, report.summary.notes)),
            "unchecked": list(report.summary.unchecked),
            "instance": self.settings.me.name,
            "charter": self.settings.charter.version,
            **report.counts._asdict(),
            "clock": report.clock,
            "logs": {name: _log_json(log, report.waits) for name, log in report.logs.items()},
            "homes": {
                name: {
                    "scopes": home.scopes,
                    "here": home.here._asdict(),
                    "peers": {peer: progress._asdict() for peer, progress in home.peers.items()},
                }
                for name, home in report.homes.items()
            },
            "progress": report.progress._asdict(),
            "catching_up": report.catching_up._asdict(),
            "collections": {**tally._asdict(), "incomplete": dict(tally.incomplete)},
            "compared_at": {
                peer.name: peer.compared
                and {"incomplete": peer.compared.incomplete, "uncompared": peer.compared.uncompared}
                for peer in report.summary.peers
            },
            "audits": report.audits,
            "damaged": [damage._asdict() for damage in report.damaged],
            "branched": [log._asdict() for log in report.branched],
            "returned": [returned_files._asdict() for returned_files in report.returned],
            "unsigned": report.unsigned,
            "documents_wait": report.documents_wait,
            "sources": [source.as_json(wall_ms()) for source in self.sources],
        }


def report() -> CheckedInstance:
    """Checks the instance that rucio.cfg names. It needs no key, and writes nothing. Raises
    ConfigError."""
    settings = config.read_public()
    with get_engine().connect() as connection:
        return report_of(connection, settings, wall_ms(), reads_config=True)


def report_of(
    connection: Connection, settings: PublicSettings, now_ms: int, reads_config: bool = False
) -> CheckedInstance:
    """Checks the instance whose database `connection` leads to. `reads_config` says that the
    rucio.cfg of this process is its own."""
    subject = Subject(connection, now_ms, settings)
    subject.reads_config = reads_config
    return CheckedInstance(settings, checked_report(subject), subject.cached(sources))


def _problem_json(problem: Problem) -> dict[str, object]:
    return {"code": problem.code, "text": problem.text, "command": problem.command, "things": problem.things}


def _log_json(log: LogStatus, waits: Mapping[bytes, str]) -> dict[str, object]:
    return {"stored": log.stored, "applied": log.applied, "refused": log.refused, "waits": waits.get(log.author)}
