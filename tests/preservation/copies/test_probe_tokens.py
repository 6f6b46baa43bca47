"""Tests that a check asks for a token as Rucio's reaper does."""

from __future__ import annotations

from pathlib import Path

import pytest
from rucio.core import oidc

from nsync.errors import ConfigError
from nsync.preservation.verify.credentials import operator_access
from tests.support.bridge import storage
from tests.support.databases.instances import Instance
from tests.support.scenarios.daemons import as_rucio
from tests.support.web.recording_storage import protocol


def test_only_an_rse_with_oidc_support_gets_a_token_for_reading(
    instances: list[Instance], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    atlas = instances[0]
    for name in ("X509_USER_PROXY", "BEARER_TOKEN", "BEARER_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    for name in ("TOKENS", "PLAIN"):
        storage.add_rse(atlas, protocol("davs", 443, f"/{name}/", "webdav", hostname="se.example.org"), name=name)
    storage.set_attribute(atlas, "oidc_support", True, "TOKENS")
    monkeypatch.setattr(oidc, "request_token", lambda audience, scope: f"{audience}|{scope}")

    def tokens() -> list[str | None]:
        with as_rucio(atlas):
            return [operator_access().token_for(name) for name in ("TOKENS", "PLAIN")]

    assert tokens() == ["se.example.org|storage.read:/TOKENS/", None]
    monkeypatch.setenv("BEARER_TOKEN_FILE", str(path := tmp_path / "token"))
    with pytest.raises(ConfigError, match="cannot be read"):
        tokens()
    path.write_text("a.b.c\r\n", encoding="utf-16")
    assert tokens() == ["a.b.c", None]
    storage.set_attribute(atlas, "nsync_source", "import records", "TOKENS")
    assert tokens() == [None, None]
    storage.set_attribute(atlas, "nsync_vouched", True, "TOKENS")
    assert tokens() == ["a.b.c", None]
    path.write_text("a.b.c\nd.e.f\n")
    with pytest.raises(ConfigError, match="one token"):
        tokens()
