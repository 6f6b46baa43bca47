"""Answers in one request what a client needs to open a file.

For an account, files and replicas come from Rucio's own paths, asked as this user, who may read
private DIDs and RSEs. This is only a shortcut: where it is not sure, it leaves something out, and
the client asks for that step by step (client.reader.account).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Optional

import flask
from rucio.common.exception import DataIdentifierNotFound, InvalidObject
from rucio.db.sqla import models
from sqlalchemy import select

from nsync.core.charter.charter import organisation_of
from nsync.core.namespace.keys import Did
from nsync.records.relations import parts_of
from nsync.records.replica_lists import FileInRucio, ReplicaLister, RsesInRucio
from nsync.records.true_names import as_keys
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.visibility import Audience, is_parked
from nsync.web.auth.rights import DidName
from nsync.web.inner import ask_rucio
from nsync.web.public import access, instances, records
from nsync.web.public.files import page as page_of_files
from nsync.web.public.files import true_names
from nsync.web.public.view import PublicView
from nsync.web.query.replies import read_lines
from nsync.web.query.views import ask_here

_Json = dict[str, Any]


class _NoAnswer(Exception):
    """Reports that one of Rucio's paths has answered with an error."""


def identified(audience: Audience, identifiers: Mapping[str, str]) -> Optional[DidName]:
    """Returns the record with a DOI or a record id, if there is exactly one."""
    with access.viewing(audience, is_search=True) as view:
        hits = records.search(view, identifiers)["records"]
    return DidName(hits[0]["scope"], hits[0]["name"]) if len(hits) == 1 else None


def record_with_files(audience: Audience, did: DidName, files_max: int, site: Optional[str]) -> Optional[_Json]:
    """Returns a record, with `files` if they are complete and at most `files_max`."""
    record = None
    with suppress(_NoAnswer, InvalidObject):  # Rucio's answer can be too long
        try:
            record = _shared_record(audience, did)
        except DataIdentifierNotFound:
            record = None if audience is Audience.READER else _private_file(audience, did)
        if record is None or not _can_be_listed(record, files_max):
            return record
        files = _public_files(did) if audience is Audience.READER else _files(audience, did, site)
        if len(files) == record["length"]:
            record["files"] = files
    return record


def is_whole(audience: Audience, did: DidName) -> bool:
    """Tells whether a DID that exists is complete, current and has no parts. A private one has no
    record that could say otherwise, but the records in a private container may."""
    try:
        record = _shared_record(audience, did)
    except DataIdentifierNotFound:
        with suppress(_NoAnswer):
            return all(described["type"] != "CONTAINER" for described in _lines(ask_here(did, "")))
        return False
    return record is not None and not record["incomplete"] and not parts_of(record)


def _shared_record(audience: Audience, did: DidName) -> Optional[_Json]:
    """Returns a record, but not that of a collection whose changes this member may lack."""
    with access.viewing(audience) as view:
        # This comes first: changes that are applied after the record was read do not make it whole.
        members = instances.listed(view, None, time.time_ns() // 1_000_000)
        record = records.record(view, *did)
        homes = [view.charter.home(view.rename(scope)) for scope in (did.scope, *record.get("inner_scopes", ()))]
    doubted = {organisation_of(member["name"]) for member in members if member["changes_pending"] or member["cut_off"]}
    if record["did_type"] != "FILE" and doubted and any(home is None or home.name in doubted for home in homes):
        return None
    return record


def _private_file(audience: Audience, did: DidName) -> Optional[_Json]:
    """Returns the record of a file that is not shared. It may be suspended if it has an OpenData
    entry, and withdrawn if it is parked. These are left to the client."""
    (described,) = _lines(ask_here(did, ""))
    if described["type"] != "FILE":
        return None
    with access.viewing(audience) as view:
        entry = f"SELECT 1 FROM {OPEN.name} WHERE scope = :scope AND name = :name"
        common = Did(view.rename(did.scope), did.name)
        if view.query(entry, common).first() or view.session.scalar(select(is_parked(common.scope, common.name))):
            return None
    return {
        **did._asdict(),
        **dict.fromkeys(("state", "home", "title", "doi", "record_id", "incomplete")),
        **{key: [] for key in ("copies", "holders", "related", "within", "suspended")},
        "did_type": "FILE",
        "length": 1,
        "bytes": described["bytes"],
        "document": {},
        "metadata": {},
    }


def _can_be_listed(record: _Json, files_max: int) -> bool:
    if record["did_type"] == "FILE":
        return True
    return not record["incomplete"] and 0 < (record["length"] or 0) <= files_max


def _public_files(did: DidName) -> list[_Json]:
    with access.viewing() as view:
        return list(page_of_files(view, *did)["files"])


def _files(audience: Audience, did: DidName, site: Optional[str]) -> list[_Json]:
    """Returns the files of a DID with their replicas, as Rucio lists them to this user."""
    # Rucio is asked outside of a transaction, so that a request never needs two connections.
    lines = _lines(ask_here(did, "files"))
    files_in_rucio = sorted({(line["scope"], line["name"]): FileInRucio.of(line) for line in lines}.values())
    paths: dict[Did, list[str]] = {}
    with access.viewing(audience) as view:
        rses = _rses(view)
        dids = [Did(view.rename(file.scope), file.name) for file in files_in_rucio]
        with suppress(DataIdentifierNotFound):  # a private file has no other name
            paths = true_names(view, view.locate(*did), dids)
    files = ReplicaLister(_list_replicas, rses, site).join(files_in_rucio)
    return [{**file, **as_keys(paths.get(its_did, [its_did.name]))} for its_did, file in zip(dids, files)]


def _rses(view: PublicView) -> RsesInRucio:
    attribute = models.RSEAttrAssociation
    query = select(models.RSE.rse, attribute.key, attribute.value).join(attribute, attribute.rse_id == models.RSE.id)
    rows = view.session.execute(query.where(attribute.key.in_((ORIGIN, "istape")), ~models.RSE.deleted)).all()
    origins = {rse: str(value) for rse, key, value in rows if key == ORIGIN}
    tapes = {rse for rse, key, value in rows if key == "istape" and value is True}
    return RsesInRucio(view.me, origins, tapes)


def _list_replicas(asked: _Json) -> list[_Json]:
    return _lines(ask_rucio("/replicas/list", asked, QUERY_STRING=""))  # Rucio has a `limit` of its own


def _lines(answer: flask.Response) -> list[_Json]:
    if answer.status_code != 200:
        raise _NoAnswer
    return read_lines(answer.get_data())
