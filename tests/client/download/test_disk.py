"""Tests that the reader's side needs nothing of POSIX. On Linux, Windows is imitated."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nsync.client.download.disk import PartFile
from tests.support.web.downloading import here
from tests.support.web.made_up_members import members  # noqa: F401 - a fixture

ROOT = Path(__file__).parents[3]
NSYNC = "from nsync.cli.main import main; main()"


@pytest.fixture
def world(members, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    return members


def run(program, *words, code=0):
    program = f"from tests.support.programs.like_windows import imitate; imitate(); {program}"
    done = subprocess.run(
        [sys.executable, "-c", program, *words], capture_output=True, encoding="utf-8", errors="replace"
    )
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(("command", "printed"), [("query", "s:d"), ("cite", "J/ψ"), ("files", "/data/f")])
def test_the_commands_of_readers_run(command, printed, world):
    world.publish("s:d", {"f": b"data"}, document={"title": "J/ψ"})
    assert printed in run(NSYNC, command, "s:d")


def test_files_are_streamed_and_copied(world):
    world.publish("s:d", {"f": b"data"})
    run("import fsspec; fs = fsspec.filesystem('nsync'); assert fs.cat_file('s:f', 1) == b'ata'; fs.get('s:f', 'f')")
    assert here() == {"f": b"data"}


def test_each_name_is_stored_apart(world):
    contents = {name: name.encode() + b"\n\x1a" for name in ("a", "A", "a.", "aux.txt", "b*/c?", "J/ψ")}
    world.publish("s:d", {**contents, "empty": b""})
    run(NSYNC, "download", "s:d")
    stored = {path.casefold(): data for path, data in here().items()}
    assert sorted(stored.values()) == sorted([b"", *contents.values()])


def test_parts_are_locked_continued_and_removed(world):
    files = world.publish("s:d", dict.fromkeys(("begun", "changed", "lost", "locked"), b"data"))
    del world.atlas.stored["/data/lost"], world.cms.stored["/data/lost"]
    Path("d").mkdir()
    Path("d/begun~part").write_bytes(b"da")
    Path("d/changed").write_bytes(b"mine")
    with PartFile(Path("d/locked~part"), files["locked"], int):
        assert "s:locked  FAILED  another download is writing" in run(NSYNC, "download", "s:d", code=1)
    assert here() == {"d/begun": b"data", "d/changed": b"data", "d/changed.old": b"mine"}
