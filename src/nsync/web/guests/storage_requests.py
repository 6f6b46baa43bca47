"""Checks the requests of guests about RSEs and replicas (web.routes)."""

from __future__ import annotations

from urllib.parse import parse_qs

import flask
from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import AccessDenied, InvalidObject, RSENotFound
from rucio.core.rse import get_rse_id, get_rse_protocols
from rucio.db.sqla import models
from sqlalchemy import select
from werkzeug.datastructures import ImmutableMultiDict

from nsync.rucio_bridge.host import release
from nsync.rucio_bridge.tables.rse_rows import SHARED_ATTRIBUTES
from nsync.web.guests import protocols
from nsync.web.guests.protocols import RseSettings
from nsync.web.guests.rights import Call, DidName, NotSeen, dids_in
from nsync.web.guests.writes import no_quota


def list_rses(call: Call) -> None:
    """Leaves out the RSEs that the guest may not see."""
    expression = call.narrowed(flask.request.args.get("expression"))
    flask.request.args = ImmutableMultiDict({"expression": expression})


def show_rse(call: Call) -> None:
    """Answers with the settings and protocols that a guest may have."""
    rse = _seen_rse(call)
    call.answer = flask.jsonify(protocols.for_guest(_settings(call, rse), rse in call.rights.rses_with_quota()))


def list_attributes(call: Call) -> None:
    """Answers with the attributes that peers get too. Others name accounts of this instance."""
    attribute, rse = models.RSEAttrAssociation, models.RSE
    wanted = select(attribute.key, attribute.value).join(rse, rse.id == attribute.rse_id)
    rows = call.rights.session.execute(wanted.where(rse.rse == _seen_rse(call), attribute.key.in_(SHARED_ATTRIBUTES)))
    call.answer = flask.jsonify({row.key: row.value for row in rows})


def list_addresses(call: Call) -> None:
    """Answers with the addresses of files that the guest may upload."""
    rse, arguments = _seen_rse(call), flask.request.args
    if rse not in call.rights.rses_with_quota():
        raise no_quota(call, rse)
    _refuse_lan(arguments.get("domain"))
    named = parse_qs(flask.request.environ["QUERY_STRING"]).get("lfn", [])  # `arguments` has only the first one
    if not named or not all(":" in one for one in named):
        raise InvalidObject("name each file as lfn=SCOPE:NAME")
    dids = [DidName(*one.split(":", 1)) for one in named]
    call.need("upload", dids)
    settings = _settings(call, rse)
    if not settings["deterministic"]:  # Rucio would look up replicas, also private ones
        raise AccessDenied(f"{rse} does not decide where files are stored; ask its operator for a deterministic RSE")
    files = [did._asdict() for did in dids]
    call.answer = flask.jsonify(
        protocols.addresses(settings, files, arguments.get("scheme"), arguments.get("operation"))
    )


def list_replicas(call: Call) -> None:
    """Admits a question about DIDs that the guest may see, and narrows it to the WAN addresses at
    the RSEs that she may see."""
    call.see(dids_in(call.body.get("dids")))
    _refuse_lan(call.body.get("domain"))
    expression = call.narrowed(call.body.get("rse_expression"))
    call.body = {**call.body, "rse_expression": expression, "resolve_archives": False, "domain": "wan"}


def _refuse_lan(domain: object) -> None:
    if domain not in (None, "wan", "all"):
        raise AccessDenied("users of other instances get only addresses of the WAN; leave out the domain, or say wan")


def _seen_rse(call: Call) -> str:
    """Returns the RSE in the path. Raises NotSeen unless the guest may see it."""
    rse = str(call.args["rse"])
    if rse not in call.rights.rses():
        raise NotSeen(RSENotFound(f"RSE '{rse}' cannot be found in vo '{DEFAULT_VO}'"))
    return rse


def _settings(call: Call, rse: str) -> RseSettings:
    session = call.rights.session
    settings: RseSettings = get_rse_protocols(get_rse_id(rse, include_deleted=False, session=session), session=session)
    return release.for_client(settings, flask.request.headers.get("User-Agent", ""))
