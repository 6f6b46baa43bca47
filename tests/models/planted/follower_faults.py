"""Lists how the follower could harm local data, or show what it should not."""

from __future__ import annotations

from nsync.follower import links, opendata, own_content, replicas, rounds
from nsync.follower.collections import Finisher
from nsync.follower.site import Site
from tests.models.planted.faults import Fault, function, method

ROUNDS = "follower.test_rounds::"
TWINS = "follower.test_twins::test_a_known_history_leaves_the_private_part_alone"
SAFETY = "follower.test_safety::"

FOLLOWER_FAULTS = [
    Fault(
        "the follower changes a local DID of the same name",
        method(Site, "is_followed", lambda *_: True),
        f"{SAFETY}test_another_vo_and_local_rows_of_the_same_names_stay_as_they_are",
    ),
    Fault(
        "the follower detaches below a local rule",
        function(links.rule_above, lambda *_: None),
        f"{SAFETY}test_nothing_is_detached_below_a_local_rule[container]",
    ),
    Fault(
        "the follower makes a part of a dataset PUBLIC",
        method(Finisher, "_flaw", lambda *_: None),
        f"{SAFETY}test_another_vo_and_local_rows_of_the_same_names_stay_as_they_are",
    ),
    Fault(
        "a suspension waits behind the follower's other work",
        function(opendata.suspend, lambda *_, **__: set()),
        f"{ROUNDS}test_a_suspension_overtakes_a_long_task",
    ),
    Fault(
        "a restored sidecar brings withdrawn data back",
        function(rounds.has_gone_back, lambda *_: False),
        f"{ROUNDS}test_a_restored_sidecar_brings_nothing_back",
    ),
    Fault(
        "a foreign container lists the site's private files",
        function(own_content._watched, lambda _: set()),
        f"{TWINS}[private file]",
    ),
    Fault(
        "a withdrawal makes a local copy the last replica",
        function(replicas._in_need_of_a_row, lambda *_: set()),
        f"{TWINS}[last copy]",
    ),
]
