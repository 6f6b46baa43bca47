"""Chooses the member that is asked, and goes on with another one when it fails.

the member                                  then
does not answer, or answers nonsense        the next one is asked, and stays the first choice
is busy                                     a short wait; the others; longer waits
calls the request wrong                     that is the answer
does not have the data                      only their home may say otherwise (`ask_home`)
may lack changes of the home (`backlog`)    its list or its "not found" is not final: the home and
                                            the others are asked, or MembersBehind is raised
is cut off from the home                    its lists count only if no current member answers
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Optional
from urllib.parse import parse_qsl, urlencode

from nsync.client.reader.addresses import MEMBERS_MAX, recall_members, remember_members, usable_addresses
from nsync.client.reader.backlog import LAGGING_S, Backlog, is_current, lacks
from nsync.client.reader.errors import DataNotFound, MembersBehind, TookTooLong, WrongRequest
from nsync.client.reader.requesting import MemberFailed, MemberTimedOut, Requester, awaited
from nsync.client.reader.shapes import Json
from nsync.common.net import HttpPolicy
from nsync.errors import NsyncError, TransportError

SILENT_S = 120
"""How long a member that was waited for in vain is not asked for missing data. One pattern of
`nsync://` can ask for several names that do not exist."""

_SILENT = "gave no answer just now"

log = logging.getLogger("nsync.client")


class ReaderWaits(NamedTuple):
    """Limits how long a reader waits."""

    answer_s: float = 30
    """Limits the wait for an answer. A server ends a query of its database before that."""
    glance_s: float = 8
    """Limits the wait for a list of members, and for the other members when one lacks data."""
    one_busy_s: float = 3
    """Limits the wait for a busy member before the others are asked."""
    all_busy_s: float = HttpPolicy.MEMBER.wait_s_max
    """Limits the wait while all members are busy, as when many jobs start together."""


class _MemberLags(MemberFailed):
    """Reports a member that answers, but whose list may be too short."""

    def __init__(self, pending: frozenset[str]) -> None:
        super().__init__(lacks(pending))
        self.pending = pending


class Members:
    """Asks the public routes of any member of a federation. Threads can share it."""

    def __init__(self, given: Sequence[str], waits: ReaderWaits = ReaderWaits()) -> None:  # noqa: B008 - a value
        self._given, self._waits, self._requester = list(given), waits, Requester()
        self._order = list(dict.fromkeys([*given, *recall_members(given)]))
        """The addresses, the first choice first. It is replaced, and never changed."""
        self._names: Optional[dict[str, str]] = None
        """The name of the member at each address, once a member has told them."""
        self._instances: frozenset[str] = frozenset()
        """The names of all instances, also of those without an address."""
        self._silent_until: dict[str, float] = {}
        self._none_current_until: dict[str, float] = {}
        """By scope. A home that is gone must not cost requests for each of its records."""
        self._backlogs: dict[str, Backlog] = {}
        self._thread = threading.local()
        """Its attribute `member` says who has answered this thread last."""

    def ask(
        self, route: str, query: str, must_exist: bool = False, must_be_whole: bool = False, scopes: Sequence[str] = ()
    ) -> Json:
        """Returns the first usable answer. If the data `must_exist`, a member that lacks them
        is passed over too. So is one that may lack a part of an answer that `must_be_whole`;
        MembersBehind says that only such members answer. The answer also depends on `scopes`,
        beside that of the query."""
        failures: dict[str, MemberFailed] = {}
        end = time.monotonic() + self._waits.all_busy_s
        while True:
            for member in self._untried(failures):
                if failures:
                    last = next(reversed(failures))
                    log.warning("%s %s; continuing with %s", last, failures[last], member)
                try:
                    if must_be_whole:
                        for scope in (_scope_in(query), *scopes):
                            self._check_current(member, scope, is_substitute=bool(_lacked(failures)))
                    answer = self._ask_one(member, route, query, must_exist)
                    if must_be_whole and route == "records" and answer.get("changes_pending"):
                        raise _MemberLags(frozenset(answer["changes_pending"]))
                    return answer
                except MemberFailed as failure:
                    failures[member] = failure
            # All have failed. Only those that are busy get another try.
            busy = {member: failure.retry_s for member, failure in failures.items() if failure.retry_s is not None}
            if not busy or time.monotonic() + min(busy.values()) >= end:
                raise _no_answer(failures)
            log.warning("%s is busy, and no other member answers; waiting", next(iter(busy)))
            _pause(min(busy.values()))
            failures = {member: failure for member, failure in failures.items() if member not in busy}

    def was_current(self, scope: str) -> bool:
        """Tells whether the member that answered last is known to have all changes in a scope."""
        try:
            backlog = self._backlog(self._thread.member)
            return not backlog.pending(scope, may_wait=False) and not backlog.cut_off(scope)
        except MemberFailed:
            return False

    def turn_to_current(self, scope: str, homes: frozenset[str]) -> Optional[str]:
        """Returns a member that has all changes of the `homes` in a scope, and makes it the first
        choice. Returns None if no such member answers."""
        if self._none_current_until.get(scope, 0) > time.monotonic():
            return None
        for member, answer in self._ask_all(self._order, "instances", urlencode({"scope": scope}), {}):
            if is_current(answer["instances"], homes):
                self._prefer(member)
                return member
        self._none_current_until[scope] = time.monotonic() + LAGGING_S
        return None

    def ask_home(self, route: str, query: str, records_in: Callable[[Json], list[Json]]) -> Optional[Json]:
        """Asks the other members for what the current one lacks. Returns the answer of the records'
        home, which becomes the first choice; None if no member has them.

        The data may be new, and the current member late. Or they are withdrawn, and another member
        is late. Only their home knows. Raises DataNotFound if others have them, but not the home,
        and MembersBehind if it cannot be told.
        """
        current = getattr(self._thread, "member", self._order[0])
        other_members = [member for member in self._order if member != current]
        failures: dict[str, str] = {}
        homes_by_member: dict[str, set[str]] = {}  # of the members that show the data
        for member, answer in self._ask_all(other_members, route, query, failures):
            homes = {record["home"] for record in records_in(answer)}
            if self._organisation(member) in homes:
                log.warning("%s does not show these data; continuing with their owner, %s", current, member)
                self._prefer(member)
                return answer
            if homes:
                homes_by_member[member] = homes

        lacking = [current]
        lacking += [member for member in other_members if member not in failures and member not in homes_by_member]
        if homes_by_member:
            member, homes = next(iter(homes_by_member.items()))
            raise self._disagreement(member, homes, lacking)
        self._check_absence(lacking, failures, _scope_in(query))
        return None

    def _ask_all(
        self, members: Sequence[str], route: str, query: str, failures: dict[str, str]
    ) -> Iterator[tuple[str, Json]]:
        """Asks members at the same time, and yields the answers. A member that fails is entered in
        `failures`, and one that says "not found" is left out."""
        asked_s = time.monotonic()
        requests = {}
        for member in members:
            if self._is_silent(member):
                failures[member] = _SILENT
            else:
                requests[member] = self._requester.start(member, route, query, self._waits.glance_s)
        end_s = asked_s + self._waits.glance_s
        for member, request in requests.items():
            try:
                answer = awaited(request, max(0, end_s - time.monotonic()))
            except DataNotFound:
                continue
            except (MemberFailed, WrongRequest) as error:
                failures[member] = str(error)
                self._note_failure(member, asked_s)
                continue
            yield member, answer

    def _disagreement(self, showing: str, homes: set[str], lacking: Sequence[str]) -> NsyncError:
        """Returns the error for data that a member other than their home is `showing`, while the
        members in `lacking` do not."""
        if homes.issubset(map(self._organisation, lacking)):
            return DataNotFound(
                f"{showing} shows these data, but their owner does not: they were just suspended or withdrawn"
            )
        return MembersBehind(
            f"these data are new, or were just suspended or withdrawn: {showing} shows them, {lacking[0]} does not,"
            " and their owner does not answer; try again later"
        )

    def close(self) -> None:
        """Closes the connections."""
        self._requester.close()

    def _untried(self, failures: Mapping[str, MemberFailed]) -> Iterator[str]:
        """Yields the members without a failure, also those that are learnt meanwhile. Those whose
        changes another one lacks come first."""
        while untried := [member for member in self._order if member not in failures]:
            names, lacked = self._names or {}, _lacked(failures)
            yield next((member for member in untried if names.get(member) in lacked), untried[0])

    def _check_absence(self, lacking: Sequence[str], failures: Mapping[str, str], scope: Optional[str]) -> None:
        """Raises MembersBehind if the data may be among changes that none of the `lacking` members
        has. So a member that is gone for good keeps nobody from reading."""
        names = self._names or {}
        # The instances that have not said "not found" themselves, nor through a current member.
        unconfirmed = self._instances - {names.get(member) for member in lacking}
        for member in lacking:
            if unconfirmed:
                # No wait: what the member applies now was not in its answer.
                with suppress(MemberFailed):
                    unconfirmed &= self._backlog(member).pending(scope, may_wait=False)
        if unconfirmed:
            causes = "".join(f". {member} {cause}" for member, cause in failures.items())
            raise MembersBehind(
                f"it is not known whether these data exist; try again later. {lacking[0]} does not show them, but"
                f" {lacks(unconfirmed)}{causes}",
                unconfirmed,
            )

    def _check_current(self, member: str, scope: Optional[str], is_substitute: bool) -> None:
        """Raises MemberFailed unless a member has all changes in a scope. After one member that
        lags, its substitutes are not waited for, since the waits would add up."""
        if is_substitute and self._is_silent(member):
            raise MemberFailed(_SILENT)
        asked_s = time.monotonic()
        try:
            pending = self._backlog(member).pending(scope, may_wait=not is_substitute)
            cut_off = self._backlog(member).cut_off(scope) if scope else None
        except MemberFailed:
            self._note_failure(member, asked_s)
            raise
        if pending:
            raise _MemberLags(pending)
        if scope and cut_off and self.turn_to_current(scope, cut_off) not in (None, member):
            raise _MemberLags(cut_off)

    def _backlog(self, member: str) -> Backlog:
        return self._backlogs.setdefault(member, Backlog(partial(self._list_instances, member)))

    def _list_instances(self, member: str, scope: str) -> list[Json]:
        query = urlencode({"scope": scope}) if scope else ""
        return list(self._get(member, "instances", query, self._waits.one_busy_s)["instances"])

    def _is_silent(self, member: str) -> bool:
        return self._silent_until.get(member, 0) > time.monotonic()

    def _note_failure(self, member: str, asked_s: float) -> None:
        """Remembers a member whose failure took long."""
        if time.monotonic() - asked_s >= self._waits.glance_s / 2:
            self._silent_until[member] = time.monotonic() + SILENT_S

    def _organisation(self, member: str) -> str:
        return (self._names or {}).get(member, "").partition("-")[0]

    def _ask_one(self, member: str, route: str, query: str, must_exist: bool) -> Json:
        try:
            answer = self._get(member, route, query, self._waits.one_busy_s)
        except DataNotFound as error:
            if must_exist:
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
                    instances = self._learn(member)
                    if route == "instances" and not query:
                        return instances
                wait_s = self._waits.glance_s if route == "instances" else self._waits.answer_s
                return self._requester.get(member, route, query, wait_s)
            except MemberFailed as failure:
                if failure.retry_s is None or time.monotonic() + failure.retry_s >= end:
                    raise
                _pause(failure.retry_s)

    def _learn(self, member: str) -> Json:
        """Asks a member for the addresses of the others, and returns its answer."""
        answer = self._requester.get(member, "instances", "", self._waits.glance_s)
        instances = answer["instances"]
        names = {}
        for instance in instances:
            for url in usable_addresses([instance["rucio"]], self._given):
                names[url] = instance["name"]
            if instance["me"]:
                names[member] = instance["name"]
        given_names = {name for url, name in names.items() if url in self._given}
        fallbacks = [url for url, name in names.items() if name not in given_names][:MEMBERS_MAX]
        for given in self._given:
            if given == member or member not in self._given:  # a fallback answers for all given ones
                remember_members(given, fallbacks)
        self._instances = frozenset(instance["name"] for instance in instances)
        random.shuffle(fallbacks)  # the readers of a member that is down do not all go to the same one
        self._order, self._names = list(dict.fromkeys([member, *self._given, *fallbacks])), names
        self._backlog(member).note(instances)
        return answer

    def _prefer(self, member: str) -> None:
        self._order = [member, *(other for other in self._order if other != member)]
        self._thread.member = member


def _pause(retry_s: float) -> None:
    """Waits a little longer than the server asks for, so that not all readers come together."""
    time.sleep(max(retry_s, 0.1) * (1 + random.random() / 2))  # noqa: S311 - no secret


def _scope_in(query: str) -> Optional[str]:
    return dict(parse_qsl(query)).get("scope")


def _lacked(failures: Mapping[str, MemberFailed]) -> frozenset[str]:
    """Returns the instances whose changes the first member that lags may lack."""
    return next((failure.pending for failure in failures.values() if isinstance(failure, _MemberLags)), frozenset())


def _no_answer(failures: Mapping[str, MemberFailed]) -> TransportError:
    causes = ". ".join(f"{member} {failure}" for member, failure in failures.items())
    if pending := _lacked(failures):
        return MembersBehind(
            f"the answer could be incomplete, since each member that answers is behind; try again later. {causes}",
            pending,
        )
    is_slow = any(isinstance(failure, MemberTimedOut) for failure in failures.values())
    kind = TookTooLong if is_slow else TransportError
    if len(failures) == 1:
        return kind(f"{causes}. No other member is known; correct the address, or give that of another member")
    return kind(f"no member answers; try again later. {causes}")
