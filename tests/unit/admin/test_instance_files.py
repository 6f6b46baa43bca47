"""Tests that nsync adds its options to rucio.cfg without changing anything else there."""

from __future__ import annotations

import configparser
import os
from pathlib import Path
from typing import Callable

import pytest

from nsync import files
from nsync.admin.instance_files import add_options, as_text
from nsync.errors import ConfigError
from nsync.rucio_bridge.host import server_file

CONFIG = """\
# of the operators of ska
[database]
default = postgresql+psycopg://rucio@db/rucio  ; 50% of all connections

[nsync]
listen = 127.0.0.1:8440
[api]
endpoints_add = nsync"""
WANTED = {"nsync": {"instance": "ska", "listen": "0.0.0.0:443"}, "new": {"one": "1"}}


def test_other_lines_and_values_stay(tmp_path: Path) -> None:
    path = tmp_path / "rucio.cfg"
    path.write_text(CONFIG)
    path.chmod(0o640)
    assert add_options(path, WANTED) == ["[nsync] listen = 0.0.0.0:443"]
    assert path.read_text() == CONFIG.replace("[nsync]\n", "[nsync]\ninstance = ska\n") + "\n\n[new]\none = 1\n"
    assert path.stat().st_mode & 0o777 == 0o640
    before = path.read_text()
    add_options(path, WANTED)
    assert path.read_text() == before, "a second run changes nothing"


def test_what_cannot_be_written_is_told(tmp_path: Path) -> None:
    path = tmp_path / "rucio.cfg"
    path.write_text(CONFIG)
    (tmp_path / "rucio.cfg.new").mkdir()  # root may write everywhere
    with pytest.raises(ConfigError, match="cannot be written"):
        add_options(path, WANTED)
    assert path.read_text() == CONFIG
    assert as_text({"nsync": {"instance": "ska"}}) == "[nsync]\ninstance = ska\n\nRUCIO_CFG_NSYNC_INSTANCE=ska"


@pytest.mark.parametrize("text", [CONFIG.replace("\n", "\r\n"), CONFIG.replace("\nlisten", "\n  # it\n  listen")])
def test_line_ends_and_indented_options_stay_what_they_are(text: str, tmp_path: Path) -> None:
    path = tmp_path / "rucio.cfg"
    path.write_bytes(text.encode())
    add_options(path, {"nsync": {"key": "/100%/nsync.key"}})
    read = configparser.ConfigParser()
    read.read(path)
    assert dict(read["nsync"]) == {"key": "/100%/nsync.key", "listen": "127.0.0.1:8440"}
    assert path.read_bytes().count(b"\r") in (0, path.read_bytes().count(b"\n"))
    assert add_options(path, {"nsync": {"key": "/100%/nsync.key"}}) == []


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_a_replaced_file_keeps_its_links_owner_and_mode(link: Callable[[Path, Path], None], tmp_path: Path) -> None:
    managed, path = tmp_path / "managed.cfg", tmp_path / "rucio.cfg"
    managed.write_text(CONFIG)
    managed.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(managed, 4711, 4712)
    before = managed.stat()
    link(managed, path)
    add_options(path, WANTED)
    after = managed.stat()
    assert path.samefile(managed) and "instance = ska" in managed.read_text()
    assert (after.st_uid, after.st_gid, after.st_mode) == (before.st_uid, before.st_gid, before.st_mode)
    assert sorted(tmp_path.iterdir()) == [managed, path]


def test_only_a_plain_file_is_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="no plain file"):
        files.replace(tmp_path / "pipe", b"")


@pytest.mark.parametrize(
    ("encoding", "cause"),
    [("utf-8-sig", "byte order mark"), ("utf-16", "is in UTF-16"), ("utf-16-be", "UTF-16-BE"), ("cp1252", "line 3")],
)
def test_a_file_that_rucio_cannot_read_is_named_and_not_passed_over(
    encoding: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, other = tmp_path / "rucio.cfg", tmp_path / "etc" / "rucio.cfg"
    path.write_text("[database]\ndefault = sqlite://\n# by René\n", encoding=encoding)
    other.parent.mkdir()
    other.write_text(CONFIG)
    monkeypatch.setenv("RUCIO_CONFIG", str(path))
    monkeypatch.setenv("RUCIO_HOME", str(tmp_path))
    server_file.use_server_file()
    assert os.environ["RUCIO_CONFIG"] == str(path) and cause in str(server_file.why_unreadable())
