"""Tests who gets the document, the true names and the citation of a draft (R9.2)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import fsspec
import pytest
from click.testing import CliRunner, Result
from datacite import schema45
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account_limit import set_local_account_limit
from rucio.core.did import set_metadata
from rucio.core.rse import get_rse_id
from sqlalchemy import Engine, event

from nsync.cli.cite import cite
from nsync.cli.download import download
from nsync.cli.files import files as list_files
from nsync.cli.query import query
from nsync.client import NsyncClient
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.records.citation import DRAFT
from nsync.rucio_access.tables import private_values
from tests.support.bridge.foreign_links import container, grant, make_public, revoke
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.storage_site import SCOPE, SESSION, Site
from tests.support.web.uploaded_records import DOCUMENT, PRIVATE, RSE, contents_of, planted, site

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.postgres

FILES = {"raw/a b.root": "a", "c.txt": "c"}
DRAFTS = {"private": (PRIVATE, "muons"), "shared": (SCOPE, "jets"), "within": (PRIVATE, "taus")}
"""A draft in a private scope, one in a shared scope, and one in a PUBLIC container."""
READ = VERB_SETS["read"]
MARK = "unreviewed"
"""Stands in the title and the DOI of each draft."""


@cache
def of_belle2() -> str:
    """Returns a guest's token. One made during the collection of all tests could expire."""
    return guest_token("belle2", "atlas")


def add_draft(site: Site, scope: str, name: str, **document: Any) -> None:
    folder = planted(site.directory / name, FILES)
    whole = {**DOCUMENT, "title": f"The {MARK} {name}", "keywords": ["SECRET"], **document}
    NsyncClient().upload_record(RSE, scope, name, [folder], whole, f"10.5072/{MARK}.{name}")


@pytest.fixture(scope="module")
def drafts(site: Site) -> Site:
    with site.atlas.bridge.database.writing() as tx:
        private_values.store(tx.connection, ["keywords", "funding"])
    for scope, name in DRAFTS.values():
        add_draft(site, scope, name)
    make_public(site.atlas, container(site.atlas, Did(PRIVATE, "all"), [Did(*DRAFTS["within"])]))
    site.atlas.work()
    get(of_belle2(), "/ping")  # the first request makes the account
    with site.atlas.session() as session:  # so that she sees the RSE
        set_local_account_limit(InternalAccount("guest-belle2"), get_rse_id(RSE, session=session), 1, session=session)
    return site


@pytest.fixture
def atlas(drafts: Site) -> Iterator[Site]:
    """Provides atlas with its drafts, root's login, and no grant."""
    for scope in (SCOPE, PRIVATE):
        revoke(drafts.atlas, scope)
    yield drafts
    drafts.log_in(SESSION)


def run(command: Any, *arguments: object) -> Result:
    return CliRunner().invoke(command, list(map(str, arguments)))


def get(token: str, path: str) -> tuple[int, str]:
    answer = ask(application().test_client(), token, "GET", path)
    return answer.status_code, answer.text


def told(token: str, scope: str, name: str) -> str:
    """Returns the answers of all routes that can show a draft."""
    named = f"scope={scope}&name={name}"
    paths = [f"/nsync/did?{named}&part={part}" for part in ("", "meta", "dids", "files")]
    paths += [f"/nsync/{route}?{named}" for route in ("dids", "record", "lookup", "records")]
    paths += [f"/nsync/{route}?doi=10.5072/{MARK}.{name}" for route in ("dids", "lookup", "records")]
    paths += [f"/nsync/did?scope={PRIVATE}&name=all&part=dids", f"/dids/{scope}/{name}/meta"]
    paths += [f"/opendata/dids/{scope}/{name}?meta=1", "/opendata/dids", "/opendata/dids?state=draft"]
    return " ".join(get(token, path)[1] for path in paths)


REVIEWS = [f"{user} {kind}" for user in ("own", "guest") for kind in DRAFTS]


@pytest.mark.parametrize("review", sampled(["own shared", "guest private"], REVIEWS))
def test_a_reviewer_gets_document_true_names_and_citation(atlas: Site, review: str, tmp_path: Path) -> None:
    user, kind = review.split()
    (scope, name), is_guest = DRAFTS[kind], user == "guest"
    did, doi = f"{scope}:{name}", f"https://doi.org/10.5072/{MARK}.{name}"
    if is_guest:
        grant(atlas.atlas, "belle2", scope, READ)
        atlas.log_in(of_belle2(), "guest-belle2")
        assert "SECRET" not in told(of_belle2(), scope, name)

    shown = run(query, doi, "--show", "metadata").stdout
    assert f"{did}  state = DRAFT\n" in shown
    assert f"{did}  publisher = ATLAS\n" in shown
    assert ("keywords = SECRET" in shown) is not is_guest

    fetched = run(download, doi, "--true-names", "--dir", tmp_path)
    assert (fetched.exit_code, fetched.stderr.count(f"{did} is a DRAFT")) == (0, 1), fetched.output
    assert contents_of(tmp_path / name) == FILES
    assert run(download, doi, "--dry-run", "--json").stdout.count('"is_draft": true') == len(FILES)
    assert f'"drafts":["{did}"]' in "".join(run(list_files, doi, "--json").stdout.split())

    (cited,) = json.loads(run(cite, did, doi, "--json").stdout)["citations"]
    assert cited["text"] == f"A. Curator (2026). The {MARK} {name}. ATLAS. {doi} [{DRAFT}]"
    assert cited["is_draft"]
    assert DRAFT in cited["bibtex"]
    assert cited["datacite"]["descriptions"] == [{"description": DRAFT, "descriptionType": "Other"}]
    assert schema45.validate(cited["datacite"])


@pytest.mark.long
def test_a_shared_draft_has_its_true_names_in_the_file_system(atlas: Site) -> None:
    files = fsspec.filesystem("nsync", skip_instance_cache=True)
    assert files.cat(f"{SCOPE}:jets/raw/a b.root") == b"a"


def test_datacite_gets_beforehand_what_it_would_get_afterwards_and_no_private_field(atlas: Site) -> None:
    add_draft(atlas, PRIVATE, "final", abstract="Events.")
    with atlas.atlas.session() as session:
        for key, value in {"license": "CC0-1.0", "funding": "SECRET"}.items():
            set_metadata(InternalScope(PRIVATE), "final", key, value, session=session)
    before = json.loads(run(cite, f"{PRIVATE}:final", "--format", "datacite").stdout)
    NsyncClient().upload_record(RSE, PRIVATE, "final", None, publish=True)
    atlas.atlas.work()
    assert before["descriptions"].pop()["description"] == DRAFT
    assert before == json.loads(run(cite, f"{PRIVATE}:final", "--format", "datacite").stdout)
    assert before["rightsList"][0]["rights"] == "CC0-1.0"
    assert "SECRET" not in json.dumps(before)


NOT_ENOUGH = {
    "no grant": ("private", (), ""),
    "a shared scope": ("shared", (), ""),
    "other grants": ("shared", (*VERB_SETS["write"], *VERB_SETS["publish"]), ""),
    "its files": ("private", READ, "muons-"),
    "its parent": ("within", READ, "all"),
}
"""The kind of the draft, and the verbs and the prefix of the guest's grant."""


@pytest.mark.parametrize("case", sampled(["its parent"], NOT_ENOUGH))
def test_for_other_guests_it_is_no_draft_and_its_doi_is_unknown(atlas: Site, case: str) -> None:
    kind, verbs, prefix = NOT_ENOUGH[case]
    scope, name = DRAFTS[kind]
    grant(atlas.atlas, "cms", scope, READ)
    if verbs:
        grant(atlas.atlas, "belle2", scope, verbs, prefix)
    answers = told(of_belle2(), scope, name)
    assert [word for word in (f"{MARK} {name}", f"{MARK}.{name}", "DRAFT", "is_draft") if word in answers] == []

    def answered(doi: str) -> tuple[Any, list[str]]:
        statements: list[str] = []

        def note(connection: Any, cursor: Any, statement: str, *others: Any) -> None:
            statements.append(statement)

        event.listen(Engine, "before_cursor_execute", note)
        answers = [get(of_belle2(), f"/nsync/{route}?doi={doi}") for route in ("dids", "lookup", "records")]
        event.remove(Engine, "before_cursor_execute", note)
        return answers, statements

    assert answered(f"10.5072/{MARK}.{name}") == answered("10.5072/unknown")


def test_the_instance_that_has_made_a_draft_needs_no_grant(atlas: Site) -> None:
    add_draft(atlas, PRIVATE, "theirs")
    atlas.atlas.edit("UPDATE dids SET account = 'guest-belle2' WHERE name LIKE 'theirs%'")
    atlas.log_in(of_belle2(), "guest-belle2")
    assert run(query, f"10.5072/{MARK}.theirs").stdout.startswith(f"{PRIVATE}:theirs  DATASET  DRAFT  doi:")
    assert json.loads(get(of_belle2(), f"/opendata/dids/{PRIVATE}/theirs?meta=1")[1])["meta"]["publisher"] == "ATLAS"
    assert [did["name"] for did in json.loads(get(of_belle2(), "/opendata/dids?state=draft")[1])["dids"]] == ["theirs"]
    assert get(guest_token("cms", "atlas"), f"/nsync/dids?doi=10.5072/{MARK}.theirs") == (200, "")
    atlas.atlas.edit("UPDATE dids SET account = 'root' WHERE name LIKE 'theirs%'")


@pytest.mark.long
def test_a_guest_is_told_of_the_files_and_the_names_that_she_does_not_get(atlas: Site, tmp_path: Path) -> None:
    atlas.log_in(of_belle2(), "guest-belle2")
    fetched = run(download, f"{SCOPE}:jets", "--true-names", "--dry-run")
    assert f"the true names in {SCOPE}:jets are not known" in fetched.stderr
    grant(atlas.atlas, "belle2", PRIVATE, READ, "muons")  # the name of one file begins with a hash
    fetched = run(download, f"{PRIVATE}:muons", "--dir", tmp_path)
    assert (fetched.exit_code, "content that your instance may not read" in fetched.stderr) == (1, True)


def test_a_review_leaves_nothing_for_readers_in_caches_or_in_the_tables_of_nsync(atlas: Site) -> None:
    client = application().test_client()
    for scope, name in (DRAFTS["shared"], DRAFTS["within"]):
        grant(atlas.atlas, "belle2", scope, READ)
        named, title = f"scope={scope}&name={name}", f"{MARK} {name}"
        for token in (SESSION, of_belle2()):
            for path in (f"/nsync/did?{named}&part=meta", f"/opendata/dids/{scope}/{name}?meta=1"):
                answer = ask(client, token, "GET", path)
                assert title in answer.text
                assert answer.headers["Cache-Control"] == "no-store"
        atlas.atlas.work()
        paths = [f"/nsync/public/{route}?{named}" for route in ("record", "lookup", "files", "page")]
        paths += [f"/opendata/public/dids/{scope}/{name}?meta=1", "/opendata/public/dids?state=draft"]
        for token in ("", of_belle2()):
            answers = " ".join(get(token, path)[1] for path in paths)
            assert [word for word in (title, f"{MARK}.{name}", "DRAFT", "is_draft") if word in answers] == []
        for (table,) in atlas.atlas.query("SELECT tablename FROM pg_tables WHERE tablename LIKE 'nsync%'"):
            assert f"{MARK}.{name}" not in str(atlas.atlas.query(f"SELECT * FROM {table}"))


def test_a_server_without_the_open_data_of_rucio_shows_no_draft(atlas: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(application().blueprints, "opendata")
    assert MARK not in get(SESSION, f"/nsync/did?scope={SCOPE}&name=jets&part=meta")[1]
