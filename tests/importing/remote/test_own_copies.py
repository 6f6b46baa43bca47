"""Tests a source that is a member, and so has received what the import has published."""

from __future__ import annotations

import json

import pytest
from rucio.common.types import InternalAccount
from rucio.core.account import account_exists, add_account
from rucio.db.sqla.constants import AccountType

from tests.support import cli


def received(site):
    """Returns the source with a new scope of the importing member, owned as its node would."""
    copies, account = site._replace(scope=f"{site.scope}c"), InternalAccount("nsync-atlas")
    with site.source.session() as session:
        if not account_exists(account, session=session):
            add_account(account, AccountType.SERVICE, "nsync@example.org", session=session)
    site.source.add_scope(copies.scope)
    site.source.edit(f"UPDATE scopes SET account = 'nsync-atlas' WHERE scope = '{copies.scope}'")
    site.add_rse(copies.rse)
    return copies


def test_the_received_copy_of_a_suspension_does_not_prolong_it(site):
    copies = received(site)
    scope = copies.scope.removeprefix("atlas.")
    site.source.add_scope(scope)
    site.dataset("d", 1, scope=scope)
    options = ("--scope", scope, "--prefix", "atlas.")
    site.run(*options)
    site.set_state("d", "SUSPENDED", scope)
    site.run(*options)
    assert copies.readable() == set()
    copies.dataset("d", 1, "SUSPENDED")
    site.set_state("d", "PUBLIC", scope)
    assert site.results(*options) == {"d": "changed"}
    assert copies.readable() == {"d", "d.f0"}
    assert site.results(*options) == {}


@pytest.mark.long
def test_a_suspended_namesake_in_another_scope_suspends_no_imported_dataset(site):
    other = site._replace(scope=f"{site.scope}n")
    scope = other.scope.removeprefix("atlas.")
    for name in (scope, other.scope):
        site.source.add_scope(name)
    site.dataset("d", 1, scope=scope)
    site.run("--scope", scope, "--prefix", "atlas.")
    site.dataset("d", 1, "SUSPENDED", other.scope)
    site.run("--scope", scope, "--prefix", "atlas.")
    assert other.readable() == {"d", "d.f0"}


def test_own_data_that_the_source_has_received_are_selected_only_by_name(site):
    def selected(*scopes):
        login = ("--user", "reader", "--password-file", str(site.password))
        options = ("--select", "rse", "--rse", site.rse, "--dry-run", "--json")
        done = cli.run("import", "rucio", site.url, *login, *options, *scopes)
        return {one["did"] for one in json.loads(done.stdout)["dids"]}

    copies = received(site)
    for one, name in ((site, "own"), (copies, "copy")):
        site.dataset(name, 1, scope=one.scope)
        one.add_rule(name, site.rse)
    assert selected() == {f"{site.scope}:own"}
    assert selected("--scope", copies.scope) == {f"{copies.scope}:copy"}
