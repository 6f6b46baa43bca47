"""Chooses the member that is asked, and goes on with another one when it fails.

the member                                  then
does not answer, or answers nonsense        the next one is asked, and stays the first choice
is busy                                     a short wait; the others; longer waits
calls the request wrong                     that is the answer
does not have the data                      only their home may say otherwise (`ask_home`)
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.client.reader import known_members
from nsync.client.reader.errors import DataNotFound, WrongRequest
from nsync.client.reader.requesting import MemberFailed, Requester, awaited
from nsync.client.reader.shapes import Json
from nsync.errors import TransportError

SILENT_S = 120
"""Says how long a member that was waited for in vain is not asked for missing data. One pattern of
`nsync://` can ask for several names that do not exist."""

log = logging.getLogger("nsync.client")


class ReaderWaits(NamedTuple):
    """Limits how long a reader waits."""

    answer_s: float = 30
    """Limits the wait for an answer. A server ends a query of its database before that."""
    glance_s: float = 8
    """Limits the wait for a list of members, and for the other members when one lacks data."""
    one_busy_s: float = 3
    """Limits the wait for a busy member before the others are asked."""
    all_busy_s: float = 120
    """Limits the wait while all members are busy, as when many jobs start together."""


class Members:
    """Asks the public routes of any member of a federation. Threads can share it."""

    def __init__(self, given: Sequence[str], waits: ReaderWaits = ReaderWaits()) -> None:  # noqa: B008 - a value
        self._given, self._waits, self._requester = list(given), waits, Requester()
        self._order = list(dict.fromkeys([*given, *known_members.recall(given)]))
        """Holds the addresses, the first choice first. It is replaced, and never changed."""
        self._names: Optional[dict[str, str]] = None
        """Holds the name of the member at each address, once a member has told them."""
        self._silent_until: dict[str, float] = {}

    def ask(self, route: str, query: str, is_known: bool = False) -> Json:
        """Returns the first usable answer. If the data are `is_known` to exist, a member that lacks
        them is passed over too."""
        failures: dict[str, MemberFailed] = {}
        end = time.monotonic() + self._waits.all_busy_s
        while True:
            for member in self._untried(failures):
                if failures and member != (last := next(reversed(failures))):
                    log.warning("%s %s; going on with %s", last, failures[last], member)
                try:
                    return self._ask_one(member, route, query, is_known)
                except MemberFailed as failure:
                    failures[member] = failure
            busy = {member: one.retry_s for member, one in failures.items() if one.retry_s is not None}
            if not busy or time.monotonic() + min(busy.values()) >= end:
                raise TransportError(_none_answers(failures))
            log.warning("%s is busy, and no other member answers; waiting", next(iter(busy)))
            _pause(min(busy.values()))
            failures = {member: one for member, one in failures.items() if member not in busy}

    def ask_home(self, route: str, query: str, records_in: Callable[[Json], list[Json]]) -> Optional[Json]:
        """Asks the other members for what the current one lacks. Returns the answer of the records'
        home, which becomes the first choice; None if no member has them.

        The data may be new, and the current member late. Or they are withdrawn, and another member
        is late. Only their home knows. Raises DataNotFound if others have them, but not the home.
        """
        first, now = self._order[0], time.monotonic()
        others = [one for one in self._order[1:] if self._silent_until.get(one, now) <= now]
        end, having = now + self._waits.glance_s, []
        for member, started in [
            (one, self._requester.start(one, route, query, self._waits.glance_s)) for one in others
        ]:
            try:
                answer = awaited(started, max(0, end - time.monotonic()))
            except (MemberFailed, DataNotFound, WrongRequest) as error:
                if isinstance(error, MemberFailed) and time.monotonic() - now >= self._waits.glance_s / 2:
                    self._silent_until[member] = time.monotonic() + SILENT_S
                continue
            homes = {record["home"] for record in records_in(answer)}
            if (self._names or {}).get(member, "").partition("-")[0] in homes:
                log.warning("%s does not show these data; going on with their home, %s", first, member)
                self._prefer(member)
                return answer
            having += [member] if homes else []
        if having:
            raise DataNotFound(
                f"{having[0]} shows these data, but neither {first} nor their home does: they were just withdrawn, or"
                " they are new and their home does not answer; try again later"
            )
        return None

    def close(self) -> None:
        """Closes the connections."""
        self._requester.close()

    def _untried(self, failures: Mapping[str, MemberFailed]) -> Iterator[str]:
        """Yields the members without a failure, also those that are learnt meanwhile."""
        while member := next((one for one in self._order if one not in failures), None):
            yield member

    def _ask_one(self, member: str, route: str, query: str, is_known: bool) -> Json:
        end = time.monotonic() + self._waits.one_busy_s
        while True:
            try:
                if self._names is None:
                    self._learn(member)
                answer = self._requester.get(member, route, query, self._waits.answer_s)
            except DataNotFound as error:
                if is_known:
                    raise MemberFailed("does not show these data") from error
                self._prefer(member)
                raise
            except MemberFailed as failure:
                if failure.retry_s is None or time.monotonic() + failure.retry_s >= end:
                    raise
                _pause(failure.retry_s)
            else:
                self._prefer(member)
                return answer

    def _learn(self, member: str) -> None:
        names = {}
        for one in self._requester.get(member, "instances", "", self._waits.glance_s)["instances"]:
            for url in known_members.usable([one["rucio"]], self._given):
                names[url] = one["name"]
            if one["me"]:
                names[member] = one["name"]
        named = {name for url, name in names.items() if url in self._given}
        others = [url for url, name in names.items() if name not in named][: known_members.MEMBERS_MAX]
        for given in self._given:
            if given == member or member not in self._given:
                known_members.remember(given, others)
        random.shuffle(others)  # the readers of a member that is down do not all go to the same one
        self._order, self._names = list(dict.fromkeys([member, *self._given, *others])), names

    def _prefer(self, member: str) -> None:
        self._order = [member, *(one for one in self._order if one != member)]


def _pause(retry_s: float) -> None:
    """Waits a little longer than the server asks for, so that not all readers come together."""
    time.sleep(max(retry_s, 0.1) * (1 + random.random() / 2))  # noqa: S311 - no secret


def _none_answers(failures: Mapping[str, MemberFailed]) -> str:
    causes = ". ".join(f"{member} {failure}" for member, failure in failures.items())
    if len(failures) == 1:
        return f"{causes}. No other member is known; check the address, or name another member's"
    return f"no member answers; try again later. {causes}"
