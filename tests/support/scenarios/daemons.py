"""Runs one round of Rucio's own daemons on the database of a test instance, in this process.

The rounds are those of `nsync testbed up --daemons`. A test instance has no storage and no FTS, so
two things are stood in: the reaper's deletion at the storage, and the transfer of the bytes. Both
always succeed. Everything else is Rucio's code, the search for sources included.

A daemon catches most errors and only logs them. Here such a line raises DaemonFailed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from rucio.common.types import InternalScope
from rucio.core import distance, replica, rse, rule, transfer
from rucio.daemons.reaper import reaper as rucio_reaper
from rucio.db.sqla import session as rucio_session
from rucio.db.sqla.constants import BadFilesStatus
from rucio.transfertool.fts3 import FTS3Transfertool
from rucio.transfertool.mock import MockTransfertool

from nsync.testbed.programs.rounds import ROUNDS, TRANSFER_TOOL
from tests.support.databases.instances import ROOT, Instance

FTS = "https://fts.invalid:8446"
"""The value of the attribute `fts`. Nothing connects to it."""


class DaemonFailed(AssertionError):
    """Reports the errors that a daemon has logged."""


class Deleted(NamedTuple):
    """Names a file that the reaper deleted from a storage."""

    rse: str
    scope: str
    name: str


class Submitted(NamedTuple):
    """Describes a transfer that the conveyor asked for. `sources` are URLs, the best one first."""

    scope: str
    name: str
    sources: tuple[str, ...]
    destination: str


class _Errors(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(self.format(record))


@contextmanager
def as_rucio(instance: Instance) -> Iterator[None]:
    """Lets the sessions that Rucio opens by itself use the database of `instance`."""
    with patch.multiple(rucio_session, _ENGINE=instance.engine, _MAKER=instance.sessions):
        yield


def run(instance: Instance, *names: str) -> None:
    """Runs one round of each daemon in `names`, which are keys of ROUNDS. Raises DaemonFailed."""
    errors = _Errors()
    logging.getLogger().addHandler(errors)
    try:
        with as_rucio(instance):
            for name in names:
                ROUNDS[name]()
    finally:
        logging.getLogger().removeHandler(errors)
    if errors.lines:
        raise DaemonFailed(f"{', '.join(names)} at {instance.name}:\n" + "\n".join(errors.lines))


# ---- rules


def judge_evaluator(instance: Instance) -> None:
    """Locks the files that were attached below a rule, and unlocks those that were detached."""
    run(instance, "judge-evaluator")


def judge_repairer(instance: Instance) -> None:
    """Repairs STUCK rules. A transfer that failed is tried again only after two hours, or after
    `boost_rules`."""
    run(instance, "judge-repairer")


def boost_rules(instance: Instance) -> None:
    """Does `rucio rule update --boost-rule` to every STUCK rule."""
    with instance.session() as session:
        for stuck in list(rule.list_rules({"state": "S"}, session=session)):
            rule.update_rule(stuck["id"], {"boost_rule": True}, session=session)


def judge_cleaner(instance: Instance) -> None:
    """Deletes the rules that have expired, unless they are locked."""
    run(instance, "judge-cleaner")


def transmogrifier(instance: Instance) -> None:
    """Gives new DIDs the rules of the subscriptions that match."""
    run(instance, "transmogrifier")


def abacus(instance: Instance) -> None:
    """Updates the counters of RSEs and accounts, and the replicas of datasets."""
    run(instance, "abacus-rse", "abacus-account", "abacus-collection-replica")


# ---- deletion and loss


def undertaker(instance: Instance) -> None:
    """Deletes the DIDs that have expired.

    A dataset in a container takes two rounds: the first one detaches it. The second one fails at a
    foreign key until the judge has removed its locks. That is Rucio's way, and is not raised.
    """
    is_judge_behind = bool(instance.query("SELECT id FROM updated_dids"))
    try:
        run(instance, "undertaker")
    except DaemonFailed as error:
        if not (is_judge_behind and "foreign key" in str(error).lower()):
            raise


def reaper(instance: Instance) -> list[Deleted]:
    """Deletes every replica whose tombstone has passed. Returns what it deleted from storages."""
    deleted: list[Deleted] = []

    def delete(_worker: Any, _payload: Any, files: Any, _protocol: Any, at: Any, *_: Any, **__: Any) -> list[Any]:
        deleted.extend(Deleted(at["rse"], file["scope"].external, file["name"]) for file in files)
        return [{"scope": file["scope"], "name": file["name"]} for file in files]

    with patch.object(rucio_reaper, "delete_from_storage", delete):
        run(instance, "reaper")
    return sorted(deleted)


def minos(instance: Instance) -> None:
    """Marks the replicas whose addresses were declared bad or unavailable, and ends what was
    declared for a time."""
    run(instance, "minos", "minos-temporary-expiration")


def necromancer(instance: Instance) -> None:
    """Asks for a new copy of each BAD replica. If there is no other one, the file is lost."""
    run(instance, "necromancer")


def declare_bad(instance: Instance, scope: str, name: str, at: str = "DISK") -> None:
    """Declares the replica at the RSE `at` bad, as an operator does when its disk has failed."""
    with instance.session() as session:
        file = {"scope": InternalScope(scope), "name": name, "rse_id": rse.get_rse_id(at, session=session)}
        replica.declare_bad_file_replicas([file], "the disk failed", ROOT, BadFilesStatus.BAD, session=session)


# ---- transfers


@contextmanager
def _stand_in_for_fts() -> Iterator[list[Submitted]]:
    """Replaces FTS by a tool that needs the same attributes, and that finishes every transfer."""
    submitted: list[Submitted] = []

    class StandIn(MockTransfertool):
        external_name = TRANSFER_TOOL
        required_rse_attrs = FTS3Transfertool.required_rse_attrs
        supported_schemes = FTS3Transfertool.supported_schemes

        def __init__(self, external_host: str, **_: Any) -> None:
            super().__init__(external_host)

        def submit(self, transfers: Sequence[Any], job_params: Any, timeout: Any = None) -> str:
            for one in transfers:
                sources = tuple(one.source_url(source) for source in one.sources)
                submitted.append(Submitted(one.rws.scope.external, one.rws.name, sources, one.dest_url))
            return str(super().submit(transfers, job_params, timeout))

    with patch.dict(transfer.TRANSFERTOOL_CLASSES_BY_NAME, {TRANSFER_TOOL: StandIn}):
        yield submitted


def submitter(instance: Instance) -> list[Submitted]:
    """Searches sources for the queued requests, and submits them. Returns what it submitted.

    Rucio takes only a source that has a distance to the destination, and both need the attribute
    `fts`. Until `finisher` has run, rows of the table `sources` refer to the source replicas.
    """
    with _stand_in_for_fts() as submitted:
        run(instance, "conveyor-submitter")
    return sorted(submitted)


def finisher(instance: Instance) -> None:
    """Runs the poller, which learns that all transfers are done, and then the finisher."""
    with _stand_in_for_fts():
        run(instance, "conveyor-poller", "conveyor-finisher")


def conveyor(instance: Instance) -> list[Submitted]:
    """Runs the submitter, the poller and the finisher. Returns what was transferred. A request
    without a source makes its rule STUCK."""
    submitted = submitter(instance)
    finisher(instance)
    return submitted


def allow_transfers(instance: Instance, foreign: bool = True) -> None:
    """Gives the RSEs `fts`, and distances to the local RSEs, as an operator does by hand. What is
    set already stays. With `foreign=False` it leaves the RSEs of other instances to nsync."""
    with instance.session() as session:
        known = {
            one["id"]: rse.list_rse_attributes(one["id"], session=session) for one in rse.list_rses(session=session)
        }
        local = [at for at, attributes in known.items() if "nsync_origin" not in attributes]
        for source in known if foreign else local:
            if "fts" not in known[source]:
                rse.add_rse_attribute(source, "fts", FTS, session=session)
            for destination in local:
                if source != destination and not distance.get_distances(source, destination, session=session):
                    distance.add_distance(source, destination, 1, session=session)


DAEMONS: Mapping[str, Callable[[Instance], object]] = {
    one.__name__: one
    for one in (
        *(judge_evaluator, judge_repairer, judge_cleaner, transmogrifier, abacus),
        *(undertaker, reaper, minos, necromancer, submitter, finisher, conveyor),
    )
}
