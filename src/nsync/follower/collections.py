"""Closes foreign collections and makes them PUBLIC, once they are whole.

Nobody here should take a part of a dataset for all of it. So the content is compared with the
namespace first. That reads the whole collection, but only when its state changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Optional

from rucio.core.did import set_status
from rucio.db.sqla.models import DataIdentifier
from sqlalchemy import update

from nsync import Did, Namespace
from nsync.follower import opendata
from nsync.follower.content import ContentCheck, Flaw
from nsync.follower.site import Site, at, did_of, pages, refusal_of
from nsync.follower.state import Code, Kind, Misfit


class RoundIsFull(Exception):
    """The round has read enough. The next one comes to the same step again, and it goes on."""


class Finisher:
    """Finishes collections. It outlives a round, since the check of a large one takes several."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._results: dict[Did, Optional[Misfit]] = {}
        """What an interrupted `finish` has found so far."""
        self._open_check: dict[tuple[Did, bool], ContentCheck] = {}
        """The one check that it was doing."""

    def forget(self) -> None:
        """Lets an interrupted `finish` begin again."""
        self._results, self._open_check = {}, {}

    def finish(self, site: Site, dids: Iterable[Did]) -> list[Misfit]:
        """Finishes the follower's collections among `dids`, and returns those that must wait.
        Raises RoundIsFull."""
        misfits = []
        for page in pages(sorted(dids)):
            rows, states = site.did_rows(page), opendata.states(site, page)
            barred = opendata.suspended_by_operator(site, [did for did in states if states[did] == opendata.SUSPENDED])
            shown = site.details(page)
            unpublished = [did for did in shown if shown[did].entry.opendata and states.get(did) != opendata.PUBLIC]
            # Nothing is copied here, and each part gets a state of its own.
            publishable = site.namespace.usable(unpublished, with_content=False) - barred
            for did, details in shown.items():
                entry, row = details.entry, rows.get(did)
                if row is None or not site.is_followed(row) or row.did_type.name != entry.did_type or not entry.closed:
                    continue
                must_publish = did in publishable
                if not row.is_open and not must_publish:
                    continue
                if did not in self._results:
                    self._results[did] = self._finish_one(site, row, must_publish, is_open_data=did in states)
                if (misfit := self._results[did]) is not None:
                    misfits.append(misfit)
        self.forget()
        return misfits

    def _finish_one(self, site: Site, row: Any, must_publish: bool, is_open_data: bool) -> Optional[Misfit]:
        did = did_of(row)
        misfit = partial(Misfit, Kind.COLLECTION, did.scope, did.name)
        outcome = "is not PUBLIC" if must_publish else "stays open"
        if (flaw := self._flaw(site, did, must_publish)) is not None:
            return misfit(flaw.code, f"it {outcome} here, since {flaw.text}")
        # Without its open-data row, its own turn is still to come, or has failed.
        if refusal := refusal_of(site.session, partial(_write, site, did, row, must_publish and is_open_data)):
            return misfit(Code.REFUSED, f"it {outcome} here: {refusal}")
        return None

    def _flaw(self, site: Site, collection: Did, must_publish: bool) -> Optional[Flaw]:
        """Says what is wrong with the content of a collection here; None if it is whole."""
        # A check that began before the home published it may not cover what is published.
        key = (collection, must_publish)
        check = self._open_check.pop(key, None) or ContentCheck(self._namespace, collection, must_publish)
        while (page_size := check.compare_page(site)) is not None:
            site.children_read += page_size
            if site.children_read > site.reads_max:
                self._open_check = {key: check}
                raise RoundIsFull
        return check.flaw


def _write(site: Site, did: Did, row: Any, publish: bool) -> None:
    key = site.key(did)
    if row.is_open:
        set_status(**key, open=False, session=site.session)
        # With `reevaluate_dids_at_close`, Rucio has just offered it to the subscriptions.
        site.session.execute(update(DataIdentifier).where(*at(DataIdentifier, key)).values(is_new=None))
    if publish:
        opendata.set_state(site, did, opendata.PUBLIC)
