"""Does one round: one transaction of Rucio, on one snapshot of the namespace.

    1. lock the position
    2. hide what is taken back, however far the rest lags, and what lists the site's private DIDs;
       if there is any, commit that and end
    3. commit new scopes, and compare the RSEs
    4. try the misfits again, if it is time
    5. go on with the task, until `bulk` DIDs are done

A task is a stretch of the feed of changes, or a comparison of everything. It passes over its DIDs
in the order of their names, once for each phase. So the position is just a phase and a name, and a
kill loses at most one round, or the check of the collections that are being finished.

Steps 2, 4 and 5 each end the round if they have read or written their share, and go on in the next.
Steps 3 to 5 can wait for locks, so a thread repeats step 2 beside them, in transactions of its own.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from functools import partial
from itertools import islice
from typing import NamedTuple, Optional

from rucio.db.sqla.constants import DatabaseOperationType
from rucio.db.sqla.models import DataIdentifier
from rucio.db.sqla.session import db_session
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync import ConfigError, Did, Namespace, foreign
from nsync.follower import changes, dids, early_suspensions, links, opendata, own_content, replicas, tokens, upgrade
from nsync.follower.changes import ChangedDids
from nsync.follower.choice import EVERYTHING, Choice
from nsync.follower.collections import Finisher, RoundIsFull
from nsync.follower.rses import RseWriter, StorageOptions
from nsync.follower.scopes import commit_scopes, read_scopes
from nsync.follower.site import PAGE_DIDS, READS_PER_WRITE, Site, pages
from nsync.follower.state import CUT, MISFITS_MAX, Kind, Misfit, Phase, Position, State, Task, digest, is_storable

BULK_DIDS = 5000
"""How many DIDs a round writes by default. It then holds its rows for a few seconds."""
RETRY_S = 300
"""How often the misfits are tried again, and the scopes and RSEs are compared."""
COMPARE_S = 86_400
"""How often everything is compared, since Rucio's daemons and users write foreign rows too."""


class Report(NamedTuple):
    """The result of a round."""

    position: Position
    dids_compared: int
    dids_suspended: int
    misfits: list[Misfit]
    new_misfits: list[Misfit]
    resolved_misfits: list[Misfit]
    waits_for_sidecar: bool
    has_more: bool
    """Whether another round would have work at once."""
    has_suspensions_left: bool
    bystanders: list[Did]
    """The collections of local users that have lost something in this round."""


class Follower:
    """Writes a namespace into one VO. All that it keeps between rounds is a cache."""

    def __init__(
        self,
        namespace: Namespace,
        vo: str,
        storage: Optional[StorageOptions] = None,
        bulk: int = BULK_DIDS,
        choice: Choice = EVERYTHING,
    ) -> None:
        self.namespace, self.vo, self.bulk = namespace, vo, bulk
        self.storage, self.choice = storage or StorageOptions(), choice
        self.sleep_s: Optional[int] = None
        """The pause between its rounds, if it is a daemon."""
        self.tell_beside: Callable[[State, int], None] = lambda *_: None
        """Gets the misfits and the number of suspended DIDs, now and then during a long round."""
        self.changed: Optional[ChangedDids] = None
        # A retry comes between the rounds of a task, and must not disturb its check.
        self.task_finisher, self.retry_finisher = Finisher(namespace), Finisher(namespace)
        self.watch = own_content.Watch()
        self.holders: Optional[set[Did]] = None
        """As in the site; None if they must be read again."""
        self.holders_read_at_s = 0.0
        self._last_position: Optional[Position] = None

    def forget_checks(self) -> None:
        """Lets the checks of collections that span rounds begin again."""
        self.task_finisher.forget()
        self.retry_finisher.forget()

    def round(self, retry: bool = False, compare: bool = False, accept_restore: bool = False) -> Report:
        """Does one round. `retry` tries the misfits now, and `compare` starts a comparison of
        everything. `accept_restore` follows a sidecar even if it has less than it had before."""
        try:
            return self._round(retry, compare, accept_restore)
        except BaseException:
            self.forget_checks()  # they may have seen rows that are rolled back
            self.holders = None
            raise

    def _round(self, retry: bool, compare: bool, accept_restore: bool) -> Report:
        with db_session(DatabaseOperationType.WRITE) as session:
            state = State(session, self.vo)
            if retry or state.position != self._last_position:  # another process may have made links
                self.holders = None
            note_choice(state.position, self.choice)
            state.position.must_compare |= compare
            state.position.sleep_s = self.sleep_s or state.position.sleep_s
            if retry:
                state.position.retry_at_s = 0
                # Only a comparison finds whether these collections are still endangered.
                if state.position.task is None and state.misfits(Kind.LOCAL_COLLECTION):
                    state.position.must_compare = True
            if accept_restore:
                state.position.applied_ops = {}
            dids_compared, dids_suspended, relisted, bystanders = 0, 0, set[Did](), list[Did]()
            # The snapshot comes after the lock, so it is never older than what is written already.
            with self.namespace.snapshot() as namespace:
                waits = must_wait(state.position, namespace)
                if _can_work(state.position, namespace) or _has_locked(state, namespace):
                    state.position.applied_ops = namespace.applied_ops()
                    this_round = _Round(self, session, namespace, state)
                    this_round.run()
                    dids_compared, dids_suspended = this_round.dids_compared, this_round.dids_suspended()
                    relisted, bystanders = this_round.listings(), this_round.bystanders
                elif self.holders is None or self.holders or not self.watch.is_done():
                    this_round = _Round(self, session, namespace, state)
                    this_round.watch()
                    dids_suspended, relisted = this_round.dids_suspended(), this_round.listings()
                _note_lag(state.position, _has_work(state.position, namespace))
                has_more = _can_work(state.position, namespace) or not self.watch.is_done()
                is_suspending = not early_suspensions.is_done(state.position, namespace)
            state.save()
        self._last_position = state.position
        # Only after the commit, or a reader could fill the cache with the old rows again.
        for did in relisted:
            foreign.forget_listing(did)
        misfits = (state.misfits(), state.new_misfits(), state.resolved_misfits())
        return Report(
            state.position, dids_compared, dids_suspended, *misfits, waits, has_more, is_suspending, bystanders
        )


def note_choice(position: Position, choice: Choice) -> None:
    """With other scopes, anything may have come or left."""
    if position.choice != digest(choice.patterns):
        position.choice = digest(choice.patterns)
        position.must_compare, position.must_review, position.reviewed_until = True, True, None


def is_behind(position: Position, namespace: Namespace) -> bool:
    """Tells whether the namespace has changes that are not written yet."""
    return position.task is not None or position.must_compare or position.cursor != namespace.cursor()


def has_gone_back(position: Position, namespace: Namespace) -> bool:
    """Tells whether the sidecar was restored, and has not yet got from its peers what it had. It
    may show data again that are suspended or withdrawn. New ops of one log do not make up for the
    missing ones of another."""
    applied = namespace.applied_ops()
    return any(applied.get(log, 0) < ops for log, ops in position.applied_ops.items())


def must_wait(position: Position, namespace: Namespace) -> bool:
    """Tells whether the sidecar shows a moment of the past."""
    return has_gone_back(position, namespace) or namespace.is_catching_up()


def _has_work(position: Position, namespace: Namespace) -> bool:
    return is_behind(position, namespace) or time.time() >= position.retry_at_s


def _can_work(position: Position, namespace: Namespace) -> bool:
    if has_gone_back(position, namespace):
        return False
    if namespace.is_catching_up():
        return not early_suspensions.is_done(position, namespace)
    return _has_work(position, namespace)


def _has_locked(state: State, namespace: Namespace) -> bool:
    return bool(early_suspensions.locked(state)) and not has_gone_back(state.position, namespace)


def _is_comparison_due(position: Position) -> bool:
    return time.time() >= position.compared_at_s + COMPARE_S


def _note_lag(position: Position, has_work: bool) -> None:
    if not has_work:
        position.behind_since_s = None
    elif position.behind_since_s is None:
        position.behind_since_s = time.time()


class _Round:
    """The steps of one round."""

    def __init__(self, follower: Follower, session: Session, namespace: Namespace, state: State) -> None:
        self._follower, self._namespace, self._state, self._position = follower, namespace, state, state.position
        me = namespace.log.charter.by_name(namespace.instance or "")
        if me is None:
            raise ConfigError(f"the instance {namespace.instance} is no longer in the federation's charter")
        self._organisation = me.organisation
        scopes = read_scopes(session, namespace, follower.vo, me.organisation, follower.choice)
        self._site = Site(session, follower.vo, namespace, scopes, max(follower.bulk * READS_PER_WRITE, PAGE_DIDS))
        self.dids_compared = 0
        self.bystanders: list[Did] = []

    def run(self) -> None:
        """Does steps 2 to 5."""
        early_suspensions.write(self._site, self._state, self._position)
        if self._site.has_met_withdrawal:
            self._follower.forget_checks()  # they may have passed the withdrawn DID
        self.watch()
        has_hidden = self._site.suspended_count or self._state.new_misfits()
        if has_hidden or not early_suspensions.is_done(self._position, self._namespace):
            return
        # Meanwhile the namespace shows a moment of the past, perhaps with data that are withdrawn.
        if self._namespace.is_catching_up():
            self._follower.forget_checks()
            return
        self._ahead = Position(suspensions_cursor=self._position.suspensions_cursor)
        with early_suspensions.beside(self._hide_beside):
            self._prepare()
            self._work()
        self._hide_before_commit()

    def watch(self) -> None:
        """Does the part of step 2 that local users can cause, which even an idle round does."""
        site, follower = self._site, self._follower
        if follower.holders is None or site.has_met_own:
            follower.watch.hurry()
        # An administrator may have attached something, which no feed tells.
        if follower.holders is None or time.time() >= follower.holders_read_at_s + RETRY_S:
            follower.holders, follower.holders_read_at_s = links.holders(site), time.time()
        site.holders = follower.holders
        for holder in follower.watch.read_some(site, self._state):
            page = links.own_children(site, holder, after=None)
            while page:
                self._state.replace(Kind.DID, [did.names for did in page], dids.write_page(site, page))
                page = links.own_children(site, holder, after=page[-1])
            links.recount(site)

    def _hide_beside(self) -> bool:
        """Hides what has been taken back since the round began, and commits that. Tells whether it
        is done. The stored position stays, so the next round checks the same changes again."""
        ahead = replace(self._ahead)
        with db_session(DatabaseOperationType.WRITE) as session:
            state = State(session, self._site.vo, lock=False)
            site = self._hide_by_the_present(session, state, ahead)
            state.save_misfits()
        is_done, self._ahead = ahead == self._ahead, ahead
        for did in site.relisted:
            foreign.forget_listing(did)
        self._follower.tell_beside(state, site.suspended_count)
        return is_done

    def _hide_before_commit(self) -> None:
        """The snapshot has grown old, so this round may be about to show what is taken back now."""
        cursor = self._position.suspensions_cursor
        if self._follower.namespace.cursor() != cursor:
            site = self._hide_by_the_present(self._site.session, self._state, Position(suspensions_cursor=cursor))
            self._site.relisted |= site.relisted
            self._site.suspended_count += site.suspended_count

    def _hide_by_the_present(self, session: Session, state: State, position: Position) -> Site:
        with self._follower.namespace.snapshot() as namespace:
            site = Site(session, self._site.vo, namespace, self._site.scopes, self._site.reads_max)
            if not has_gone_back(self._position, namespace):
                early_suspensions.write(site, state, position)
        return site

    def _prepare(self) -> None:
        """Does step 3."""
        site, storage = self._site, self._follower.storage
        self._replace_all(Kind.SCOPE, commit_scopes(self._namespace, site.vo, self._organisation, site.scopes))
        self._replace_all(Kind.RSE, RseWriter(site, storage).write())
        tokens.check(site.session, site.vo, self._state)
        upgrade.repair(site, self._state, storage)
        fts = storage.fts if site.scopes.choice.patterns else None
        self._state.update_connections(partial(foreign.connect_rses, site.session, fts, storage.distance, vo=site.vo))

    def _work(self) -> None:
        """Does steps 4 and 5."""
        # The position has not moved past what is interrupted, so the next round comes to it again.
        with suppress(RoundIsFull):
            if time.time() >= self._position.retry_at_s:
                self._retry()
            while self._dids_left() > 0 and is_behind(self._position, self._namespace):
                if self._position.must_compare or self._position.task is None:
                    self._position.task = self._next_task()
                self._step(self._position.task)
        links.recount(self._site)
        self.bystanders = sorted({*links.bystanders(self._site), *self._site.endangered})
        self._state.replace(Kind.LOCAL_COLLECTION, [], map(replicas.warning, sorted(self._site.endangered)))

    def listings(self) -> set[Did]:
        """Returns the open data whose listings this round may have changed."""
        return set(opendata.states(self._site, self._site.with_ancestors(self._site.relisted | self._site.resized)))

    def dids_suspended(self) -> int:
        """Returns how many DIDs it has suspended ahead of the task."""
        return self._site.suspended_count

    def _dids_left(self) -> int:
        return self._follower.bulk - self.dids_compared - self._site.children_read // READS_PER_WRITE

    # ---- misfits

    def _replace_all(self, kind: Kind, misfits: list[Misfit]) -> None:
        """Lists the scopes or RSEs that do not fit. If one fits now, its DIDs or replicas are
        missing here, and no cursor tells which."""
        before = {(misfit.scope, misfit.name) for misfit in self._state.misfits(kind)}
        self._state.replace(kind, before, misfits)
        if before - {(misfit.scope, misfit.name) for misfit in misfits}:
            self._position.must_compare = True

    def _retry(self) -> None:
        position, before = self._position, self._state.misfits(Kind.DID, Kind.COLLECTION)
        unfit = {Did(misfit.scope, misfit.name) for misfit in before if not misfit.name.endswith(CUT)}
        yesterday = datetime.now(timezone.utc).replace(tzinfo=None) - timedelta(seconds=COMPARE_S)
        listed = sorted(unfit | replicas.declared_bad(self._site, since=yesterday))
        misfits = [misfit for page in pages(listed) for misfit in dids.write_page(self._site, page)]
        # The list changes only afterwards. If this is interrupted, the next round needs all of it.
        self._finish([*listed, *self._site.resized], self._follower.retry_finisher)
        self._state.replace(Kind.DID, [(did.scope, did.name) for did in listed], misfits)
        still_listed = len(self._state.misfits(Kind.DID, Kind.COLLECTION))
        # What fits now may have been the cause of others, so these get another try at once.
        position.retry_at_s = 0 if 0 < still_listed < len(before) else time.time() + RETRY_S
        # Misfits that the list had no room for are found only by a comparison of everything.
        has_room = len(self._state.misfits()) < MISFITS_MAX
        if position.task is None and (_is_comparison_due(position) or (position.has_unlisted and has_room)):
            position.must_compare = True

    # ---- the task

    def _next_task(self) -> Task:
        position = self._position
        changed = None if position.must_compare or _is_comparison_due(position) else self._changed_dids(until=None)
        if changed is not None:
            return Task(changed.until, is_comparison=False)
        position.must_compare, position.has_unlisted = False, False
        endangered = [(misfit.scope, misfit.name) for misfit in self._state.misfits(Kind.LOCAL_COLLECTION)]
        self._state.replace(Kind.LOCAL_COLLECTION, endangered, [])
        return Task(self._namespace.cursor(), is_comparison=True)

    def _changed_dids(self, until: Optional[str]) -> Optional[ChangedDids]:
        """Returns the DIDs of a task. They are read once, and not in each of its rounds."""
        cached, since = self._follower.changed, self._position.cursor
        if cached is None or (cached.since, cached.until) != (since, until):
            self._follower.changed = None if since is None else changes.read(self._namespace, since, until)
        return self._follower.changed

    def _step(self, task: Task) -> None:
        """Does the next page of the task."""
        remaining = self._remaining_in_comparison(task) if task.is_comparison else self._remaining_in_feed(task)
        if remaining is None:
            self._position.must_compare = True
            return
        page = list(islice(remaining, min(PAGE_DIDS, self._dids_left())))
        # The last name becomes the position, and a peer can state names that are too long for that.
        while page and not is_storable(page[-1]) and (following := next(remaining, None)) is not None:
            page.append(following)
        if task.phase == Phase.ROWS:
            self._write(task, page)
        elif task.phase == Phase.LEFTOVERS:
            self._write_leftovers(task, page)
        else:
            self._finish(page, self._follower.task_finisher)
        self.dids_compared += len(page)
        if next(remaining, None) is not None:
            task.after = page[-1]
        else:
            self._end_phase(task)

    def _end_phase(self, task: Task) -> None:
        position, task.after = self._position, None
        self._follower.task_finisher.forget()  # a comparison may have replaced its task
        if task.phase == Phase.ROWS and task.is_comparison:
            task.phase = Phase.LEFTOVERS
        elif task.phase != Phase.COLLECTIONS:
            task.phase = Phase.COLLECTIONS
        else:
            position.cursor, position.task, self._follower.changed = task.until, None, None
            if task.is_comparison:
                position.compared_at_s = time.time()
            # A misfit may have waited for a later DID of the task. And a comparison has not met the
            # misfits that are gone.
            if task.has_new_misfits or task.is_comparison:
                position.retry_at_s = 0

    def _remaining_in_feed(self, task: Task) -> Optional[Iterator[Did]]:
        changed = self._changed_dids(task.until)
        if changed is None:
            return None
        names = changed.dids if task.phase == Phase.ROWS else changed.collections
        start = 0 if task.after is None else bisect_right(names, task.after)
        return (names[index] for index in range(start, len(names)))

    def _remaining_in_comparison(self, task: Task) -> Iterator[Did]:
        if task.phase == Phase.LEFTOVERS:
            return self._site.dids_after(select(DataIdentifier.scope, DataIdentifier.name), DataIdentifier, task.after)
        did_type = "all" if task.phase == Phase.ROWS else "collection"
        return (did for did, _ in self._namespace.dids(did_type=did_type, after=task.after))

    # ---- the work of the phases

    def _write(self, task: Task, page: list[Did]) -> None:
        listed_before = len(self._state.misfits(Kind.DID))
        misfits = dids.write_page(self._site, page) if page else []
        self._state.replace(Kind.DID, [(did.scope, did.name) for did in page], misfits)
        if len(self._state.misfits(Kind.DID)) > listed_before:
            task.has_new_misfits = True

    def _write_leftovers(self, task: Task, page: list[Did]) -> None:
        """Writes those DIDs of `page` that the namespace does not show. It also finds this site's
        own DIDs that have left the namespace, and are still in these collections or archives."""
        if task.after is not None and task.after_child is not None:
            self._write_own_leftovers(task, task.after)
        self._write_gone(task, page)
        for parent in links.with_own_children(self._site, page):
            task.after = parent
            self._write_own_leftovers(task, parent)

    def _write_own_leftovers(self, task: Task, parent: Did) -> None:
        """Goes through the own DIDs in `parent`, from where the task is. Raises RoundIsFull."""
        while children := links.own_children(self._site, parent, after=task.after_child):
            self._write_gone(task, children)
            task.after_child = children[-1]
            self.dids_compared += len(children)
            if self._dids_left() <= 0:
                raise RoundIsFull
        task.after_child = None

    def _write_gone(self, task: Task, page: list[Did]) -> None:
        shown = self._namespace.details(page)
        self._write(task, [did for did in page if did not in shown])

    def _finish(self, changed: list[Did], finisher: Finisher) -> None:
        """A container may have waited only for these, so it is tried with them."""
        tried = self._site.with_ancestors(changed)
        misfits = finisher.finish(self._site, tried)
        self._state.replace(Kind.COLLECTION, [(did.scope, did.name) for did in tried], misfits)
