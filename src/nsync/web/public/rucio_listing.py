"""Puts the gate before Rucio's own public route, and filters the files that it lists (R9.4).

That route needs no login, and lists all files below a PUBLIC DID. Any member could so expose the
private or SUSPENDED files of another, by attaching their dataset to a collection of its own. The
route also lists what users attach to reopened open data, which must wait for the next close, and
the links that the catalogue hides.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, Optional

import flask
from rucio.common.exception import InvalidObject, OpenDataDataIdentifierNotFound, ServiceUnavailable
from rucio.common.utils import render_json
from rucio.db.sqla.constants import OpenDataDIDState
from rucio.web.rest.flaskapi.v1 import opendata_public
from rucio.web.rest.flaskapi.v1.common import generate_http_error_flask, response_headers
from sqlalchemy import Text, func, literal_column, select
from sqlalchemy.exc import SQLAlchemyError

from nsync.core.namespace.fields import SUSPENDED
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OpenData
from nsync.rucio_access.tables import own_instance, scope_names
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge import completeness
from nsync.rucio_bridge.readers.gate import CannotTell, Gate, require_informed
from nsync.rucio_bridge.status import twins
from nsync.store import comparisons, withdrawn
from nsync.store.inheritance import ContentLink, children_by_parent, reached_from
from nsync.store.sql.bound_rows import is_among
from nsync.web import did_paths, malformed
from nsync.web.auth import accounts
from nsync.web.error_responses import refusal
from nsync.web.hidden_values import HiddenValues
from nsync.web.public.holdings import not_public
from nsync.web.public.view import QUERY_S_MAX

LOG = logging.getLogger(__name__)

PUBLIC_BLUEPRINT = opendata_public.blueprint().name
"""It is asked of Rucio, so that no server starts with this route under another name."""


def ask_gate() -> None:
    """Runs before each request. Rucio reads in a transaction of its own, and the node may write a
    parked row just after that. So the gate is asked both before and afterwards."""
    if flask.request.blueprint == PUBLIC_BLUEPRINT:
        malformed.watch_request()
        flask.g.nsync_answer = _answer_by(_instead_of_rucio)


def filter_answer(response: flask.Response) -> flask.Response:
    """Runs after each request. If it cannot tell what is public, the answer is 503."""
    request = flask.request
    if request.blueprint != PUBLIC_BLUEPRINT or request.method == "OPTIONS":
        return response
    instead = flask.g.get("nsync_answer")
    if response.status_code not in (200, 404):  # Rucio calls a failure of the database a bad request
        instead = instead or _answer_by(_instead_of_rucio)
        if instead is None or instead.status_code != 503:
            instead = malformed.corrected(response)  # after a restart, only Rucio's own connection may have failed
    elif instead is None and request.view_args:
        instead = _answer_by(lambda tx: _instead_of_rucio(tx) or _with_public_files(tx, _hide_keys(tx, response)))
    return response if instead is None else response_headers(instead)


def _answer_by(decide: Callable[[RucioTransaction], Optional[flask.Response]]) -> Optional[flask.Response]:
    """Returns the answer that replaces Rucio's, if any. There is none before this Rucio has
    joined."""
    try:
        with accounts.reading() as session:
            connection = session.connection()
            if (own := own_instance.read(connection)) is None:
                return None
            if connection.dialect.name == "postgresql":
                connection.exec_driver_sql(f"SET LOCAL statement_timeout = '{QUERY_S_MAX}s'")
            with scope_names.in_effect(connection):
                return decide(RucioTransaction(session, own.charter, own.me))
    except CannotTell as error:
        return refusal(503, ServiceUnavailable(error.args[0]))
    except SQLAlchemyError as error:
        LOG.warning("a reader got no answer for %r: %s", flask.request.path, error)
        return refusal(503, ServiceUnavailable("this server cannot tell now what is public; try again later"))


def _instead_of_rucio(tx: RucioTransaction) -> Optional[flask.Response]:
    """Returns a list without what the gate refuses, or Rucio's own answer for an absent record."""
    require_informed(tx.connection, tx.me)
    named = flask.request.view_args
    if not named:
        refused = Gate(tx).refused_rows()
        return _list_without(tx, refused) if refused else None
    try:
        scope, name = did_paths.did_in(f"{named['scope']}/{named['name']}")
    except InvalidObject:
        return None  # Rucio refuses this name
    if Gate(tx).admits_row(Did(swapped(scope), name)):
        return None
    absent: flask.Response = generate_http_error_flask(
        404, OpenDataDataIdentifierNotFound(f"OpenData DID {scope}:{name} not found.")
    )
    return absent


def _list_without(tx: RucioTransaction, refused: set[Did]) -> flask.Response:
    """Returns the page of Rucio's list as if these rows were not PUBLIC, so that no page is
    short."""
    args, row = flask.request.args, OpenData
    limit, offset = args.get("limit", type=int), args.get("offset", 0, type=int)
    is_refused = is_among(
        tx.connection, literal_column("(scope || ':' || name)", Text), [":".join(names_of(did)) for did in refused]
    )
    is_listed = (row.state == OpenDataDIDState.PUBLIC) & ~is_refused
    page = select(row.scope, row.name, row.state, row.created_at, row.updated_at).where(is_listed)
    rows = tx.session.execute(page.order_by(row.updated_at, row.scope, row.name).limit(limit).offset(offset))
    dids = [listed._asdict() for listed in rows]
    total = tx.session.scalar(select(func.count()).where(is_listed))
    return flask.Response(render_json(total=total, offset=offset, dids=dids), mimetype="application/json")


def _hide_keys(tx: RucioTransaction, response: flask.Response) -> flask.Response:
    """Takes the private, doubtful and barred keys out of the document in `response`, and returns
    that (R7.2, R7.28, R5.10)."""
    answer = json.loads(response.get_data()) if response.status_code == 200 else {}
    if not isinstance(document := answer.get("meta"), dict) or not document:
        return response
    hidden, names = HiddenValues(tx.session), (answer["scope"], answer["name"])
    if keys := hidden.in_document(*names, document) | hidden.barred_in(*names, document):
        answer["meta"] = {key: value for key, value in document.items() if key not in keys}
        response.set_data(json.dumps(answer))
    return response


def _with_public_files(tx: RucioTransaction, response: flask.Response) -> Optional[flask.Response]:
    """Returns a record without the files that are not public, and marks it if it lacks any. Returns
    None if it is whole."""
    answer = json.loads(response.get_data()) if response.status_code == 200 else {}
    if answer.get("files") is None:
        return None
    did = _did(answer)
    shown, hidden = _shown_files(tx, did, answer["files"]) if answer["files"] else ([], 0)
    if _lacks_files(tx, did, len(answer["files"])):
        answer["incomplete"] = "this Rucio lacks a part of it"
    elif len(shown) == len(answer["files"]):
        return None
    answer["files"] = shown
    if hidden:
        answer["incomplete"] = not_public(hidden)
    if "files_summary" in answer:
        answer["files_summary"].update(_summary(shown))
    return flask.Response(json.dumps(answer), mimetype="application/json")


def _lacks_files(tx: RucioTransaction, did: Did, listed: int) -> bool:
    """Tells whether this Rucio has fewer files in a record than its home, or has lost some."""
    lacking = (comparisons.PARKED, comparisons.HIDDEN, comparisons.REMOVED, comparisons.LOST)
    if comparisons.last_causes(tx.connection, {did}).get(did) in lacking:
        return True
    return any(stated and listed < stated.files for stated, _ in completeness.inventories(tx.catalogue, [did]).values())


def _shown_files(tx: RucioTransaction, root: Did, files: list[dict[str, Any]]) -> tuple[list[dict[str, Any]], int]:
    """Returns the files that inherit the state of the listed DID, or are public by other ways, and
    the number of the others. A file whose link is late or hidden is no content, and is in neither.

    What cannot be shared is no matter of the federation, and stays as Rucio lists it.
    """
    is_shared = bool(tx.visibility(Audience.GUEST).above(root.scope, [root.name]))
    if not is_shared and not tx.may_write_in(root.scope):
        return files, 0
    links = tx.rows.links_above(list(map(_did, files)))
    absent = tx.absent_for_readers(links) if is_shared else tx.late_among(links)
    if absent:
        files = _without_absent(files, root, links, absent)
    dids = list(map(_did, files))
    public = _public_below(tx, root, set(dids), links - absent) if is_shared else set(dids)
    shown = [file for did, file in zip(dids, files) if did in public]
    return shown, len(files) - len(shown)


def _without_absent(
    files: list[dict[str, Any]], root: Did, links: Collection[ContentLink], absent: Collection[ContentLink]
) -> list[dict[str, Any]]:
    """Returns what Rucio would list without the `absent` ones among `links`. It lists a file once
    for each of its datasets."""
    accepted = {link for link in links if isinstance(link, Attachment) and link not in absent}
    reached = reached_from([root], children_by_parent(accepted))
    lines_left = Counter([root, *(link.child for link in accepted if link.parent in reached)])
    listed = []
    for file in files:
        did = _did(file)
        if lines_left[did] > 0:
            lines_left[did] -= 1
            listed.append(file)
    return listed


def _public_below(tx: RucioTransaction, root: Did, files: set[Did], links_above: Collection[ContentLink]) -> set[Did]:
    """Returns the DIDs on the way to `files` that inherit PUBLIC from `root` without passing a
    SUSPENDED, withdrawn or private one, and those of `files` that are public by other ways."""
    links = tx.passing_for_readers(links_above)
    states = tx.rows.read_states({link.child for link in links})
    suspended = {did for did, state in states.items() if state.opendata == SUSPENDED}
    hidden = suspended | withdrawn.among(tx.connection, states) | twins.parked_among(tx, states).keys()
    passing = [link for link in links if link.child not in hidden]
    readers = tx.visibility(Audience.READER)
    # A local user may have set the state of a foreign DID.
    roots = readers.public_among([root]) if tx.inheritance.is_foreign(root.scope) else {root}
    inheriting = reached_from(roots, children_by_parent(passing))
    return inheriting | readers.public_among(files - inheriting)


def _did(named: dict[str, Any]) -> Did:
    return Did(swapped(named["scope"]), named["name"])


def _summary(files: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the keys of Rucio's summary that depend on the files."""
    names = {uri.rpartition("/")[2] for file in files for uri in file.get("uris", ())}
    return {
        "length": len(files),
        "bytes": sum(file["bytes"] for file in files),
        "extensions": sorted({name.rpartition(".")[2] for name in names if "." in name}),
        "replicas_missing": len([file for file in files if not file.get("uris")]),
    }
