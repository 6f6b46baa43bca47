"""Tests that `nsync login` gives the command `rucio` no token that it would hand to storage."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from nsync.cli import login
from nsync.client.reader.errors import ServerTooOld
from nsync.web.auth import tokens
from tests.support.web.storage_site import SESSION, running


def test_a_jwt_of_an_older_server_is_refused(template_database, tmp_path, monkeypatch):
    monkeypatch.setattr(tokens, "opaque", lambda jwt: jwt)  # as release 0.8.0, before it has reached the host
    monkeypatch.setattr(login, "_other_member", lambda *_: {"rucio": "https://cms.invalid", "account": "guest-atlas"})
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with running(template_database, tmp_path, monkeypatch) as site:
        site.log_in(SESSION)
        with pytest.raises(ServerTooOld):
            CliRunner().invoke(login.login, ["cms"], catch_exceptions=False)
        assert not (tmp_path / "nsync").exists()
