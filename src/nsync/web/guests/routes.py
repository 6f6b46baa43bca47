"""Lists all requests that a user of another instance can send to this Rucio server, with the check
for each one (R9.2).

What is not in `ROUTES` is refused. If a new release of Rucio has a new path, it is refused until
it is classified and added here. Rucio gets only those parameters and fields that a route
names: it honours many others, and some of them reach far beyond the DID in the path.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Callable, Optional

import flask
from rucio.common.exception import AccessDenied, RuleNotFound
from rucio.db.sqla import models
from rucio.web.rest.flaskapi.v1.common import try_stream
from sqlalchemy import select

from nsync.web.guests import record_uploads, response_filter, writes
from nsync.web.guests import storage_requests as storage
from nsync.web.guests.accounts import reading
from nsync.web.guests.response_filter import Filter
from nsync.web.guests.rights import Call, NotSeen, Rights
from nsync.web.query import stock_records
from nsync.web.query.search import search


@dataclass(frozen=True)
class Route:
    """Says how requests to a path are checked, and how private data are removed from answers."""

    check: Callable[[Call], None]
    fields: Optional[Collection[str]] = ()
    """The query parameters of a GET, or the fields of the JSON otherwise, that Rucio may get.
    None if the check answers itself."""
    writes: bool = False
    filters: Mapping[str, Filter] = field(default_factory=dict)
    """The filter for each content type."""

    def allowed(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Returns what Rucio may get of the parameters or fields `given`. Raises AccessDenied if a
        request that writes asks for more."""
        fields = given.keys() if self.fields is None else self.fields
        more = sorted(key for key, value in given.items() if value and key not in fields)
        if more and self.writes:
            raise AccessDenied(f"users of other instances cannot use {', '.join(more)} here")
        return {key: value for key, value in given.items() if key in fields}


# ---- reading


def _anybody(call: Call) -> None:
    """Admits every guest. Rucio answers these requests without a login too."""


def _own_account(call: Call) -> None:
    if call.args["account"] not in (call.me, "whoami"):
        raise AccessDenied("users of other instances see only their own account")


def _own_rule(call: Call) -> None:
    rule = models.ReplicationRule
    id_ = call.args["rule_id"]
    wanted = select(rule.account).where(rule.id == id_)
    found = call.rights.session.execute(wanted).scalar() if _ID.fullmatch(id_) else None
    if found != call.rights.guest.account:
        raise NotSeen(RuleNotFound(f"No rule with the id {id_} found"))


def _scopes(call: Call) -> None:
    call.answer = flask.jsonify(call.rights.scopes())


def _scope_owners(call: Call) -> None:
    """Answers with the organisation that owns each scope, in place of an account of this Rucio."""
    homes = {scope: call.rights.charter.home(scope) for scope in call.rights.scopes()}
    call.answer = flask.jsonify([{"scope": scope, "account": home and home.name} for scope, home in homes.items()])


def _see_did(call: Call) -> None:
    call.see([call.did])


def _search(call: Call) -> None:
    guest, scope, arguments = call.rights.guest, call.args["scope"], flask.request.args

    def found() -> Iterator[str]:
        with reading() as session:
            yield from search(Rights(session, guest), scope, arguments)

    call.answer = try_stream(found())


# ---- the table

_IGNORED = ("ignore_availability", "notify", "priority")
"""What Rucio's client says in each rule. Guests get the defaults."""
_ID = re.compile(r"[0-9a-f]{32}")
_LINES = {"application/x-json-stream": response_filter.lines, "application/json": response_filter.lines}
_RULES = dict.fromkeys(_LINES, response_filter.rules)
_REPLICAS = {"application/x-json-stream": response_filter.lines, "application/metalink4+xml": response_filter.metalink}

_ADDED = ("type", "account", "rse", "statuses", "meta", "rules", "lifetime", "dids")
_UPLOADED = ("rse", "dataset", "create", "files")
_LISTED = (
    "dids",
    "rse_expression",
    "schemes",
    "all_states",
    "resolve_parents",
    "sort",
    "ignore_availability",
    "domain",
)

ROUTES: Mapping[tuple[str, str], Route] = {
    ("GET", "/ping"): Route(_anybody),
    ("GET", "/ping/"): Route(_anybody),
    ("GET", "/opendata/dids"): Route(stock_records.list_records, None),
    ("GET", "/opendata/dids/<scope>/<name>"): Route(stock_records.show_record, None),
    ("GET", "/opendata/public/dids"): Route(stock_records.list_records, None),
    ("GET", "/opendata/public/dids/<scope>/<name>"): Route(stock_records.show_record, None),
    ("GET", "/accounts/<account>"): Route(_own_account),
    ("GET", "/accounts/<account>/scopes/"): Route(_own_account),
    ("GET", "/accounts/<account>/rules"): Route(_own_account, filters=_RULES),
    ("GET", "/accounts/<account>/limits"): Route(_own_account),
    ("GET", "/accounts/<account>/limits/local"): Route(_own_account),
    ("GET", "/accounts/<account>/usage"): Route(_own_account),
    ("GET", "/accounts/<account>/usage/local"): Route(_own_account),
    ("GET", "/rules/<rule_id>"): Route(_own_rule, filters=_RULES),
    ("GET", "/scopes/"): Route(_scopes),
    ("GET", "/scopes/owner/"): Route(_scope_owners),
    ("GET", "/rses/"): Route(storage.list_rses, ["expression"]),
    ("GET", "/rses/<rse>"): Route(storage.show_rse),
    ("GET", "/rses/<rse>/attr/"): Route(storage.list_attributes),
    ("GET", "/rses/<rse>/lfns2pfns"): Route(storage.list_addresses, None),
    ("GET", "/dids/<scope>/dids/search"): Route(_search, None),
    ("GET", "/dids/<path:scope_name>"): Route(_see_did, filters=_LINES),
    ("GET", "/dids/<path:scope_name>/dids"): Route(_see_did, filters=_LINES),
    ("GET", "/dids/<path:scope_name>/files"): Route(_see_did, ["long"], filters=_LINES),
    ("GET", "/dids/<path:scope_name>/meta"): Route(
        _see_did, ["plugin"], filters=dict.fromkeys(_LINES, response_filter.metadata)
    ),
    ("GET", "/dids/<path:scope_name>/parents"): Route(_see_did, filters=_LINES),
    ("POST", "/replicas/list"): Route(storage.list_replicas, _LISTED, filters=_REPLICAS),
    ("POST", "/dids/<path:scope_name>"): Route(writes.add_did, _ADDED, writes=True),
    ("POST", "/dids/<path:scope_name>/dids"): Route(writes.attach, ["dids"], writes=True),
    ("DELETE", "/dids/<path:scope_name>/dids"): Route(writes.detach, ["dids"], writes=True),
    ("POST", "/dids/attachments"): Route(writes.attach_many, ["attachments", "ignore_duplicate"], writes=True),
    ("PUT", "/dids/<path:scope_name>/status"): Route(writes.set_status, ["open"], writes=True),
    ("POST", "/dids/<path:scope_name>/meta"): Route(writes.set_metadata, ["meta"], writes=True),
    ("POST", "/dids/<path:scope_name>/meta/<key>"): Route(writes.set_metadata, ["value"], writes=True),
    ("POST", "/replicas"): Route(writes.add_replicas, ["rse", "files", "ignore_availability"], writes=True),
    ("PUT", "/replicas"): Route(writes.set_replicas_available, ["rse", "files"], writes=True),
    ("POST", "/nsync/uploads/check"): Route(writes.check_upload, [*_UPLOADED, "bytes_before"], writes=True),
    ("POST", "/nsync/uploads"): Route(writes.upload, [*_UPLOADED, "is_part"], writes=True),
    ("PUT", "/nsync/uploads"): Route(writes.upload, [*_UPLOADED, "parts"], writes=True),
    ("POST", "/nsync/uploads/record"): Route(record_uploads.check, record_uploads.FIELDS, writes=True),
    ("PUT", "/nsync/uploads/record"): Route(record_uploads.check, record_uploads.FIELDS, writes=True),
    ("POST", "/rules/"): Route(writes.add_rule, ["dids", *_IGNORED, *writes.RULE], writes=True),
}
