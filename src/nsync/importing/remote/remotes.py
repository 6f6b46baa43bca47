"""Imports a source once or again and again, and lists, approves and forgets sources."""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Optional
from urllib.parse import urlsplit

from rucio.common.config import Config
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from nsync.common.clocks import wall_ms
from nsync.common.wording import choices, counted
from nsync.core.namespace.fields import CONTAINER
from nsync.errors import ConfigError, NsyncError
from nsync.importing.remote import removals, restores, tables
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import SourceChoice
from nsync.importing.remote.connection import RequestLimits, SourceConnection, SourceUnreachable
from nsync.importing.remote.login import SourceLogin, completed
from nsync.importing.remote.report import FAILED, WAITING, RoundReport
from nsync.importing.remote.round_state import RoundTerms
from nsync.importing.remote.rounds import REMOVED_MAX, ImportRound
from nsync.importing.remote.tables import Amount, SourceRecord, total
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import REFUSED, REMOVED, ImportOutcome
from nsync.instance import config, systemd
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host.engine import get_engine
from nsync.store.peers.running_nodes import this_process
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import StaleSnapshot, writing_unlocked

__all__ = ["RequestLimits", "RoundReport", "SourceChoice", "SourceLogin", "completed"]
"""Lists what the commands take from here beside this module's own names."""

READING_S_MIN = 60.0
"""How long a round of a followed source may read, at least. Then it looks for news again."""
RESUMED_MS_MAX = 24 * 3600 * 1000
"""Limits the age of a stopped import that goes on. After it, what that has read is too old."""
BEAT_S = 10.0
"""How often an import notes that it runs, and looks for consent."""


class RemoteOptions(NamedTuple):
    """Holds the options of `nsync import rucio`."""

    url: str
    login: SourceLogin
    choice: SourceChoice = SourceChoice()
    limits: RequestLimits = RequestLimits()
    name: Optional[str] = None
    owner: str = "root"
    percent_max: float = 10.0
    dry_run: bool = False
    every_s: Optional[int] = None
    """The pause between two rounds; None for one round."""

    @property
    def source(self) -> str:
        """Returns the name of the source: the given one, or its host and VO."""
        name = "-".join(filter(None, [urlsplit(self.url).hostname, self.login.vo]))
        return self.name or re.sub(r"[^\w.-]", "_", name)[-64:]


def own_database() -> RucioDatabase:
    """Returns the database that rucio.cfg names, with the charter that is in effect now."""
    settings = config.read_public()
    return RucioDatabase(get_engine(), settings.charter, settings.me)


class RemoteImport:
    """Imports one source."""

    def __init__(self, options: RemoteOptions, dialogue: Dialogue) -> None:
        self.options, self._dialogue = options, dialogue
        self.calls = RucioCalls(SourceConnection(options.url, options.login, options.limits))
        self._engine, self._name = own_database().engine, options.source
        self._dry_run_record: Optional[SourceRecord] = None

    def rounds(self, report_of: Callable[[], RoundReport]) -> Generator[RoundReport, None, None]:
        """Yields the report of each round. Raises ConfigError if another process imports this
        source, or if the options do not fit a new one."""
        Importer(own_database(), self._name)  # refuses a database that takes no import
        with closing(self.calls.connection), self._alone():
            while True:
                self._round(report := report_of())
                yield report
                if self.options.every_s is None:
                    return
                self._pause(0 if report.is_cut and not report.error else self.options.every_s)

    def _round(self, report: RoundReport) -> None:
        """Does one round. An error that may pass only ends the round."""
        self.calls.connection.stopped.clear()
        self.calls.connection.requests = 0
        try:
            self._work(report)
        except (NsyncError, DBAPIError, StaleSnapshot) as error:
            report.error = str(error.orig if isinstance(error, DBAPIError) else error)
            report.is_unreachable = isinstance(error, SourceUnreachable)
            if isinstance(error, ConfigError) and self._is_new():
                raise
            with suppress(DBAPIError):
                self._change(problem=report.error)

    def _work(self, report: RoundReport) -> None:
        """Does one round, and stores its result in the row of the source."""
        options, now_ms = self.options, wall_ms()
        self.calls.ping()
        record = self._record()
        pass_ms = self._start_of_pass(record, now_ms)
        self._change(pass_ms=pass_ms)  # before the round, so that a stopped one is resumed
        may_remove = partial(self._may_remove, report)
        reading_s_max, is_followed = self._reading_s_max(record), options.every_s is not None
        terms = RoundTerms(options.choice, now_ms, pass_ms, reading_s_max, is_followed, record.is_rechosen, may_remove)
        importer = Importer(own_database(), self._name, options.owner, options.dry_run)
        report.preview = importer.start_preview()
        import_round = ImportRound(self.calls, importer, terms, report)
        import_round.run()
        if report.preview is not None:
            report.warnings += report.preview.warnings()
            if report.results[FAILED] or report.results[WAITING]:
                report.warn("the preview lacks the new content of the DIDs that have failed or wait for approval")
        self._store_result(record, import_round, report)

    def _start_of_pass(self, record: SourceRecord, now_ms: int) -> int:
        """Returns when the unfinished pass began, or the present if a new one begins."""
        is_followed = self.options.every_s is not None
        if record.pass_ms and (is_followed or now_ms - record.pass_ms < RESUMED_MS_MAX):
            return record.pass_ms
        return now_ms

    def _reading_s_max(self, record: SourceRecord) -> float:
        """Returns how long a round may read. Only that of a followed source is limited, and not
        while approved removals wait to be carried out."""
        if self.options.every_s is None or any(record.approved):
            return math.inf
        return max(READING_S_MIN, self.options.every_s)

    def _store_result(self, before: SourceRecord, import_round: ImportRound, report: RoundReport) -> None:
        """Stores what a round has left behind. `before` is the source's row from its start."""
        amount_here = import_round.amount_here
        failed = report.results[FAILED] + report.results[REFUSED]
        problem = f"{counted(failed, 'DID')} cannot be imported, such as {report.problem}" if failed else ""
        if report.hidden and not any(report.waiting):
            did, cause = min(report.hidden.items())
            hidden = f"the import keeps {counted(len(report.hidden), 'DID')} SUSPENDED, such as {did}, since {cause}"
            problem = "; ".join(filter(None, [problem, hidden]))
        report.is_empty = not (report.selected or failed or any(amount_here) or report.results[REMOVED])
        if report.is_empty:
            problem = report.problem = "nothing is selected there; check --select, --scope, --rse and --vo"
        if report.is_cut:
            # The round has seen only a part, so earlier problems and waiting removals still count.
            self._change(holds=amount_here, waiting=Amount(*map(max, before.waiting, report.waiting)))
            self._change(problem=problem or before.problem)
            return
        self._change(
            holds=amount_here, waiting=report.waiting, problem=problem, pass_ms=None, as_of_ms=import_round.as_of_ms
        )
        if not any(report.waiting):
            # A DID that has failed may still lose something by the new choice.
            self._change(approved=Amount(), is_rechosen=before.is_rechosen and bool(failed))
        elif any(before.approved):  # more would go than was approved, so the operator must look again
            self._change(approved=Amount())

    def _may_remove(
        self, report: RoundReport, amount_here: Amount, going: Amount, is_unproven: bool, hide: Callable[[], None]
    ) -> bool:
        """Decides whether `going` is removed now. A small share needs no consent, unless it is
        unproven, the options have changed, or a cut round has seen only a part of what waits.
        Anything else must be approved, before or on the terminal."""
        record, now_ms, options = self._record()._replace(holds=amount_here), wall_ms(), self.options
        may_skip_consent = not (is_unproven or record.is_rechosen or (record.waits and report.is_cut))
        if may_skip_consent and removals.is_small(record, going, options.percent_max, now_ms):
            lately = removals.lately_removed(record, now_ms)
            self._change(removed=total([lately, going]), removed_ms=record.removed_ms if any(lately) else now_ms)
            return True
        if not going.is_within(record.approved):
            if options.every_s is not None or options.dry_run:
                return False
            hide()  # the operator may never answer
            if not self._dialogue.offer(f"The import has {amount_here} here. Remove {going}?"):
                return False
        self._change(removed=Amount())
        return True

    def _pause(self, seconds: float) -> None:
        """Waits, but not once the operator has approved removals."""
        until_s, approved = time.monotonic() + seconds, None
        while (rest_s := until_s - time.monotonic()) > 0:
            with suppress(DBAPIError):
                before, approved = approved, self._record().approved
                if before not in (None, approved):
                    return
            time.sleep(min(rest_s, BEAT_S))

    # ---- the row of the source

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Notes that this process imports the source, and renews that note until the block ends.
        Raises ConfigError if another process does.

        A new source of which nothing could be read is forgotten at the end: its address is probably
        mistyped.
        """
        options = self.options
        with writing_unlocked(self._engine) as connection:
            old = tables.find(connection, self._name, locks=True)
            record = self._with_choice(connection, old)
            record = record._replace(every_s=options.every_s, process=this_process(), seen_ms=wall_ms())
            if options.dry_run:
                self._dry_run_record = record._replace(pass_ms=None)
            else:
                _require_idle(old)
                tables.put(connection, record)
        self._was_known = old is not None
        ended = threading.Event()
        beating = threading.Thread(target=self._beat, args=(ended,), daemon=True)
        beating.start()
        try:
            yield
        finally:
            ended.set()
            beating.join()
            with suppress(DBAPIError):
                self._change(process="")
                if self._is_new() and not options.dry_run:
                    with writing_unlocked(self._engine) as connection:
                        tables.forget(connection, self._name)

    def _with_choice(self, connection: Connection, old: Optional[SourceRecord]) -> SourceRecord:
        """Returns the row of the source with today's options. Other options end its pass and its
        approval."""
        options = self.options
        chosen = options.choice.stored(options.url, options.login.vo or "")
        if old is None:
            # The DIDs of a forgotten source stay, and their options are not known any more.
            has_dids = bool(tables.dids_of(connection, self._name))
            return SourceRecord(self._name, options.url, chosen, is_rechosen=has_dids)
        if old.choice == chosen:
            return old
        return old._replace(url=options.url, choice=chosen, pass_ms=None, approved=Amount(), is_rechosen=True)

    def _is_new(self) -> bool:
        if self._was_known:
            return False
        with self._engine.connect() as connection:
            self._was_known = bool(tables.dids_of(connection, self._name))
        return not self._was_known

    def _beat(self, ended: threading.Event) -> None:
        while not ended.wait(BEAT_S):
            with suppress(DBAPIError):
                self._change(seen_ms=wall_ms())

    def _record(self) -> SourceRecord:
        with self._engine.connect() as connection:
            return self._dry_run_record or _named(connection, self._name)

    def _change(self, **values: Any) -> None:
        if self._dry_run_record is None:
            with writing_unlocked(self._engine) as connection:
                tables.change(connection, self._name, **values)


def unit_text(arguments: Sequence[str]) -> str:
    """Returns the systemd unit that runs the import with these arguments."""
    return systemd.import_unit_text(Path(Config().configfile), config.read().key_file, arguments)


def listing(database: RucioDatabase) -> list[SourceRecord]:
    """Returns all sources."""
    with database.engine.connect() as connection:
        return tables.listing(connection)


def approve(database: RucioDatabase, name: str, dialogue: Dialogue) -> SourceRecord:
    """Lets the next round follow a restored source, or else remove as much as waits now. Raises
    ConfigError if nothing waits."""
    with database.engine.connect() as connection:
        record, older = _named(connection, name), restores.unapproved(connection, name)
    if older:
        dialogue.confirm(
            f"{name} was restored, with an older version of {older}. Publish all its data as they are now, even what"
            " was suspended, detached or corrected after its backup?"
        )
        with writing_unlocked(database.engine) as connection:
            # What is newer than the backup looks erased, so each removal needs its own approval.
            tables.change(connection, name, pass_ms=None, approved=Amount(), waiting=Amount(), is_rechosen=True)
            restores.forget(connection, name)
        return record
    if not any(record.waiting):
        raise ConfigError(f"no removal from the source {name} waits for approval")
    dialogue.confirm(f"The import has {record.holds}. Remove {record.waiting} here and at all members?")
    with writing_unlocked(database.engine) as connection:
        tables.change(connection, name, approved=record.waiting)
    return record


def forget(database: RucioDatabase, name: str, removes: bool, dialogue: Dialogue) -> list[ImportOutcome]:
    """Forgets a source, and with `removes` all that it has imported. Returns the outcomes of that.
    If one is refused, the source stays. Raises ConfigError."""
    with database.engine.connect() as connection:
        _require_idle(record := _named(connection, name))
        rows = tables.dids_of(connection, name)
    outcomes: list[ImportOutcome] = []
    if removes:
        going = [row.did for row in sorted(rows, key=lambda row: row.did_type != CONTAINER)]
        for dids in chunks(going, REMOVED_MAX):
            for tried in Importer(database, name, dry_run=True).remove(dids):
                if warning := dict(tried.notes).get("bystanders"):
                    dialogue.warn(f"{tried.did}: {warning}")
        dialogue.confirm(f"Remove all {record.holds} of {name}, here and at all members?")
        for dids in chunks(going, REMOVED_MAX):
            outcomes += Importer(database, name).remove(dids)
    with writing_unlocked(database.engine) as connection:
        tables.drop_dids(connection, name, [outcome.did for outcome in outcomes if outcome.result != REFUSED])
        if all(outcome.result != REFUSED for outcome in outcomes):
            tables.forget(connection, name)
            restores.forget(connection, name)
    return outcomes


def _named(connection: Connection, name: str) -> SourceRecord:
    if (record := tables.find(connection, name)) is None:
        names = [source.name for source in tables.listing(connection)]
        raise ConfigError(f"there is no source {name!r}; the sources are: {choices(name, names)}")
    return record


def _require_idle(record: Optional[SourceRecord]) -> None:
    if record is not None and record.process != this_process() and record.runs(wall_ms()):
        raise ConfigError(
            f"another process imports {record.name} now; stop it first. If it was killed on another host, wait a minute"
        )
