"""Tests that each file of a download gets a path of its own, and that none leaves the folder."""

from __future__ import annotations

import os
from pathlib import Path, PurePosixPath
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Optional
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.client import local_names
from nsync.client.local_names import WantedFile, local_paths

PIECES = (
    "a",
    "A",
    "b",
    "s",
    "/",
    "/",
    ".",
    "..",
    ":",
    "%3A",
    "%2F",
    "\\",
    "\0",
    "\n",
    "~",
    "~part",
    "é" * 130,
    "x" * 250,
)
NAMES = st.lists(st.sampled_from(PIECES), max_size=5).map("".join) | st.text(max_size=8)
DIDS = st.builds("{}:{}".format, st.sampled_from(("s", "a", "..", "/", ".", "", "/etc")), NAMES)
FILES = st.lists(st.builds(WantedFile, DIDS, st.none() | st.just("s:a") | DIDS), min_size=1, max_size=12)


@given(FILES, st.randoms())
def test_any_names_are_written_apart_within_the_folder(files: list[WantedFile], rng: Random) -> None:
    paths = local_paths(files)
    with TemporaryDirectory() as directory:
        folder = Path(os.path.realpath(directory))
        for path in paths:
            assert path.isprintable()
            assert not path.startswith(".")
            assert str(PurePosixPath(path)) == path
            assert folder in Path(os.path.realpath(folder / path)).parents
        for file, path in zip(files, paths):
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_bytes(ascii(file.did).encode())
            assert len(os.fsencode(f"{PurePosixPath(path).name}~part")) <= 255
            assert "~part/" not in f"{path}/"
        assert [(folder / path).read_text() for path in paths] == [ascii(file.did) for file in files]
    shuffled = rng.sample(files, len(files))
    assert dict(zip(shuffled, local_paths(shuffled))) == dict(zip(files, paths))


@pytest.mark.parametrize(
    ("collection", "places"),
    [
        (None, {"s:f": "s/f", "s:/store/f": "s/store/f", "t:f": "t/f"}),
        ("s:/a/b", {"s:f": "a/b/f", "s:MC/f": "a/b/MC/f", "s:/store/g": "a/b/g", "s:a..b": "a/b/a..b"}),
        ("s:d", {"s:/1/f": "d/1/f", "s:/2/f": "d/2/f"}),
        ("s:d", {"s:f": "d/s/f", "t:f": "d/t/f", "t:g": "d/g"}),
        ("s:d", {"s:a": "d/a~", "s:a/b": "d/a/b"}),
        ("s:d", {"s:MC/a": "d/MC/a~", "s:MC/a/b": "d/MC/a/b", "s:f~part": "d/f%7Epart"}),
        ("s:..", {"s:../x": "%2E%2E/%2E%2E/x", "s:a\\b\n": "%2E%2E/a%5Cb%0A"}),
        ("s:.ssh", {"s:.keep": "%2Essh/.keep"}),
        ("s:d", {f"s:{'x' * 250}": f"d/{'x' * 250}", f"s:{'x' * 250}.root": f"d/{'x' * 228}~.root"}),
    ],
)
def test_a_name_is_changed_only_as_far_as_it_must_be(collection: Optional[str], places: dict[str, str]) -> None:
    paths = local_paths([WantedFile(did, collection) for did in places])
    without_digests = [
        f"{start}~{end[16:]}" if sign else start for start, sign, end in (p.partition("~") for p in paths)
    ]
    assert without_digests == list(places.values())


def paths_on(platform, names):
    with mock.patch.object(local_names, "sys", SimpleNamespace(platform=platform)):
        return local_paths([WantedFile(f"s:{name}", "s:d") for name in names])


@pytest.mark.parametrize("platform", ["darwin", "win32"])
@pytest.mark.parametrize("names", [("a.root", "A.root"), ("\u00e9", "e\u0301"), ("a", "A/b")])
def test_names_are_kept_apart_where_the_file_system_takes_them_for_one(platform, names):
    assert paths_on("linux", names) == [f"d/{name}" for name in names]
    assert "~" in paths_on(platform, names)[0]


@pytest.mark.parametrize(
    ("name", "on_windows"),
    [
        ('a?*"<>|', "a%3F%2A%22%3C%3E%7C"),
        ("end./end ", "end%2E/end%20"),
        ("aux/NUL.tar.gz", "%61ux/%4EUL.tar.gz"),
        ("com1 .txt", "%63om1 .txt"),
        ("LONGNA~1.TXT", "LONGNA%7E1.TXT"),
        ("auxiliary/com10/a b.nul", "auxiliary/com10/a b.nul"),
    ],
)
def test_only_windows_gets_the_names_that_only_it_needs(name, on_windows):
    assert paths_on("win32", [name]) == [f"d/{on_windows}"]
    assert paths_on("linux", [name]) == paths_on("darwin", [name]) == [f"d/{name}"]


def test_a_true_name_with_a_leading_slash_has_its_folders_as_in_the_tree():
    assert local_paths([WantedFile("cms:/store/1/f", "cms:d", "/store/1/f")]) == ["d/store/1/f"]
