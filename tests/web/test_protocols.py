"""Tests that no route tells a guest a protocol of the LAN or a secret, and that Rucio's protocol
classes can work with what she gets."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from flask.testing import FlaskClient
from hypothesis import given, settings
from hypothesis import strategies as st
from rucio.common.exception import RSEProtocolNotSupported
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import replica
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute, get_rse_id, get_rse_protocols
from rucio.core.rule import add_rule
from rucio.rse import rsemanager
from rucio.rse.translation import RSEDeterministicTranslation

from nsync.web.guests import storage_requests
from tests.support.databases.instances import ROOT, Instance
from tests.support.fixed_keys import GRANTS
from tests.support.plugins.repetitions import times
from tests.support.web.guest_server import ask, guest_token, serving
from tests.support.web.recording_storage import NO_COPY, OFF, ON, protocol

SCOPE, RSE = "atlas.shared", "LENT"
FILE = {"scope": SCOPE, "name": "f"}
METALINK = {"Accept": "application/metalink4+xml"}
OPERATIONS = (*ON, *NO_COPY)


def door(scheme: str, port: int, prefix: str, impl: str, lan: Any, wan: Any, **attributes: str) -> dict[str, Any]:
    domains = {"lan": {**OFF, **lan}, "wan": {**OFF, **NO_COPY, **wan}}
    return protocol(scheme, port, prefix, impl, domains=domains, extended_attributes={"key": "SECRET", **attributes})


def doors() -> list[dict[str, Any]]:
    """Returns the protocols of the RSE. INNER and SECRET are for nobody, WRITERS for writers."""
    return [
        door("file", 0, "/INNER/", "posix", ON, {}),
        door("https", 1, "/INNER/", "webdav", ON, {}),
        door("https", 2, "/open/", "webdav", {"read": 1}, {"read": 0}, user="SECRET", space_token="SECRET"),
        door(
            "srm", 3, "/open/", "gfal", {}, {"read": 1, "write": 1}, web_service_path="/srm?SFN=", space_token="WRITERS"
        ),
        door("davs", 4, "/WRITERS/", "webdav", {}, {"write": 0, "delete": 0}, below="SECRET-rule"),
    ]


class Host(NamedTuple):
    """Holds atlas and its server. cms has a grant and a quota there, and belle2 has neither."""

    atlas: Instance
    client: FlaskClient

    def ask(self, home: str, path: str, body: Any = None, **headers: str) -> Any:
        return ask(self.client, guest_token(home, "atlas"), "GET" if body is None else "POST", path, body, **headers)


@contextmanager
def hosting(template: Path, directory: Path, algorithm: str = "hash") -> Iterator[Host]:
    (directory := directory / "host").mkdir()
    atlas = Instance(template, directory, "atlas", [SCOPE], durable=False)
    atlas.add_scope(SCOPE)
    with atlas.session() as session:
        id_ = add_rse(RSE, session=session)
        for key, value in {"OpenData": True, "site": "CERN"}.items():
            add_rse_attribute(id_, key, value, session=session)
        for one in doors():
            add_protocol(id_, one, session=session)
        file = {**FILE, "scope": InternalScope(SCOPE), "bytes": 1, "adler32": "00000001"}
        replica.add_replicas(id_, [file], ROOT, session=session)
    atlas.bridge.publish_ops(GRANTS[:1], atlas.now_ms)  # to cms
    atlas.work()
    with serving(atlas) as client:
        host = Host(atlas, client)
        host.ask("cms", "/ping")  # it makes the account
        with atlas.session() as session:
            set_local_account_limit(InternalAccount("guest-cms"), id_, 1000, session=session)
            add_rse_attribute(id_, "lfn2pfn_algorithm", algorithm, session=session)
        yield host
    atlas.close()


def answers(host: Host, home: str) -> Iterator[Any]:
    """Yields the answers to all ways of asking for protocols and addresses."""
    lfns = f"/rses/{RSE}/lfns2pfns?lfn={SCOPE}:f"
    yield from (
        host.ask(home, path)
        for path in (
            *("/rses/", f"/rses/{RSE}", f"/rses/{RSE}/attr/", f"/rses/{RSE}/protocols", f"/rses/{RSE}/protocols/file"),
            *(lfns, f"{lfns}&domain=lan", f"{lfns}&domain=all", f"{lfns}&scheme=file", f"{lfns}&scheme=https"),
            *(f"{lfns}&operation=delete&scheme=srm", f"{lfns}&operation=none", f"{lfns}&lfn=none", "/export/"),
            *(f"/replicas/{SCOPE}/f", f"/redirect/{SCOPE}/f?site=CERN", f"/redirect/{SCOPE}/f/metalink?site=CERN"),
            *(f"/credentials/signurl?rse={RSE}&svc=s3&op=read&url=x", f"/nsync/replicas/{SCOPE}/f"),
        )
    )
    places = [{"domain": domain} for domain in (None, "lan", "all", ["lan"])] + [{"client_location": {"site": "CERN"}}]
    for place, schemes, accept in product(places, (None, ["file", "https", "davs"]), ({}, METALINK)):
        yield host.ask(home, "/replicas/list", {"dids": [FILE], "schemes": schemes, **place}, **accept)


def test_no_route_tells_the_lan_or_a_secret(template_database: Path, tmp_path: Path) -> None:
    with hosting(template_database, tmp_path) as host:
        for home, hidden in {"cms": ("INNER", "SECRET"), "belle2": ("INNER", "SECRET", "WRITERS")}.items():
            for answer in answers(host, home):
                said = f"{answer.headers}{answer.text}"
                assert answer.status_code < 500, answer.request.url
                assert not any(text in said for text in hidden), answer.request.url
        everywhere = host.ask("belle2", "/replicas/list", {"dids": [FILE], "domain": "all"})
        assert [pfn.split("/")[:4] for pfn in json.loads(everywhere.text)["pfns"]] == [
            ["https:", "", "127.0.0.1:2", "open"]
        ]
        refused = host.ask("belle2", "/replicas/list", {"dids": [FILE], "domain": "lan"})
        assert refused.status_code == 403
        assert "leave out the domain" in refused.text


def test_only_a_guest_with_a_quota_gets_the_protocols_that_write(template_database: Path, tmp_path: Path) -> None:
    with hosting(template_database, tmp_path) as host:
        writer, reader = (host.ask(home, f"/rses/{RSE}").json for home in ("cms", "belle2"))
        own = get_rse_protocols(get_rse_id(RSE))
        assert writer.keys() == own.keys(), "Rucio has a new setting; decide whether guests get it"
        assert (ports(reader, "write"), ports(reader, "delete")) == ([], [])
        assert rsemanager.lfns2pfns(reader, FILE, "read", "srm") == rsemanager.lfns2pfns(own, FILE, "read", "srm")
        for operation, scheme in (("write", "srm"), ("delete", "davs"), ("read", "https")):
            found = host.ask("cms", f"/rses/{RSE}/lfns2pfns?lfn={SCOPE}:f&scheme={scheme}").json
            assert found == rsemanager.lfns2pfns(own, FILE, operation, scheme)
        srm = rsemanager.select_protocol(writer, "write", "srm")
        assert srm["extended_attributes"] == {"web_service_path": "/srm?SFN=", "space_token": "WRITERS"}
        assert "rucio account limit set guest-belle2" in host.ask("belle2", f"/rses/{RSE}/lfns2pfns?lfn={SCOPE}:f").text


def ports(rse: Any, operation: str, domain: str = "wan") -> list[int]:
    """Returns the protocols that Rucio's client would try, in their order."""
    try:
        return [one["port"] for one in rsemanager.get_protocols_ordered(rse, operation, domain=domain)]
    except RSEProtocolNotSupported:
        return []


PRIORITY = st.sampled_from([None, 0, 1, 2])
DOMAINS = st.fixed_dictionaries(
    {
        "lan": st.fixed_dictionaries(dict.fromkeys(ON, PRIORITY)),
        "wan": st.fixed_dictionaries(dict.fromkeys(OPERATIONS, PRIORITY)),
    }
)
ATTRIBUTES = st.sampled_from([None, "SECRET", ["SECRET"], {"password": "SECRET"}])


@settings(max_examples=times(60, 1000))
@given(st.lists(st.tuples(DOMAINS, ATTRIBUTES), max_size=4), st.booleans())
def test_a_guest_chooses_protocols_as_an_own_user_outside_does(drawn: list[Any], has_quota: bool) -> None:
    made = [
        protocol("https", port, "/", "webdav", domains=domains, extended_attributes=attributes)
        for port, (domains, attributes) in enumerate(drawn)
    ]
    own = {"lfn2pfn_algorithm": "hash", "protocols": made, "credentials": "SECRET", "later": "SECRET"}
    shown = storage_requests.for_guest(own, has_quota)
    for operation in OPERATIONS:
        assert ports(shown, operation) == (ports(own, operation) if has_quota or "read" in operation else [])
    assert not any(ports(shown, operation, "lan") for operation in ON)
    assert "SECRET" not in json.dumps(shown)
    assert {one["port"] for one in shown["protocols"]} == {port for one in OPERATIONS for port in ports(shown, one)}


def test_the_server_computes_paths_that_need_hidden_attributes(
    template_database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The algorithm reads its rule from the protocol, and fails in silence without it."""

    def by_rule(scope: str, name: str, rse: str, rse_attributes: Any, attributes: Any) -> str:
        return f"ruled/{name}" if "below" in (attributes["extended_attributes"] or {}) else name

    algorithms = RSEDeterministicTranslation._ALGORITHMS[RSEDeterministicTranslation._algorithm_type]
    monkeypatch.setitem(algorithms, "by_rule", by_rule)
    with hosting(template_database, tmp_path, "by_rule") as host:
        assert not RSEDeterministicTranslation.supports(host.ask("cms", f"/rses/{RSE}").json["lfn2pfn_algorithm"])
        found = host.ask("cms", f"/rses/{RSE}/lfns2pfns?scheme=davs&lfn={SCOPE}:a&lfn={SCOPE}:b").json
        assert found == {f"{SCOPE}:{name}": f"davs://127.0.0.1:4/WRITERS/ruled/{name}" for name in "ab"}
        assert host.ask("cms", f"/rses/{RSE}/lfns2pfns?lfn=atlas.private:a").status_code == 403


def test_the_error_of_a_rule_stays_with_the_operator(template_database: Path, tmp_path: Path) -> None:
    with hosting(template_database, tmp_path) as host:
        with host.atlas.session() as session:
            file, account = {**FILE, "scope": InternalScope(SCOPE)}, InternalAccount("guest-cms")
            (id_,) = add_rule([file], account, 1, RSE, "NONE", None, None, False, None, session=session)
        host.atlas.edit("UPDATE rules SET error = 'TRANSFER from file:///INNER/f failed'")
        for path in (f"/rules/{id_}", "/accounts/guest-cms/rules"):
            assert (
                json.loads(host.ask("cms", path).text)["error"] == "the operator of atlas can tell you what went wrong"
            )
