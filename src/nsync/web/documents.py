"""Keeps the true names of a record's files when a user replaces its document with Rucio's client.

They exist only in the document, so nobody could write them again. A new document that has the key
ADDED itself is stored as it is: so a curator corrects them, and nsync's uploads state them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rucio.core import opendata
from rucio.core.did import list_files
from rucio.db.sqla import models
from sqlalchemy import select

from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames
from nsync.web import rucio_calls

_NEEDED = opendata.update_opendata_meta
"""With a Rucio that lacks this, nsync is not loaded."""


def guard() -> None:
    """Puts the step before Rucio's function."""
    rucio_calls.wrap(opendata, "update_opendata_meta", _with_true_names)


def _with_true_names(update: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    given, session = arguments["meta"], arguments["session"]
    if not isinstance(given, dict) or ADDED in given:  # Rucio refuses what is no object
        return update(**arguments)
    did = {"scope": arguments["scope"], "name": arguments["name"]}
    stored = TrueNames(session.scalar(select(models.OpenDataMeta.meta).filter_by(**did).with_for_update()))
    if stored.folder is None and not stored.stored:
        return update(**arguments)
    added = stored.kept_in(given, [file["name"] for file in list_files(**did, session=session)])
    return update(**{**arguments, "meta": {**given, ADDED: added} if added else given})
