"""Runs Rucio's REST server with nsync in the process of a test, and sends it requests as users of
other instances do."""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from flask.testing import FlaskClient
from rucio.common.config import config_remove_option, get_config
from rucio.core.authentication import TOKENREGION
from rucio.db.sqla import session as rucio_session
from sqlalchemy import Engine, event
from werkzeug.serving import make_server
from werkzeug.test import TestResponse

from nsync.instance.server_limits import NUMBER_MAX, ServerLimits
from nsync.rucio_access.host.engine import server_engine, upload_engine
from nsync.signing import SigningKey
from nsync.store import documents, token_key
from nsync.store.peers import running_nodes
from nsync.store.sql.transactions import writing
from nsync.store.token_key import LIFETIME_S, TokenKey
from nsync.web.auth import tokens
from nsync.web.limits import turns
from nsync.web.limits.shares import ThreadShares
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import AUTHOR, KEYS, learn_documents

NO_LIMITS = ServerLimits._make(NUMBER_MAX for _ in ServerLimits._fields)


def application() -> Any:
    """Returns Rucio's Flask application, with nsync loaded."""
    from nsync.web.wsgi import application as made

    return made


@contextmanager
def serving(instance: Instance, limits: ServerLimits = NO_LIMITS) -> Iterator[FlaskClient]:
    """Connects Rucio's server with the database of `instance`, and yields a client. The public
    routes are on."""
    learn_documents(instance.engine)
    with writing(instance.engine) as connection:
        documents.put_in_effect(connection, instance.name)
        token_key.renew(connection, AUTHOR[instance.name], KEYS[instance.name].sign, int(time.time()))
    before = rucio_session._ENGINE, rucio_session._MAKER
    rucio_session._ENGINE, rucio_session._MAKER = instance.engine, None
    server_engine()  # this may replace the pool of `instance`, so it comes before a test holds a connection
    TOKENREGION.invalidate()
    shares, counted = turns.shares, ThreadShares(limits)
    get_config().read_dict({"nsync": {"public": "true"}})
    try:
        client = application().test_client()
        turns.shares = lambda: counted  # type: ignore[assignment]
        yield client
    finally:
        turns.shares = shares
        config_remove_option("nsync", "public")
        for engine in (server_engine(), upload_engine()):
            _close_with(instance, engine)
        rucio_session._ENGINE, rucio_session._MAKER = before


def _close_with(instance: Instance, engine: Engine) -> None:
    """Keeps the connections of `engine` until the instance is closed. Many tests serve it again and
    again, and a new connection costs more than a request."""
    event.listen(instance.engine, "engine_disposed", lambda _: engine.dispose(), once=True)


def tell_of_node(ended: bool = False) -> None:
    """Lets the server believe that its node runs. Otherwise readers take no list as final."""
    tomorrow_ms = int((time.time() + 86400) * 1000)
    node = running_nodes.NodeRecord(running_nodes.this_process(), tomorrow_ms, ended=ended)
    running_nodes.write(rucio_session.get_engine(), node)


@contextmanager
def listening() -> Iterator[str]:
    """Lets the server that is `serving` answer on the loopback address. Yields its URL."""
    tell_of_node()
    http = make_server("127.0.0.1", 0, application(), threaded=True)
    thread = threading.Thread(target=http.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{http.port}"
    finally:
        http.shutdown()
        thread.join()
        http.server_close()


def guest_token(home: str, host: str, account: str = "alice") -> str:
    """Returns a token with which a user of `home` can work at `host`."""
    key = SigningKey(bytes([9]) * 32)
    said = AUTHOR[home] + key.public + (int(time.time()) + LIFETIME_S).to_bytes(8, "big")
    return tokens.issue(TokenKey(key.seed, said + KEYS[home].sign("token-key", said)), home, account, host)[0]


def ask(client: FlaskClient, token: str, method: str, path: str, body: Any = None, **headers: str) -> TestResponse:
    """Sends a request as Rucio's client does, and reads the whole answer."""
    data = None if body is None else json.dumps(body)
    answer = client.open(path, method=method, data=data, headers={"X-Rucio-Auth-Token": token, **headers})
    answer.get_data()
    return answer


assert sys.modules  # Rucio reads its configuration when it is imported (tests.conftest)
