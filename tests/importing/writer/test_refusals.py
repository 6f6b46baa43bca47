"""Tests what the importer refuses or leaves out, and that a dry run says the same."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import ImportedReplica, ImportedRse, OpenDataValues
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host import release
from tests.support.bridge.importing import HTTPS, ImportSite, brief
from tests.support.databases.instances import everything

pytestmark = pytest.mark.postgres


def test_each_item_that_does_not_fit_is_refused_and_the_others_are_written(site: ImportSite) -> None:
    site.write(site.dataset("base"), site.container("inner", "base"), site.container("outer", "inner"))
    two = (ImportedReplica("EOS", "a"), ImportedReplica("EOS", "b"))
    cases = [
        ("created", site.dataset("good", "f", "f")),
        *(("refused name", site.dataset(name)) for name in ("a b", "x" * 300, "nul\0", "line\n", "\ud800")),
        ("refused name", site.dataset("d1", "only.here", "é")),
        ("refused scope", site.dataset("d2")._replace(did=Did("cms.open", "d"))),
        ("refused scope", site.dataset("d3", site.file("f", scope="nobody"))),
        ("refused size", site.dataset("d4", site.file("g", bytes=-1))),
        ("refused checksum", site.dataset("d5", site.file("g", adler32="sha1:00"))),
        ("refused rse", site.dataset("d6", site.file("g", rse="NOWHERE"))),
        ("refused path", site.dataset("d7", site.file("g", "../g"))),
        ("refused path", site.dataset("d8", site.file("g", "elsewhere", "DISK"))),
        ("refused twice", site.dataset("d9", site.file("g", replicas=two))),
        ("refused twice", site.dataset("d10", "h", site.file("h", bytes=1))),
        ("refused content", site.dataset("d11", site.file("f", bytes=1))),
        ("refused content", site.dataset("d12", "good")),
        ("refused content", site.dataset("d13", "d13")),
        ("refused child", site.container("c1", "d1")),
        ("created", site.container("c2", "good", "inner")),
        ("refused child", site.container("c3", "f")),
        ("refused child", site.container("c4", "nul\0")),
        ("refused child", site.container("inner", "outer")),
        ("refused content", site.container("base")),
        *(
            ("refused document", site.dataset(f"e{n}", opendata=OpenDataValues(fields.PUBLIC, {"x": value})))
            for n, value in enumerate(("\ud800", 10**4000, "x" * (4 << 20)))
        ),
    ]
    outcomes = site.importer().write([item for _, item in cases])
    assert brief(outcomes) == [expected for expected, _ in cases]
    assert "the scopes of atlas begin with atlas" in outcomes[7].notes[0][1]
    assert site.home.names(site.scope) == {"base", "inner", "outer", "good", "f", "c2"}
    assert site.column(site.home, "nsync_imported", "id").keys() == {"base", "inner", "outer", "good", "c2"}


def test_values_that_do_not_fit_are_left_out_with_a_note(site: ImportSite) -> None:
    bad = {"project": "p" * 51, "run_number": 1 << 40, "guid": "no", "account": "x", "nul": "\0", "nan": float("nan")}
    values = OpenDataValues(fields.PUBLIC, {"title": "Good"}, "no DOI", 1 << 31)
    (outcome,) = site.importer().write([site.dataset("d", metadata={**bad, "good": "\\u0000"}, opendata=values)])
    assert brief([outcome]) == ["created metadata doi record-id"]
    assert "5 more" in outcome.notes[0][1]
    assert site.column(site.home, "did_meta", "meta") == {"d": {"good": "\\u0000"}}


def test_a_doi_names_one_did_and_two_can_exchange_theirs(site: ImportSite) -> None:
    def write(**dois: str) -> list[str]:
        values = {
            name: OpenDataValues(fields.PUBLIC, None, f"10.5072/{site.scope}.{doi}") for name, doi in dois.items()
        }
        return site.write(*(site.dataset(name, opendata=one) for name, one in values.items()))

    assert write(b="1", a="1", c="2") == ["created", "created doi", "created"]
    assert write(a="1", b="1") == ["unchanged doi", "unchanged"]
    assert write(b="2", c="1") == ["changed", "changed"]
    site.settle()
    assert {name: doi[-1] for name, doi in site.column(site.peer, "dids_opendata_doi", "doi").items()} == dict(
        b="2", c="1"
    )
    numbered = [site.dataset(name, opendata=OpenDataValues(None, record_id=77)) for name in "de"]
    first = "created" if release.keeps_record_ids() else "created record-id"
    assert site.write(*numbered) == [first, "created record-id"]


def test_a_dry_run_has_the_same_outcomes_and_leaves_no_row(site: ImportSite) -> None:
    site.write(site.dataset("old", "f"), site.dataset("gone", "g"))
    doi = OpenDataValues(fields.PUBLIC, {"a": 1}, f"10.5072/{site.scope}")
    batches = [
        [site.dataset("d", site.file("new", rse="TRIED"), opendata=doi), site.dataset("old", "h")],
        [site.container("c", "d"), site.dataset("e", opendata=doi), site.dataset("x", site.file("new", bytes=1))],
        [site.container("top", "c")],
    ]

    def run(importer: Importer) -> list[object]:
        importer.storage([ImportedRse("TRIED", (HTTPS._replace(prefix="/tried/"),))])
        return [*(one for batch in batches for one in importer.write(batch)), *importer.remove([site.did("gone")])]

    before = everything(site.home)
    tried = run(site.importer(dry_run=True))
    assert everything(site.home) == before
    assert tried == run(site.importer())
    assert brief(tried) == ["created", "changed", "created", "created doi", "refused content", "created", "removed"]


def test_sqlite_and_an_unknown_account_are_refused_in_one_sentence(site: ImportSite) -> None:
    bridge = site.home.bridge
    with pytest.raises(ConfigError, match="SQLite, where it cannot store documents"):
        Importer(RucioDatabase(create_engine("sqlite://"), bridge.charter, bridge.me), "portal")
    with pytest.raises(ConfigError, match="no active account 'nobody'"):
        site.importer(account="nobody").write([site.dataset("d")])
