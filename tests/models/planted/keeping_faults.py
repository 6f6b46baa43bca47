"""Lists how nsync 0.2.0 let local copies go, stopped logs, and went on sharing."""

from __future__ import annotations

from nsync.rucio_access import failures
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.incoming import removals
from nsync.rucio_bridge.incoming.findings import Findings
from nsync.rucio_bridge.incoming.keeping import containers
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.outgoing.sharing import Sharing
from tests.models.planted.faults import Fault, function, method

KEPT, LOGS = "rucio_bridge.incoming.test_kept_copies::", "rucio_bridge.incoming.test_logs_go_on::"
BACK = "rucio_bridge.withdrawal.test_taking_back::"


def _blind_to_sources(patch):
    patch.setattr(removals, "_IN_USE", "(SELECT * FROM replicas WHERE lock_cnt <> 0) c")


KEEPING_FAULTS = [
    *(
        Fault(
            f"the judge unlocks a file that its home {way}",
            method(Keeper, "note_detaching", lambda *_: None),
            f"{KEPT}test_a_protected_copy_stays_whatever_its_home_does[{way}]",
        )
        for way in ("loses", "reaps", "erases")
    ),
    Fault(
        "the undertaker erases what a locked rule has left",
        function(containers._move_lifetime, lambda *_: None),
        f"{KEPT}test_a_locked_rule_still_holds_off_the_undertaker",
    ),
    Fault(
        "a replica that a transfer reads parks its changeset",
        _blind_to_sources,
        f"{KEPT}test_a_replica_that_a_transfer_reads_holds_back_only_its_row",
    ),
    Fault(
        "a file that is LOST here is no difference",
        method(Comparison, "_lost", lambda *_: ()),
        f"{KEPT}test_a_foreign_file_that_the_necromancer_here_has_marked_lost_is_found_and_repaired",
    ),
    Fault(
        "an unexpected error stops the log",
        function(failures.is_passing, lambda _: True),
        f"{LOGS}test_an_unexpected_error_parks_the_changeset_and_later_ones_go_on[while writing]",
    ),
    Fault(
        "an RSE holds up its datasets",
        method(Findings, "leave_out", lambda *_: False),
        f"{LOGS}test_an_rse_that_does_not_fit_waits_alone_with_its_replicas[name_is_taken]",
    ),
    Fault(
        "a detached file stays shared",
        method(Sharing, "_detached", lambda *_: set()),
        f"{BACK}test_a_file_leaves_with_its_last_shared_collection",
    ),
    Fault(
        "a withdrawal has no effect",
        method(Sharing, "withdrawn", lambda *_: set()),
        f"{BACK}test_a_grantee_cannot_bring_a_withdrawn_did_back",
    ),
]
