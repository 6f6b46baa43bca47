"""Tells the node that a server of this Rucio has loaded nsync (`instance.rucio_server`)."""

from __future__ import annotations

import logging
import time

import flask
from sqlalchemy.exc import SQLAlchemyError

from nsync.instance import rucio_server
from nsync.store import migrations
from nsync.web.auth import accounts

LOG = logging.getLogger(__name__)

RENEW_S = 3600
"""How often the note is written again. It counts for much longer."""
RETRY_S = 10
"""The pause after a try that has found no tables of nsync, or has failed."""


class Presence:
    """Writes the note for one process of the server."""

    def __init__(self) -> None:
        self._due_s = 0.0

    def after_request(self, response: flask.Response) -> flask.Response:
        """Lets the note be written once the answer is sent, so that no user waits for it."""
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + RETRY_S
            response.call_on_close(self._note)
        return response

    def _note(self) -> None:
        now_ms = time.time_ns() // 1_000_000
        try:
            with accounts.writing() as session:
                connection = session.connection()
                if migrations.current(connection) is None:
                    return
                if now_ms - (rucio_server.seen_ms(connection) or 0) >= RENEW_S * 1000:
                    rucio_server.note_seen(connection, now_ms)
        except SQLAlchemyError as error:
            LOG.debug("the node cannot be told now that this server has nsync: %s", error)
            return
        self._due_s = time.monotonic() + RENEW_S
