"""Tests that every name works under Apache, also between two sites that decode paths differently.

ska has the DIDs, and dune may read them by a grant.
"""

from __future__ import annotations

import json

import pytest

from tests.support.web import odd_names
from tests.support.web.odd_names import asked

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def filled(sites):
    ska = sites[0]
    odd_names.fill(ska, ska.scope)
    ska.says("grant", "add", "dune", ska.scope, "read")
    return sites


@pytest.mark.long
@pytest.mark.parametrize(("at_ska", "at_dune"), [("NoDecode", "On"), ("On", "NoDecode")])
def test_own_users_guests_and_other_instances_ask_about_every_name(filled, at_ska, at_dune):
    ska, dune = filled
    for site, slashes in ((ska, at_ska), (dune, at_dune)):
        site.start_apache(slashes)
        assert site.get("/ping").ok
    alice = dune.user_environment("alice")
    guest = {**alice, **json.loads(dune.user("alice", "nsync", "login", "ska", "--json"))}
    assert asked(ska.user_environment("alice"), "by_nsync", ska.scope) == {}
    assert asked(alice, "by_nsync", ska.scope, "ska") == {}
    assert asked(guest, "by_stock_client", ska.scope) == {}
