"""Lists faults by which others reach a site's private rows (R7.27). The system tier finds each."""

from __future__ import annotations

from nsync.rucio_bridge.outgoing.sharing import Sharing
from nsync.rucio_bridge.status import twins
from tests.models.planted.faults import Fault, function, method

_TESTS = "rucio_bridge.status.test_twins::"

TWIN_FAULTS = [
    Fault(
        "a private row is taken for the shared DID",
        function(twins.find, lambda *_, **__: {}),
        f"{_TESTS}test_only_the_did_of_a_twin_is_parked_until_the_twin_is_erased",
    ),
    Fault(
        "a drain states what an equal private file has",
        method(Sharing, "_of_twins", lambda *_: (frozenset(), frozenset())),
        f"{_TESTS}test_an_equal_file_is_one_file_and_keeps_its_own_until_the_home_publishes_it",
    ),
    Fault(
        "a deletion takes the twin for the withdrawn DID",
        function(twins.among, lambda *_: set()),
        f"{_TESTS}test_the_home_withdraws_the_shared_did_and_leaves_the_twin",
    ),
]
