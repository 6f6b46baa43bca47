"""Tests what a running node does with documents and requests that no command would send
(docs/reference/threats.md)."""

from __future__ import annotations

import asyncio
import json

import pytest

from nsync.core.charter.documents import key_entry
from nsync.errors import NotAuthorised
from nsync.store import join_requests
from nsync.store.sql.transactions import writing
from nsync.transport.http.client import PeerClient, open_session
from nsync.transport.protocol import messages
from tests.support.charters import after, founded, key, listed, naming
from tests.support.fixed_keys import KEYS, ROOTS, known
from tests.support.network.in_process import post
from tests.support.nodes import Federation
from tests.support.voting_members import Members

SECRET = b"s" * 16


class Receiver:
    """Holds the running node of atlas, and sends it anything."""

    def __init__(self, members):
        self.members, self.site = members, members.atlas
        self.first = next(iter(self.known()))
        with writing(self.site.engine) as connection:
            join_requests.invite(connection, SECRET, 1 << 50)
        self.site.serve()

    def known(self):
        return self.members.known(self.site)

    def requests(self):
        with self.site.engine.connect() as connection:
            return join_requests.waiting(connection, 0)

    def post(self, verb, body):
        return asyncio.run(post(self.site.url, verb, body))[0]

    def ask_to_join(self, entry, secret=SECRET, url="https://dune.invalid"):
        return self.post("join", json.dumps({"secret": secret.hex(), "organisation": entry, "url": url}).encode())

    def ignores(self, *documents):
        before = self.known().digest
        assert self.post("documents", messages.encode_documents([], [one.text() for one in documents])) == 200
        return self.known().digest == before

    def entry(self, name, **changes):
        return {**next(entry for entry in self.first.body["organisations"] if entry["name"] == name), **changes}


@pytest.fixture(scope="module")
def node(template_database, tmp_path_factory):
    federation = Federation(template_database, tmp_path_factory.mktemp("receiver"))
    yield Receiver(Members(federation))
    federation.close()


def test_a_proposal_that_a_member_has_signed_is_stored(node):
    """It shows that the other tests reach the store."""
    assert not node.ignores(after(node.first, listed("cta"), by=[ROOTS["cms"]]))


def test_a_node_stores_nothing_of_a_stranger(node):
    stranger, asked = key("dune"), node.requests()
    admission = after(node.first, listed("dune"), by=[stranger])
    manifests = [naming(node.first, name, key("node"), stranger, 9) for name in ("dune", "cms")]
    assert node.ignores(founded("dune"), admission, *manifests)
    assert node.ask_to_join(listed("dune"), secret=bytes(16)) == 401
    assert node.requests() == asked
    assert node.post("push", b"x" * 100) == 401


def test_an_invited_organisation_that_admits_itself_is_no_member_at_the_node(node):
    root, own = key("dune"), key("node of dune")
    assert node.ask_to_join(listed("dune")) == 204
    admission, manifest = after(node.first, listed("dune"), by=[root]), naming(node.first, "dune", own, root)
    assert node.ignores(admission, manifest)
    assert node.known().member("dune") is None

    as_if = known([after(node.first, listed("dune"), by=ROOTS.values()), manifest], node.known()).charter()

    async def hello():
        async with open_session() as http:
            await PeerClient(http, as_if, as_if.by_name("dune"), as_if.by_name("atlas"), own, None).hello(bytes(16))

    with pytest.raises(NotAuthorised):
        asyncio.run(hello())


def test_a_node_takes_no_member_and_no_key_from_the_keys_of_instances(node):
    keys = [key_entry(node.known().federation, "cms", one) for one in (KEYS["cms"], key("thief"))]
    manifest = naming(node.first, "cms", key("thief"), KEYS["cms"], 2, keys=keys)
    assert node.ignores(after(node.first, listed("dune"), by=KEYS.values()), manifest)


def test_a_node_refuses_a_version_that_moves_a_scope_prefix_even_if_all_have_signed(node):
    (prefix,) = node.entry("belle2")["scopes"]
    for entries in (
        [node.entry("belle2", scopes=["other."]), listed("dune", scopes=[prefix])],
        [node.entry("belle2", scopes=[], left=[]), listed("dune", scopes=[prefix])],
        [node.entry("belle2", left=[]), listed("dune", scopes=[prefix])],
        [listed("dune", scopes=[f"{prefix}.part"])],
    ):
        assert node.ignores(after(node.first, *entries, by=ROOTS.values()))
    without = [node.entry("atlas"), node.entry("cms"), listed("dune", scopes=[prefix])]
    assert node.ignores(after(node.first, by=ROOTS.values(), organisations=without))


@pytest.mark.parametrize(
    "wrong",
    [
        *({"scopes": [f"lab.{odd}"]} for odd in ("*", " x", ",x", ":", "\x1b[31m\nline of its own", "\u202e")),
        *({"dois": [odd]} for odd in ("10.5072/*", "10.5072/\n", "10.5072/\x1b", "1")),
        {"scopes": "xyz"},
        {"left": []},
        {"heir": "cms"},
        {"name": ["lab"]},
        {"more": [[[]]]},
    ],
    ids=ascii,
)
def test_a_node_stores_no_malformed_request_to_join(node, wrong):
    asked = node.requests()
    assert node.ask_to_join({**listed("lab"), **wrong}) == 400
    assert node.requests() == asked


def test_a_node_stores_no_request_with_a_malformed_address(node):
    for url in ("https://lab.invalid\ncms wants to leave", "https://\x1b[2J", "lab"):
        assert node.ask_to_join(listed("lab"), url=url) == 400
