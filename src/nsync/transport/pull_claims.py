"""Divides pulls among peers, so that one instance fetches nothing twice.

Each exchange claims the authors whose logs it wants to pull, pulls them, and releases them:

    little is missing      it claims everything that is free: one request brings it all, in causal
                           order
    much is missing        it claims a share: everything divided by the number of healthy peers.
                           Then it claims the next share
    nothing is free        the exchange ends. Its peer is asked again when a claim is released

The authors that were claimed longest ago come first. So a log that waits for another log does not
keep that one from being fetched. An author with too many segments waiting to be applied is paused
for a while. A claim lasts as long as it brings something of its author. After CLAIM_MS without
anything, another exchange may take it over.

Not thread-safe: use it on the event loop. Pure: `now_ms` (of a clock that never jumps) is passed
in.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Callable

CLAIM_MS = 10_000
"""How long a claim lasts without new segments. One batch must arrive and be stored in this
time: 64 KiB at 6 kB/s, or a segment of 1 MiB at 100 kB/s."""

SHARE_OPS_MIN = 4096
"""The smallest share, in ops: one full segment. Less is not worth dividing, and one round
trip brings it."""

PAUSE_MS = 10_000
"""How long an author is not pulled when too much of its log waits here and nothing was
applied."""


@dataclass(frozen=True)
class _Claim:
    peer: str
    until_ms: int


class PullClaims:
    """Knows which author is pulled from which peer."""

    def __init__(self, healthy_peers: Callable[[], int], on_release: Callable[[], None]) -> None:
        """Begins without claims. `healthy_peers` returns how many peers are healthy. `on_release`
        is called when authors can be claimed again."""
        self._healthy_peers = healthy_peers
        self._on_release = on_release
        self._claims: dict[bytes, _Claim] = {}
        self._paused: dict[bytes, int] = {}
        """The end of the pause of each paused author, in ms."""
        self._last_claimed: dict[bytes, int] = {}
        """The number of the last claim on each author."""
        self._count = 0

    def claim(self, peer: str, missing: Mapping[bytes, int], now_ms: int) -> set[bytes]:
        """Claims authors for `peer` and returns them. `missing` says how many ops are missing of
        each author."""
        self._paused = {author: until_ms for author, until_ms in self._paused.items() if until_ms > now_ms}
        free = [author for author in missing if self._is_free(author, peer, now_ms)]
        free.sort(key=lambda author: (self._last_claimed.get(author, 0), author))  # claimed longest ago first

        peers = max(1, self._healthy_peers())
        ops_per_peer = (sum(missing.values()) + peers - 1) // peers  # rounded up
        share = max(SHARE_OPS_MIN, ops_per_peer)
        claimed: set[bytes] = set()
        claimed_ops = 0
        for author in free:
            if claimed_ops >= share:
                break
            claimed.add(author)
            claimed_ops += missing[author]

        self._count += 1
        self._last_claimed.update(dict.fromkeys(claimed, self._count))
        self._claims.update(dict.fromkeys(claimed, _Claim(peer, now_ms + CLAIM_MS)))
        return claimed

    def renew(self, peer: str, authors: Collection[bytes], moved: Collection[bytes], now_ms: int) -> bool:
        """Renews the claims of `peer` on the authors that `moved`, and tells whether the pull
        continues.

        `authors` are all that the peer is asked for. The pull continues if it brought something of
        an author that is still claimed for this peer, or if no author was taken over.
        """
        renewed = [author for author in moved if self._is_claimed_for(author, peer)]
        for author in renewed:
            self._claims[author] = _Claim(peer, now_ms + CLAIM_MS)
        return bool(renewed) or all(self._is_claimed_for(author, peer) for author in authors)

    def pause(self, authors: Collection[bytes], now_ms: int) -> None:
        """Pauses `authors`: too many of their segments wait here to be applied."""
        self._paused.update(dict.fromkeys(authors, now_ms + PAUSE_MS))

    def end_pauses(self) -> None:
        """Ends all pauses."""
        self._paused.clear()

    def release(self, peer: str, authors: Collection[bytes]) -> None:
        """Ends the claims of `peer` on `authors`, whatever the pull brought."""
        released = [author for author in authors if self._is_claimed_for(author, peer)]
        for author in released:
            del self._claims[author]
        if released:
            self._on_release()

    def _is_free(self, author: bytes, peer: str, now_ms: int) -> bool:
        claim = self._claims.get(author)
        return author not in self._paused and (claim is None or (claim.peer != peer and claim.until_ms <= now_ms))

    def _is_claimed_for(self, author: bytes, peer: str) -> bool:
        claim = self._claims.get(author)
        return claim is not None and claim.peer == peer
