"""Tests how the configuration file of Rucio's server is found."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nsync.rucio_bridge.host import server_file

CONFIG = """\
# of the operators of ska
[database]
default = postgresql+psycopg://rucio@db/rucio  ; 50% of all connections

[nsync]
listen = 127.0.0.1:8440
[api]
endpoints_add = nsync"""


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
