"""Builds collections across organisations with Rucio's own functions, and reads as readers do."""

from __future__ import annotations

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant, encode_revoke
from tests.support.databases.polled import ask_for_audit
from tests.support.web.guest_server import serving

WRITE = ("attach", "close", "create", "meta", "replica")


def files(at, scope, *names):
    at.add_files(scope, names)
    return [Did(scope, name) for name in names]


def collection(at, did, children, did_type=DIDType.DATASET):
    at.add_did(did.scope, did.name, did_type)
    if children:
        attach(at, did, children)
    return did


def container(at, did, children):
    return collection(at, did, children, DIDType.CONTAINER)


def attach(at, did, children):
    at.attach(did.scope, did.name, [child.names for child in children])


def make_public(at, did):
    key = {"scope": did.scope, "name": did.name}
    if at.query("SELECT 1 FROM dids WHERE scope = :scope AND name = :name AND is_open", **key):
        at.set_open(*did.names, False)
    if not at.query("SELECT 1 FROM dids_opendata WHERE scope = :scope AND name = :name", **key):
        at.add_open_data(*did.names)
    at.set_open_data(*did.names, state=OpenDataDIDState.PUBLIC)
    return did


def suspend(at, did):
    at.set_open_data(*did.names, state=OpenDataDIDState.SUSPENDED)


def grant(home, to, scope, verbs, prefix=""):
    home.bridge.publish_ops([encode_grant(Grant(to, scope, prefix, tuple(sorted(verbs)), None))], home.now_ms)


def revoke(home, scope):
    """Revokes all grants in a scope."""
    with home.bridge.database.reading() as tx:
        grants = tx.branches.grants_of(tx.charter.home(scope))
    ops = [encode_revoke(given.revoke) for given in grants if given.grant.scope == scope and not given.revocations]
    if ops:
        home.bridge.publish_ops(ops, home.now_ms)


def audit(at):
    ask_for_audit(at)
    at.work()


def read(at, path, did=None, **args):
    """Returns the answer to one request without a login; None for 404."""
    with serving(at) as client:
        return answer_to(client, path, did, **args)


def answer_to(client, path, did=None, **args):
    if path == "rucio":
        answer = client.get(f"/opendata/public/dids/{did.scope}/{did.name}?files=1")
    else:
        named = {} if did is None else {"scope": did.scope, "name": did.name}
        answer = client.get(f"/nsync/public/{path}", query_string={**named, **args})
    assert answer.status_code in (200, 404), answer.text
    return answer.json if answer.status_code == 200 else None


def dids_in(lines):
    return {Did(line["scope"], line["name"]) for line in lines}


def public_files(at, did):
    """Returns the files that readers get of a DID. All ways to ask must agree."""
    with serving(at) as client:
        listed, record = dids_in(answer_to(client, "files", did)["files"]), answer_to(client, "record", did)
        assert record["length"] == len(listed)
        assert all(answer_to(client, "record", file) for file in listed)
        if (of_rucio := answer_to(client, "rucio", did)) is not None:
            assert dids_in(of_rucio["files"]) == listed
            assert of_rucio["files_summary"]["length"] == len(listed)
    return listed
