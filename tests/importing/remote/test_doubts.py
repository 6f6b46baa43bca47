"""Tests that `nsync import rucio --publish` publishes nothing about which there is a doubt
(R9.9)."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import set_meta
from tests.support.bridge.remote import RemoteSite
from tests.support.databases.instances import everything

BY_SCOPE = ("--select", "scope")


def set_end(site: RemoteSite, table: str, column: str, name: str, value: str = "'2099-01-01'") -> None:
    where = "WHERE scope = :scope AND name = :name"
    site.source.edit(f"UPDATE {table} SET {column} = {value} {where}", scope=site.scope, name=name)


def with_secret(site: RemoteSite, name: str, file: str, state: str | None) -> None:
    site.source.add_did(site.scope, name)
    site.add_replicas([file])
    site.source.attach(site.scope, name, [(site.scope, file)])
    site.close(name, state)


def test_data_that_would_expire_or_hold_a_secret_are_refused(site: RemoteSite) -> None:
    for name in ("clean", "expires", "file_expires", "rule_ends"):
        site.dataset(name, 2, None)
        site.add_rule(name)
    set_end(site, "dids", "expired_at", "expires")
    set_end(site, "dids", "expired_at", "file_expires.f1")
    set_end(site, "rules", "expires_at", "rule_ends")
    with_secret(site, "secret", "id_rsa", None)
    with_secret(site, "curators_decision", "id_dsa", "PUBLIC")
    expected = dict.fromkeys(["expires", "file_expires", "rule_ends", "secret"], "refused")
    expected |= {"clean": "created", "curators_decision": "created"}
    assert site.results(*BY_SCOPE, "--publish", "--dry-run", code=4) == expected
    assert site.results(*BY_SCOPE, "--publish", code=4) == expected
    assert (
        site.at_peer()
        == site.home.names(site.scope)
        == {"clean", "clean.f0", "clean.f1", "curators_decision", "id_dsa"}
    )

    set_end(site, "rules", "expires_at", "rule_ends", "NULL")
    assert site.results(*BY_SCOPE, "--publish", code=4)["rule_ends"] == "created"


def test_each_file_with_a_rule_of_its_own_is_judged(site: RemoteSite) -> None:
    for name in ("lasts", "ends"):
        site.dataset(name, 3, None)
        for number in range(3):
            site.add_rule(f"{name}.f{number}")
    set_end(site, "rules", "expires_at", "ends.f2")
    assert site.results(*BY_SCOPE, "--publish", code=4) == {"lasts": "created", "ends": "refused"}


def test_no_container_publishes_a_draft_that_was_refused(site: RemoteSite) -> None:
    with_secret(site, "secret", "id_rsa", None)
    site.container("inner", "secret", state=None)
    site.container("outer", "inner", state=None)
    site.run(*BY_SCOPE)
    assert site.results(*BY_SCOPE, "--publish", code=4) == {"secret": "refused", "inner": "failed", "outer": "failed"}
    assert site.at_peer() == set()


def test_a_stored_refusal_names_the_key_of_an_embargo_and_not_its_value(site: RemoteSite) -> None:
    site.dataset("d", 1, None)
    site.add_rule("d")
    set_meta(site.source, Did(site.scope, "d"), {"embargo": "ask zq7person"})
    assert site.results(*BY_SCOPE, "--publish", code=4) == {"d": "refused"}
    stored = repr(everything(site.home))
    assert ("(embargo)" in stored, "zq7person" in stored) == (True, False)
