"""Makes a page of DIDs equal to the namespace: their rows and metadata here, and through the other
writers their links, replicas and open data.

The unit of work is one DID with its links *upwards*. So a change of one file costs the same in any
dataset, and the files of a large dataset can come in any number of rounds.
"""

from __future__ import annotations

import json
from functools import cache, partial
from typing import Any

from rucio.core.did import add_dids, set_status
from rucio.core.did_meta_plugins.json_meta import JSONDidMeta
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDAvailability, DIDType
from rucio.db.sqla.models import DataIdentifier
from sqlalchemy import Row, insert, select, update

from nsync import Did, DidDetails, DidEntry, Identity, foreign
from nsync.follower import links, opendata, own_content, replicas, withdrawals
from nsync.follower.site import Followed, Site, at, did_of, is_same_content, refusal_of
from nsync.follower.state import Code, Kind, Misfit

_JSON = JSONDidMeta()
"""Rucio's plugin for JSON metadata. It knows how each database stores them."""


def write_page(site: Site, dids: list[Did]) -> list[Misfit]:
    """Writes the differences of `dids`. If the database refuses, the page is halved until the DID
    is found that it refuses, so all others are written."""
    page = _Page(site, dids, with_columns=True)
    refusal = refusal_of(site.session, page.write)
    if refusal is None:
        return list(page.misfits.values())
    if len(dids) == 1:
        return [_write_refused(site, dids[0], refusal)]
    middle = len(dids) // 2
    return write_page(site, dids[:middle]) + write_page(site, dids[middle:])


def _write_refused(site: Site, did: Did, refusal: str) -> Misfit:
    """Tries a DID without its metadata columns. Most often the database refuses one of these: a
    letter that its character set lacks, or on Oracle a GUID that is in use."""
    misfit = partial(Misfit, Kind.DID, did.scope, did.name)
    if refusal_of(site.session, _Page(site, [did], with_columns=False).write) is None:
        return misfit(
            Code.BAD_VALUE, f"its metadata columns are not written; the member that owns it must change them: {refusal}"
        )
    return misfit(
        Code.REFUSED, f"this Rucio refuses it; remove the cause here, or tell the member that owns it: {refusal}"
    )


class _Page:
    """One try to write some DIDs."""

    def __init__(self, site: Site, dids: list[Did], with_columns: bool) -> None:
        self._site, self._session, self._dids = site, site.session, dids
        self._with_columns = with_columns
        self._details = site.details(dids)
        self._own_public_above = cache(partial(own_content.own_public_above, site))
        self.misfits: dict[Did, Misfit] = {}

    def write(self) -> None:
        """Writes rows before what refers to them."""
        site = self._site
        rows = site.did_rows(self._dids)
        site.added = set()
        followed = self._write_rows(rows)
        withdrawn = site.namespace.withdrawn_with(did for did in self._dids if did in rows and did not in self._details)
        # Before they are detached, which copies GUID and events into Rucio's history.
        for did in sorted(withdrawn.keys() & followed.keys()):
            self._change_columns(did, rows[did], _empty_columns(rows[did]))
        if left_out := [did for did in self._dids if did not in self._details and not site.scopes.is_chosen(did.scope)]:
            self._reopen_collections_above(left_out)
        children = {**self._own_children(rows), **followed}
        own_content.suspend_above(site, links.write(site, children, self._add_parents(children), self._note))
        replicas.write(site, followed, withdrawn, self._note)
        opendata.write(site, followed, self._note)
        self._write_json(followed)
        # Rucio lists all content of a PUBLIC collection, also what a rule keeps in it.
        opendata.suspend(site, site.with_ancestors(withdrawn))
        self.misfits.update(withdrawals.duties(site, withdrawn))

    def _reopen_collections_above(self, left_out: list[Did]) -> None:
        """A collection is not whole here if a part of it is not chosen."""
        site = self._site
        parents = {parent for details in site.namespace.details(left_out).values() for parent in details.parents}
        collections = [did for did, shown in site.details(parents).items() if shown.entry.did_type != "FILE"]
        cut = site.with_ancestors(site.did_rows(collections))
        opendata.suspend(site, cut)
        for did, row in site.did_rows(cut).items():
            if site.is_followed(row) and row.is_open is False:
                set_status(**site.key(did), open=True, session=self._session)

    def _note(self, did: Did, code: Code, reason: str) -> None:
        """Lists a DID with its first reason."""
        self.misfits.setdefault(did, Misfit(Kind.DID, did.scope, did.name, code, reason))

    # ---- rows of `dids`

    def _write_rows(self, rows: dict[Did, Row[Any]]) -> Followed:
        """Returns the DIDs of this page that now have a row of the follower."""
        followed: Followed = {}
        missing = {}
        for did in self._dids:
            row, details = rows.get(did), self._details.get(did)
            if details is None:
                if row is not None and self._site.is_followed(row):
                    followed[did] = None
            elif did.scope not in self._site.scopes.owners:
                continue  # the scope is this site's, or is listed itself
            elif row is None:
                if self._has_valid_name(did):
                    followed[did], missing[did] = details, details.entry
            elif not self._site.is_followed(row):
                self._note(
                    did, Code.LOCAL_NAME, f"it exists here, and belongs to the account {row.account}; it stays as it is"
                )
            elif is_same_content(row, details.entry):
                self._write_columns(did, details, row)
                followed[did] = details
            else:
                # Another claim of this name has won (R3.6). The row stands for the loser.
                self._note(
                    did,
                    Code.LOCAL_NAME,
                    f"it is now a {details.entry.identity} in the federation, but the old DID of this name stays in "
                    "this Rucio",
                )
                followed[did] = None
        self._add(missing)
        return followed

    def _has_valid_name(self, did: Did) -> bool:
        if (problem := foreign.name_problem("name", did.name, self._site.vo)) is not None:
            self._note(
                did,
                Code.BAD_NAME,
                f"{problem}; the member that owns it must rename it, or this Rucio's schema must allow it",
            )
        return problem is None

    def _add(self, entries: dict[Did, DidEntry]) -> None:
        """Adds rows. A collection is open until its content is here. No row is new to Rucio's
        transmogrifier, so no subscription makes a rule for it."""
        self._site.added.update(entries)
        files = []
        for did, entry in entries.items():
            key, account = self._site.key(did), self._site.scopes.owners[did.scope]
            columns = {**self._columns(did, entry), "is_new": None}
            if entry.did_type == "FILE":
                identity = {"did_type": DIDType.FILE, "bytes": entry.size, "adler32": entry.adler32, "md5": entry.md5}
                files.append({**key, "account": account, **identity, **columns})
            else:
                add_dids([{**key, "type": entry.did_type}], account, session=self._session)
                self._update(did, columns)
                self._site.created.add(did)
        # Rucio's core makes a file only with a replica, at an RSE that has a protocol for writing.
        if files:
            self._session.execute(insert(DataIdentifier.__table__), files)

    def _columns(self, did: Did, entry: DidEntry) -> dict[str, Any]:
        """Returns the metadata columns, or empty ones if a value does not fit. MySQL might cut it
        off in silence."""
        if not self._with_columns:
            entry = entry._replace(meta=())
        elif (problem := foreign.metadata_problem(entry)) is not None:
            self._note(did, Code.BAD_VALUE, f"{problem}; the member that owns it must change it")
            entry = entry._replace(meta=())
        columns = foreign.columns_of(entry)
        if entry.did_type != "FILE":
            del columns["events"]  # they follow from the content
        return columns

    def _write_columns(self, did: Did, details: DidDetails, row: Row[Any]) -> None:
        """Also undoes the marks by which Rucio's daemons would take the DID away."""
        unmarked = {"availability": DIDAvailability.AVAILABLE, "expired_at": None}
        self._change_columns(did, row, self._columns(did, details.entry) | unmarked)
        if details.entry.closed is False and row.is_open is False:
            set_status(**self._site.key(did), open=True, session=self._session)

    def _change_columns(self, did: Did, row: Row[Any], columns: dict[str, Any]) -> None:
        """`set_metadata` is not used: it cannot remove a value, and adds up a whole dataset for the
        events of each file."""
        changed = {column: value for column, value in columns.items() if not _same(getattr(row, column), value)}
        if changed:
            self._update(did, changed)
        if "events" in changed or "guid" in changed:
            links.copy_into_links(self._site, did, columns)

    def _update(self, did: Did, values: dict[str, Any]) -> None:
        self._session.execute(update(DataIdentifier).where(*at(DataIdentifier, self._site.key(did))).values(values))

    # ---- the other ends of links

    def _own_children(self, rows: dict[Did, Row[Any]]) -> Followed:
        """Returns this site's own DIDs, since other members can put them into their collections.
        One that is not shown, or is something else here, comes with None and is detached."""
        own: Followed = {}
        for did in self._dids:
            row, details = rows.get(did), self._details.get(did)
            if row is not None and not self._site.is_followed(row):
                own[did] = None
            if details is None or did.scope not in self._site.scopes.own:
                continue
            parents = [parent for parent in details.parents if parent.scope not in self._site.scopes.own]
            if row is not None and own_content.is_shared(self._site, row, details.entry):
                own[did] = details._replace(parents=self._safe_parents(did, parents))
            elif parents:
                self._note(did, Code.LOCAL_NAME, f"{parents[0]} contains it, but that name is not the shared DID here")
        return own

    def _safe_parents(self, own: Did, parents: list[Did]) -> list[Did]:
        """Leaves out the foreign parents through which a PUBLIC collection of the site would list a
        private DID. Only a foreign one could be suspended instead."""
        exposed = {parent: above for parent in parents if (above := self._own_public_above(parent)) is not None}
        if not exposed or (private := own_content.first_private(self._site, own)) is None:
            return parents
        parent, above = min(exposed.items())
        reason = (
            f"it is left out of {parent} in your PUBLIC {above}, since {own_content.flaw_text(self._site, private)}"
        )
        self._note(own, Code.OWN_PRIVATE, f"{reason}; if a rule keeps it there, suspend {above}")
        return [parent for parent in parents if parent not in exposed]

    def _add_parents(self, children: Followed) -> dict[Did, DIDType]:
        """Returns the foreign parents that have a usable row, with their types. Adds those that are
        missing, without metadata: their own turn may come in a later round."""
        named = {parent for details in children.values() if details for parent in details.parents}
        parents = [parent for parent in named if parent.scope in self._site.scopes.owners]
        rows = self._site.did_rows(parents)
        usable, missing = {}, {}
        for parent, details in self._site.namespace.details(parents).items():
            row, did_type = rows.get(parent), DIDType[details.entry.did_type]
            if row is None and self._has_valid_name(parent):
                usable[parent], missing[parent] = did_type, details.entry._replace(meta=())
            elif row is not None and self._site.is_followed(row) and row.did_type == did_type:
                usable[parent] = did_type
        self._add(missing)
        return usable

    # ---- JSON metadata

    def _write_json(self, followed: Followed) -> None:
        model = models.DidMeta
        query = select(model.scope, model.name, model.meta)
        rows = self._site.rows(query, model.scope, model.name, self._site.with_old_rows(followed))
        stored_by_did = {did_of(row): opendata.parsed(row.meta) for row in rows}
        for did, details in followed.items():
            stated, stored = {} if details is None else _json_keys(details.entry), stored_by_did.get(did, {})
            if opendata.same_json(stated, stored):
                continue
            if (refusal := refusal_of(self._session, partial(self._write_keys, did, stated, stored))) is not None:
                self._note(did, Code.REFUSED, f"its JSON metadata are not written: {refusal}")

    def _write_keys(self, did: Did, stated: dict[str, Any], stored: dict[str, Any]) -> None:
        key = self._site.key(did)
        changed = {}
        for name, value in stated.items():
            if name not in stored or not opendata.same_json(stored[name], value):
                changed[name] = value
        if changed:
            _JSON.set_metadata_bulk(**key, metadata=changed, session=self._session)
        for name in stored.keys() - stated.keys():
            # A key that no member has ever stated was set by a local user, and stays.
            if self._site.namespace.explain(did, f"json.{name}").lines:
                _JSON.delete_metadata(**key, key=name, session=self._session)


def _empty_columns(row: Row[Any]) -> dict[str, Any]:
    columns = foreign.columns_of(DidEntry(Identity(row.did_type.value), "", None, None, None))
    if row.did_type != DIDType.FILE:
        del columns["events"]  # they follow from the content
    return columns


def _json_keys(entry: DidEntry) -> dict[str, Any]:
    return {field.removeprefix("json."): json.loads(value) for field, value in entry.meta if field.startswith("json.")}


def _same(stored: Any, stated: Any) -> bool:
    return bool(stored == stated) or (stored is None and stated == "")  # Oracle stores "" as NULL
