"""Lists the planted faults in what users of other instances may see and do."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from nsync.client import credentials
from nsync.client.storage.tokens import discovery
from nsync.client.upload import protocols
from nsync.core.charter.permissions import RecordedGrant
from nsync.rucio_access.tables import visibility
from nsync.rucio_access.tables.visibility import Visibility
from nsync.web import did_paths as names
from nsync.web.auth import tokens
from nsync.web.auth.rights import Rights
from nsync.web.guests import response_filter, routes, storage_requests, writes
from nsync.web.limits import turns
from nsync.web.query import replies
from nsync.web.uploads import registration
from tests.models.planted.faults import Fault, function, method, wrapped

REQUESTS, TOKENS = "web.test_requests", "web.auth.test_tokens"
READS = f"{REQUESTS}::test_no_answer_tells_anything_private"
QUERY = "web.test_query::test_the_answer_is_the_obvious_one"
PAGES = "web.query.test_replies::test_pages_become_the_sorted_union"
NO_GRANT = f"{REQUESTS}::test_nothing_changes_without_a_grant"
OWNER = f"{REQUESTS}::test_an_attachment_names_no_other_account_and_no_rse"
GRANT = f"{REQUESTS}::test_a_grant_changes_only_its_scope"
STORAGE, PROTOCOLS = "web.test_storage_tokens", "web.test_protocols"
UPLOAD = f"{STORAGE}::test_an_upload_gives_storage_only_a_token_of_an_identity_provider"
HOME_TOKEN = f"{STORAGE}::test_a_home_token_reaches_only_the_storage_of_its_organisation"
READER = "web.test_public_access::test_a_reader_sees_neither_a_shared_scope_nor_a_suspended_part"
PARKED = "models.histories.test_visibility::test_a_private_dataset_is_not_taken_for_the_parked_record_of_its_name"
LIMITS = "web.test_limits"
NO_LAN = f"{PROTOCOLS}::test_no_route_tells_the_lan_or_a_secret"


def _without(*names: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Returns a change of `jwt.decode` that leaves out arguments."""

    def change(original: Callable[..., Any]) -> Callable[..., Any]:
        def decode(token: str, key: Any, algorithms: Any, options: Any, **more: Any) -> Any:
            kept = {name: value for name, value in more.items() if name not in names}
            return original(token, key, algorithms, {**options, "verify_aud": "audience" not in names}, **kept)

        return decode

    return change


def _counts_as_its_home(self: Rights, verb: str, did: Any) -> bool:
    return self._rulings.may(self.guest.visitor.instance, did.scope, did.name, verb).effective


def _every_query(self: Rights) -> list[Any]:
    return [one.grant for one in self._rulings.past.grants_of(self._home) if "query" in one.grant.verbs]


def _without_ends(original: Callable[..., Any]) -> Callable[..., Any]:
    """Shows all that instances have sent, also beyond the end of a page that goes on."""
    return lambda said, limit: (replies.merge(said), original(said, limit)[1])


def _route(place: tuple[str, str], **changed: Any) -> Callable[[pytest.MonkeyPatch], None]:
    """Returns a function that changes a line of the table of routes."""
    return lambda patch: patch.setitem(routes.ROUTES, place, replace(routes.ROUTES[place], **changed))


def _keeps_the_domain(call: Any) -> None:
    domain, call.body = call.body.get("domain"), {**call.body, "domain": None}
    storage_requests.list_replicas(call)
    call.body["domain"] = domain if isinstance(domain, str) else None


def _put_whole_path(self: Any, file: Any, pfn: str) -> Any:
    self._protocol.put(file.path, pfn, None)
    return protocols.NOTHING


STORAGE_FAULTS = [
    Fault("XRootD gets an absolute path", method(protocols.ByRucio, "put", _put_whole_path), UPLOAD),
    Fault("storage gets the session token", function(credentials.is_for_storage, lambda token: True), UPLOAD),
    Fault("an upload hands on a guest's JWT", function(credentials.is_for_storage, credentials.looks_like_jwt), UPLOAD),
    Fault(
        "a download hands on a guest's JWT",
        function(credentials.is_for_storage, credentials.looks_like_jwt),
        f"{STORAGE}::test_a_download_gives_no_storage_the_token_of_a_guest",
    ),
    Fault("own storage gets no token", function(credentials.is_for_storage, lambda token: False), HOME_TOKEN),
    Fault(
        "foreign storage gets the home token",
        method(credentials._UserTokens, "_takes_token", lambda *_: True),
        HOME_TOKEN,
    ),
    Fault(
        "after a login the home token is discovered",
        function(discovery, lambda token: {"BEARER_TOKEN_FILE": "/none"}),
        f"{STORAGE}::test_after_a_login_no_library_discovers_a_token",
    ),
    Fault(
        "an opaque token has dots",
        function(tokens.opaque, lambda token: token),
        f"{TOKENS}::test_the_opaque_form_is_valid_as_the_jwt_is",
    ),
    Fault("a guest gets all protocols", function(storage_requests.for_guest, lambda rse, has_quota: rse), NO_LAN),
    Fault("a guest gets all attributes", function(storage_requests._needed_attributes, lambda _, given: given), NO_LAN),
    Fault("a guest lists replicas of the LAN", _route(("POST", "/replicas/list"), check=_keeps_the_domain), NO_LAN),
    Fault(
        "a guest without a quota gets the protocols that write",
        wrapped(storage_requests, "for_guest", lambda original: lambda rse, has_quota: original(rse, True)),
        f"{PROTOCOLS}::test_only_a_guest_with_a_quota_gets_the_protocols_that_write",
    ),
    Fault(
        "a guest computes paths without the attributes",
        method(storage_requests, "ASK_THE_SERVER", "by_rule"),
        f"{PROTOCOLS}::test_the_server_computes_paths_that_need_hidden_attributes",
    ),
    Fault(
        "a guest reads the error of a transfer",
        _route(("GET", "/rules/<rule_id>"), filters=routes._LINES),
        f"{PROTOCOLS}::test_the_error_of_a_rule_stays_with_the_operator",
    ),
]

GUEST_FAULTS = [
    *STORAGE_FAULTS,
    Fault(
        "a grant outlives its end",
        method(RecordedGrant, "has_ended", lambda self, now_ms: False),
        f"{LIMITS}::test_a_grant_ends_at_its_time_without_a_node",
    ),
    Fault(
        "an admin uploads without a grant",
        function(registration.check_grants, lambda *_: None),
        f"{LIMITS}::test_at_her_own_instance_even_an_admin_uploads_only_by_a_grant",
    ),
    Fault(
        "a stream is not counted",
        function(turns.occupy_while_sent, lambda response: None),
        f"{LIMITS}::test_a_thread_is_held_until_the_answer_is_sent_however_it_ends",
    ),
    Fault(
        "the path is read after it was decoded",
        function(names.route_exactly, lambda: None),
        "web.test_names::test_the_request_filter_checks_the_did_that_rucio_shows",
    ),
    Fault("a reader sees SUSPENDED parts", method(Visibility, "shows_sql", lambda *_: "1 = 1"), READER),
    Fault("a reader sees every shared DID", method(Visibility, "state_sql", lambda *_, **__: "'PUBLIC'"), READER),
    Fault("a parked DID counts as shared", function(visibility._is_parked_sql, lambda alias: "(1 = 0)"), PARKED),
    Fault("a guest sees every DID", method(Rights, "seen", lambda self, dids, by_grants=True: set(dids)), READS),
    Fault("a guest sees who owns a DID", method(response_filter, "PRIVATE_COLUMNS", frozenset()), READS),
    Fault("a guest sees private parents", function(response_filter._without_private, lambda one, *_: one), READS),
    Fault("a guest needs no grant", method(Rights, "may", lambda self, verb, did: True), NO_GRANT),
    Fault("a guest has the rights of its own instance", method(Rights, "may", _counts_as_its_home), NO_GRANT),
    Fault("a guest attaches private files", function(writes._check_children, lambda *_: None), GRANT),
    Fault("a grant shows private DIDs to everybody", method(Rights, "queries", property(_every_query)), QUERY),
    Fault("pages are merged beyond their ends", wrapped(replies, "merge_pages", _without_ends), PAGES),
    Fault("a guest acts as somebody else", function(writes._check_owner, lambda *_: None), OWNER),
    Fault(
        "a token is valid at every instance",
        wrapped(tokens.jwt, "decode", _without("audience")),
        f"{TOKENS}::test_a_token_is_valid_at_one_instance_for_an_hour",
    ),
]
