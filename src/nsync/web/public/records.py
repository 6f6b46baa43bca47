"""Searches records, and describes one of them. All values come from the catalogue, so none is
private, and none was added by a local user."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Optional

from rucio.common.exception import InvalidObject
from rucio.db.sqla.constants import DIDType
from sqlalchemy import ColumnElement, Select, literal_column, select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records import doi, words
from nsync.records.description import describe
from nsync.rucio_bridge.filters import sql
from nsync.rucio_bridge.tables.metadata import DIDS
from nsync.rucio_bridge.tables.visibility import Finds, as_in_rucio, is_parked
from nsync.store import schema
from nsync.store.records import ranking, rows
from nsync.store.sql.name_patterns import matches
from nsync.web.public.files import PAGE_MAX
from nsync.web.public.holdings import holdings
from nsync.web.public.related import related
from nsync.web.public.view import PublicView

PARAMETERS = ("text", "filters", "doi", "record_id", "scope", "name", "type", "limit", "after")
"""Names the parameters of a search."""
PAGE = 100
"""How many records a page has, unless the request says it."""
QUERY_WORDS_MAX = 50
"""How many words a search may have. A pasted title fits."""

_ROW = schema.record.c


def search(view: PublicView, args: Mapping[str, str]) -> dict[str, Any]:
    """Returns the next records that meet all PARAMETERS in `args`, the best ones first."""
    text, wanted_doi = args.get("text", "").strip(), args.get("doi", "")
    if not wanted_doi and doi.parse(text):
        text, wanted_doi = "", text
    after = ranking.Cursor.read(args["after"]) if args.get("after") else ranking.Cursor()
    if after is None or (after.rank and not text):
        raise InvalidObject("after should be the value of next in the page before")
    query, asked, limit = _shown(view).where(*_conditions(view, args)), _words(text), limit_in(args, PAGE)
    for key in doi.keys(wanted_doi) if wanted_doi else [None]:
        with_doi = query if key is None else query.where(_ROW.doi_key == key)
        found, following = ranking.page(view.session.connection(), with_doi, asked, after, limit)
        if found:
            break
    shown = [
        _summary(view, Did(row.scope, row.name), row.did_type, row.state, row.title, row.doi, row.record_id)
        | {"length": 1 if row.did_type == DIDType.FILE else row.length, "bytes": row.bytes}
        for row in found
    ]
    return {"records": shown, "next": following and str(following)}


def record(view: PublicView, scope: str, name: str) -> dict[str, Any]:
    """Describes a record, or a DID in one. Raises DataIdentifierNotFound."""
    found = view.locate(scope, name)
    entry = view.catalogue.entries([found.did])[found.did]
    assert isinstance(entry, DidEntry), "what is shared has an entry"
    if found.within or found.state is None:  # it may be a draft
        entry = entry._replace(opendata_meta=None, doi=None, record=None)
    document, metadata = rows.document_of(entry), rows.metadata_of(entry)
    title = describe(document, metadata).title or None
    return {
        **_summary(view, found.did, DIDType(found.did_type), found.state, title, entry.doi, entry.record),
        **holdings(view, found, document),
        "related": related(view, found.did, document),
        "within": [view.named(did) for did in found.within],
        "metadata": metadata,
        "document": document,
    }


def limit_in(args: Mapping[str, str], default: int) -> int:
    """Returns how many lines a request wants in a page. Raises InvalidObject."""
    text = args.get("limit", str(default))
    if not re.fullmatch("[1-9][0-9]{0,3}", text) or int(text) > PAGE_MAX:
        raise InvalidObject(f"limit is {text[:20]!r}; it should be 1 to {PAGE_MAX}")
    return int(text)


def _summary(
    view: PublicView,
    did: Did,
    did_type: DIDType,
    state: Optional[str],
    title: Optional[str],
    its_doi: Optional[str],
    record_id: Optional[int],
) -> dict[str, Any]:
    home = view.charter.home(did.scope)
    said = {"state": state, "home": home and home.name, "title": title, "doi": its_doi, "record_id": record_id}
    return {**view.named(did), "did_type": did_type.name, **said}


def _shown(view: PublicView) -> Select[Any]:
    """Returns the query for all records that the request sees."""
    scope, name = as_in_rucio(view.session, "nsync_record.scope", "nsync_record.name")
    state: ColumnElement[str] = literal_column(view.visibility.state_sql(scope, name, signed="nsync_record.state"))
    finds_only_public = view.visibility.policy.finds is Finds.PUBLIC
    is_same = (DIDS.c.scope == literal_column(scope)) & (DIDS.c.name == literal_column(name))
    return (
        select(_ROW.scope, _ROW.name, _ROW.title, _ROW.doi, _ROW.record_id, state.label("state"))
        .add_columns(DIDS.c.did_type, DIDS.c.length, DIDS.c.bytes)
        .join_from(schema.record, DIDS, is_same)
        .where(~is_parked(_ROW.scope, _ROW.name))
        .where(state.is_distinct_from(None), *([state != fields.SUSPENDED] if finds_only_public else []))
    )


def _conditions(view: PublicView, args: Mapping[str, str]) -> list[ColumnElement[bool]]:
    type_, number = args.get("type", "all").lower(), args.get("record_id", "")
    if type_ not in sql.TYPES:
        raise InvalidObject(f"{type_[:20]!r} is no type; use {', '.join(sql.TYPES)}")
    if number and not (re.fullmatch("[0-9]{1,19}", number) and int(number) <= fields.NUMBER_MAX):
        raise InvalidObject(f"{number[:30]!r} is no record id; it should be a whole number")
    return [
        sql.where_record(sql.parse(args.get("filters", "")), type_),
        *([_ROW.record_id == int(number)] if number else []),
        *([_ROW.scope == view.rename(args["scope"])] if args.get("scope") else []),
        *([matches(_ROW.name, args["name"])] if args.get("name", "") not in ("", "*") else []),
    ]


def _words(text: str) -> list[words.QueryWord]:
    asked = words.asked(text)
    if text and not asked:
        raise InvalidObject("the text has no word to search for; leave it out to list all records")
    if len(asked) > QUERY_WORDS_MAX:
        raise InvalidObject(f"the text has {len(asked)} words; search with at most {QUERY_WORDS_MAX}")
    return asked
