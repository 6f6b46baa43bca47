"""Tests that a guest can work whichever of her client, her own server and the host's server runs
the last release, and that storage never gets her token. A curator can too, but not at an older
server."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import control, layout, stock
from nsync.testbed.instance import client_environment
from nsync.testbed.layout import Layout
from nsync.testbed.site import lent_rse
from tests.support.plugins.repetitions import sampled
from tests.support.released import LAST_RELEASE, RELEASE_0_8
from tests.support.testbeds import NSYNC, open_directory, operate, rucio, run, running, succeed
from tests.support.web.guest_commands import add_guest_rse, log_in
from tests.support.web.recording_storage import WebDav, webdav
from tests.support.web.released_server import RSE, SCOPE, await_server, of_release, server
from tests.support.web.uploaded_records import planted

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(600)]

DATASET = f"{SCOPE}:data"


@pytest.fixture(scope="module")
def storage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebDav]:
    with webdav(tmp_path_factory.mktemp("storage")) as made:
        yield made


@pytest.fixture(scope="module")
def bed(storage: WebDav) -> Iterator[Layout]:
    """Provides a testbed without servers, where alice of cms can store files at atlas."""
    shares = {"atlas": (SCOPE,)}
    with open_directory() as directory, running(layout.plan(directory, 2, "postgresql").sharing(shares)) as made:
        atlas, cms = made.instances
        rucio(atlas, "scope", "add", SCOPE, "--account", "root")
        rucio(atlas, "did", "add", "--type", "dataset", DATASET)
        operate(atlas, "grant", "add", "cms", SCOPE, "write")
        succeed(log_in(cms, atlas, directory), stock.RUCIO, "whoami")  # her first visit makes the account
        add_guest_rse(atlas, RSE, "guest-cms", [storage.protocol(RSE, extended_attributes={"password": "SECRET"})])
        for instance in made.instances:
            control.kill(made, instance.name, "server")
            await_server(instance, is_up=False)
        yield made


@pytest.mark.parametrize("released", sampled(["client", "atlas"], ["client", "atlas", "cms"]))
def test_she_works_and_storage_gets_no_token(bed: Layout, storage: WebDav, tmp_path: Path, released: str) -> None:
    file = tmp_path / f"{released}.txt"
    file.write_text(released)
    did, home = f"{SCOPE}:{file.name}", {**client_environment(bed.instance("cms"), "alice")}
    home["XDG_CONFIG_HOME"] = str(tmp_path)
    with ExitStack() as servers:
        for instance in bed.instances:
            servers.enter_context(server(instance, LAST_RELEASE if instance.name == released else None))
        command = [*NSYNC, "login", "atlas", "--json"]
        done = subprocess.run(command, env=of_release(home, released == "client"), capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")
        guest, (token_file,) = {**home, **json.loads(done.stdout)}, tmp_path.glob("nsync/atlas*.token")

        storage.requests.clear()
        client = of_release(guest, released == "client")
        succeed(client, *NSYNC, "upload", "--rse", RSE, DATASET, str(file))
        succeed(client, *NSYNC, "download", did, "--dir", str(tmp_path / "nsync-download"))
        assert storage.tokens(RSE) == {""}

        storage.requests.clear()
        token_file.write_text("expired")
        succeed(guest, stock.RUCIO, "whoami")  # the stock client logs in again by itself
        succeed(guest, stock.RUCIO, "download", did, "--dir", str(tmp_path / "rucio-download"))
        assert storage.tokens(RSE) == {""}
    assert [path.read_text() for path in tmp_path.glob(f"*-download/*/{file.name}")] == [released] * 2


@pytest.mark.parametrize("released", sampled(["atlas"], ["client", "atlas"]))
def test_a_record_and_its_next_version_are_published(bed, storage, tmp_path, released):
    atlas, first = bed.instance("atlas"), f"{SCOPE}:of-{released}"
    client = of_release(client_environment(atlas), released == "client")
    upload = (*NSYNC, "upload", "--rse", lent_rse(atlas), "--publish", "--yes")
    with server(atlas, LAST_RELEASE if released == "atlas" else None):
        succeed(client, *upload, first, str(planted(tmp_path / "data", {"a": "1"})))
        succeed(client, *upload, "--predecessor", first, f"{first}-v2", str(planted(tmp_path / "data", {"b": "2"})))
        assert f"{first}--a" in rucio(atlas, "did", "content", "list", f"{first}-v2")
        if released == "client":  # it gets the refusals of the newer server before it stores anything
            rucio(atlas, "account", "limit", "set", "root", "--rse", RSE, "--bytes", "1000")
            storage.requests.clear()
            refused = run(client, *upload, "--rse", RSE, f"{first}-unshared", str(tmp_path / "data"))
            assert (refused.returncode, "no shared RSE has" in refused.stderr, storage.requests) == (1, True, [])


def test_the_client_refuses_an_older_server_and_stores_nothing(bed: Layout, storage: WebDav, tmp_path: Path) -> None:
    atlas, folder = bed.instance("atlas"), str(planted(tmp_path / "data", {"a": "a"}))
    with server(atlas, RELEASE_0_8):
        rucio(atlas, "account", "limit", "set", "root", "--rse", RSE, "--bytes", "1000")
        storage.requests.clear()
        for command in (
            ("upload", "--rse", RSE, DATASET, folder),
            ("upload", "--rse", RSE, "--record", f"{SCOPE}:refused", folder),
            ("publish", "--yes", DATASET),
            ("files", DATASET),
        ):
            refused = run(client_environment(atlas), *NSYNC, *command)
            assert (refused.returncode, "too old" in refused.stderr) == (1, True), refused.stderr
    assert storage.requests == []
