"""Closes foreign collections and makes them PUBLIC, once they are whole.

Nobody here should take a part of a dataset for all of it. So the content is compared with the
namespace first, at any depth. That reads the whole collection, but only when its state changes.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Optional

from rucio.core.did import set_status
from rucio.db.sqla.models import DataIdentifier
from rucio.db.sqla.models import DataIdentifierAssociation as Link
from sqlalchemy import func, select, update

from nsync import Did
from nsync.follower import opendata
from nsync.follower.site import PAGE_DIDS, Site, at, child_of, did_of, pages, refusal_of
from nsync.follower.state import Code, Kind, Misfit


class Finisher:
    """Finishes collections within one round."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._flaws: dict[Did, Optional[str]] = {}
        self.dids_read = 0
        """How many children it has compared."""

    def finish(self, dids: list[Did]) -> list[Misfit]:
        """Finishes the follower's collections among `dids`, and returns those that must wait."""
        site, misfits = self._site, []
        rows, states = site.did_rows(dids), opendata.states(site, dids)
        for did, details in site.namespace.details(dids).items():
            entry, row = details.entry, rows.get(did)
            if row is None or not site.is_followed(row) or row.did_type.name != entry.did_type or not entry.closed:
                continue
            must_publish = entry.opendata == "PUBLIC" and states.get(did) != opendata.PUBLIC
            if not row.is_open and not must_publish:
                continue
            misfit = partial(Misfit, Kind.COLLECTION, did.scope, did.name)
            outcome = "is not PUBLIC" if must_publish else "stays open"
            if (flaw := self._flaw(did)) is not None:
                misfits.append(misfit(Code.NOT_WHOLE, f"it {outcome} here, since {flaw}"))
            # Without its open-data row, its own turn is still to come, or has failed.
            elif refusal := refusal_of(site.session, partial(self._write, did, row, must_publish and did in states)):
                misfits.append(misfit(Code.REFUSED, f"it {outcome} here: {refusal}"))
        return misfits

    def _write(self, did: Did, row: Any, publish: bool) -> None:
        key, session = self._site.key(did), self._site.session
        if row.is_open:
            set_status(**key, open=False, session=session)
            # With `reevaluate_dids_at_close`, Rucio has just offered it to the subscriptions.
            session.execute(update(DataIdentifier).where(*at(DataIdentifier, key)).values(is_new=None))
        if publish:
            opendata.set_state(self._site, did, opendata.PUBLIC)

    def _flaw(self, collection: Did) -> Optional[str]:
        """Says what is wrong with the content of a collection here; None if it is whole."""
        if collection not in self._flaws:
            self._flaws[collection] = self._find_flaw(collection)
        return self._flaws[collection]

    def _find_flaw(self, collection: Did) -> Optional[str]:
        site = self._site
        all_links = select(Link.scope, Link.name, Link.child_scope, Link.child_name)
        stated_count = 0
        for page in pages(site.namespace.content(collection)):
            stated_count += len(page)
            self.dids_read += len(page)
            # Asked by child alone, or the database might read the whole collection each time.
            links = site.rows(all_links, Link.child_scope, Link.child_name, dict(page))
            attached = {child_of(link) for link in links if did_of(link) == collection}
            for child, entry in page:
                if child not in attached:
                    return f"{child} is missing in {collection}"
                if entry.did_type != "FILE" and (flaw := self._flaw(child)) is not None:
                    return flaw
        count = select(func.count()).select_from(Link).where(*at(Link, site.key(collection)))
        if site.session.execute(count).scalar() == stated_count:
            return None
        return self._withdrawn_content(collection)

    def _withdrawn_content(self, collection: Did) -> Optional[str]:
        """A collection can have more than the namespace shows, as below a rule. That does no harm,
        unless its home has withdrawn it."""
        content = select(Link.child_scope, Link.child_name).where(*at(Link, self._site.key(collection)))
        with self._site.session.execute(content.execution_options(yield_per=PAGE_DIDS)) as rows:
            for page in rows.partitions():
                if withdrawn := self._site.namespace.withdrawn(map(child_of, page)):
                    return f"{min(withdrawn)} is withdrawn, and still in {collection}"
        return None
