"""Provides a server with a private scope, and with one in which a guest has every right."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account_limit import set_local_account_limit
from rucio.core.replica import add_replicas
from rucio.core.rse import add_rse, add_rse_attribute, get_rse_id

from nsync.core.namespace.ops import VERBS, Grant, encode_grant
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.prepared import EACH_KIND, SQLITE
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.guest_server import ask, guest_token, serving

SHARED, PRIVATE = "atlas.shared", "atlas.private"
GUEST = "guest-cms"


@pytest.fixture(scope="module", params=EACH_KIND)
def atlas(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Instance, FlaskClient]]:
    """Provides atlas and its server. On PostgreSQL, Rucio has a schema of its own."""
    if request.param == SQLITE:
        template = request.getfixturevalue("template_database")
        with attacked(Instance(template, tmp_path_factory.mktemp("attacks"), "atlas", [SHARED], durable=False)) as made:
            yield made
        return
    server, template = request.getfixturevalue("postgres_server"), request.getfixturevalue("rucio_on_postgres")
    with server.database(template=template) as url, attacked(PostgresInstance(url, "atlas", [SHARED])) as made:
        yield made


@contextmanager
def attacked(made: Instance) -> Iterator[tuple[Instance, FlaskClient]]:
    """Gives cms all rights in one scope, and fills this scope and a private one."""
    for scope in (SHARED, PRIVATE):
        made.add_scope(scope)
    made.add_files(SHARED, ["open.f0"])
    made.add_files(PRIVATE, ["secret.f"])
    made.add_did(SHARED, "open")
    made.attach(SHARED, "open", [(SHARED, "open.f0"), (PRIVATE, "secret.f")])
    made.add_rule(PRIVATE, "secret.f")
    made.bridge.publish_ops([encode_grant(Grant("cms", SHARED, "", tuple(sorted(VERBS)), None))], made.now_ms)
    made.work()
    with serving(made) as client:
        assert ask(client, guest_token("cms", "atlas"), "GET", f"/accounts/{GUEST}").status_code == 200
        with made.session() as session:
            disk = get_rse_id("DISK", session=session)
            set_local_account_limit(InternalAccount(GUEST), disk, 10**9, session=session)
            add_rse_attribute(add_rse("VAULT", session=session), "mock", "True", session=session)
            add_rse_attribute(disk, "rule_approvers", "carol", session=session)
            hers = {"scope": InternalScope(SHARED), "name": "hers.f", "bytes": 1, "adler32": "00000001", "state": "C"}
            add_replicas(disk, [hers], ROOT, session=session)
        yield made, client
    made.close()


def files(*names: str, scope: str = SHARED, **changes: Any) -> dict[str, Any]:
    """Describes an upload into a dataset of atlas."""
    content = {"bytes": 3, "adler32": "0" * 8, "md5": "0" * 32}
    described = [{"scope": scope, "name": name, **content, **changes} for name in names]
    return {"rse": "DISK", "dataset": {"scope": SHARED, "name": "open"}, "files": described}
