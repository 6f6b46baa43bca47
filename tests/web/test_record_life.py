"""Changes folders, links, patterns and a document at random, and runs a curator's commands.

The model is what the curator has confirmed last. A reader at a peer must get exactly that, and
the dry run must have listed it. Tables say what a pattern leaves out, and what is a secret.
"""

from __future__ import annotations

import json
import re
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test
from rucio.client import Client

from nsync.client.upload.choice import escaped
from nsync.client.upload.requests import UploadRequests
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation.taking_back import TakingBack
from nsync.instance.dialogue import Dialogue
from tests.support.databases.instances import settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.guest_server import serving, tell_of_node
from tests.support.web.uploaded_records import PRIVATE, RSE, SCOPE, planted, run, site

__all__ = ["site"]  # a fixture
pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

KEY = "-----BEGIN PRIVATE KEY-----\n"
SECRETS = ("sub/.env", ".git/config")
FILES = ("a", "sub/b c", "x" * 225, "private/notes", "sub/private/notes", *SECRETS)
PATHS = st.sampled_from(FILES)
TEXTS = st.sampled_from(("aca", "bab", "longer", KEY, f"{KEY}other"))  # the first two have the same Adler-32
FOLDER = "data[1]"
SPELLINGS = st.sampled_from((FOLDER, f"./{FOLDER}/", f"{{home}}/{FOLDER}", f"more/../{FOLDER}", "latest"))
LEFT_OUT = {
    "{folder}/private/": {"private/notes"},
    "{folder}/**/notes": {"private/notes", "sub/private/notes"},
    "{folder}/a": {"a"},
    "private/": {"private/notes", "sub/private/notes"},
    "*/private": {"sub/private/notes"},
    "!{folder}/private/": set(),
    "*.mistyped": set(),
}
"""The files of the first folder that each pattern leaves out."""
STEPS = st.sampled_from((None, None, "register", "write_record"))
NUMBERS = count()


@pytest.fixture(scope="module")
def cms(postgres_server, rucio_on_postgres):
    with postgres_server.database(template=rucio_on_postgres) as url, closing(PostgresInstance(url, "cms")) as made:
        made.move_disk()
        yield made


def interrupt(*_):
    raise KeyboardInterrupt


class RecordLife(RuleBasedStateMachine):
    def __init__(self, site, cms):
        super().__init__()
        self.site, self.cms, self.home = site, cms, site.directory / f"curator{next(NUMBERS)}"
        first = {"README": "stays", "a": "aca", "private/notes": "internal", "sub/private/notes": "deep"}
        self.folder = planted(self.home / FOLDER, first).resolve()
        self.more = planted(self.home / "more", {"README": "more"})
        (self.home / "latest").symlink_to(FOLDER)
        self.typed, self.patterns, self.left_out = [FOLDER], [], set()
        self.drafted, self.public, self.title = None, {}, "First"

    @initialize(scope=st.sampled_from((SCOPE, PRIVATE)))
    def begin(self, scope):
        self.rename(scope)
        self.upload()

    def rename(self, scope):
        self.did, self.drafted = Did(scope, f"life{next(NUMBERS)}"), None
        self.doi = f"10.5072/{self.did.name}"
        self.let_in = set()  # the true names and texts of the record's secrets

    @rule(path=PATHS, text=st.none() | TEXTS, interrupted=STEPS)
    def change_a_file(self, path, text, interrupted=None):
        if text is None:
            (self.folder / path).unlink(missing_ok=True)
        else:
            planted(self.folder, {path: text})
        self.upload(interrupted=interrupted)

    @rule(
        link=st.sampled_from((f"{FOLDER}/link", "more/link")), to=st.sampled_from((*FILES, "private", "../more/README"))
    )
    def change_a_link(self, link, to):
        (self.home / link).unlink(missing_ok=True)
        (self.home / link).symlink_to(self.folder / to)
        self.upload()

    @rule(
        typed=SPELLINGS,
        start=SPELLINGS,
        patterns=st.lists(st.sampled_from(list(LEFT_OUT)), max_size=3),
        with_more=st.booleans(),
        publish=st.booleans(),
    )
    def change_the_command(self, typed, start, patterns, with_more, publish):
        self.typed = [typed.format(home=self.home), *(["more"] if with_more else [])]
        self.patterns = [pattern.format(folder=start.format(home=self.home)) for pattern in patterns]
        self.left_out = {self.folder / path for pattern in patterns for path in LEFT_OUT[pattern]}
        self.upload(publish)

    @rule(path=st.sampled_from(("a", "sub/.env")))
    def include_a_key_once(self, path):
        planted(self.folder, {path: KEY})
        self.upload(included=path)

    @precondition(lambda self: self.did not in self.public)
    @rule()
    def add_a_key_by_a_plain_upload(self):
        name = f"plain{next(NUMBERS)}"
        assert run("--create", "--include", name, self.did, planted(self.folder, {name: KEY}) / name).exit_code == 0
        self.let_in.add((name, KEY))
        self.upload(True, with_folder=False)

    def wanted(self, included):
        """Returns the text at each true name that the record should have, and its secrets. With
        --skip, only a published record keeps a secret that is not included again."""
        harmless, secrets = {}, {}
        for typed, folder in zip(self.typed, (self.folder, self.more)):
            for path in folder.rglob("*"):
                if not path.is_file() or path.resolve() in self.left_out:
                    continue
                inner, text = str(path.relative_to(folder)), path.read_text()
                name = f"{Path(typed).name}/{inner}" if len(self.typed) > 1 else inner
                is_outside = len(self.typed) == 1 and self.folder not in path.resolve().parents
                if KEY not in text and not str(path.resolve()).endswith(SECRETS) and not is_outside:
                    harmless[name] = text
                elif inner == included or ((name, text) in self.let_in and self.did in self.public):
                    secrets[name] = text
        return {**harmless, **secrets}, set(secrets.items())

    @rule(title=st.sampled_from(("First", "Second")), publish=st.booleans())
    def change_the_document(self, title, publish):
        self.title = title
        self.upload(publish, with_folder=False)

    @rule(interrupted=STEPS)
    def publish(self, interrupted=None):
        self.upload(True, interrupted=interrupted)

    def upload(self, publish=False, with_folder=True, interrupted=None, included=None):
        """Runs the command, and follows the advice of each refusal."""
        (self.home / "record.json").write_text(json.dumps({"title": self.title}))
        options = ["--skip", "--yes", "--document", self.home / "record.json", *(["--publish"] if publish else [])]
        choice = [f"--exclude={pattern}" for pattern in self.patterns] + (
            [f"--include=/{included}"] if included else []
        )
        # A withdrawn record, also of another life, may have had the same bytes.
        files, secrets = self.wanted(None)
        options += [f"--include=/{escaped(name)}" for name, text in files.items() if (name, text) not in secrets]
        for _ in range(10):
            command = [*options, "--doi", self.doi, self.did, *([*choice, *self.typed] if with_folder else [])]
            with pytest.MonkeyPatch.context() as patch:
                patch.chdir(self.home)
                listing = run("--dry-run", *command).stderr if "--publish" in options else ""
                if interrupted:
                    patch.setattr(UploadRequests, interrupted, interrupt)
                done = run(*command)
            said = str(done.exception)
            if done.exit_code == 0 or "Aborted" in done.stderr:
                break
            if unused := re.search(r"the pattern '(.*)' leaves nothing out", said):
                choice = [option for option in choice if option != f"--exclude={unused[1]}"]
            elif links := re.findall(r"'(.*)' is a link to .*, which is not uploaded", said):
                choice += [f"--exclude={link}" for link in links]
            elif taking_out := re.search(r"out of the draft, add (.*)", said):
                with_folder = True
                options += [option for option in re.findall(r"--[a-z-]+", taking_out[1]) if option != "--rse"]
            elif option := re.search(r"(?<=add )--(?!predecessor)[a-z-]+", said):
                options.append(option[0])
            elif re.search("(the record's|its|a) folder|the whole command", said):
                with_folder = True
            else:
                assert (self.did in self.public, "another name" in said) == (True, True), said + done.stderr
                self.rename(self.did.scope)
        else:
            pytest.fail(f"the advice does not work: {said}")
        if done.exit_code == 0 and with_folder:
            self.drafted, self.let_in = self.wanted(included)
        if done.exit_code == 0 and "--publish" in options:
            listed = dict(re.findall(r"^  (.+)  (\d+) B$", listing, re.MULTILINE))
            assert listed == {path: str(len(text)) for path, text in self.drafted.items()}
            self.public[self.did] = (self.title, self.doi, self.drafted)
        self.compare()

    @precondition(lambda self: self.did in self.public)
    @rule(is_undone=st.booleans())
    def withdraw_and_publish_a_successor(self, is_undone):
        old, (title, doi, files) = self.did, self.public.pop(self.did)
        Client().update_opendata_did(scope=old.scope, name=old.name, state="suspended")
        taking_back = TakingBack(self.site.atlas.bridge, [old], Dialogue())
        taking_back.withdraw("", with_content=True)
        self.compare()
        assert [name for name in self.cms.names(old.scope) if f"{old.name}--" in name] == []
        self.rename(old.scope)
        self.doi = doi
        self.publish()
        if is_undone:
            Client().update_opendata_did(scope=old.scope, name=old.name, state="public")
            taking_back.undo()
            self.public[old] = (title, None, files)
            self.compare()

    def compare(self):
        self.site.atlas.now_ms = self.cms.now_ms = wall_ms()
        settle([self.site.atlas, self.cms])
        with serving(self.cms) as reader:
            tell_of_node()
            for did in {self.did, *self.public}:
                assert self.read(reader, did) == self.public.get(did)

    def read(self, reader, did):
        named = {"scope": did.scope, "name": did.name}
        record, listed = (reader.get(f"/nsync/public/{path}", query_string=named) for path in ("record", "files"))
        if record.status_code == 404:
            return None
        storage = self.site.dav.directory / RSE / did.scope
        files = {file["path"]: (storage / file["name"]).read_text() for file in listed.json["files"]}
        assert len(files) == len(listed.json["files"])
        return record.json["title"], record.json["doi"], files


@pytest.mark.parametrize("scope", [pytest.param(SCOPE, marks=pytest.mark.long), PRIVATE])
def test_the_whole_life_of_a_record(site, cms, scope):
    life = RecordLife(site, cms)
    life.begin(scope)
    for path, text in (("a", "bab"), ("sub/.env", "aca"), ("a", None), ("a", "aca"), ("x" * 225, "aca")):
        life.change_a_file(path, text)
    life.change_a_file("x" * 225, "bab", "write_record")
    life.change_the_document("First", publish=True)
    life.change_the_document("Second", publish=False)
    life.withdraw_and_publish_a_successor(is_undone=True)
    assert len(life.public) == 2


def test_what_is_left_out_stays_out(site, cms):
    life = RecordLife(site, cms)
    life.rename(PRIVATE)
    life.change_a_link("more/link", "private/notes")
    life.change_the_command("latest", FOLDER, ["{folder}/private/"], with_more=True, publish=True)
    assert set(life.drafted) == {"latest/README", "latest/a", "latest/sub/private/notes", "more/README"}


def test_only_the_bytes_that_were_included_are_published(site, cms):
    life = RecordLife(site, cms)
    life.rename(PRIVATE)
    life.include_a_key_once("sub/.env")
    planted(life.folder, {"a": KEY})
    life.upload(publish=True, included="sub/.env")
    assert [path for path, text in life.drafted.items() if text == KEY] == ["sub/.env"]


def test_an_upload_without_files_takes_the_name_of_a_detached_file_out_of_the_document(site, cms):
    life = RecordLife(site, cms)
    planted(life.folder, {"salary of a person": "aca", "b c": "bab"})
    life.begin(PRIVATE)
    life.publish()
    record = life.did.names
    (secret,) = (name for name in site.atlas.children(*record) if "salary" in name)
    site.atlas.set_open(*record, True)
    site.atlas.detach(*record, [(PRIVATE, secret)])
    site.atlas.set_open(*record, False)
    assert "salary" in str(cms.query("SELECT meta FROM dids_opendata_meta"))
    assert run("--publish", "--yes", life.did).exit_code == 0
    del life.drafted["salary of a person"]
    life.compare()
    assert "salary" not in str(cms.query("SELECT meta FROM dids_opendata_meta"))


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_random_lives(site, cms):
    limits = settings(
        max_examples=40,
        stateful_step_count=8,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(lambda: RecordLife(site, cms), settings=limits)


@pytest.mark.long
def test_a_draft_with_an_included_key_is_judged_again_when_it_is_published(site, cms):
    life = RecordLife(site, cms)
    life.begin(PRIVATE)
    life.include_a_key_once("sub/.env")
    life.add_a_key_by_a_plain_upload()
    assert KEY not in life.drafted.values()


@pytest.mark.long
def test_a_key_that_is_included_in_a_public_record_needs_a_new_version(site, cms):
    life = RecordLife(site, cms)
    life.begin(SCOPE)
    life.add_a_key_by_a_plain_upload()
    life.include_a_key_once("a")
    assert len(life.public) == 2
    assert life.drafted["a"] == KEY
