"""Tests that a file is replaced as a whole, and keeps its links, owner and mode."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Callable

import pytest

from nsync import files
from nsync.errors import ConfigError
from nsync.federation.instance_files import add_options
from tests.support import messages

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
    assert path.samefile(managed) and "instance = ska" in managed.read_text()
    assert (after.st_uid, after.st_gid, after.st_mode) == (before.st_uid, before.st_gid, before.st_mode)
    assert sorted(tmp_path.iterdir()) == [managed, path]


def test_only_a_plain_file_is_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match=messages.NOT_A_REGULAR_FILE):
        files.replace(tmp_path / "pipe", b"")
