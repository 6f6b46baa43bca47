"""Lists faults in the plan of a deletion. The first three are those of nsync 0.6.0."""

from __future__ import annotations

from nsync.core.namespace.keys import Constituent
from nsync.rucio_bridge.withdrawal import deleting, deletion_plan
from nsync.store.inheritance import Inheritance
from tests.models.planted.faults import Fault, function, method

WORLD = "rucio_bridge.withdrawal.test_deletion_worlds::test_a_deletion_takes_the_secret_and_harms_no_bystander"


def _overlooking(is_overlooked):
    needs = deletion_plan._needs
    return function(needs, lambda *arguments: [need for need in needs(*arguments) if not is_overlooked(need)])


DELETION_FAULTS = [
    Fault(
        "a dataset in a scope without a home needs nothing",
        _overlooking(lambda need: need.holder.scope == "group"),
        f"{WORLD}[private dataset]",
    ),
    Fault(
        "a member does not need its archive",
        _overlooking(lambda need: need.holder == need.link.child),
        f"{WORLD}[archive of another record]",
    ),
    Fault(
        "an archive is not in the way of its member",
        _overlooking(lambda need: need.link == Constituent(need.holder, need.did)),
        f"{WORLD}[secret in an archive]",
    ),
    Fault(
        "a spared file loses its only rule", function(deleting._protect, lambda *_: None), f"{WORLD}[private dataset]"
    ),
    Fault(
        "another member's link holds a file back",
        method(Inheritance, "of_other_members", lambda *_: set()),
        f"{WORLD}[another member's link]",
    ),
]
