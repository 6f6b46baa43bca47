"""Measures how much CPU time nsync adds to a request to Rucio's server, and how much a request of a
user of another instance takes.

The server runs in this process, on SQLite. Requests of own users are sent in turn to Rucio with
nsync and to Rucio without it.
"""

from __future__ import annotations

import logging
import secrets
import statistics
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path

from benchmarks import instances
from benchmarks.results import Goal, Row, timed

NAMES = ("guests_cost_own_users_ms", "guest_request_ms")
GOALS = {
    "guests_cost_own_users_ms": Goal(most=0.2),
}
ROUNDS, REQUESTS = 11, 50
PATH = "/dids/atlas.shared/d1"


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Measures both times. They do not depend on `entries`."""
    logging.disable(logging.WARNING)  # Rucio warns of its own defaults with each write
    with instances.on_sqlite(directory, "atlas", ["atlas.shared"]) as atlas:
        from rucio.common.constants import DEFAULT_VO  # only now is there a configuration of Rucio
        from rucio.common.types import InternalAccount
        from rucio.core.permission import permission_modules
        from rucio.db.sqla import models
        from tests.support.web.guest_server import application, ask, guest_token, serving

        atlas.add_scope("atlas.shared")
        atlas.add_did("atlas.shared", "d1")
        atlas.work()
        own = secrets.token_hex()
        until = datetime.now(timezone.utc).replace(tzinfo=None) + timedelta(hours=1)
        with atlas.session() as session:
            session.add(models.Token(token=own, account=InternalAccount("root"), identity="root", expired_at=until))
        with serving(atlas) as client:
            app = application()
            hooks = app.before_request_funcs[None], app.after_request_funcs[None]

            def cpu_ms(token: str) -> float:
                def work() -> None:
                    for _ in range(REQUESTS):
                        assert ask(client, token, "GET", PATH).status_code == 200
                        if token == own:  # a permission is checked too
                            assert (
                                ask(client, token, "POST", f"{PATH}/meta/campaign", {"value": "x"}).status_code == 201
                            )

                return timed(work).cpu_s * 1000 / REQUESTS

            def alone(measured: Callable[[], float]) -> float:
                app.before_request_funcs[None], app.after_request_funcs[None] = [], []
                guarded = permission_modules[DEFAULT_VO]
                permission_modules[DEFAULT_VO] = guarded._site
                try:
                    return measured()
                finally:
                    app.before_request_funcs[None], app.after_request_funcs[None] = hooks
                    permission_modules[DEFAULT_VO] = guarded

            cpu_ms(own)
            turns = [(cpu_ms(own), alone(lambda: cpu_ms(own))) for _ in range(ROUNDS)]
            guests = [cpu_ms(guest_token("cms", "atlas")) for _ in range(ROUNDS)]
    bare = statistics.median(without for _, without in turns)
    more = statistics.median(with_ - without for with_, without in turns)
    what = f"ms of CPU more for a read and a write of a user of this instance, of {bare:.2f} without nsync"
    yield Row(NAMES[0], more, what, {"ours": bare + more, "rival": bare})
    yield Row(NAMES[1], statistics.median(guests), "ms of CPU for a read of a user of another instance")
