"""Tests that nsync adds its options to rucio.cfg without changing anything else there."""

from __future__ import annotations

import configparser
from pathlib import Path

import pytest

from nsync.errors import ConfigError
from nsync.federation.instance_files import add_options, as_text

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


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("[nsync]\r\nPublic: false\r\n[api]\r\npublic = no", "[nsync]\r\nPublic: true\r\n[api]\r\npublic = no"),
        ("[nsync]\n# public = false\npublic=\n", "[nsync]\n# public = false\npublic=true\n"),
        ("[DEFAULT]\npublic = false\n[nsync]\n", "[DEFAULT]\npublic = false\n[nsync]\npublic = true\n"),
    ],
)
def test_only_the_value_of_a_replaced_option_changes(before: str, after: str, tmp_path: Path) -> None:
    path = tmp_path / "rucio.cfg"
    path.write_bytes(before.encode())
    assert add_options(path, {"nsync": {"public": "true"}}, replaced=["public"]) == []
    assert path.read_bytes().decode() == after
