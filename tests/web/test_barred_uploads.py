"""Tests that an upload does not publish a redacted value again (R5.10)."""

from __future__ import annotations

import json

import pytest

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import withheld_at
from tests.support.bridge.redacting import with_order
from tests.support.bridge.restoring import adopt
from tests.support.web.storage_site import SCOPE
from tests.support.web.uploaded_records import planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.long, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

RECORD = Did(SCOPE, "muons")


def test_an_uploaded_document_with_a_redacted_key_is_withheld(site, tmp_path):
    def published_after(document, *paths):
        (file := tmp_path / "record.json").write_text(json.dumps(document))
        done = run("--yes", "--publish", f"--document={file}", RECORD, *paths)
        assert done.exit_code == 0, done.exception
        site.atlas.work()
        return site.atlas.catalogue()[RECORD].document

    folder = planted(tmp_path / "data", {"a": "a"})
    assert published_after({"title": "Muons", "contact": "zq7person"}, folder)["contact"] == "zq7person"
    assert "contact" not in published_after({"title": "Muons"})
    adopt([site.atlas], with_order(site.atlas, RECORD))

    assert published_after({"title": "Dimuons", "contact": "zq7person"}) == {}
    assert [(row.fact, row.code) for row in withheld_at(site.atlas)] == [(RECORD, "redacted")]
    assert published_after({"title": "Dimuons"})["title"] == "Dimuons"
