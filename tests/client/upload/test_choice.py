"""Tests patterns that begin with the folder, and links to what they leave out."""

from __future__ import annotations

from pathlib import Path

import pytest

from nsync.client.upload.choice import FileChoice
from nsync.client.upload.files import UploadRefused, find

NOTES = "muons/private/notes"
SPELLINGS = ("muons", "./muons", "muons/", "muons/.", "{home}/muons", "taus/../muons", "latest", "deep/..")


def plant(*paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(path))


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    plant("muons/a", NOTES, "muons/raw/private/b", "taus/private/notes")
    Path("latest").symlink_to("muons")
    Path("deep").symlink_to("muons/raw")
    return tmp_path


def left_out(tops, *patterns, is_record=True):
    """Returns the contents that come in under no name. A file's content is its path."""
    whole, chosen = (find(tops, FileChoice(exclude), is_record).files for exclude in ((), patterns))
    return {Path(file.path).read_text() for file in whole} - {Path(file.path).read_text() for file in chosen}


@pytest.mark.parametrize("typed", SPELLINGS)
@pytest.mark.parametrize("is_record", [True, False], ids=["record", "plain"])
def test_any_path_of_the_folder_can_begin_a_pattern(home, typed, is_record):
    for start in (*SPELLINGS, "~/muons"):
        for others in ([], ["taus"]):
            tops, pattern = [typed.format(home=home), *others], f"{start.format(home=home)}/private/"
            assert left_out(tops, pattern, is_record=is_record) == {NOTES}, pattern


def test_so_can_its_name_unless_that_is_not_shown_and_a_subfolder_has_it(monkeypatch):
    monkeypatch.chdir("taus")
    assert left_out(["../muons"], "muons/private") == {NOTES}
    plant("../muons/muons/private")
    assert left_out(["../muons"], "muons/private") == {"../muons/muons/private"}
    assert left_out(["../muons", "."], "muons/private") == {"../muons/muons/private", NOTES}


@pytest.mark.parametrize("name", ["run[1]", "a*", "a?", "#1", "a b ", "a\\b", "prive\u0301", "~"])
def test_a_completed_path_is_taken_literally(name):
    plant(f"{name}/{name}/x", f"{name}/kept")
    for pattern in (f"{name}/{name}/", f"{name}/{name}", f"{name}/*/x"):
        assert left_out([name], pattern) == {f"{name}/{name}/x"}


def test_the_folder_may_be_escaped_or_composed():
    plant("e\u0301[1]/x", "e\u0301[1]/kept")
    assert left_out(["e\u0301[1]"], "\xe9\\[1\\]/x") == {"e\u0301[1]/x"}


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (["muons/a"], {"muons/a", "muons/muons/a"}),
        (["muons/**/private"], {NOTES, "muons/raw/private/b"}),
        (["muons/raw/../private//notes"], {NOTES}),
        (["muons/private/*", "!notes"], set()),
        (["!notes", "muons/private/*"], {NOTES}),
        (["notes", "!muons/private/notes"], {NOTES}),
        (["muons/"], {"muons/muons/a"}),
        (["/muons/a"], {"muons/muons/a"}),
        (["muons/a/"], set()),
        (["*/private"], {"muons/raw/private/b"}),
        (["m*/private", "taus/private", "muons/../taus/private"], set()),
    ],
)
def test_only_a_pattern_that_continues_below_the_folder_gains_a_meaning(patterns, expected):
    plant("muons/muons/a")
    assert left_out(["muons"], *patterns) == expected


def test_the_rest_of_a_pattern_does_not_match_the_folder_itself():
    assert left_out(["muons", "taus"], "muons/m*") == set()


def test_a_pattern_can_be_one_of_several_named_paths():
    Path("muons/link").symlink_to("private/notes")
    assert left_out(list(Path("muons").iterdir()), "muons/private/", "./muons/a") == {NOTES, "muons/a"}


@pytest.mark.parametrize("link", ["muons/link", "taus/link"])
@pytest.mark.parametrize("patterns", [["muons/private/"], ["/private/"], ["private", "!notes"], ["muons"]])
def test_no_link_brings_in_what_is_left_out(home, link, patterns):
    Path(link).symlink_to(home / NOTES)
    plant("taus/kept")
    Path("named").symlink_to(link)
    assert NOTES in left_out(["taus", "named", "muons"], *patterns)


def test_an_excluded_link_leaves_its_target_in():
    Path("muons/link").symlink_to("a")
    assert "muons/link" in {file.name for file in find(["latest", "muons"], FileChoice(["latest"])).files}


def unused(tops, *patterns):
    return find(tops, FileChoice(patterns), is_record=True).choice.unused()


def test_a_pattern_is_unused_only_if_it_matches_nothing():
    plant("!new/x")
    patterns = ["muons/private/", "muons/private/notes", "taus/other/", "!b", "!new/x"]
    assert list(unused(["muons", "taus", "!new"], *patterns)) == ["taus/other/", "!new/x"]


@pytest.mark.parametrize(
    "typed",
    ["Private/", "privat/", "PRIV*", "muons/privte/*", "Private/notes", "{home}/muons/Private/", "/raw/private/b/"],
)
def test_the_patterns_that_are_offered_leave_out_what_a_slip_has_missed(home, typed):
    (meant,) = unused(["muons"], typed.format(home=home)).values()
    assert "muons/raw/private/b" in left_out(["muons"], *meant)
    assert unused(["muons"], *meant) == {}


@pytest.mark.parametrize("name", ["!old[1]", "#old *"])
def test_an_offered_pattern_is_literal(name):
    plant(f"muons/{name}/x")
    (meant,) = unused(["muons"], f"/{name.upper()[:-1]}").values()
    assert left_out(["muons"], *meant) == {f"muons/{name}/x"}


@pytest.mark.parametrize("pattern", ["private/,raw/b", "private/notes raw/b", "private,raw", "{private,raw}"])
def test_no_single_name_is_offered_for_several_patterns_in_one(pattern):
    assert unused(["muons"], pattern) == {pattern: []}


@pytest.mark.parametrize("folder", ["muons", ".", "latest"])
def test_the_further_matches_of_a_pattern_without_quotes_are_refused(folder):
    plant("muons/1.log", "muons/2.log")
    with pytest.raises(UploadRefused, match="quotes"):  # as of: FOLDER --exclude muons/*.log
        find([folder, "muons/2.log"], FileChoice(["muons/1.log"]))


@pytest.mark.parametrize(
    ("patterns", "missed"),
    [
        (["*.csv"], {"b.CSV": "*.csv"}),
        (["private/"], {"old/Private/c": "private/"}),
        (["*.csv", "*.CSV", "[P]rivate/"], {}),
        (["PRIVATE/"], {}),  # it is refused as unused
    ],
)
def test_a_file_that_a_pattern_misses_only_by_its_capitals_is_marked(patterns, missed):
    plant("muons/b.CSV", "muons/old/Private/c")
    files = find(["muons"], FileChoice(patterns), is_record=True).files
    assert {file.name: file.missed_by for file in files if file.missed_by} == missed
