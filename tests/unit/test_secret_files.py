"""Tests that a secret file is whole or absent, is flushed with its folder, and is never
replaced."""

from __future__ import annotations

import errno
import os
from datetime import datetime, timezone
from unittest.mock import Mock

import pytest

from nsync import ConfigError, SigningKey
from nsync.transport.http import tls

WRITERS = {
    "nsync.key": lambda folder: SigningKey.generate().save(folder / "nsync.key"),
    "tls.key": lambda folder: tls.make_certificate(folder, datetime.now(timezone.utc)),
}
pytestmark = pytest.mark.parametrize("name", WRITERS)


def test_the_file_is_flushed_before_it_has_its_name_and_then_its_folder(name, tmp_path, monkeypatch):
    key, flushed = tmp_path / name, []
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append((os.fstat(descriptor).st_ino, key.exists())))
    WRITERS[name](tmp_path)
    assert flushed[:2] == [(key.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
    assert (key.stat().st_mode & 0o777, key.stat().st_nlink) == (0o600, 1)


def test_a_full_disk_leaves_nothing(name, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    with pytest.raises(ConfigError, match="No space left"):
        WRITERS[name](tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("accident", ["no hard links", "another process is faster"])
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
