"""Tests that a file is replaced as a whole, and keeps its links, owner and mode."""

from __future__ import annotations

import errno
import os
from datetime import datetime, timezone
from pathlib import Path
from typing import Callable
from unittest.mock import Mock

import pytest

from nsync import ConfigError, SigningKey
from nsync.common import files
from nsync.federation.instance_files import add_options
from nsync.transport.http import tls

CONFIG = """\
# of the operators of ska
[database]
default = postgresql+psycopg://rucio@db/rucio  ; 50% of all connections

[nsync]
listen = 127.0.0.1:8440
[api]
endpoints_add = nsync"""
WANTED = {"nsync": {"instance": "ska", "listen": "0.0.0.0:443"}, "new": {"one": "1"}}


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
    assert path.samefile(managed)
    assert "instance = ska" in managed.read_text()
    assert (after.st_uid, after.st_gid, after.st_mode) == (before.st_uid, before.st_gid, before.st_mode)
    assert sorted(tmp_path.iterdir()) == [managed, path]


def test_only_a_plain_file_is_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="not a regular file"):
        files.replace(tmp_path / "pipe", b"")


# ---- secret files

WRITERS = {
    "nsync.key": lambda folder: SigningKey.generate().save(folder / "nsync.key"),
    "tls.key": lambda folder: tls.make_certificate(folder, datetime.now(timezone.utc)),
}


@pytest.mark.parametrize("name", WRITERS)
def test_the_file_is_flushed_before_it_has_its_name_and_then_its_folder(name, tmp_path, monkeypatch):
    key, flushed = tmp_path / name, []
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append((os.fstat(descriptor).st_ino, key.exists())))
    WRITERS[name](tmp_path)
    assert flushed[:2] == [(key.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
    assert (key.stat().st_mode & 0o777, key.stat().st_nlink) == (0o600, 1)


@pytest.mark.parametrize("name", WRITERS)
def test_a_full_disk_leaves_nothing(name, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    with pytest.raises(ConfigError, match="No space left"):
        WRITERS[name](tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("accident", ["no hard links", "another process is faster"])
@pytest.mark.parametrize("name", WRITERS)
def test_a_key_is_never_overwritten(name, accident, tmp_path, monkeypatch):
    if accident == "no hard links":
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "not permitted")))
    else:
        monkeypatch.setattr(os.path, "lexists", lambda _: False)
    WRITERS[name](tmp_path)
    first = (tmp_path / name).read_bytes()
    with pytest.raises(ConfigError, match="never overwritten"):
        WRITERS[name](tmp_path)
    assert (tmp_path / name).read_bytes() == first
