"""Each file that a person saves gives the result of a clean one, or an error with the cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from nsync.common import files
from nsync.errors import ConfigError
from nsync.importing.remote.login import SourceLogin, completed, secret_in
from nsync.records.saved_json import UnreadableFile, values_in
from nsync.signing import SigningKey

URL = "https://rucio.example.org"
CONFIG = f"[client]\nrucio_host = {URL}\nauth_type = userpass\nusername = u\npassword = sécret\n"
DOORS = {
    "client config": (CONFIG, lambda path: completed(SourceLogin(), URL, path).password, "sécret"),
    "password": ("sécret\n", secret_in, "sécret"),
    "record": ('{"title":\n"Müller"}\n', values_in, [{"title": "Müller"}]),
    "key": ("07" * 32 + "\n", lambda path: SigningKey.load(path).public, SigningKey(b"\7" * 32).public),
}


def saved(folder: Path, data: bytes) -> Path:
    (path := folder / "saved").write_bytes(data)
    path.chmod(0o600)
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("door", DOORS)
def test_each_form_of_unicode_is_read(door: str, encoding: str, tmp_path: Path) -> None:
    text, read, expected = DOORS[door]
    assert read(saved(tmp_path, text.replace("\n", "\r\n").encode(encoding))) == expected


@pytest.mark.parametrize("door", DOORS)
def test_other_bytes_and_a_large_file_are_refused_with_their_cause(door: str, tmp_path: Path, monkeypatch) -> None:
    text, read, _ = DOORS[door]
    path = saved(tmp_path, f"{text}é".encode("latin-1"))
    with pytest.raises((ConfigError, UnreadableFile), match="save it as UTF-8"):
        read(path)
    monkeypatch.setattr(files, "TEXT_BYTES_MAX", 5)
    with pytest.raises((ConfigError, UnreadableFile), match="give a smaller file"):
        read(path)


@pytest.mark.parametrize(("old", "new", "cause"), [(URL, f'"{URL}"', "quotation"), ("userpass", "", "no auth_type")])
def test_a_wrong_value_of_a_client_config_is_named(old: str, new: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=cause):
        completed(SourceLogin(), URL, saved(tmp_path, CONFIG.replace(old, new).encode()))


@pytest.mark.parametrize("line", ["password = sécret", "sécret", "[client]"])
def test_a_wrong_line_of_a_client_config_is_named_and_not_quoted(line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="line 6") as refused:
        completed(SourceLogin(), URL, saved(tmp_path, f"{CONFIG}{line}\n".encode()))
    assert "sécret" not in str(refused.value)
    assert refused.value.__context__ is None
