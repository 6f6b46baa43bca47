"""Asks the member who has invited an organisation to admit it, and waits for the approval."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from concurrent import futures
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Optional, TypeVar

from nsync.common.clocks import outcome_of, wall_ms
from nsync.common.net import EgressProxy
from nsync.core.charter import documents
from nsync.core.charter.charter import Organisation
from nsync.core.charter.invitation import Invitation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.core.charter.requests import JoinRequest, check_applicant
from nsync.errors import ConfigError, TransportError
from nsync.instance.dialogue import Dialogue
from nsync.signing import verify
from nsync.store.join_requests import encode
from nsync.transport import restarts
from nsync.transport.http.client import REQUEST_S_MAX, ask_unauthenticated, fetch_documents
from nsync.transport.protocol import messages

POLL_S = 2.0
"""The time between two polls of a newcomer who waits to be admitted."""

T = TypeVar("T")


class _Stopped(Exception):
    """Ends an admission for which nobody waits any more."""


class Admission:
    """Talks to the node of an invitation. Its methods raise ConfigError, and TransportError if they
    can be tried again."""

    def __init__(
        self,
        invited: Invitation,
        mine: Callable[[], KnownDocuments],
        proxy: EgressProxy,
        dialogue: Dialogue,
        wait_s: float = math.inf,
        stopped: Optional[Future[None]] = None,
    ) -> None:
        """`mine` reads the documents that this instance has. All steps together take at most
        `wait_s`, and the time of one request. Another thread ends them at once by `stopped`."""
        self._stopped = stopped or Future()
        self._end_s = time.monotonic() + wait_s
        self._invited, self._mine, self._proxy, self._dialogue = invited, mine, proxy, dialogue

    def fetch(self) -> KnownDocuments:
        """Returns the documents of the inviting member, and those of this instance if it is in the
        same federation, on the line of the invitation."""
        invited = self._invited
        texts = self._ask(lambda: fetch_documents(invited.url, invited.pins, self._proxy))
        fetched, _ = KnownDocuments().with_documents(map(documents.decode, texts), verify)
        if invited.charter not in fetched.lines.versions:
            raise ConfigError(f"{invited.url} is not in the federation of this invitation; ask for a new one")

        mine = self._mine()
        if mine.anchor is not None and mine.federation == fetched.federation:
            # A member starts from its own anchor, so that an old invitation does not take it back.
            combined, _ = fetched.with_documents(mine, verify)
            anchor = mine.anchor
        else:
            combined, anchor = fetched, Anchor(invited.charter)
        return combined.anchored(combined.lines.invited(anchor, invited.charter, wall_ms()))

    def request(self, theirs: KnownDocuments, entry: dict[str, Any], url: str) -> None:
        """Asks to admit the organisation `entry`, unless it is a member already."""
        if member_of(theirs, entry) is not None:
            return
        _require_one_line(self._invited, theirs, theirs, entry)
        applicant = JoinRequest(entry, url)
        check_applicant(theirs, applicant)  # before anything is sent
        try:
            self._post("join", encode(self._invited.secret, applicant))
        except ConfigError:
            # An earlier request may have got its last vote since `theirs` was fetched.
            if member_of(self.fetch(), entry) is None:
                raise
            return
        self._dialogue.note(
            f"{entry['name']} has asked to join, and waits until more than half of the members have approved.\n"
            f"Tell them your root key over another channel, such as the telephone: {', '.join(entry['roots'])}\n"
            f"Then they run 'nsync approve {entry['name']}', or call Namespace.approve."
        )

    def wait(self, theirs: KnownDocuments, entry: dict[str, Any]) -> KnownDocuments:
        """Waits until enough members have approved. Returns the documents by which the organisation
        is a member."""
        at_first = theirs
        while member_of(theirs, entry) is None:
            _require_one_line(self._invited, at_first, theirs, entry)
            if time.monotonic() >= self._end_s:
                raise TransportError(
                    f"not enough members have run 'nsync approve {entry['name']}' yet, or called Namespace.approve;"
                    " try again later"
                )
            futures.wait([self._stopped], POLL_S)
            with suppress(TransportError):
                theirs = self.fetch()
        return theirs

    def send(self, known: KnownDocuments) -> None:
        """Gives the inviting member the documents, with the manifest of the newcomer."""
        self._post(
            "documents", messages.encode_documents(sorted(known.digests), [document.text() for document in known])
        )

    def _post(self, verb: str, body: bytes) -> None:
        self._ask(lambda: ask_unauthenticated(self._invited.url, self._invited.pins, verb, body, self._proxy))

    def _ask(self, request: Callable[[], Awaitable[T]]) -> T:
        left_s = self._end_s - time.monotonic()
        wait_s = min(max(left_s, restarts.SHORT_WAIT_S), restarts.RESTART_S_MAX)
        asking = restarts.ask(request, wait_s, self._dialogue.note)
        try:
            return asyncio.run(self._unless_stopped(asking, None if left_s == math.inf else left_s + REQUEST_S_MAX))
        except asyncio.TimeoutError as error:
            raise TransportError(f"{self._invited.url} has not answered in time; try again later") from error

    async def _unless_stopped(self, asking: Awaitable[T], s_max: Optional[float]) -> T:
        """Raises _Stopped, and asyncio.TimeoutError after `s_max`."""
        answer, stopping = asyncio.ensure_future(asking), asyncio.ensure_future(outcome_of(self._stopped))
        await asyncio.wait([answer, stopping], timeout=s_max, return_when=asyncio.FIRST_COMPLETED)
        if answer.done():
            return answer.result()
        raise _Stopped if self._stopped.done() else asyncio.TimeoutError  # asyncio.run cancels the request


def _require_one_line(
    invited: Invitation, at_first: KnownDocuments, theirs: KnownDocuments, entry: dict[str, Any]
) -> None:
    """Raises ConfigError if another line than the one followed admits the organisation, and the
    invitation has not decided against that admission. The inviting member may be on that line, and
    would then never approve again."""
    for end in theirs.lines.ends():
        line = theirs.lines.line_to(end)
        admission = next((hash_ for hash_ in line if theirs.lines.versions[hash_].organisation(entry["name"])), None)
        if admission is not None and (invited.charter in line or admission not in at_first.lines.versions):
            raise ConfigError(
                "the charter has split into two lines (competing series of versions), and only one admits "
                f"{entry['name']}. This invitation is too old to decide between them. The members see 'other-charter' "
                "in 'nsync status'. When they have agreed on a line, ask for a new invitation, and run this command "
                "with it"
            )


def member_of(known: KnownDocuments, entry: dict[str, Any]) -> Optional[Organisation]:
    """Returns the organisation as a member; None if it is none yet. Raises ConfigError if somebody
    else has its name."""
    member = known.member(entry["name"])
    if member is not None and member.roots.isdisjoint(map(bytes.fromhex, entry["roots"])):
        raise ConfigError(
            f"the federation has a member {entry['name']!r} with other root keys. If it is yours, give its root key "
            "with --root. If you take it over as its heir, wait until the members have approved your key. Otherwise "
            "choose another name"
        )
    return member
