"""Tests which files an upload finds, and how it names them."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest
from rucio.common.checksum import adler32, md5

from nsync.client.upload import files as upload_files
from nsync.client.upload.checks import Doubted, UploadChecks
from nsync.client.upload.choice import FileChoice
from nsync.client.upload.files import UploadRefused, find
from nsync.client.upload.record_files import StoredFiles
from nsync.records.doubts import Kind
from nsync.signing import SigningKey


def chosen(paths, on_skipped=None, choice=None, stored=(), is_record=False, is_private=True):
    checks, found = UploadChecks("s:d"), find(paths, choice or FileChoice(), is_record)
    files = checks.sort_out(found, on_skipped, is_private, lambda file: None, stored.__contains__)
    checks.refuse()
    return files


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "run/raw").mkdir(parents=True)
    (tmp_path / "run/raw/a").write_text("a")
    (tmp_path / "run/.a").write_text("")
    (tmp_path / "run/a").symlink_to("raw/a")
    monkeypatch.chdir(tmp_path / "run")
    return tmp_path / "run"


@pytest.mark.parametrize("path", [".", "../run", "../run/", "raw/.."])
def test_the_names_begin_with_the_folder_however_it_is_written(run: Path, path: str) -> None:
    assert [(one.name, one.bytes) for one in chosen([path], None)] == [("run/.a", 0), ("run/a", 1), ("run/raw/a", 1)]


def test_the_checksums_are_those_of_rucio(run: Path) -> None:
    (run / "large").write_bytes(os.urandom(upload_files.READ_BYTES + 1))
    for one in chosen([run], None):
        assert one.checksums() == {"adler32": adler32(one.path), "md5": md5(one.path)}


def test_what_rucio_cannot_hold_is_refused_or_reported(run: Path) -> None:
    (run / "empty").mkdir()
    (run / "circle").symlink_to(".")
    (run / "self").symlink_to("self")
    os.mkfifo(run / "pipe")
    with pytest.raises(UploadRefused, match=r"'./circle' \(link to a folder\), .*\n.*--skip"):
        chosen(["."], None)
    skipped: dict[str, str] = {}
    assert len(chosen(["."], skipped.__setitem__)) == 3
    kinds = {
        "circle": "link to a folder",
        "empty": "empty folder",
        "pipe": "special file",
        "self": "broken link",
    }
    assert skipped == {f"./{name}": kind for name, kind in kinds.items()}
    with pytest.raises(UploadRefused, match="no file to upload"):
        chosen(["empty"], skipped.__setitem__)
    with pytest.raises(FileNotFoundError):
        chosen(["none"], skipped.__setitem__)


def test_two_files_never_get_one_name(run: Path) -> None:
    with pytest.raises(UploadRefused, match="'a' and 'raw/a' would both be named 'a'"):
        chosen(["a", "raw/a"], None)


def test_too_many_files_are_refused(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_files, "FILES_MAX", 2)
    with pytest.raises(UploadRefused, match="more than 2 files; split them"):
        chosen([run], None)


KEY = "Bag Attributes\n-----BEGIN ENCRYPTED PRIVATE KEY-----\n"


@pytest.fixture
def checkout(run):
    (run / ".git/refs").mkdir(parents=True)
    for name, text in {".git/config": "", "raw/.env": "", "x509up_u7": "", "mine.txt": KEY, "ca.pem": "public"}.items():
        (run / name).write_text(text)
    (run / "settings").symlink_to("raw/.env")


def names(*arguments, **options):
    return {file.name for file in chosen(["."], *arguments, **options)}


def stored(path, **changes):
    file = {"path": path, "bytes": Path(path).stat().st_size, "adler32": adler32(path), "md5": md5(path), **changes}
    did = f"s:d--{path.replace('/', '--')}"
    return StoredFiles("s", "d", {"content": [did], "files": {did: file}})


@pytest.mark.parametrize("path", ["mine.txt", "raw/.env", "settings", ".git/config"])
@pytest.mark.parametrize("other", [{"md5": "0" * 32}, {"md5": None}, {"md5": None, "adler32": None}])
def test_only_equal_bytes_exempt_a_secret(checkout, path, other):
    assert path in names(lambda *_: None, is_record=True, stored=stored(path))
    assert path not in names(lambda *_: None, is_record=True, stored=stored(path, **other))


def test_a_key_is_found_in_a_folder_that_is_named_through_a_link_and_its_parent(run, checkout):
    (run.parent / "link").symlink_to("run/raw")
    assert "mine.txt" not in {file.name for file in chosen(["../link/.."], lambda *_: None, is_record=True)}


def test_a_record_takes_a_secret_only_if_it_is_included_or_there_already(checkout):
    with pytest.raises(UploadRefused, match=r"'.git' \(version control\) looks like a secret"):
        names(None, is_record=True)
    skipped, harmless = {}, {".a", "a", "ca.pem", "raw/a"}
    assert names(skipped.__setitem__, is_record=True) == harmless
    assert sorted(skipped) == ["./.git", "./mine.txt", "./raw/.env", "./settings", "./x509up_u7"]
    taken = names(skipped.__setitem__, FileChoice(include=[".env"]), is_record=True, stored=stored(".git/config"))
    assert taken == harmless | {"raw/.env", ".git/config"}


def test_local_settings_are_secrets_but_their_templates_are_not(run):
    for name in (".env.local", ".env.production.local", ".env.example"):
        (run / name).touch()
    skipped = {}
    assert ".env.example" in names(skipped.__setitem__, is_record=True)
    assert skipped == {"./.env.local": "credentials", "./.env.production.local": "credentials"}


def doubted(*arguments, **options):
    with pytest.raises(Doubted) as refusal:
        chosen(*arguments, **options)
    return {doubt.subject: doubt.kind for doubt in refusal.value.doubts}


def test_a_private_plain_upload_refuses_secrets_and_nothing_else(checkout):
    secrets = ["run/.git", "run/mine.txt", "run/raw/.env", "run/settings", "run/x509up_u7"]
    assert doubted(["."]) == dict.fromkeys(secrets, Kind.SECRET)


def test_hidden_files_and_links_to_them_or_to_the_outside_are_not_shared(run):
    (run.parent / "elsewhere").write_text("")
    (run / "out").symlink_to("../elsewhere")
    (run / "visible").symlink_to(".a")
    for paths in (["."], list(Path().iterdir())):
        found = doubted(paths, is_record=True, is_private=False)
        assert found == {".a": Kind.HIDDEN, "out": Kind.LINK, "visible": Kind.LINK}
    skipped = {}
    assert names(skipped.__setitem__, FileChoice(include=["out"]), is_private=False) == {
        "run/a",
        "run/out",
        "run/raw/a",
    }
    assert skipped == {"./.a": "hidden", "./visible": "link"}


@pytest.mark.parametrize("pattern", ["*", "**", ".*", "raw/", "raw/*", "/", "[.]???"])
def test_a_pattern_that_does_not_name_a_secret_does_not_include_it(checkout, pattern):
    assert "raw/.env" in doubted(["."], None, FileChoice(include=[pattern]), is_record=True)


@pytest.mark.parametrize(
    ("pattern", "name"), [("*.txt", "mine.txt"), (".git/", ".git/config"), ("./raw/.env", "raw/.env")]
)
def test_a_pattern_that_names_a_secret_includes_it(checkout, pattern, name):
    assert f"run/{name}" in names(lambda *_: None, FileChoice(include=[pattern]))


def test_no_key_of_nsync_comes_in_under_any_name(run):
    (run / "lab").mkdir()
    for name in ("lab/nsync.key", "raw/offline"):
        SigningKey.generate().save(run / name)
    for name in ("lab/tls.pem", "lab/notes"):
        (run / name).touch()
    skipped = {}
    assert names(skipped.__setitem__, is_record=True) == {".a", "a", "raw/a"}
    assert skipped == {"./lab": "state folder of nsync", "./raw/offline": "key of nsync"}


def test_what_is_skipped_does_not_count_against_the_limit(run, checkout, monkeypatch):
    monkeypatch.setattr(upload_files, "FILES_MAX", 4)
    assert len(names(lambda *_: None)) == 4


@pytest.mark.parametrize(
    "patterns",
    [
        ["a"],
        ["/a"],
        ["raw/"],
        ["a/"],
        [".*"],
        ["*a", "!raw/a"],
        ["raw", "!raw/a"],
        ["raw/*", "!raw/a"],
        ["raw/**", "!raw/a"],
        ["*", "!*/", "!a"],
    ],
)
def test_patterns_mean_what_they_mean_to_git(run, tmp_path, patterns):
    (run / "a").unlink()
    (run / "a").touch()
    git = ["git", f"--git-dir={tmp_path / 'git'}", "--work-tree=."]
    subprocess.run([*git, "init", "--quiet"], check=True)
    listed = subprocess.check_output(
        [*git, "ls-files", "--others", *(f"--exclude={pattern}" for pattern in patterns)], text=True
    )
    assert names(None, FileChoice(patterns), is_record=True) == set(listed.split())


def test_what_is_left_out_comes_in_by_no_other_name(run, checkout):
    header = "-----BEGIN PRIVATE KEY-----"
    texts = {
        "k.yaml": f"key: |\n  {header}\n",
        "k.json": json.dumps(f"{header}\n{'A' * 64}"),
        "code.py": f"HEAD = '{header}'",
        "prive\u0301": "",
    }
    for name, text in texts.items():
        (run / name).write_text(text)
    assert names(lambda *_: None, FileChoice(["./raw/", "priv\xe9"]), is_record=True) == {".a", "ca.pem", "code.py"}
    with pytest.raises(UploadRefused, match="version control"):
        chosen([".git/config"], None, is_record=True)
