"""Tests that odd names get right answers, or a named problem, if one side runs release 0.2.0."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, gunicorn_config, server_environment
from nsync.testbed.layout import Layout
from nsync.testbed.policies.server import NO_DECODE
from nsync.web.query.release_0_2 import MISREAD
from tests.sites.site import configure
from tests.support.testbeds import NSYNC, operate, run, running
from tests.support.web.odd_names import NAMES, asked, file_of
from tests.support.web.released_server import await_server, server

pytestmark = [pytest.mark.servers, pytest.mark.long, pytest.mark.timeout(900)]

SCOPE = "atlas.odd"
FILL = f"""
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, replica, rse, scope
from rucio.db.sqla.session import get_session

session, root, here = get_session()(), InternalAccount("root"), InternalScope({SCOPE!r})
scope.add_scope(here, root, session=session)
for name, file in {[(name, file_of(name)) for name in NAMES]!r}:
    files = [dict(scope=here, name=file, bytes=1, adler32="00000001")]
    replica.add_replicas(rse.get_rse_id("CERN-PROD_DATADISK", session=session), files, root, session=session)
    did.add_did(here, name, "DATASET", root, session=session)
    did.attach_dids(here, name, files, root, session=session)
session.commit()
"""
ENDS_AS_A_PATH = {
    "a/files",
    "a/meta",
    "a/dids",
    "a/status",
    "a/parents",
    "a/dids/history",
    "dids/search",
    "files",
    "guid",
}


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    """Provides a testbed without servers, where cms may read the DIDs of atlas."""
    with running(layout.plan(tmp_path_factory.mktemp("names"), 2)) as made:
        atlas = made.instance("atlas")
        subprocess.run([sys.executable, "-c", FILL], env=server_environment(atlas), check=True)
        operate(atlas, "grant", "add", "cms", SCOPE, "read")
        # Release 0.2.0 reports a 429 without a retry, and a fast machine exceeds the default rate.
        configure(atlas.server_config, nsync={"guest_requests_per_s": "10000"})
        for instance in made.instances:
            control.kill(made, instance.name, "server")
            await_server(instance, is_up=False)
        yield made


@pytest.mark.parametrize("slashes", ["decoded", "NoDecode"])
@pytest.mark.parametrize("released", ["atlas", "cms"])
def test_no_answer_is_about_another_did(bed: Layout, released: str, slashes: str) -> None:
    """cms asks atlas. A released cms itself takes the end of a name for a part of the path."""
    config: Path = gunicorn_config(bed.instance("atlas"))
    config.write_text(config.read_text().removesuffix(NO_DECODE) + (NO_DECODE if slashes == "NoDecode" else ""))
    alice = client_environment(bed.instance("cms"), "alice")
    with ExitStack() as servers:
        for instance in bed.instances:
            servers.enter_context(server(instance, instance.name == released))
        found = asked(alice, "by_nsync", SCOPE, "atlas")
        absent = run(alice, *NSYNC, "query", f"{SCOPE}:no/such", "--show", "files", "--instance", "atlas")
    assert absent.returncode == 1
    assert "not found" in absent.stderr
    assert {(name, verb): said for (name, verb), said in found.items() if name not in ENDS_AS_A_PATH} == {}
    if released == "atlas":
        assert set(found.values()) == {MISREAD}
