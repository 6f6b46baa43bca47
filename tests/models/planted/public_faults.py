"""Lists how readers could get what its home has not made public, or has taken back."""

from __future__ import annotations

from nsync.rucio_bridge.status import waiting_states
from nsync.store.backlog import StoredBacklog
from nsync.store.catalogue import net_changes
from nsync.store.inheritance import Inheritance
from tests.models.planted.faults import Fault, function, method

COMPARED = "web.test_without_a_grant::test_a_member_without_a_grant_makes_nothing_of_the_home_shared_or_public"
BEHIND = "rucio_bridge.incoming.test_catching_up::"

PUBLIC_FAULTS = [
    Fault(
        "each link passes PUBLIC on",
        method(Inheritance, "passing", lambda _, links, *__, **___: set(links)),
        f"{COMPARED}[0]",
    ),
    Fault(
        "no state waits for a lagging log",
        function(waiting_states.postpone, lambda *_: None),
        f"{BEHIND}test_a_withdrawn_record_is_never_public_while_its_log_arrives_in_pieces",
    ),
    Fault(
        "readers get the new links of a lagging log",
        method(StoredBacklog, "new_links", lambda *_: set()),
        f"{BEHIND}test_readers_and_mirrors_do_not_get_new_content_of_a_public_container_from_a_lagging_log",
    ),
    Fault(
        "a drain publishes that a waiting state is missing",
        function(waiting_states.as_if_written, lambda *_: {}),
        f"{BEHIND}test_a_grantee_does_not_take_a_waiting_state_for_a_change_of_its_users",
    ),
    Fault(
        "a net result forgets a value that was changed back",
        function(net_changes._entry_before, lambda _, listings, __: listings[0][3]),
        f"{BEHIND}test_a_value_that_was_changed_and_changed_back_replaces_a_local_one",
    ),
]
