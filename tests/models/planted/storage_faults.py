"""Lists how nsync 0.2.0 misrepresented storage."""

from __future__ import annotations

from nsync.core.namespace import storage
from nsync.rucio_access.tables import rse_rows
from nsync.rucio_access.tables.paths import PathRule
from nsync.rucio_bridge.capture import audit, shared_rses
from nsync.rucio_bridge.incoming import inserts
from nsync.rucio_bridge.outgoing.options import SharingOptions
from nsync.rucio_bridge.storage import dataset_replicas, foreign_rses, limits, offers, transfers
from nsync.rucio_bridge.storage.own_storage import OwnStorage
from tests.models.planted.faults import Fault, function, method, wrapped

KNOWN = "rucio_bridge.storage.test_any_storage::test_a_known_history"
OWN = "rucio_bridge.storage.test_own_storage"
TRANSFERS = "rucio_bridge.storage.test_transfers"
CHECKS = "rucio_bridge.storage.test_checks"


def _read_as(change):
    read = rse_rows.protocol_of
    return function(read, lambda row: change(read(row)))


def _writes_zero(parameters):
    def zero(protocol, off):
        found = parameters(protocol, off)
        found["domains"]["wan"].update(write=0, delete=0)
        return found

    return zero


def _without_column(name):
    read = rse_rows.shared_columns
    return function(read, lambda row: tuple(pair for pair in read(row) if pair[0] != name))


def _no_audit_of_paths(request):
    return lambda connection, reason, *more, **options: (
        reason == audit.MOVED or request(connection, reason, *more, **options)
    )


def _ignores_the_protocol(maker):
    return lambda self, settings, _: maker(self, settings, {})


def _ignores_the_row(path):
    return lambda self, scope, name, stored: path(self, scope, name, None if self._rse.deterministic else stored)


STORAGE_FAULTS = [
    Fault("priority 0 is off", _read_as(lambda one: one._replace(wan=one.wan or None)), f"{KNOWN}[priorities]"),
    Fault("protocols for the LAN leave", function(storage.from_outside, storage.in_order), f"{KNOWN}[priorities]"),
    Fault("foreign protocols can write", wrapped(foreign_rses, "_parameters", _writes_zero), f"{KNOWN}[priorities]"),
    Fault("srm has no web service", _read_as(lambda one: one._replace(web_service_path=None)), f"{KNOWN}[srm]"),
    Fault("a tape is a disk", _without_column("rse_type"), f"{KNOWN}[tape]"),
    Fault("only OpenData is shared", method(rse_rows, "SHARED_ATTRIBUTES", ("OpenData",)), f"{KNOWN}[tape]"),
    Fault("a downtime stays at home", _without_column("availability_read"), f"{KNOWN}[downtime]"),
    Fault(
        "paths ignore the protocol", wrapped(PathRule, "_maker", _ignores_the_protocol), f"{KNOWN}[paths by protocol]"
    ),
    Fault(
        "paths that differ are not listed",
        function(offers.note_misfits, lambda _: False),
        f"{KNOWN}[paths by protocol]",
    ),
    Fault("a stored path is ignored", wrapped(PathRule, "path", _ignores_the_row), f"{KNOWN}[stored paths]"),
    Fault("new paths are not published", wrapped(audit, "request", _no_audit_of_paths), f"{KNOWN}[another algorithm]"),
    Fault("a new name is not published", function(shared_rses._publish_changes, lambda *_: None), f"{KNOWN}[renamed]"),
    Fault("no dataset replicas", function(dataset_replicas.write, lambda *_: None), f"{KNOWN}[deleted]"),
    Fault(
        "signed URLs are shared without their signature",
        function(limits.why_not_shared, lambda *_: None),
        f"{CHECKS}::test_status_names_what_is_not_shared_and_no_secret_leaves",
    ),
    Fault(
        "BAD is written at a foreign RSE",
        method(inserts, "_FOREIGN_LETTERS", inserts._LETTERS),
        f"{TRANSFERS}::test_a_bad_replica_is_no_work_for_the_daemons_of_a_peer",
    ),
    Fault(
        "foreign RSEs are no sources",
        function(transfers.connect, lambda _: None),
        f"{TRANSFERS}::test_foreign_rses_follow_the_options_and_what_was_set_by_hand_stays",
    ),
    Fault(
        "a member names the own storage",
        method(OwnStorage, "problem", lambda *_: None),
        f"{OWN}::test_an_rse_at_the_own_storage_is_parked_until_it_is_allowed",
    ),
    Fault(
        "storage that comes later is not protected",
        method(SharingOptions, "_close_foreign_rses", lambda *_: None),
        f"{OWN}::test_a_local_rse_that_comes_later_parks_the_foreign_one",
    ),
]
