"""Checks the requests of guests about RSEs and replicas (`routes`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Optional

import flask
from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import AccessDenied, InvalidObject, RSENotFound, RSEProtocolNotSupported
from rucio.core.rse import get_rse_id, get_rse_protocols
from rucio.db.sqla import models
from rucio.rse import rsemanager
from sqlalchemy import select
from werkzeug.datastructures import ImmutableMultiDict

from nsync.rucio_access.host import release
from nsync.rucio_access.tables.rse_rows import SHARED_ATTRIBUTES
from nsync.web.auth.rights import Call, DidName, NotSeen, dids_in, is_on, refuse_if_any
from nsync.web.guests import content
from nsync.web.guests.writes import is_stock_upload


def list_rses(call: Call) -> None:
    """Leaves out the RSEs that the guest may not see."""
    expression = call.narrowed(flask.request.args.get("expression"))
    flask.request.args = ImmutableMultiDict({"expression": expression})


def show_rse(call: Call) -> None:
    """Answers with the settings and protocols that a guest may have."""
    rse = seen_rse(call)
    settings, has_quota = _settings(call, rse), rse in call.rights.rses_with_quota()
    shown = for_guest(settings, has_quota)
    if is_stock_upload():
        _refuse_unless_deterministic(settings)
        if not has_quota or not call.rights.may_anywhere("upload"):
            # With --register-after-upload the client stores the bytes first. Now it must ask for
            # their path before that, and is told what is missing.
            shown["lfn2pfn_algorithm"] = ASK_THE_SERVER
    call.answer = flask.jsonify(shown)


def list_attributes(call: Call) -> None:
    """Answers with the attributes that peers get too. Others name accounts of this instance."""
    attribute, rse = models.RSEAttrAssociation, models.RSE
    query = select(attribute.key, attribute.value).join(rse, rse.id == attribute.rse_id)
    rows = call.rights.session.execute(query.where(rse.rse == seen_rse(call), attribute.key.in_(SHARED_ATTRIBUTES)))
    call.answer = flask.jsonify({row.key: row.value for row in rows})


def list_addresses(call: Call) -> None:
    """Answers with the addresses of files that the guest may upload."""
    rse, arguments = seen_rse(call), flask.request.args
    _refuse_lan(call, arguments.get("domain"))
    named = arguments.getlist("lfn")
    if not named or not all(":" in name for name in named):
        raise InvalidObject("name each file as lfn=SCOPE:NAME")
    dids = [DidName(*name.split(":", 1)) for name in named]
    refuse_if_any(*call.missing_grants({"upload": dids}), *call.missing_quota(rse))
    settings = _settings(call, rse)
    _refuse_unless_deterministic(settings)  # Rucio would look up replicas, also private ones
    files = [did._asdict() for did in dids]
    call.answer = flask.jsonify(addresses(settings, files, arguments.get("scheme"), arguments.get("operation")))


def list_replicas(call: Call) -> None:
    """Admits a question about DIDs that the guest may see, and narrows it to the WAN addresses at
    the RSEs that she may see."""
    body, dids = dict(call.body), dids_in(call.body.get("dids"))
    call.see(dids)
    _refuse_lan(call, body.get("domain"))
    content.updated_after(body)  # Rucio answers a wrong one with 500
    expression = call.narrowed(body.get("rse_expression"))
    # An empty sample leaves the DIDs as they are: Rucio then finds nothing that the guest may see.
    if body.pop("nrandom", None) and (chosen := content.sample(call, expression)):
        dids, body["dids"] = chosen, [did._asdict() for did in chosen]
    with_archives = is_on(body.get("resolve_archives", True)) and content.may_resolve_archives(call, dids)
    call.body = {**body, "rse_expression": expression, "resolve_archives": with_archives, "domain": "wan"}


def _refuse_lan(call: Call, domain: object) -> None:
    if domain not in (None, "wan", "all"):
        raise call.refused("get LAN addresses; leave out the domain, or use wan")


def _refuse_unless_deterministic(settings: RseSettings) -> None:
    if not settings["deterministic"]:
        raise AccessDenied(f"{settings['rse']} is not deterministic; ask its operator for a deterministic RSE")


def seen_rse(call: Call) -> str:
    """Returns the RSE in the path. Raises NotSeen unless the guest may see it."""
    rse = str(call.args["rse"])
    if rse not in call.rights.rses():
        raise NotSeen(RSENotFound(f"RSE '{rse}' cannot be found in vo '{DEFAULT_VO}'"))
    return rse


def _settings(call: Call, rse: str) -> RseSettings:
    session = call.rights.session
    settings: RseSettings = get_rse_protocols(get_rse_id(rse, include_deleted=False, session=session), session=session)
    return release.for_client(settings, flask.request.headers.get("User-Agent", ""))


# ---- Shows a guest an RSE as a client from outside needs it, and no more (R9.2).
#
#     every guest     the protocols that read over the WAN
#     with a quota    also those that write and delete over the WAN
#     no guest        anything of the LAN, and extended attributes that are not listed here
#
# The settings are built from lists of what may leave. So what a later Rucio adds stays at home. In
# Rucio a priority of None means "off", and 0 is the best one.


RseSettings = Mapping[str, Any]
"""Stands for an RSE with its protocols, as Rucio's `get_rse_protocols` returns it."""
ProtocolSettings = Mapping[str, Any]

READING = ("read", "third_party_copy_read")
WRITING = ("write", "delete", "third_party_copy_write")

RSE_FIELDS = (
    *("id", "rse", "rse_type", "deterministic", "volatile", "staging_area", "qos_class", "lfn2pfn_algorithm"),
    *("availability_read", "availability_write", "availability_delete", "verify_checksum", "sign_url"),
)
PROTOCOL_FIELDS = ("scheme", "hostname", "port", "prefix", "impl")

ASK_THE_SERVER = "computed-by-the-server"
"""A path algorithm that no client has. Rucio's client then asks `GET /rses/RSE/lfns2pfns`."""
_WITH_USER = ("rucio.rse.protocols.ssh.", "rucio.rse.protocols.rclone.")


def for_guest(settings: RseSettings, has_quota: bool) -> dict[str, Any]:
    """Returns the settings of an RSE that a guest gets.

    The path algorithm of a policy package can read any extended attribute, and makes wrong paths
    without it. It can also be behind the name of Rucio's default. So if an attribute is hidden,
    the guest's client is made to ask this server for the paths.
    """
    protocols = []
    hides_attributes = False
    for protocol in settings["protocols"]:
        reduced = _protocol_for_guest(protocol, has_quota)
        if _can(reduced, READING + WRITING):
            protocols.append(reduced)
            if (protocol["extended_attributes"] or None) != reduced["extended_attributes"]:
                hides_attributes = True
    shown = {name: settings.get(name) for name in RSE_FIELDS}
    if has_quota and hides_attributes:
        shown["lfn2pfn_algorithm"] = ASK_THE_SERVER
    return {**shown, "credentials": None, "domain": ["wan"], "protocols": protocols}


def addresses(
    settings: RseSettings, files: Sequence[Mapping[str, str]], scheme: Optional[str], operation: Optional[str]
) -> dict[str, str]:
    """Returns the WAN address of each file (SCOPE:NAME) at a deterministic RSE.

    Rucio's client names only the scheme, also of a protocol that only reads or deletes. Raises
    RSEProtocolNotSupported. Rucio's own error of this name would have all settings in its text.
    """
    fitting = [protocol for protocol in settings["protocols"] if scheme in (None, protocol["scheme"])]
    for tried in ("write", "delete", "read") if operation is None else (operation,):
        if any(_can(protocol, [tried]) for protocol in fitting):
            return dict(rsemanager.lfns2pfns({**settings, "protocols": fitting}, list(files), tried, domain="wan"))
    raise RSEProtocolNotSupported(f"{settings['rse']} has no such protocol for the WAN; name another scheme, or none")


def _protocol_for_guest(protocol: ProtocolSettings, has_quota: bool) -> dict[str, Any]:
    allowed = READING + WRITING if has_quota else READING
    wan = {name: protocol["domains"]["wan"].get(name) if name in allowed else None for name in READING + WRITING}
    shown = {name: protocol[name] for name in PROTOCOL_FIELDS}
    shown["domains"] = {"lan": dict.fromkeys(("read", "write", "delete")), "wan": wan}
    return {**shown, "extended_attributes": _needed_attributes(shown, protocol["extended_attributes"]) or None}


def _needed_attributes(protocol: ProtocolSettings, attributes: object) -> dict[str, Any]:
    """Returns those extended attributes that Rucio's protocol classes read. Rucio also stores
    texts that are no JSON object; no class reads those."""
    is_needed = {
        "web_service_path": True,  # gfal.py: a part of each srm address
        "user": protocol["impl"].startswith(_WITH_USER),  # a part of each ssh address
        "space_token": _can(protocol, WRITING),  # gfal.py, ngarc.py: the name of the space that is written to
    }
    given = attributes if isinstance(attributes, dict) else {}
    return {name: value for name, value in given.items() if is_needed.get(name)}


def _can(protocol: ProtocolSettings, operations: Sequence[str]) -> bool:
    return any(protocol["domains"]["wan"].get(name) is not None for name in operations)
