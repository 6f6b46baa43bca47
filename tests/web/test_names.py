"""Tests that every name works in the routes and commands of nsync, and for guests.

The server decodes paths as gunicorn does. tests/system/sites/test_names.py has Apache.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner
from rucio.client import Client
from rucio.core.replica import add_replicas
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import DIDType
from rucio.web.rest.flaskapi.v1 import common

from nsync.cli.download import download
from nsync.cli.upload import upload
from tests.support.databases.instances import ROOT
from tests.support.web import odd_names
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.odd_names import NAMES, answers, by_nsync, by_stock_client, wrong
from tests.support.web.odd_names_site import PRIVATE, filled
from tests.support.web.storage_site import SCOPE, SESSION, Site, described


@pytest.fixture(scope="module")
def site(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with filled(template_database, tmp_path_factory.mktemp("names")) as made:
        yield made


@pytest.mark.long
def test_own_users_ask_about_them(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The expression is that of ATLAS, by which a scope ends at the last slash."""
    monkeypatch.setattr(common, "get_schema_value", lambda *_: "/(.*)/(.*)")
    site.log_in(SESSION)
    assert wrong(answers(by_nsync(SCOPE))) == {}


@pytest.mark.long
def test_guests_ask_about_them_with_the_stock_client(site: Site) -> None:
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert wrong(answers(by_stock_client(SCOPE))) == {}


@pytest.mark.long
def test_the_released_routes_know_them(site: Site) -> None:
    client, token = application().test_client(), guest_token("cms", "atlas")
    for name in NAMES:
        for safe in ("", "/"):
            answer = ask(client, token, "GET", f"/nsync/dids/{SCOPE}/{quote(name, safe)}/files")
            assert json.loads(answer.text).get("name") == odd_names.file_of(name), (name, safe)
        assert json.loads(ask(client, SESSION, "GET", f"/nsync/dids/{SCOPE}/{quote(name, '')}").text)["name"] == name


def test_a_guest_writes_exactly_the_did_that_she_names(site: Site) -> None:
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    client, names = Client(), ("new", "new/dids", "new/meta", "/new//status/")
    for name in names:
        client.add_dataset(SCOPE, name)
        client.attach_dids(SCOPE, name, [{"scope": SCOPE, "name": "f0"}])
        client.set_metadata(SCOPE, name, "campaign", name)
        client.close(SCOPE, name)
    rows = site.atlas.query("SELECT name, campaign, length FROM dids WHERE name LIKE '%new%'")
    assert sorted(rows) == sorted((name, name, 1) for name in names)


def test_the_request_filter_checks_the_did_that_rucio_shows(site: Site) -> None:
    """cms may see `a/files`, and not `a`."""
    client, token = application().test_client(), guest_token("cms", "atlas")
    assert json.loads(ask(client, token, "GET", f"/dids/{PRIVATE}/a%2Ffiles").text).get("name") == "a/files"
    for path in ("a/files", "a", "a%252Ffiles"):
        assert ask(client, token, "GET", f"/dids/{PRIVATE}/{path}").status_code == 404


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_files_are_uploaded_into_them(site: Site, tmp_path: Path) -> None:
    site.log_in(SESSION)
    for number, name in enumerate(("/up/load#1", "up//load?/")):
        site.atlas.add_did(SCOPE, name)
        (path := tmp_path / f"up{number}").write_text(name)
        done = CliRunner().invoke(upload, ["--rse", "DAV", f"{SCOPE}:{name}", str(path)])
        assert site.atlas.children(SCOPE, name) == {path.name}, done.exception


@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_each_is_downloaded_to_a_place_of_its_own_in_the_directory(site: Site, tmp_path: Path) -> None:
    outside = f"/{tmp_path}/outside"
    places = {
        ("set/", "in/a/folder"): "set%2F/in/a/folder",
        ("set/", "with:colon"): "set%2F/with%3Acolon",
        ("set%", "one+1"): "set%/one+1",
        ("/set/files", "/store/1/same"): "set/files/store/1/same",
        ("/set/files", "/store/2/same"): "set/files/store/2/same",
        ("/set/files", "/store/2/other"): "set/files/other",
        (outside, "kept"): f"%2F{outside[2:]}/kept",
    }
    for dataset in dict.fromkeys(dataset for dataset, _ in places):
        site.atlas.add_did(SCOPE, dataset)
    site.atlas.add_did(SCOPE, "all/meta", DIDType.CONTAINER)
    site.atlas.attach(SCOPE, "all/meta", [(SCOPE, "set%")])
    for dataset, name in places:
        (stored := site.dav.directory / "DAV" / SCOPE / name.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        stored.write_text(name)
        with site.atlas.session() as session:
            add_replicas(get_rse_id("DAV", session=session), [described(name, name.encode())], ROOT, session=session)
        site.atlas.attach(SCOPE, dataset, [(SCOPE, name)])
    site.log_in(SESSION)

    def fetch(target: Path, *names: str) -> dict[str, str]:
        done = CliRunner().invoke(download, [*(f"{SCOPE}:{name}" for name in names), "--dir", str(target), "--json"])
        assert done.exit_code == 0, (done.output, done.exception)
        said = json.loads(done.stdout[done.stdout.index("[\n") :])  # the server in this process prints too
        found = {str(path.relative_to(target)): path.read_text() for path in target.rglob("*") if path.is_file()}
        assert {one["did"] for one in said} == {f"{SCOPE}:{name}" for name in found.values()}
        return found

    datasets = {dataset for dataset, _ in places}
    assert fetch(tmp_path / "all", *datasets) == {place: name for (_, name), place in places.items()}
    assert fetch(tmp_path / "one", "set%") == {"set%/one+1": "one+1"}, "% is no wildcard"
    assert fetch(tmp_path / "some", "all/*") == {"all/meta/one+1": "one+1"}
    assert fetch(tmp_path / "file", "with:colon") == {f"{SCOPE}/with%3Acolon": "with:colon"}
    assert not (tmp_path / "outside").exists()
