"""Lists the paths that show records (docs/developer/openapi.yaml).

Those below `/nsync/public` need no login. `/nsync/records` and `/nsync/record` are the same for
users with an account, who see SUSPENDED data too.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Callable, Optional

import flask
from rucio.common.exception import InvalidObject, RucioException

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.rucio_access.tables.visibility import Audience
from nsync.web.auth import accounts
from nsync.web.auth.accounts import Guest
from nsync.web.auth.rights import DidName, Rights
from nsync.web.public import access, files, instances, lookup, pages, records, small_records, totals
from nsync.web.public.hits import mark_incomplete
from nsync.web.public.view import PublicView
from nsync.web.query import views
from nsync.web.query.drafts import Drafts

NAME = "public"
"""Names the blueprint of the paths that need no login."""

WHOLE = "Nsync-Whole"
"""The header of a listing whose record is complete and has no parts."""

_PAGED = ("scope", "name", "after", "limit")


def blueprint() -> flask.Blueprint:
    """Returns the paths that need no login."""
    made = flask.Blueprint(NAME, __name__, url_prefix="/public")
    paths: dict[str, access.View] = {
        "instances": _instances,
        "records": partial(_records, Audience.READER),
        "record": lambda: _json(_record(Audience.READER)),
        "lookup": lambda: _json(_looked_up(Audience.READER)),
        "small_records": partial(_of_several, small_records.listed),
        "sums": partial(_of_several, totals.sums_of),
        "files": partial(_listed, files.page),
        "content": partial(_listed, files.content),
    }
    for path, view in paths.items():
        made.add_url_rule(f"/{path}", path, access.public(view))
    pages.add_to(made)
    return made


@views.answered
def find_records() -> flask.Response:
    """Searches records for a user with an account."""
    return _records(_audience(_guest()))


@views.answered
def show_record() -> flask.Response:
    """Describes a DID of the shared namespace to a user with an account. Its `state` is the
    shared one, and so never DRAFT."""
    guest = _guest()
    record = _record(_audience(guest))
    return _json({**record, "is_draft": True} if _is_draft(record, guest) else record)


@views.answered
def look_up() -> flask.Response:
    """Gives a user with an account a record together with its files. A draft is left to the client,
    which takes the true names from its document."""
    guest = _guest()
    answer = _looked_up(_audience(guest))
    is_collection = answer and answer["record"]["did_type"] != "FILE"
    return _json({} if is_collection and _is_draft(answer["record"], guest) else answer)


@views.answered
def show_did() -> flask.Response:
    """Shows a DID or a part of it. A listing says if the record here is whole, so that the client
    need not ask for it."""
    answer, args = views.show_named(), flask.request.args
    is_listing = args.get("part") in ("dids", "files", "replicas") and "common_names" not in args
    if is_listing and answer.status_code == 200:
        with suppress(RucioException, ConfigError):  # the client asks for the record, and gets the error
            if lookup.is_whole(_audience(_guest()), DidName(args["scope"], args["name"])):
                answer.headers[WHOLE] = "true"
    return answer


def _looked_up(audience: Audience) -> dict[str, Any]:
    args = _arguments("scope", "name", "doi", "record_id", "limit", "site")
    files_max = records.limit_in(args, files.PAGE_MAX)
    identifiers = {key: args[key] for key in ("doi", "record_id") if args.get(key)}
    did = lookup.identified(audience, identifiers) if identifiers else DidName(*_did(args))
    record = did and lookup.record_with_files(audience, did, files_max, args.get("site"))
    return {"record": record} if record else {}


def _guest() -> Optional[Guest]:
    """Checks the login. Returns None for an own user."""
    _, guest = accounts.logged_in(flask.request.headers.get(views.TOKEN, ""))
    access.check_values()
    return guest


def _audience(guest: Optional[Guest]) -> Audience:
    return Audience.OWN_USER if guest is None else Audience.GUEST


def _is_draft(record: Mapping[str, Any], guest: Optional[Guest]) -> bool:
    """Tells whether a shared DID is a draft that the user gets."""
    if record["state"] is not None and not record["within"]:  # it is a record itself
        return False
    with accounts.reading() as session:
        swaps = stored_swaps(session.connection())
        common = DidName(swaps.get(record["scope"], record["scope"]), record["name"])
        return bool(Drafts(session, guest and Rights(session, guest), swaps).among([common]))


def _instances() -> flask.Response:
    scope = _arguments("scope").get("scope")
    with access.viewing() as view:
        return _json({"instances": instances.listed(view, scope, time.time_ns() // 1_000_000)})


def _records(audience: Audience) -> flask.Response:
    args = _arguments(*records.PARAMETERS, repeated=records.FACET_PARAMETERS)
    with access.viewing(audience, is_search=True) as view:
        page = records.search(view, args)
        mark_incomplete(view, page["records"])
        return _json(page)


def _record(audience: Audience) -> dict[str, Any]:
    did = _did(_arguments("scope", "name"))
    with access.viewing(audience) as view:
        record = records.record(view, *did)
        if audience is Audience.READER and record["did_type"] == "FILE":  # one request opens a file
            for file in files.page(view, *did)["files"]:
                record["file"] = file
        return record


def _of_several(answer: Callable[[PublicView, list[Did]], dict[str, Any]]) -> flask.Response:
    scope, _ = _did(_arguments("scope", "name", repeated=("name",)))
    dids = [Did(scope, name) for name in flask.request.args.getlist("name")[: records.PAGE]]
    with access.viewing() as view:
        return _json(answer(view, dids))


def _listed(page: Callable[[PublicView, str, str, str, int], dict[str, Any]]) -> flask.Response:
    args = _arguments(*_PAGED)
    (scope, name), limit = _did(args), records.limit_in(args, files.PAGE_MAX)
    with access.viewing() as view:
        return _json(page(view, scope, name, args.get("after", ""), limit))


def _arguments(*allowed: str, repeated: Collection[str] = ()) -> Mapping[str, str]:
    """Returns the parameters. A mistyped or repeated one is refused, since it would be ignored."""
    args = flask.request.args
    for key in args:
        if key not in allowed:
            raise InvalidObject(f"there is no parameter {key[:30]!r}; there are {', '.join(allowed) or 'none'}")
        if len(args.getlist(key)) > 1 and key not in repeated:
            raise InvalidObject(f"the parameter {key} is given twice")
    return args


def _did(args: Mapping[str, str]) -> tuple[str, str]:
    if not args.get("scope") or not args.get("name"):
        raise InvalidObject("name the DID with the parameters scope and name")
    return args["scope"], args["name"]


def _json(answer: Mapping[str, Any]) -> flask.Response:
    return flask.Response(json.dumps(answer), content_type="application/json")
