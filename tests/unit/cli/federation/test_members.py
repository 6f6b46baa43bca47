"""Tests that `nsync join` asks a node again that is restarting."""

from __future__ import annotations

import asyncio

import pytest

from nsync.cli.federation import members
from nsync.errors import TransportError


@pytest.mark.parametrize("failures", [0, members.TRIES - 1, members.TRIES])
def test_a_node_that_restarts_is_asked_again(monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    monkeypatch.setattr(members, "POLL_S", 0.0)
    answers = iter([*[TransportError("refused")] * failures, None])

    async def request() -> str:
        if (error := next(answers)) is not None:
            raise error
        return "documents"

    if failures < members.TRIES:
        assert asyncio.run(members.ask(request)) == "documents"
    else:
        with pytest.raises(TransportError, match="refused"):
            asyncio.run(members.ask(request))
