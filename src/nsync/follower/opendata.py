"""Writes the open-data states, documents, DOIs and record ids of foreign DIDs.

States are written through Rucio's models. `update_opendata_state` would make a rule if `[opendata]
rule_enable` is set, and refuses to suspend what was never PUBLIC here. The follower marks its own
suspensions as UNTOUCHED, and lifts no other.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import Any, Optional

from rucio.core.opendata import add_opendata_dids
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from rucio.db.sqla.models import OpenDataDid, OpenDataMeta
from sqlalchemy import JSON, Dialect, bindparam, case, delete, insert, literal, select, update

from nsync import Did, DidEntry, foreign
from nsync.follower.site import UNTOUCHED, Followed, Note, Site, at, did_of, refusal_of
from nsync.follower.state import Code

PUBLIC, SUSPENDED = OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED

_KNOWN = (OpenDataDIDState.DRAFT, PUBLIC, SUSPENDED)
_BY_OPERATOR = OpenDataDid.state.not_in(_KNOWN) | (
    (OpenDataDid.state == SUSPENDED) & (OpenDataDid.updated_at != UNTOUCHED)
)
"""A state of a later Rucio, such as an embargo, counts as a suspension by the operator."""
_STATE = case(
    (OpenDataDid.state.not_in(_KNOWN), literal(SUSPENDED, OpenDataDid.state.type)), else_=OpenDataDid.state
).label("state")


def states(site: Site, dids: Iterable[Did]) -> dict[Did, OpenDataDIDState]:
    """Returns the states of those DIDs that are open data here."""
    query = select(OpenDataDid.scope, OpenDataDid.name, _STATE)
    return {did_of(row): row.state for row in site.rows(query, OpenDataDid.scope, OpenDataDid.name, dids)}


def in_state(site: Site, state: OpenDataDIDState, after: Optional[Did] = None) -> Iterator[Did]:
    """Yields in their order the DIDs that have a state here."""
    query = select(OpenDataDid.scope, OpenDataDid.name).where(OpenDataDid.state == state)
    return site.dids_after(query, OpenDataDid, after)


def suspended_by_operator(site: Site, dids: Iterable[Did]) -> set[Did]:
    """Returns those of `dids` that somebody else has suspended here."""
    query = select(OpenDataDid.scope, OpenDataDid.name).where(_BY_OPERATOR)
    return set(map(did_of, site.rows(query, OpenDataDid.scope, OpenDataDid.name, dids)))


def set_state(site: Site, did: Did, state: OpenDataDIDState) -> None:
    """Changes the state of a DID that is open data here, unless the operator has suspended it."""
    row = update(OpenDataDid.__table__).where(*at(OpenDataDid, site.key(did)), ~_BY_OPERATOR).values(state=state)
    site.session.execute(row.values(updated_at=UNTOUCHED) if state == SUSPENDED else row)
    site.relisted.add(did)


def suspend(site: Site, dids: Collection[Did], waits: bool = True) -> set[Did]:
    """Suspends those of `dids` that are PUBLIC here, and are the follower's. Unless it `waits`, it
    leaves out those whose states are locked, and returns them."""
    public = [did for did, state in states(site, dids).items() if state == PUBLIC and did in dids]
    followed = {did for did, row in site.did_rows(public).items() if site.is_followed(row)}
    locking = select(OpenDataDid.scope, OpenDataDid.name).with_for_update(skip_locked=not waits, key_share=True)
    free = set(map(did_of, site.rows(locking, OpenDataDid.scope, OpenDataDid.name, followed)))
    mark_suspended(site, free, PUBLIC)
    site.relisted |= free
    site.suspended_count += len(free)
    return followed - free


def mark_suspended(site: Site, dids: Collection[Did], state: OpenDataDIDState) -> None:
    """Writes suspensions of the follower into the rows that have `state`. It names each row by its
    key: for a list, MySQL might read other rows, and wait for them."""
    key: dict[str, Any] = {"scope": bindparam("its_scope"), "name": bindparam("its_name")}
    if keys := [{"its_scope": site.key(did)["scope"], "its_name": did.name} for did in sorted(dids)]:
        rows = update(OpenDataDid.__table__).where(*at(OpenDataDid, key), OpenDataDid.state == state)
        site.session.execute(rows.values(state=SUSPENDED, updated_at=UNTOUCHED), keys)


def write(site: Site, followed: Followed, note: Note) -> None:
    """Writes all open data of some DIDs, except that it makes no collection PUBLIC."""
    stored = states(site, site.with_old_rows(followed))
    stored.update(_add_drafts(site, followed, stored))
    documents: dict[Did, dict[str, Any]] = {}
    dois: dict[Did, Optional[str]] = {}
    record_ids: dict[Did, Optional[int]] = {}
    for did, details in followed.items():
        if did not in stored:
            continue
        entry = None if details is None else details.entry
        if (state := _next_state(stored[did], entry)) != stored[did]:
            set_state(site, did, state)
        if entry is None:
            documents[did], dois[did], record_ids[did] = {}, None, None
        else:
            documents[did], dois[did], record_ids[did] = entry.document, entry.doi, entry.record
    for did in suspended_by_operator(site, [did for did in stored if stored[did] == SUSPENDED and followed.get(did)]):
        undo = f"rucio opendata did update --state public {shlex.quote(str(did))}"
        note(did, Code.SUSPENDED_HERE, f"it was suspended in this Rucio, and stays so until you run: {undo}")
    _write_documents(site, documents, note)
    _write_unique(site, models.OpenDataDOI, "doi", dois, note)
    if foreign.keeps_record_ids():
        _write_unique(site, models.OpenDataRecord, "record_id", record_ids, note)


def forget(site: Site, dids: Iterable[Did]) -> None:
    """Deletes the open data of files that the reaper will erase. From Rucio 42 on it cannot do that
    itself, and fails for all replicas that it has taken with them."""
    of_record_ids = [models.OpenDataRecord] if foreign.keeps_record_ids() else []
    for did in states(site, dids):
        for model in (*of_record_ids, models.OpenDataDOI, OpenDataMeta, OpenDataDid):
            site.session.execute(delete(model).where(*at(model, site.key(did))))


def _add_drafts(site: Site, followed: Followed, existing: Collection[Did]) -> dict[Did, OpenDataDIDState]:
    """Adds the rows to which states, documents and DOIs refer."""
    new = []
    for did, details in followed.items():
        if did not in existing and details is not None and _is_open_data(details.entry):
            new.append(did)
    if new:
        add_opendata_dids(list(map(site.key, new)), session=site.session)
    return dict.fromkeys(new, OpenDataDIDState.DRAFT)


def _is_open_data(entry: DidEntry) -> bool:
    return any(value is not None for value in (entry.opendata, entry.doi, entry.record, entry.opendata_meta))


def _next_state(stored: OpenDataDIDState, entry: Optional[DidEntry]) -> OpenDataDIDState:
    stated = None if entry is None else entry.opendata
    if entry is not None and stated == "PUBLIC":
        return PUBLIC if entry.did_type == "FILE" else stored  # a collection waits until it is whole
    if stated == "SUSPENDED" or stored == PUBLIC:
        return SUSPENDED  # Rucio has no way back to DRAFT
    return stored


def _write_documents(site: Site, documents: dict[Did, dict[str, Any]], note: Note) -> None:
    query = select(OpenDataMeta.scope, OpenDataMeta.name, OpenDataMeta.meta)
    rows = site.rows(query, OpenDataMeta.scope, OpenDataMeta.name, documents)
    stored = {did_of(row): parsed(row.meta) for row in rows}
    for did, document in documents.items():
        if same_json(document, stored.get(did, {})):
            continue
        site.session.execute(delete(OpenDataMeta).where(*at(OpenDataMeta, site.key(did))))
        if document:
            row = insert(OpenDataMeta).values(**site.key(did), meta=as_bound(document, site.session.get_bind().dialect))
            if (refusal := refusal_of(site.session, partial(site.session.execute, row))) is not None:
                note(did, Code.REFUSED, f"its document is not written: {refusal}")


def as_bound(document: dict[str, Any], dialect: Dialect) -> Any:
    """Returns a document as its column takes it. `update_opendata_meta` passes a dict even to a
    column of text."""
    takes_json = isinstance(OpenDataMeta.meta.type.load_dialect_impl(dialect), JSON)
    return document if takes_json else json.dumps(document)


def _write_unique(site: Site, model: Any, column: str, stated: dict[Did, Any], note: Note) -> None:
    """Writes DOIs or record ids. Each can belong to one DID only, in all VOs together. Rucio's core
    cannot take one away."""
    value = getattr(model, column)
    rows = site.rows(select(model.scope, model.name, value.label("value")), model.scope, model.name, stated)
    stored = {did_of(row): row.value for row in rows}
    for did, new_value in stated.items():
        if stored.get(did) == new_value:
            continue
        site.session.execute(delete(model).where(*at(model, site.key(did))))
        if new_value is not None:
            refusal = refusal_of(site.session, partial(_give, site, model, column, did, new_value, note))
            if refusal is not None:
                note(did, Code.REFUSED, f"its {column} {new_value} is not written: {refusal}")


def _give(site: Site, model: Any, column: str, did: Did, value: Any, note: Note) -> None:
    has_it = getattr(model, column) == value
    if (bearer := site.session.execute(select(model.scope, model.name).where(has_it)).first()) is not None:
        is_in_this_vo = bearer.scope.vo == site.vo
        if not (is_in_this_vo and site.is_followed(site.did_rows([did_of(bearer)])[did_of(bearer)])):
            elsewhere = f"in the VO {bearer.scope.vo}, and Rucio allows it only once"
            where = "here; give that DID another value" if is_in_this_vo else elsewhere
            note(did, Code.LOCAL_NAME, f"its {column} {value} belongs to {did_of(bearer)} {where}")
            return
        # The namespace gives it to one DID only, so the bearer has lost it, and its turn is later.
        site.session.execute(delete(model).where(has_it))
    site.session.execute(insert(model).values({**site.key(did), column: value}))


def parsed(stored: Any) -> dict[str, Any]:
    """Returns the value of a JSON column, which some databases give as text."""
    return dict((json.loads(stored) if isinstance(stored, str) else stored) or {})


def same_json(first: Any, second: Any) -> bool:
    """Compares as JSON does: 1.0 is 1, but true is not."""
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(same_json(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(same_json, first, second))
    return isinstance(first, bool) == isinstance(second, bool) and bool(first == second)
