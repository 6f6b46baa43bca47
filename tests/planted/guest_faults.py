"""Lists the planted faults in what users of other instances may see and do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nsync.web import answers, tokens, writes
from nsync.web.query import replies
from nsync.web.rights import Rights
from tests.planted.faults import Fault, function, method, wrapped

REQUESTS, TOKENS = "bridge.web.test_requests", "unit.test_guest_tokens"
READS = f"{REQUESTS}::test_no_answer_tells_anything_private"
QUERY = "bridge.web.test_query::test_the_answer_is_the_obvious_one"
PAGES = "unit.test_query_replies::test_pages_become_the_sorted_union"
NO_GRANT = f"{REQUESTS}::test_nothing_changes_without_a_grant"
OWNER = f"{REQUESTS}::test_an_attachment_names_no_other_account_and_no_rse"
GRANT = f"{REQUESTS}::test_a_grant_changes_only_its_scope"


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


GUEST_FAULTS = [
    Fault("a guest sees every DID", method(Rights, "seen", lambda self, dids, by_grants=True: set(dids)), READS),
    Fault("a guest sees who owns a DID", method(answers, "PRIVATE", frozenset()), READS),
    Fault("a guest sees private parents", function(answers._without_private, lambda one, *_: one), READS),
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
