"""Tests that `nsync join` asks a node again that is restarting."""

from __future__ import annotations

import asyncio

import pytest

from nsync.errors import TransportError
from nsync.federation import membership


@pytest.mark.parametrize("failures", [0, membership.TRIES - 1, membership.TRIES])
def test_a_node_that_restarts_is_asked_again(monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    monkeypatch.setattr(membership, "POLL_S", 0.0)
    answers = iter([*[TransportError("refused")] * failures, None])

    async def request() -> str:
        if (error := next(answers)) is not None:
            raise error
        return "documents"

    if failures < membership.TRIES:
        assert asyncio.run(membership.ask(request)) == "documents"
    else:
        with pytest.raises(TransportError, match="refused"):
            asyncio.run(membership.ask(request))
