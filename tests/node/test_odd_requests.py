"""Tests that no odd body gives status 500 on the paths of a node that anybody may call."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection

from nsync.common.clocks import wall_ms
from nsync.store import join_requests
from nsync.store.sql.transactions import writing
from nsync.transport.protocol import messages
from tests.support.nodes import LOOPBACK, Federation
from tests.support.waiting import wait_until

SECRET = bytes(16)
ODD = ("[" * 2000 + "]" * 2000, '"a\\u001b\\u0000"', '"a\\ud800"', "9" * 5000, "1e999", "null")


def test_an_odd_request_to_join_or_an_odd_document_is_no_failure(template_database, tmp_path) -> None:
    organisation = {"name": "dune", "roots": ["ab" * 32], "threshold": 1, "scopes": ["dune."], "dois": []}
    sound = {"secret": SECRET.hex(), "organisation": organisation, "url": "https://dune.example.org"}
    shapes = ["@", *({**sound, key: "@"} for key in sound)]
    shapes += [{**sound, "organisation": {**organisation, key: "@"}} for key in ("name", "threshold", "scopes")]
    asked = [("join", json.dumps(shape).replace('"@"', odd).encode()) for shape in shapes for odd in ODD]
    asked += [("documents", body) for odd in ODD for body in (odd.encode(), messages.encode_documents([], [odd]))]

    with closing(Federation(template_database, tmp_path)) as federation:
        atlas = federation.site("atlas")
        with writing(atlas.engine) as connection:
            join_requests.invite(connection, SECRET, wall_ms())
        node = atlas.serve()
        statuses: list[int] = []

        def is_answered(number: int) -> bool:
            """Sends from an address of its own, since each has a budget."""
            path, body = asked[number]
            source = (f"127.0.1.{number + 1}", 0)
            with closing(HTTPConnection(LOOPBACK, federation.ports["atlas"], 20, source)) as connection:
                connection.request("POST", messages.PATH + path, body)
                statuses.append(connection.getresponse().status)
            return statuses[-1] not in (429, 503)  # both say "try again"

        for number in range(len(asked)):
            wait_until(lambda number=number: is_answered(number), node.said)
            assert statuses[-1] < 500, (asked[number][1][:300], node.said())
        assert 400 in statuses
