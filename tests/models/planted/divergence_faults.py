"""Lists faults that make members differ for ever, depending on the order in which changesets came.

The test that must find them compares members only with each other, and never asks the model.
"""

from __future__ import annotations

from nsync.core.catalogue import cycles, derive, dids, identity
from nsync.crdt import Slot
from nsync.store.update.affected import AffectedKeys
from nsync.transport.protocol import sync_plan
from tests.models.planted.faults import Fault, function, method

TEST = "property.test_convergence::test_members_converge_without_the_model"


def _by_arrival(reader, did, claims):
    """A database numbers the branches of logs in the order of their arrival."""
    return max(claims, key=lambda claim: claim.dot.branch)


DIVERGENCES = (
    Fault(
        "a close does not look again at the attachments that came before it",
        method(derive._Derivation, "_late_attachments", lambda self, changed_keys, ends_changed: ()),
        TEST,
    ),
    Fault(
        "a link does not follow its ends when they come or go",
        method(derive._Derivation, "_changed_ends", lambda self, changed_keys: set()),
        TEST,
    ),
    Fault(
        "a hello compares only the first log",
        method(sync_plan, "digest", lambda heads, digest=sync_plan.digest: digest(sorted(heads)[:1])),
        TEST,
    ),
    Fault(
        "the order of arrival decides between equal stamps",
        method(Slot, "order", property(lambda slot: (slot.stamp, slot.dot.branch, slot.dot.seq))),
        TEST,
    ),
    Fault(
        "a revocation leaves in effect what was applied before it",
        method(AffectedKeys, "add_revoked", lambda self, revocation: None),
        TEST,
    ),
    Fault(
        "a DID keeps its DOI when a better claim arrives",
        function(dids._claimants, lambda update, names, besides: set()),
        TEST,
    ),
    Fault(
        "an attachment that was shown is not hidden when an older one closes a cycle",
        function(cycles.affected, lambda changed, below, above: set(changed)),
        TEST,
    ),
    Fault("the order of arrival decides the content of a file", function(identity.first_claim, _by_arrival), TEST),
)
"""Those that are found soonest come first."""
