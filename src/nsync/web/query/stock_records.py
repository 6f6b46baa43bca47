"""Shows open data to users of other instances, in place of Rucio's own paths below `/opendata`
(`rucio opendata did list` and `show`).

Rucio would also show all drafts, withdrawn DIDs, private fields, and replicas at private RSEs.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any, Optional

import flask
from more_itertools import chunked
from rucio.common.config import config_get
from rucio.common.exception import InvalidObject, InvalidRSEExpression, OpenDataDataIdentifierNotFound
from rucio.common.types import InternalScope
from rucio.common.utils import render_json
from rucio.core.did import list_files
from rucio.db.sqla.constants import OpenDataDIDState
from rucio.gateway.replica import list_replicas
from sqlalchemy import Select, func, select

from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.rucio_access.tables.visibility import common_scope_of, is_shared
from nsync.store.sql.queries import CHUNK
from nsync.web.auth.accounts import Guest, reading
from nsync.web.auth.rights import Call, DidName, NotSeen, Rights
from nsync.web.did_paths import did_in
from nsync.web.query.drafts import Drafts
from nsync.web.query.open_data import OpenData


def list_records(call: Call) -> None:
    """Answers with the records of the shared namespace, and the guest's drafts."""
    session = call.rights.session
    shown = _shown(call.rights)
    offset, limit = _count("offset") or 0, _count("limit")
    total = session.execute(select(func.count()).select_from(shown.subquery())).scalar_one()
    page = shown.order_by(OPEN.c.updated_at, OPEN.c.scope, OPEN.c.name).offset(offset).limit(limit)

    def dids() -> Iterator[dict[str, Any]]:
        with reading() as own:
            yield from (dict(row._mapping) for row in own.execute(page.execution_options(yield_per=CHUNK)))

    call.answer = _streamed({"total": total, "offset": offset}, "dids", dids())


def show_record(call: Call) -> None:
    """Answers with a record, and with what the request asks for: its document and its files."""
    session, arguments = call.rights.session, flask.request.args
    did = DidName(*did_in(f"{call.args['scope']}/{call.args['name']}"))
    row = session.execute(
        _shown(call.rights).where(OPEN.c.scope == InternalScope(did.scope), OPEN.c.name == did.name)
    ).first()
    if row is None:
        raise NotSeen(OpenDataDataIdentifierNotFound(f"OpenData DID {did} not found."))
    swaps = stored_swaps(session.connection())
    data, common = OpenData(session, call.rights.charter, swaps), did._replace(scope=swaps.get(did.scope, did.scope))
    if row.state is OpenDataDIDState.DRAFT:
        drafts = Drafts(session, call.rights, swaps)
        marks, document = drafts.marked([common._asdict()])[0], drafts.details(common).get("document", {})
    else:
        marks, document = data.marks([common]).get(common, {}), data.without_private(data.document(common))
    record = {**row._mapping, **{key: marks.get(key) for key in ("doi", "record_id") if arguments.get(key, "1") == "1"}}
    if arguments.get("meta") == "1":
        record["meta"] = document
    if arguments.get("files") != "1":
        call.answer = flask.Response(render_json(**record), mimetype="application/json")
        return
    if arguments.get("download_urls") == "1":
        raise call.refused("use --download-urls")
    expression = None
    with suppress(InvalidRSEExpression):  # the guest may see no such RSE
        configured = config_get("opendata", "rse_expression", raise_exception=False, default=None, session=session)
        expression = call.selected(configured, call.rights.rses())
    record["files_summary"] = summary = {"length": 0, "bytes": 0, "extensions": [], "replicas_missing": 0}
    call.answer = _streamed(record, "files", _summed(_files(call.rights.guest, did, expression), summary))


def _shown(rights: Rights) -> Select[Any]:
    """Returns the query for the records that the request may see, in the state that it asks for."""
    session, swaps = rights.session, stored_swaps(rights.session.connection())
    is_record = OPEN.c.state.in_([OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED])
    is_record &= is_shared(session, common_scope_of(OPEN.c.scope, swaps), OPEN.c.name)
    columns = (OPEN.c[name] for name in ("scope", "name", "state", "created_at", "updated_at"))
    shown = select(*columns).where(is_record | Drafts(session, rights, swaps).is_shown())
    asked_state = "public" if flask.request.path.startswith("/opendata/public/") else flask.request.args.get("state")
    if asked_state is not None:
        if asked_state.upper() not in OpenDataDIDState.__members__:
            raise InvalidObject(f"{asked_state[:20]!r} is not a valid state; use public, suspended or draft")
        shown = shown.where(OPEN.c.state == OpenDataDIDState[asked_state.upper()])
    return shown


def _count(parameter: str) -> Optional[int]:
    text = flask.request.args.get(parameter)
    if text is not None and not (text.isascii() and text.isdecimal() and len(text) < 10):
        raise InvalidObject(f"{parameter} should be a whole number")
    return None if text is None else int(text)


def _files(guest: Guest, did: DidName, expression: Optional[str]) -> Iterator[dict[str, Any]]:
    """Yields the files that the guest may see, with their addresses on disks of `expression`."""
    with reading() as session:
        rights, all_files = Rights(session, guest), list_files(InternalScope(did.scope), did.name, session=session)
        for part in chunked(all_files, CHUNK):
            files = {DidName(file["scope"].external, file["name"]): file for file in part}
            seen = sorted(rights.seen(files))
            uris = _addresses(seen, expression) if seen and expression else {}
            for file in seen:
                sums = {key: files[file][key] for key in ("bytes", "adler32")}
                yield {**file._asdict(), **sums, "uris": uris.get(file, [])}


def _addresses(files: list[DidName], expression: str) -> dict[DidName, list[str]]:
    dids = [file._asdict() for file in files]
    return {
        DidName(file["scope"], file["name"]): [uri for uri, at in file["pfns"].items() if at["type"] == "DISK"]
        for file in list_replicas(dids, rse_expression=expression, domain="wan", resolve_archives=False)
    }


def _summed(files: Iterator[dict[str, Any]], summary: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the files, and adds each one to the summary."""
    extensions: set[str] = set()
    for file in files:
        summary["length"] += 1
        summary["bytes"] += file["bytes"] or 0
        if not file["uris"]:
            summary["replicas_missing"] += 1
        extensions.update(PurePosixPath(uri).suffix[1:] for uri in file["uris"])
        yield file
    summary["extensions"] = sorted(extensions - {""})


def _streamed(rest: Mapping[str, Any], key: str, items: Iterator[dict[str, Any]]) -> flask.Response:
    """Returns a JSON object with a list of any length. The `rest` is read after the list."""

    def pieces() -> Iterator[str]:
        yield f"{{{json.dumps(key)}: ["
        for count, item in enumerate(items):
            yield f"{', ' if count else ''}{render_json(**item)}"
        yield f"], {render_json(**rest)[1:]}"

    return flask.Response(flask.stream_with_context(pieces()), mimetype="application/json")
