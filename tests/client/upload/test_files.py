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
from tests.support.web.uploaded_records import planted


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
    (run.parent / ".env").touch()
    (run / "settings").symlink_to("../.env")


def skip(path, kind):
    pass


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
    assert names(skipped.__setitem__, FileChoice(include=["visible"]), is_private=False) == {
        "run/a",
        "run/raw/a",
        "run/visible",
    }
    assert skipped == {"./.a": "hidden", "./out": "link"}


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
    assert names(skip, FileChoice(["./raw/", "/a", "priv\xe9"]), is_record=True) == {".a", "ca.pem", "code.py"}
    with pytest.raises(UploadRefused, match="version control"):
        chosen([".git/config"], None, is_record=True)


def test_below_a_secret_folder_only_a_path_without_wildcards_names_a_file(run):
    planted(run, {".git/old scans/a.nii": "with a face", ".git/config": "", "config": ""})

    def taken(pattern):
        return {name for name in names(skip, FileChoice(include=[pattern]), is_record=True) if ".git" in name}

    for pattern in (
        "*.nii",
        "a.nii",
        "config",
        "old scans/",
        ".git*",
        "*git/",
        ".git/*",
        ".git/**/*.nii",
        ".git/*/a.nii",
    ):
        assert taken(pattern) == set(), pattern
    for pattern in (".git/old scans/a.nii", ".git/old[ ]scans/", r"**/.git/old\ scans"):
        assert taken(pattern) == {".git/old scans/a.nii"}, pattern


@pytest.mark.parametrize(
    ("folder", "exclude", "too_wide", "enough"),
    [
        (".cache", [], "*.csv", "*.root"),
        (".git", [], "*.root", "b.root"),
        ("lab", [], "*.root", "view/b.root"),
        ("private", ["private/"], "*.root", "b.root"),
        ("private", ["private/"], "view/", "view/b.root"),
    ],
)
def test_a_visible_link_into_what_is_left_out_is_refused_until_it_is_named(run, folder, exclude, too_wide, enough):
    planted(run, {f"{folder}/stored": "b", "lab/nsync.key": "", "lab/tls.pem": "", "view/c": "c"})
    for link in ("view/b.root", "view/.b"):
        (run / link).symlink_to(f"../{folder}/stored")
    options, skipped, others = {"is_record": True, "is_private": False}, {}, {"a", "raw/a", "view/c"}
    for on_skipped in (None, skipped.__setitem__):
        with pytest.raises(Doubted, match=f"'view/b.root' is a link to '{run / folder}/stored'") as refusal:
            names(on_skipped, FileChoice(exclude, [too_wide]), **options)
    assert [doubt.subject for doubt in refusal.value.doubts] == ["view/b.root"]
    assert "./view/b.root" not in skipped
    assert "--skip" not in str(refusal.value)
    assert names(skip, FileChoice(exclude, [enough]), **options) == others | {"view/b.root"}
    assert names(skip, FileChoice([*exclude, "view/b.root"]), **options) == others


def test_so_is_a_link_to_a_folder_that_is_left_out(run):
    planted(run, {".cache/v1/b": "b", "private/c": "c"})
    for link, target in {"data": ".cache/v1", "notes": "private", "latest": "raw"}.items():
        (run / link).symlink_to(target)
    assert doubted(["."], skip, FileChoice(["private/"]), is_record=True) == {"data": Kind.LINK, "notes": Kind.LINK}


def annex(repository, name, text):
    """Adds a file as git-annex does; without a text, as a fresh clone has it."""
    stored = repository / f".git/annex/objects/Xx/Yy/MD5E-s1--{name.replace('/', '')}/content"
    if text is not None:
        planted(stored.parent, {stored.name: text})
    (repository / name).parent.mkdir(parents=True, exist_ok=True)
    (repository / name).symlink_to(os.path.relpath(stored, (repository / name).parent))
    return stored


def test_annexed_files_are_judged_like_files_that_lie_at_their_links(tmp_path, monkeypatch):
    scans = {"sub-1/a.nii", "sub-2/b.nii", "derived/c.nii"}
    formats = dict.fromkeys((".bidsignore", ".datalad/config", ".dvcignore", "t/.part-0.parquet.crc"), "")
    dataset = planted(tmp_path / "ds", formats)
    monkeypatch.chdir(dataset)
    for repository, name in ((dataset, "sub-1/a.nii"), (dataset, "sub-2/b.nii"), (dataset / "derived", "c.nii")):
        annex(repository, name, name)
    options = {"is_record": True, "is_private": False}
    assert doubted(["."], **options) == {".git": Kind.SECRET, "derived/.git": Kind.SECRET}
    assert names(skip, **options) == names(None, FileChoice([".git"]), **options) == {*scans, *formats}
    for part in ("sub-1", "sub-1/a.nii"):
        assert [Path(file.path).read_text() for file in chosen([part], **options)] == ["sub-1/a.nii"]

    annex(dataset, "sub-1/login.yaml", "password: hunter2")
    annex(dataset, "sub-1/absent.nii", None)
    Path("sub-1/of-another").symlink_to(annex(tmp_path / "other", "d.nii", "d"))
    Path("sub-1/of-sub-2").symlink_to("../sub-2/b.nii")
    escaping = annex(dataset, "sub-1/escaping", "")
    escaping.unlink()
    escaping.symlink_to(planted(tmp_path, {"outside": ""}) / "outside")
    assert doubted(["sub-1"], **options) == {
        "login.yaml": Kind.SECRET,
        "of-another": Kind.SECRET,
        "of-sub-2": Kind.LINK,
        "escaping": Kind.LINK,
        "absent.nii": Kind.INCOMPLETE,
    }
    found = doubted(["."], skip, FileChoice(["sub-2/"]), **options)
    assert found == {"sub-1/of-sub-2": Kind.LINK, "sub-1/absent.nii": Kind.INCOMPLETE}


def test_a_pointer_is_refused_in_every_upload_until_it_is_named(run):
    lfs = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 2147480000\n"
    pointers = {
        "lfs.root": lfs,
        "windows.root": lfs.replace("\n", "\r\n"),
        "unlocked.root": "/annex/objects/MD5E-s9--0a1b.root\n",
        "raw/no-links.root": "../.git/annex/objects/Xx/Yy/MD5E-s9--0a1b.root/MD5E-s9--0a1b.root",
    }
    harmless = {"README": f"A pointer is:\n{lfs}", "keys.txt": pointers["unlocked.root"] * 2}
    planted(run, {**pointers, **harmless, ".cache/skipped": lfs})
    for is_private in (True, False):
        found = doubted(["."], skip, FileChoice([".cache"], ["*", "raw/"]), is_record=True, is_private=is_private)
        assert found == dict.fromkeys(pointers, Kind.INCOMPLETE)
    options, others = {"is_record": True, "is_private": False}, {"a", "raw/a", *harmless}
    assert names(skip, FileChoice(include=["*.root"]), **options) == {*others, *pointers}
    only_one = FileChoice(["*.root", "!lfs.root"])
    assert names(skip, only_one, stored=stored("lfs.root"), **options) == {*others, "lfs.root"}
