"""Lists faults in the rule that decides what leaves a Rucio. The system tier finds each."""

from __future__ import annotations

from nsync.rucio_bridge.drain import accepting, sharing
from nsync.rucio_bridge.drain.sharing import Sharing
from tests.planted.faults import Fault, function, method, wrapped

_SEARCH = "bridge.test_short_histories::test_all_short_histories_end_as_the_model_says"
_REPLAYS = "bridge.test_short_histories::test_the_known_histories_end_as_the_model_says"

SHARING_FAULTS = [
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
        function(sharing.stale_links, lambda tx, collections: set()),
        f"{_REPLAYS}[upgrade]",
    ),
    Fault(
        "a container shows only one type",
        method(accepting.HiddenLinks, "_mixed_containers", lambda self: []),
        f"{_REPLAYS}[mixed]",
    ),
]
