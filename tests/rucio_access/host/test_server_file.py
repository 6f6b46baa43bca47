"""Tests how the configuration file of Rucio's server is found."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nsync.errors import ConfigError
from nsync.rucio_access.host import server_file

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
    [
        ("utf-8-sig", "byte order mark"),
        ("utf-16", "is in UTF-16"),
        ("utf-16-be", "UTF-16-BE"),
        ("cp1252", "line 3"),
    ],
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
    assert os.environ["RUCIO_CONFIG"] == str(path)
    assert cause in str(server_file.why_unreadable())


SERVER = "[database]\ndefault = oracle://\n"
TEXTS = {"client": "[client]\n", "server": SERVER, "node": f"{SERVER}[nsync]\ninstance = ska\n"}
SIDECAR = f"[nsync]\ninstance = ska\nsidecar = 0a1b\n\n{SERVER}"
USUAL = "nsync/sidecar/rucio.cfg"


@pytest.mark.parametrize(
    ("of_host", "named", "written"),
    [
        (None, None, USUAL),
        ("client", None, USUAL),
        ("server", None, USUAL),
        ("node", None, None),
        (None, "client", USUAL),
        (None, "server", None),
        (None, "node", None),
        ("node", "new", "new"),
    ],
)
def test_the_file_of_a_sidecar_is_found_again_and_no_other_is_taken(tmp_path, monkeypatch, of_host, named, written):
    for name, text in TEXTS.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    monkeypatch.setattr(server_file, "_candidates", lambda: [tmp_path / (of_host or "none")])

    def begin_command():
        variables = {"XDG_CONFIG_HOME": str(tmp_path), **({"RUCIO_CONFIG": str(tmp_path / named)} if named else {})}
        monkeypatch.setattr(os, "environ", variables)
        server_file.use_server_file()

    begin_command()
    if written is None:
        with pytest.raises(ConfigError, match="is not the configuration of a sidecar"):
            server_file.for_sidecar()
        return
    path = server_file.for_sidecar()
    assert path == tmp_path / written
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(SIDECAR, encoding="utf-8")
    begin_command()
    assert Path(os.environ["RUCIO_CONFIG"]) == server_file.for_sidecar() == path
