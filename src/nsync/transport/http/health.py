"""Tells load balancers, orchestrators and operators whether this node is well.

    GET /health/live     200 {"alive": true}                    the event loop answers
    GET /health/ready    200 {"ready": true, "reasons": {}}     the node can do all its work
                         503 {"ready": false, "reasons": {…}}   what it cannot do, by name, each
                                                                with what to do about it

The reasons come from the table of checks (monitoring). Anybody may call it. So the texts are
fixed, without paths, names or errors. The checks run at most once in CHECK_S_MIN, and all who call
meanwhile get the same answer. So a request costs little.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import Callable, Optional

from aiohttp import web

logger = logging.getLogger("nsync.transport.http.health")

CHECK_S_MIN = 1.0
"""How long one answer is used."""

CHECK_S_MAX = 5.0
"""How long the checks may take, with the time that they wait for the database."""

Reasons = dict[str, str]
"""The problems of a node by name, each with what to do about it. Empty if there are none."""

NO_DATABASE = {"database": "the database does not answer; see the node's log"}


class Health:
    """Answers the two requests. `check` is called on the event loop."""

    def __init__(self, check: Callable[[], Awaitable[Reasons]], s_max: float = CHECK_S_MAX) -> None:
        self._check = check
        self._s_max = s_max
        self._answer: Optional[asyncio.Task[Reasons]] = None
        self._until = 0.0

    def add_to(self, app: web.Application) -> None:
        """Adds both routes to `app`."""
        app.router.add_get("/health/live", self._live)
        app.router.add_get("/health/ready", self._ready)

    async def _live(self, _: web.Request) -> web.StreamResponse:
        return web.json_response({"alive": True})

    async def _ready(self, _: web.Request) -> web.StreamResponse:
        reasons = await self.reasons()
        return web.json_response({"ready": not reasons, "reasons": reasons}, status=503 if reasons else 200)

    async def reasons(self) -> Reasons:
        """Returns why the node is not ready. The answer is at most CHECK_S_MIN old."""
        now = asyncio.get_running_loop().time()
        if self._answer is None or (self._answer.done() and now >= self._until):
            self._until = now + CHECK_S_MIN
            self._answer = asyncio.ensure_future(self._run_check())
        return await asyncio.shield(self._answer)

    async def _run_check(self) -> Reasons:
        try:
            return await asyncio.wait_for(self._check(), self._s_max)
        except asyncio.TimeoutError:
            return NO_DATABASE
        except Exception:
            logger.exception("the health check failed")
            return {"node": "its health check failed; see the node's log"}
