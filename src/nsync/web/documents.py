"""Keeps the true names of a record's files, and its predecessor, when a user replaces its document
with Rucio's client. If she publishes a new version so, it gets the checks of one (R9.11).

The names exist only in the document, so nobody could write them again. A new document that has the
key ADDED itself brings its own: so a curator corrects them, and nsync's uploads state them. Only an
upload changes the predecessor, so the copy of another record's document brings none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rucio.core.did import list_files
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import select

from nsync.records.file_lists import ADDED
from nsync.records.relations import NEWER, OLDER
from nsync.records.true_names import TrueNames
from nsync.records.versions import copied_links, link_in, predecessors_in, with_copied_links, with_link
from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_access.host.opendata_tables import OpenData, OpenDataDocument
from nsync.rucio_access.tables.metadata import supports_json
from nsync.web.auth.rights import DidName
from nsync.web.error_responses import denial
from nsync.web.uploads import versions


def check_version(update: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    """Updates open data with their stored predecessor. Refuses to publish a draft that an upload
    would not publish as a version."""
    session, did = arguments["session"], {"scope": arguments["scope"], "name": arguments["name"]}
    if isinstance(given := arguments.get("meta"), dict) and ADDED in given and supports_json(session):
        stored = session.scalar(select(OpenDataDocument.meta).filter_by(**did).with_for_update())
        arguments = {**arguments, "meta": with_link(given, link_in(stored))}
    if arguments.get("state") is not OpenDataDIDState.PUBLIC or not supports_json(session):
        return update(**arguments)
    was_draft = session.scalar(select(OpenData.state).filter_by(**did)) is OpenDataDIDState.DRAFT
    result = update(**arguments)  # first, since it can change the document too; a refusal undoes it
    document = session.scalar(select(OpenDataDocument.meta).filter_by(**did))
    if not predecessors_in(document):
        return result
    record = DidName(did["scope"].external, did["name"])
    with searching_schema(session.connection()):
        files = (f"{file['scope'].external}:{file['name']}" for file in list_files(**did, session=session))
        if was_draft and (why := versions.why_not_public(session, record, document, files)) is not None:
            raise denial(f"{record} is not published: {why}")
    return result


def keep_true_names(update: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    """Replaces a document, and adds the stored true names and links to the new one."""
    given, session = arguments["meta"], arguments["session"]
    if not isinstance(given, dict) or ADDED in given:  # Rucio refuses what is no object
        return update(**arguments)
    did = {"scope": arguments["scope"], "name": arguments["name"]}
    document = session.scalar(select(OpenDataDocument.meta).filter_by(**did).with_for_update())
    stored, given = TrueNames(document), with_copied_links(given, copied_links(document, OLDER, NEWER))
    if stored.folder is None and not stored.stored:
        return update(**{**arguments, "meta": given})
    added = stored.kept_in(given, [file["name"] for file in list_files(**did, session=session)])
    return update(**{**arguments, "meta": {**given, ADDED: added} if added else given})
