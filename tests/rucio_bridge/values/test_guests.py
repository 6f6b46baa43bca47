"""Tests that guests read no more at Rucio's server than what leaves through the logs (R7.2)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import keep_private, set_meta, set_open_data
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = pytest.mark.postgres

D = Did("atlas", "d")


@pytest.mark.parametrize("misread", [{}, {"private_metadata": "a slip"}])
def test_guests_neither_read_nor_probe_private_keys_and_drafts(pair, misread):
    atlas, _ = pair
    atlas.add_did("atlas", "d")
    atlas.add_did("atlas.shared", "d")
    atlas.work()
    keep_private(atlas, "internal_*", "phys_group", misread=misread)
    atlas.add_open_data("atlas", "d")
    set_open_data(atlas, D, doi="10.5072/ATLAS.1")
    set_meta(atlas, D, {"internal_note": "SECRET", "phys_group": "SECRET", "project": "open", "parents": "text"})
    atlas.work()
    token = guest_token("cms", "atlas")
    with serving(atlas) as client:
        for path in ("/dids/atlas/d/meta?plugin=ALL", "/dids/atlas/d/meta?plugin=JSON", "/nsync/dids/atlas/d/meta"):
            answer = ask(client, token, "GET", path)
            assert answer.status_code == 200
            assert "open" in answer.text or "text" in answer.text
            assert "SECRET" not in answer.text
            assert "internal" not in answer.text
        for path in ("/dids/atlas/dids/search?phys_group=S*", "/nsync/dids?filters=phys_group%3DS*"):
            assert "does not share phys_group" in ask(client, token, "GET", path).text
        assert ask(client, token, "GET", "/nsync/dids?doi=10.5072/ATLAS.1").text == ""
        for path, body in (("meta/phys_group", {"value": "x"}), ("meta", {"meta": {"internal_note": "x"}})):
            assert (
                "only its own accounts can set" in ask(client, token, "POST", f"/dids/atlas.shared/d/{path}", body).text
            )
