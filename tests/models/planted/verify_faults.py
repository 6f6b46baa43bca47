"""Lists how `nsync verify` could lose a file, or take a fault of the storage for damage."""

from __future__ import annotations

from nsync.preservation.verify import declare_bad, repair
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.probe_pool import ProbePool
from nsync.preservation.verify.scan import BadWindow
from tests.models.planted.faults import Fault, function, method

STORAGE = "preservation.copies.test_verify_storage::"
REPAIR = "preservation.copies.test_verify_repair::"


def _leave_it_to_the_necromancer(patch):
    patch.setattr(declare_bad, "update_rules_for_bad_replica", lambda **_: None)


VERIFY_FAULTS = [
    Fault(
        "the necromancer finds a replica BAD after its source has gone",
        _leave_it_to_the_necromancer,
        f"{REPAIR}test_two_holders_that_declare_at_the_same_time_lose_nothing",
    ),
    Fault(
        "a replica that Rucio would not fetch again is declared bad",
        function(declare_bad.why_not_at, lambda *_: None),
        f"{REPAIR}test_no_row_changes_unless_rucio_can_repair",
    ),
    Fault(
        "a replica is declared bad although the right copy has gone",
        method(FileCopy, "is_like", lambda *_: True),
        f"{REPAIR}test_the_transaction_that_declares_tests_the_conditions_again[source]",
    ),
    Fault(
        "all files of a disk that is not mounted are declared bad",
        method(BadWindow, "is_too_bad", lambda *_: False),
        f"{REPAIR}test_too_many_bad_files_stop_it_before_any_is_declared",
    ),
    Fault(
        "the files of a server that is down for an hour are declared bad",
        function(repair.why_too_early, lambda *_: None),
        f"{STORAGE}test_a_continuous_run_waits_for_a_server_and_keeps_to_its_limit",
    ),
    Fault(
        "a file is declared bad although its storage serves no other",
        method(ProbePool, "fails_for_others", lambda *_: False),
        f"{STORAGE}test_no_file_is_declared_while_one_that_was_right_is_missing_too",
    ),
]
