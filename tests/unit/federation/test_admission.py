"""Tests that `nsync join` asks a node again that is restarting."""

from __future__ import annotations

import asyncio

import pytest

from nsync.errors import TransportError
from nsync.federation import admission


@pytest.mark.parametrize("failures", [0, admission.TRIES - 1, admission.TRIES])
def test_a_node_that_restarts_is_asked_again(monkeypatch: pytest.MonkeyPatch, failures: int) -> None:
    monkeypatch.setattr(admission, "POLL_S", 0.0)
    answers = iter([*[TransportError("refused")] * failures, None])

    async def request() -> str:
        if (error := next(answers)) is not None:
            raise error
        return "documents"

    if failures < admission.TRIES:
        assert asyncio.run(admission.ask(request)) == "documents"
    else:
        with pytest.raises(TransportError, match="refused"):
            asyncio.run(admission.ask(request))
