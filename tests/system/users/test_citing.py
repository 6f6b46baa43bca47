"""Tests `nsync cite` and `nsync.client.cite` with a server on the loopback address."""

from __future__ import annotations

import json
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from pybtex.database import parse_string

from nsync.client import DataNotFound, as_text, cite
from nsync.client.reader.finder import Finder
from tests.compatibility.observed import json_lines
from tests.support import cli, json_page
from tests.support.databases.instances import Instance
from tests.support.web.described_records import DOI, record
from tests.support.web.described_site import PLAIN, SCOPE, cms  # noqa: F401 - a fixture
from tests.support.web.guest_server import listening, serving

TEXT = f"CMS Collaboration (2017). Events with two muons, 2012. Example Open Data. https://doi.org/{DOI}"


@pytest.fixture(scope="module")
def url(cms: Instance, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:  # noqa: F811
    with pytest.MonkeyPatch.context() as patch, serving(cms), listening() as address:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield address


def test_each_name_of_a_record_or_of_its_file_gives_one_citation(url: str) -> None:
    done = cli.run("cite", "--from", url, f"{SCOPE}:{PLAIN}", f"doi:{DOI.lower()}", "6004", f"{SCOPE}:muons_1.root")
    assert (done.returncode, done.stdout, done.stderr) == (0, f"{TEXT}\n", "")


def test_a_program_gets_the_same(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NSYNC_FROM", url)
    assert [as_text(one) for one in cite(f"{SCOPE}:muons_2.root")] == [TEXT]


def test_what_a_record_lacks_is_named_beside_a_file_that_bibtex_reads(url: str) -> None:
    done = cli.run("cite", "--from", url, "--format", "BibTeX", "6004", f"{SCOPE}:all")
    assert (done.returncode, list(parse_string(done.stdout, "bibtex").entries)) == (0, [DOI, f"{SCOPE}:all"])
    assert done.stderr.startswith(f"Warning: {SCOPE}:all has no title, authors, year, publisher, doi;")


def test_json_has_all_formats_as_the_manual_says(url: str) -> None:
    said = json.loads(cli.run("cite", "--from", url, "--json", "6004").stdout)
    datacite = json.loads(cli.run("cite", "--from", url, "--format", "datacite", "6004").stdout)
    assert (said["citations"][0]["text"], said["citations"][0]["datacite"]) == (TEXT, datacite)
    assert json_page.undocumented(json_lines("nsync cite", said)) == []


@pytest.mark.parametrize("what", [f"{SCOPE}:withdrawn", f"{SCOPE}:private", "10.5072/none", "77", "muons"])
def test_nothing_is_printed_if_one_record_is_not_found(url: str, what: str) -> None:
    done = cli.run("cite", "--from", url, "6004", what)
    assert done.returncode in (1, 2)
    assert done.stdout == ""
    assert len(done.stderr.splitlines()) == 1
    assert what in done.stderr


def test_with_an_account_suspended_data_are_marked_and_others_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a user with an account gets such records."""
    monkeypatch.setattr(Finder, "source", SimpleNamespace(record=lambda did: record(state="SUSPENDED")))
    done = cli.run("cite", "cms.open:muons")
    assert done.returncode == 0
    assert "[SUSPENDED" in done.stdout
    assert "is SUSPENDED" in done.stderr
    monkeypatch.setattr(Finder, "source", SimpleNamespace(record=lambda did: record(state=None)))
    with pytest.raises(DataNotFound, match="is not open data"):
        cite("cms.open:muons")
