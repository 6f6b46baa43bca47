"""Lists the paths that nsync adds to Rucio's REST server. web.server loads them."""

from __future__ import annotations

import logging

from flask import Blueprint, Response, request
from rucio.common.config import config_get
from rucio.common.exception import DatabaseException
from rucio.web.rest.flaskapi.v1.common import response_headers
from sqlalchemy.exc import SQLAlchemyError

from nsync.web import error_responses, replacements
from nsync.web.guests import login
from nsync.web.limits import turns
from nsync.web.public import routes as public
from nsync.web.query import views
from nsync.web.uploads import views as uploads

METHODS = ("userpass", "gss", "x509", "x509_proxy", "ssh", "ssh_challenge_token", "oidc", "oidc_redirect")
"""Rucio's ways to log in from a command line."""


def _set_log_level() -> None:
    """Gives nsync's log the level of [common]. If Rucio warns while it is imported, as it does
    without [policy], it never sets one itself, and no line would name a guest."""
    name = config_get("common", "loglevel", raise_exception=False, default="INFO", check_config_table=False)
    logging.getLogger("nsync").setLevel(getattr(logging, str(name).upper(), logging.INFO))


def _rucio_headers(response: Response) -> Response:
    """Adds Rucio's headers for pages in browsers. They forbid caching, so the public routes have
    their own."""
    return response if public.NAME in (request.blueprint or "").split(".") else response_headers(response)


def blueprint() -> Blueprint:
    """Returns the Flask blueprint of nsync.

    It has the paths for logging in at other instances, for questions about the shared namespace,
    and for readers without an account. It also has the hooks that check each request.
    """
    _set_log_level()
    turns.shares()  # a wrong option is logged at the start
    made = Blueprint("nsync", __name__, url_prefix="/nsync")
    replacements.add_hooks(made)
    made.after_request(_rucio_headers)
    made.register_error_handler(SQLAlchemyError, error_responses.failure)
    made.register_error_handler(DatabaseException, error_responses.failure)
    made.register_blueprint(public.blueprint())
    made.add_url_rule("/instances", view_func=views.answered(login.instances))
    made.add_url_rule(f"/at/<instance>/<account>/auth/<any({', '.join(METHODS)}):method>", view_func=login.log_in)
    made.add_url_rule("/at/<instance>/<account>/token", view_func=login.exchange)
    made.add_url_rule("/records", view_func=public.find_records)
    made.add_url_rule("/record", view_func=public.show_record)
    made.add_url_rule("/lookup", view_func=public.look_up)
    made.add_url_rule("/dids", view_func=views.find)
    made.add_url_rule("/did", view_func=public.show_did)
    made.add_url_rule("/dids/<path:scope_name>", view_func=views.show)
    made.add_url_rule(f"/dids/<path:scope_name>/<any({', '.join(views.PARTS)}):part>", view_func=views.show)
    made.add_url_rule("/replicas/<path:scope_name>", view_func=views.replicas)
    made.add_url_rule("/uploads/check", methods=["POST"], view_func=uploads.check)
    made.add_url_rule("/uploads", methods=["POST"], view_func=uploads.reserve)
    made.add_url_rule("/uploads", methods=["PUT"], view_func=uploads.register)
    for path in ("/uploads/record", "/uploads/version"):  # a client of 0.9.0 sends a version to the second
        made.add_url_rule(path, methods=["POST"], view_func=uploads.try_record)
        made.add_url_rule(path, methods=["PUT"], view_func=uploads.write_record)
    made.add_url_rule("/release", methods=["POST"], view_func=uploads.review_release)
    made.add_url_rule("/release", methods=["PUT"], view_func=uploads.publish_release)
    return made
