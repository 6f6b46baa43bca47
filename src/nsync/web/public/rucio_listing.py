"""Filters the files that Rucio's own public route lists (R5.9, R6.5).

That route needs no login, and lists all files below a PUBLIC DID. Any member could so expose the
private or SUSPENDED files of another, by attaching their dataset to a collection of its own. The
route also lists what users attach to reopened open data, which must wait for the next close.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Collection
from typing import Any

import flask
from rucio.common.exception import ServiceUnavailable
from sqlalchemy import inspect
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from nsync.core.namespace.fields import SUSPENDED
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import Audience
from nsync.store import documents, schema, token_key
from nsync.store.inheritance import ContentLink, children_by_parent, reached_from
from nsync.web.guests import accounts
from nsync.web.guests.request_filter import refusal
from nsync.web.public.holdings import not_public
from nsync.web.public.view import QUERY_S_MAX

LOG = logging.getLogger(__name__)


def leave_out_hidden_files(response: flask.Response) -> flask.Response:
    """Runs after each request. If it cannot tell which files are public, the answer is 503."""
    request = flask.request
    if request.blueprint != "opendata_public" or "name" not in (request.view_args or {}) or response.status_code != 200:
        return response
    answer = json.loads(response.get_data())
    if not answer.get("files"):
        return response
    try:
        with accounts.reading() as session:
            shown, hidden = _shown_files(session, answer)
    except SQLAlchemyError as error:
        LOG.warning("the files of %s:%s are not listed: %s", answer["scope"], answer["name"], error)
        return refusal(503, ServiceUnavailable("this server cannot list the files now; try again later"))
    if len(shown) < len(answer["files"]):
        answer["files"] = shown
        if hidden:
            answer["incomplete"] = not_public(hidden)
        if "files_summary" in answer:
            answer["files_summary"].update(_summary(shown))
        response.set_data(json.dumps(answer))
    return response


def _shown_files(session: Session, answer: dict[str, Any]) -> tuple[list[dict[str, Any]], int]:
    """Returns the files that inherit the state of the listed DID, or are public by other ways, and
    the number of the others. Late files are no content yet, and are in neither.

    What cannot be shared is no matter of the federation, and stays as Rucio lists it.
    """
    files: list[dict[str, Any]] = answer["files"]
    connection = session.connection()
    if not inspect(connection).has_table(schema.named_value.name):  # nsync's tables are not installed
        return files, 0
    charter, key = documents.in_effect(connection), token_key.load(connection)
    me = charter.by_author(key.author) if charter is not None and key is not None else None
    if charter is None or me is None:
        return files, 0
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SET LOCAL statement_timeout = '{QUERY_S_MAX}s'")
    with scope_names.in_effect(connection):
        tx, root = RucioTransaction(session, charter, me), _did(answer)
        is_shared = bool(tx.visibility(Audience.GUEST).above(root.scope, [root.name]))
        if not is_shared and not tx.may_write_in(root.scope):
            return files, 0
        links = tx.rows.links_above(list(map(_did, files)))
        if late := tx.late_among(links):
            files = _without_late(files, root, links, late)
        dids = list(map(_did, files))
        public = _public_below(tx, root, set(dids), links - late) if is_shared else set(dids)
    shown = [file for did, file in zip(dids, files) if did in public]
    return shown, len(files) - len(shown)


def _without_late(
    files: list[dict[str, Any]], root: Did, links: Collection[ContentLink], late: set[Attachment]
) -> list[dict[str, Any]]:
    """Returns what Rucio would list without the `late` ones among `links`. It lists a file once for
    each of its datasets."""
    accepted = {link for link in links if isinstance(link, Attachment)} - late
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
    SUSPENDED one, and those of `files` that are public by other ways."""
    links = tx.passing_for_readers(links_above)
    states = tx.rows.read_states({link.child for link in links})
    suspended = {did for did, state in states.items() if state.opendata == SUSPENDED}
    passing = [link for link in links if link.child not in suspended]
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
