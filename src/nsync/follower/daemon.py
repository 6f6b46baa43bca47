"""Runs the follower among Rucio's daemons, with their loop, heartbeats, log and metrics."""

from __future__ import annotations

import logging
import re
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from datetime import datetime, timezone
from functools import partial
from typing import Any, NamedTuple, Optional

from rucio.common.config import config_get, config_get_bool, get_config
from rucio.common.utils import pid_exists
from rucio.core.heartbeat import list_heartbeats
from rucio.core.monitor import MetricManager
from rucio.core.vo import map_vo, vo_exists
from rucio.daemons.common import HeartbeatHandler, run_daemon
from rucio.db.sqla.constants import DatabaseOperationType
from rucio.db.sqla.session import db_session
from rucio.db.sqla.util import is_old_db
from sqlalchemy.orm import Session

from nsync import ConfigError, Namespace, TransportError, foreign
from nsync.follower import choice, tokens
from nsync.follower.choice import Choice
from nsync.follower.rounds import BULK_DIDS, Follower, Report, has_gone_back, is_behind, must_wait, note_choice
from nsync.follower.rses import ALLOW_STORAGE, StorageOptions
from nsync.follower.state import Code, Misfit, Position, State

SECTION = "nsync-follow"
OPTIONS = ("sidecar", "vo", "scopes", "fts", "distance", "allow_storage", "derive_istape")
METRICS = MetricManager(prefix="daemons.nsync_follow")

MISSED_BEATS_MAX = 10
"""After how many pauses without a heartbeat Rucio takes a daemon for dead."""

graceful_stop = threading.Event()


class Options(NamedTuple):
    """The section `[nsync-follow]` of rucio.cfg."""

    sidecar: str
    """The URL of the sidecar's database."""
    vo: str
    storage: StorageOptions
    choice: Choice


class Status(NamedTuple):
    """What the follower of one VO has written."""

    has_run: bool
    is_behind: bool
    waits_for_sidecar: bool
    sidecar_has_gone_back: bool
    sidecar_runs: bool
    position: Position
    misfits: list[Misfit]
    daemons: list[str]
    """Describes the daemons that are alive."""


def run(
    once: bool = False, sleep_time: int = 10, bulk: int = BULK_DIDS, compare: bool = False, accept_restore: bool = False
) -> None:
    """Follows until `stop`. With `once`, it ends when all is written that can be. With `compare`,
    it begins with a comparison of everything. With `accept_restore`, it follows a sidecar that has
    gone back. Raises ConfigError, and with `once` any error."""
    options = read_options()
    with Namespace.of_sidecar(options.sidecar) as namespace:
        # The operator may have restarted it after a fix, so the misfits are tried at once.
        first_round = {"retry": True, "compare": compare, "accept_restore": accept_restore}
        follower = Follower(namespace, options.vo, options.storage, bulk, options.choice)
        follower.sleep_s = None if once else sleep_time
        daemon = _Daemon(follower, once, first_round)
        run_daemon(
            once=once,
            graceful_stop=graceful_stop,
            executable=_executable(options.vo),
            partition_wait_time=0,
            sleep_time=sleep_time,
            run_once_fnc=daemon.run_once,
        )


def stop(signum: Optional[int] = None, frame: Any = None) -> None:
    """Ends `run` after its round. It can be used as a signal handler."""
    graceful_stop.set()


def status() -> Status:
    """Reads the position and the misfits, without waiting for a round. Raises ConfigError."""
    options = read_options()
    with db_session(DatabaseOperationType.READ) as session:
        state = State(session, options.vo, lock=False)
        daemons = list(_living(session, options.vo, state.position.sleep_s))
        tokens.check(session, options.vo, state)  # no round may have seen the present options
    note_choice(state.position, options.choice)
    with Namespace.of_sidecar(options.sidecar) as namespace:
        behind, waits = is_behind(state.position, namespace), must_wait(state.position, namespace)
        gone_back, runs = has_gone_back(state.position, namespace), namespace.has_running_node()
    return Status(state.has_run, behind, waits, gone_back, runs, state.position, state.misfits(), daemons)


def _executable(vo: str) -> str:
    return f"nsync-follow --vo {vo}"


def _living(session: Session, vo: str, sleep_s: int) -> Iterator[str]:
    now, host = datetime.now(timezone.utc).replace(tzinfo=None), socket.getfqdn()
    for beat in list_heartbeats(session=session):
        age_s = max((now - beat["updated_at"]).total_seconds(), 0)
        is_recent = beat["readable"] == _executable(vo) and age_s <= MISSED_BEATS_MAX * sleep_s
        if is_recent and (beat["hostname"] != host or pid_exists(beat["pid"])):
            yield f"process {beat['pid']} on {beat['hostname']}, last seen {age_s:.0f} s ago"


class _Daemon:
    """Does rounds when Rucio's loop calls it."""

    def __init__(self, follower: Follower, once: bool, first_round: dict[str, bool]) -> None:
        self._follower, self._once, self._next_round = follower, once, first_round
        self._sidecar_ran = True

    def run_once(self, heartbeat_handler: HeartbeatHandler, **_: Any) -> None:
        """Does rounds until nothing is left."""
        while not graceful_stop.is_set():
            worker_number, _workers, logger = heartbeat_handler.live()
            # Further daemons stand by. Safety does not depend on that: each round takes a lock.
            if worker_number > 0 and not self._once:
                logger(logging.DEBUG, "another nsync-follow is running for this VO")
                return
            self._follower.tell_beside = partial(self._tell_beside, heartbeat_handler)
            try:
                report = self._follower.round(**self._next_round)
                sidecar_runs = self._follower.namespace.has_running_node()
            except (TransportError, ConfigError) as error:
                if self._once:
                    raise
                METRICS.counter("sidecar_errors").inc()
                logger(logging.ERROR, "nothing is written, since the sidecar cannot be read: %s", error)
                return
            self._next_round = {}
            self._tell(report, logger)
            self._tell_of_sidecar(sidecar_runs, logger)
            if not report.has_more:
                return

    def _tell_of_sidecar(self, runs: bool, logger: Any) -> None:
        """Without the sidecar's node there is no lag, although not even suspensions arrive."""
        METRICS.gauge("sidecar_running.{vo}").labels(vo=self._follower.vo).set(int(runs))
        if self._sidecar_ran and not runs:
            logger(logging.WARNING, "the sidecar's node is not running, so no change of other members arrives")
        elif runs and not self._sidecar_ran:
            logger(logging.INFO, "the sidecar's node runs again")
        self._sidecar_ran = runs

    def _tell_beside(self, heartbeat_handler: HeartbeatHandler, state: State, dids_suspended: int) -> None:
        """It also renews the heartbeat: a daemon whose round waits is still alive."""
        *_, logger = heartbeat_handler.live()
        self._tell_of_misfits(state.misfits(), state.new_misfits(), dids_suspended, logger)

    def _tell_of_misfits(
        self, misfits: list[Misfit], new_misfits: list[Misfit], dids_suspended: int, logger: Any
    ) -> None:
        counts = Counter(misfit.code for misfit in misfits)
        for code in Code:
            METRICS.gauge("misfits.{vo}.{code}").labels(vo=self._follower.vo, code=code.value).set(counts[code])
        for misfit in new_misfits:
            logger(
                logging.WARNING, "%s %s: %s [%s]", misfit.kind.value, misfit.subject, misfit.reason, misfit.code.value
            )
        if dids_suspended:
            logger(logging.INFO, "suspended DIDs: %d", dids_suspended)

    def _tell(self, report: Report, logger: Any) -> None:
        vo, position = self._follower.vo, report.position
        lag_s = 0 if position.behind_since_s is None else time.time() - position.behind_since_s
        METRICS.gauge("lag_seconds.{vo}").labels(vo=vo).set(lag_s)
        METRICS.gauge("last_round_time.{vo}").labels(vo=vo).set(time.time())
        METRICS.counter("dids.{vo}").labels(vo=vo).inc(report.dids_compared)
        self._tell_of_misfits(report.misfits, report.new_misfits, report.dids_suspended, logger)
        for did in report.bystanders:
            logger(
                logging.WARNING,
                "the local collection %s may lose files, since data of other members in it are no longer shared",
                did,
            )
        if report.resolved_misfits:
            logger(logging.INFO, "resolved problems: %d", len(report.resolved_misfits))
        if report.waits_for_sidecar and not report.has_more:
            logger(logging.WARNING, "waiting until the sidecar has caught up with its peers; its node must run")
        elif report.dids_compared or report.has_more:
            numbers = (report.dids_compared, len(report.misfits), lag_s)
            logger(logging.INFO, "compared DIDs: %d; not written: %d; lag: %d s; %s", *numbers, _next_work(report))


def _next_work(report: Report) -> str:
    if not report.has_more:
        return "all changes are read"
    if report.has_suspensions_left:
        return "next: looking for suspensions"
    if time.time() >= report.position.retry_at_s:
        return "next: trying again what was not written"
    return f"next: {report.position.task or 'later changes'}"


def read_options() -> Options:
    """Reads rucio.cfg, and checks it against Rucio's database. Raises ConfigError."""
    sidecar, fts = _option("sidecar"), foreign.list_items(_option("fts") or "")
    if sidecar is None:
        raise ConfigError(f"rucio.cfg needs a section [{SECTION}] with 'sidecar = postgresql://…'")
    if unknown := set(get_config().options(SECTION)) - {*OPTIONS, *get_config().defaults()}:
        raise ConfigError(f"[{SECTION}] has no option {min(unknown)}; its options are {', '.join(OPTIONS)}")
    for url in fts:
        if not re.fullmatch(r"https?://\S+", url):
            raise ConfigError(f"[{SECTION}] fts = {url} is not a URL, such as https://fts.example.org:8446")
    distance = _option("distance") or str(StorageOptions().distance)
    if not (distance.isascii() and distance.isdigit()):
        raise ConfigError(f"[{SECTION}] distance = {distance} is not a whole number")
    allowed = foreign.list_items(_option("allow_storage") or "")
    foreign.SiteStorage({}, allowed, ALLOW_STORAGE)  # so that a wrong URL ends the start, and not each round
    chosen = choice.parse(get_config().get(SECTION, "scopes", raw=True, fallback="*"))
    if is_old_db():
        raise ConfigError("Rucio's database schema does not match the installed Rucio; upgrade the database first")
    storage = StorageOptions(",".join(fts) or None, int(distance), allowed, _derives_istape())
    return Options(sidecar, _vo(), storage, chosen)


def _derives_istape() -> bool:
    """Reads the option. By default it is on, unless that may change what the expressions of this
    site select."""
    derives = _option("derive_istape")
    if derives is None:
        with db_session(DatabaseOperationType.READ) as session:
            return not foreign.uses_istape(session)
    if derives.lower() not in ("true", "false"):
        raise ConfigError(f"[{SECTION}] derive_istape = {derives} is neither true nor false")
    return derives.lower() == "true"


def _vo() -> str:
    has_several = config_get_bool("common", "multi_vo", raise_exception=False, default=False, check_config_table=False)
    name = _option("vo")
    if name is None and has_several:
        raise ConfigError(f"this Rucio has several VOs; name the one that follows as [{SECTION}] vo")
    vo: str = "def" if name is None else map_vo(name)
    with db_session(DatabaseOperationType.READ) as session:
        if not vo_exists(vo, session=session):
            raise ConfigError(f"[{SECTION}] vo = {name}: this Rucio has no such VO")
    return vo


_PASSWORD_OR_COMMENT = re.compile(r"(?P<password>^postgres\S*://[^/@]*@)|(^|\s)[#;].*")


def _option(name: str) -> Optional[str]:
    """Reads an option without its inline comments, which Rucio's parser leaves in the value."""
    value = config_get(SECTION, name, raise_exception=False, default="", check_config_table=False)
    return _PASSWORD_OR_COMMENT.sub(r"\g<password>", value).strip() or None
