"""Tests that `nsync init` and `nsync join` lead to a guarded Rucio server, with Rucio's own server
as the judge (R9.2, R9.4, R9.7)."""

from __future__ import annotations

import configparser
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Optional

import pytest
from rucio.db.sqla import models

from nsync.instance import rucio_server
from tests.support.new_members import NewMember
from tests.support.programs import rucio_releases
from tests.support.waiting import wait_until


@pytest.fixture
def ska(template_database: Path, tmp_path: Path) -> Iterator[NewMember]:
    with closing(NewMember(tmp_path, "ska", template_database)) as member:
        yield member
        for process in member.processes:
            process.kill()


def append(member: NewMember, text: str) -> None:
    member.config.write_text(member.config.read_text() + text)


def section(member: NewMember, name: str) -> dict[str, str]:
    config = configparser.ConfigParser()
    config.read(member.config)
    return dict(config[name]) if name in config else {}


def admits_by_default(member: NewMember) -> bool:
    with member.engine.connect() as connection:
        return rucio_server.admits_guests_by_default(connection)


def in_server(member: NewMember, program: str, release: Optional[str] = None) -> Any:
    """Runs a program beside Rucio's application, and returns the JSON that it prints."""
    environment = member.environment()
    if release is not None:
        environment["PYTHONPATH"] = str(rucio_releases.installed(release))
    code = f"import json\nfrom nsync.web.wsgi import application\n{program}"
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", {"endpoints_add": "nsync"}),
        ("endpoints = ping,\n  dids\n", {"endpoints": "ping, dids, nsync"}),
        ("endpoints =\nendpoints_add: archives\n", {"endpoints": "", "endpoints_add": "archives, nsync"}),
        ("endpoints = nsync,ping\n", {"endpoints": "nsync,ping"}),
        ("endpoints_remove = nsync\n", {"endpoints_remove": "nsync"}),
    ],
)
def test_init_adds_nsync_to_the_option_that_rucio_reads(ska: NewMember, before: str, after: dict[str, str]) -> None:
    append(ska, before and f"[api]\n{before}")
    said = ska.says("init", *ska.described)
    assert section(ska, "api") == after
    assert ("needs the package" in said and "restart" in said) == ("nsync" not in before)


@pytest.mark.parametrize("release", [None, pytest.param("38.6.4", marks=pytest.mark.installation)])
def test_rucio_starts_with_nsync_if_its_endpoints_are_in_the_table(ska: NewMember, release: Optional[str]) -> None:
    with ska.session() as session:
        session.add(models.Config(section="api", opt="endpoints", value="ping"))
    ska.says("init", *ska.described)
    ska.says("init", "--yes")
    assert section(ska, "api") == {"endpoints": "ping, nsync"}
    with ska.engine.connect() as connection:
        assert rucio_server.seen_ms(connection) is None

    program = "application.test_client().get('/ping').close(); print(json.dumps(list(application.blueprints)))"
    assert {name.partition(".")[0] for name in in_server(ska, program, release)} == {"ping", "nsync"}
    with ska.engine.connect() as connection:
        assert rucio_server.seen_ms(connection) is not None


@pytest.mark.postgres
def test_a_sidecar_gets_no_endpoint_and_no_guests(ska: NewMember, postgres_url: str) -> None:
    ska.config.unlink()
    sidecar = ["init", "--sidecar", postgres_url, *ska.described]
    assert "leave out --guests" in ska.says(*sidecar, "--guests", code=1)
    assert "needs the package" not in ska.says(*sidecar)
    assert section(ska, "api") == {}


def test_a_new_site_admits_guests_only_by_the_flag_whatever_its_server_loads(ska: NewMember) -> None:
    append(ska, "[api]\nendpoints_add = nsync\n")
    assert "'nsync init --guests' lets them in" in ska.says("init", *ska.described)
    assert not admits_by_default(ska)
    assert "guests" not in section(ska, "nsync")
    assert "Restart them" in ska.says("init", "--guests")
    assert "Restart" not in ska.says("init", "--yes")
    assert section(ska, "nsync")["guests"] == "true"
    assert "Restart them" in ska.says("init", "--no-guests")
    assert section(ska, "nsync")["guests"] == "false"


@pytest.mark.parametrize("had_loaded", [True, False])
def test_init_at_an_upgraded_site_admits_only_the_guests_that_it_had(ska: NewMember, had_loaded: bool) -> None:
    ska.says("init", *ska.described)
    ska.edit("DELETE FROM nsync_kept WHERE name = 'no guests by default'")  # as release 0.8.0 leaves it
    if not had_loaded:
        ska.config.write_text(ska.config.read_text().replace("endpoints_add = nsync", ""))
    ska.says("init", "--yes")
    assert section(ska, "api") == {"endpoints_add": "nsync"}
    assert admits_by_default(ska) == had_loaded


def test_join_does_the_same(ska: NewMember, template_database: Path, tmp_path: Path) -> None:
    ska.says("init", *ska.described)
    node = ska.start()
    wait_until(lambda: "listens on" in node.said(), "the node has started")
    with closing(NewMember(tmp_path, "dune", template_database)) as dune:
        joining = dune.start("join", ska.invitation(), *dune.described)
        ska.processes.append(joining)
        wait_until(lambda: "needs the package" in joining.said() + joining.printed(), "the options are written")
        assert section(dune, "api") == {"endpoints_add": "nsync"}
        assert not admits_by_default(dune)


TRY_OPEN_DATA = """
from datetime import datetime, timedelta
from rucio.common.types import InternalAccount, InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountType, DIDType
from rucio.db.sqla.session import get_session

with get_session()() as session:
    root, scope = InternalAccount("root"), InternalScope("ska.open")
    for name in ("eve", "boss"):
        models.Account(account=InternalAccount(name), account_type=AccountType.USER).save(session=session)
    models.AccountAttrAssociation(account=InternalAccount("boss"), key="admin", value=True).save(session=session)
    for name in ("eve", "boss"):
        until = datetime.now() + timedelta(days=2)
        models.Token(token=name, account=InternalAccount(name), expired_at=until).save(session=session)
    models.Scope(scope=scope, account=root).save(session=session)
    models.DataIdentifier(scope=scope, name="d", account=root, did_type=DIDType.DATASET, is_open=False).save(
        session=session
    )
    session.commit()

answers = []
for method, body in (("POST", None), ("PUT", {"state": "public"}), ("DELETE", None)):
    for account in ("eve", "boss")[: 1 if method == "DELETE" else 2]:
        headers = {"X-Rucio-Auth-Token": account}
        answer = application.test_client().open("/opendata/dids/ska.open/d", method=method, json=body, headers=headers)
        answers.append([answer.status_code, answer.headers.get("ExceptionMessage", "").strip()])
print(json.dumps(answers))
"""

OLD = [pytest.param(release, marks=pytest.mark.installation) for release in ("38.5.5", "38.6.4", "39.4.2", "41.4.0")]


@pytest.mark.parametrize("release", [None, "40.4.2", *OLD])
def test_each_release_refuses_an_ordinary_account_as_41_5_does(ska: NewMember, release: Optional[str]) -> None:
    append(ska, "[api]\nendpoints = opendata, nsync\n")
    assert in_server(ska, TRY_OPEN_DATA, release) == [
        [401, "Account eve can not add Opendata DID ska.open:d."],
        [201, ""],
        [401, "Account eve can not update Opendata DID ska.open:d."],
        [200, ""],
        [401, "Account eve can not delete Opendata DID ska.open:d."],
    ]
    assert ska.query("SELECT state FROM dids_opendata") == [("P",)]
