"""Lists faults in the rule that decides what leaves a Rucio. The system tier finds each."""

from __future__ import annotations

from nsync.curation import provenance
from nsync.rucio_bridge.diagnosis.drift import new_grants
from nsync.rucio_bridge.diagnosis.reasons import Waits
from nsync.rucio_bridge.outgoing import accepting, granted_removals, sharing
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant
from nsync.rucio_bridge.outgoing.sharing import Sharing
from tests.models.planted.faults import Fault, function, method, wrapped

_SEARCH = "models.histories.test_short_histories::test_all_short_histories_end_as_the_model_says"
_REPLAYS = "models.histories.test_short_histories::test_the_known_histories_end_as_the_model_says"
_REPORTS = (
    "models.histories.test_short_histories::test_what_is_reported_as_in_effect_is_in_the_rows_of_the_peer[reports]"
)

GRANTEE_FAULTS = [
    Fault(
        "a missing row is a grantee's will",
        function(granted_removals.doubtful, lambda tx, removed: set()),
        f"{_REPLAYS}[grantee-daemons]",
    ),
    Fault(
        "a grant publishes the past",
        function(new_grants.withhold_past, lambda *_: None),
        f"{_REPLAYS}[grants]",
    ),
    Fault(
        "a drain forgets what was done before a grant",
        method(BeforeGrant, "withheld", lambda self, facts, rows: []),
        f"{_REPLAYS}[grants]",
    ),
]
SHARING_FAULTS = [
    *GRANTEE_FAULTS,
    Fault(
        "a DID enters on the word of the catalogue",
        wrapped(Sharing, "_public_rows", lambda real: lambda self, dids: real(self, dids) | self._stated_public(dids)),
        f"{_SEARCH}[taking-back to depth 2]",
    ),
    Fault(
        "a late link is signed",
        method(Sharing, "_late", lambda self, links: set()),
        f"{_SEARCH}[two to depth 2]",
    ),
    Fault(
        "a new DID keeps the state of an erased one",
        method(Sharing, "lacking_their_state", lambda self, dids: set()),
        f"{_SEARCH}[two to depth 2]",
    ),
    Fault(
        "a detached DID stays",
        method(Sharing, "_not_held", lambda self, dids: set()),
        f"{_SEARCH}[taking-back to depth 2]",
    ),
    Fault(
        "a close accepts what an earlier release has left",
        function(sharing.unwanted_links, lambda tx, collections: set()),
        f"{_REPLAYS}[upgrade]",
    ),
    Fault(
        "a container shows only one type",
        method(accepting.HiddenLinks, "_mixed_containers", lambda self: []),
        f"{_REPLAYS}[mixed]",
    ),
    Fault(
        "a report overlooks what is withheld",
        method(Waits, "_withheld", lambda self, extent, codes, page: iter(())),
        _REPORTS,
    ),
    Fault(
        "a report overlooks that a peer lacks a change of the content",
        method(provenance._ContentChanges, "unconfirmed_by", lambda self, peer: iter(())),
        _REPORTS,
    ),
]
