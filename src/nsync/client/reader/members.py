"""Chooses the member that is asked, and goes on with another one when it fails.

the member                                  then
does not answer, or answers nonsense        the next one is asked, and stays the first choice
is busy                                     a short wait; the others; longer waits
calls the request wrong                     that is the answer
does not have the data                      only their home may say otherwise (`ask_home`)

A member that lacks changes of one that fails does not answer in its place: neither that data are
absent, nor with a list whose length cannot be checked.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Optional
from urllib.parse import parse_qsl, urlencode

from nsync.client.reader import known_members
from nsync.client.reader.errors import DataNotFound, MembersBehind, TookTooLong, WrongRequest
from nsync.client.reader.requesting import MemberFailed, MemberTimedOut, Requester, awaited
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
        self._left: set[str] = set()
        """Holds the members that were left after a failure, and have not answered since."""
        self._thread = threading.local()
        """Holds in `member` who has answered this thread last."""

    def ask(self, route: str, query: str, is_known: bool = False, must_be_whole: bool = False) -> Json:
        """Returns the first usable answer. If the data are `is_known` to exist, a member that lacks
        them is passed over too. So is one that may lack a part of a list that `must_be_whole`."""
        failures: dict[str, MemberFailed] = {}
        end = time.monotonic() + self._waits.all_busy_s
        while True:
            for member in self._untried(failures):
                if failures and member != (last := next(reversed(failures))):
                    log.warning("%s %s; going on with %s", last, failures[last], member)
                try:
                    if must_be_whole:
                        self._check_substitute(member)
                    return self._ask_one(member, route, query, is_known)
                except MemberFailed as failure:
                    failures[member] = failure
                    self._left.add(member)
            busy = {member: one.retry_s for member, one in failures.items() if one.retry_s is not None}
            if not busy or time.monotonic() + min(busy.values()) >= end:
                is_slow = any(isinstance(failure, MemberTimedOut) for failure in failures.values())
                raise (TookTooLong if is_slow else TransportError)(_none_answers(failures))
            log.warning("%s is busy, and no other member answers; waiting", next(iter(busy)))
            _pause(min(busy.values()))
            failures = {member: one for member, one in failures.items() if member not in busy}

    def ask_home(self, route: str, query: str, records_in: Callable[[Json], list[Json]]) -> Optional[Json]:
        """Asks the other members for what the current one lacks. Returns the answer of the records'
        home, which becomes the first choice; None if no member has them.

        The data may be new, and the current member late. Or they are withdrawn, and another member
        is late. Only their home knows. Raises DataNotFound if others have them, but not the home,
        and MembersBehind if it cannot be told.
        """
        first, now = getattr(self._thread, "member", self._order[0]), time.monotonic()
        order = [one for one in self._order if one != first]
        failures = {one: "gave no answer just now" for one in order if self._silent_until.get(one, now) > now}
        others, end = [one for one in order if one not in failures], now + self._waits.glance_s
        having: dict[str, set[str]] = {}
        for member, started in [
            (one, self._requester.start(one, route, query, self._waits.glance_s)) for one in others
        ]:
            try:
                answer = awaited(started, max(0, end - time.monotonic()))
            except DataNotFound:
                continue
            except (MemberFailed, WrongRequest) as error:
                failures[member] = str(error)
                if time.monotonic() - now >= self._waits.glance_s / 2:
                    self._silent_until[member] = time.monotonic() + SILENT_S
                continue
            homes = {record["home"] for record in records_in(answer)}
            if self._organisation(member) in homes:
                log.warning("%s does not show these data; going on with their home, %s", first, member)
                self._prefer(member)
                return answer
            if homes:
                having[member] = homes
        lacking = [first, *(one for one in others if one not in failures and one not in having)]
        for member, homes in having.items():
            if homes.issubset(map(self._organisation, lacking)):
                raise DataNotFound(f"{member} shows these data, but their home does not: they were just withdrawn")
            raise MembersBehind(
                f"{member} shows these data, {first} does not, and their home does not answer: they are new, or were"
                " just withdrawn; try again later"
            )
        if failures:
            self._check_absence(lacking, failures, dict(parse_qsl(query)).get("scope"))
        return None

    def close(self) -> None:
        """Closes the connections."""
        self._requester.close()

    def _untried(self, failures: Mapping[str, MemberFailed]) -> Iterator[str]:
        """Yields the members without a failure, also those that are learnt meanwhile."""
        while member := next((one for one in self._order if one not in failures), None):
            yield member

    def _check_absence(self, lacking: Sequence[str], failures: Mapping[str, str], scope: Optional[str]) -> None:
        """Raises MembersBehind if the data may be among the changes of a failed member that none of
        the `lacking` ones has. So a member that is gone for good keeps nobody from reading."""
        unheard = list(failures)
        for member in lacking:
            with suppress(MemberFailed):
                unheard = self._pending_at(member, unheard, self._waits.all_busy_s)
        if unheard and scope:  # only the home of a scope publishes in it
            for record in self.ask("records", urlencode({"scope": scope, "limit": 1}))["records"]:
                unheard = [one for one in unheard if self._organisation(one) in (record["home"], "")]
        if unheard:
            raise MembersBehind(
                f"it is not known whether these data exist; try again later. {lacking[0]} does not show them, but may"
                f" lack changes of {unheard[0]}, which {failures[unheard[0]]}"
            )

    def _check_substitute(self, member: str) -> None:
        """Raises MemberFailed if a member is asked in place of one whose changes it lacks."""
        if member != self._given[0] and (
            pending := self._pending_at(member, sorted(self._left - {member}), self._waits.one_busy_s)
        ):
            raise MemberFailed(f"may lack changes of {pending[0]}; to take its list all the same, name it first")

    def _pending_at(self, member: str, others: list[str], busy_s: float) -> list[str]:
        """Returns those of `others` whose changes a member may lack. Release 0.3.0 names none."""
        if not others:
            return []
        instances = self._get(member, "instances", "", busy_s)["instances"]
        pending = {one["name"] for one in instances if one.get("changes_pending")}
        names = self._names or {}
        return [other for other in others if (names[other] in pending if other in names else pending)]

    def _organisation(self, member: str) -> str:
        return (self._names or {}).get(member, "").partition("-")[0]

    def _ask_one(self, member: str, route: str, query: str, is_known: bool) -> Json:
        try:
            answer = self._get(member, route, query, self._waits.one_busy_s)
        except DataNotFound as error:
            if is_known:
                raise MemberFailed("does not show these data") from error
            self._prefer(member)
            raise
        self._prefer(member)
        return answer

    def _get(self, member: str, route: str, query: str, busy_s: float) -> Json:
        """Returns the answer of one member, and waits up to `busy_s` while it is busy."""
        end = time.monotonic() + busy_s
        while True:
            try:
                if self._names is None:
                    self._learn(member)
                return self._requester.get(member, route, query, self._waits.answer_s)
            except MemberFailed as failure:
                if failure.retry_s is None or time.monotonic() + failure.retry_s >= end:
                    raise
                _pause(failure.retry_s)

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
        self._thread.member = member
        self._left.discard(member)


def _pause(retry_s: float) -> None:
    """Waits a little longer than the server asks for, so that not all readers come together."""
    time.sleep(max(retry_s, 0.1) * (1 + random.random() / 2))  # noqa: S311 - no secret


def _none_answers(failures: Mapping[str, MemberFailed]) -> str:
    causes = ". ".join(f"{member} {failure}" for member, failure in failures.items())
    if len(failures) == 1:
        return f"{causes}. No other member is known; check the address, or name another member's"
    return f"no member answers; try again later. {causes}"
