"""Tests of the command line: help imports no heavy library, each failure prints one text, and the
exit code tells the kind of result."""

from __future__ import annotations

import configparser
import json
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import click
import pytest
from sqlalchemy.exc import IntegrityError, OperationalError

import nsync
from nsync.cli.main import COMMANDS, call, user_text
from nsync.errors import ConfigError
from nsync.rucio_access.host import release
from nsync.signing import verify
from tests.support import cli
from tests.support.cli_process import run
from tests.support.fixed_keys import KEYS, NAMES, URLS, learn_documents

HEAVY = ("rucio", "sqlalchemy", "aiohttp", "nacl", "alembic", "rich")


def test_help_imports_no_heavy_library() -> None:
    running = "import runpy, sys\ntry:\n    runpy.run_module('nsync', run_name='__main__')\nfinally:\n    "
    code = running + f"print([m for m in {HEAVY!r} if m in sys.modules])"
    for arguments in (["--help"], ["--version"]):
        shown = subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True)
        assert shown.returncode == 0, shown.stderr
        assert shown.stdout.endswith("[]\n"), shown.stdout


def test_each_command_shows_its_help_without_a_rucio_cfg(tmp_path: Path) -> None:
    """Some modules of Rucio read the file while they are imported."""
    code = """
import click
from nsync.cli.main import cli
def show(words, command):
    cli([*words, "--help"], "nsync", standalone_mode=False)
    for name in command.list_commands(None) if isinstance(command, click.Group) else ():
        show([*words, name], command.get_command(None, name))
show([], cli)
"""
    environment = {**os.environ, "RUCIO_CONFIG": str(tmp_path / "none.cfg"), "RUCIO_HOME": str(tmp_path)}
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environment)
    assert shown.returncode == 0, shown.stderr
    assert all(f"Usage: nsync {name} " in shown.stdout for name in (*COMMANDS, "grant add"))


def test_help_lists_every_command_and_the_exit_codes() -> None:
    shown = run("--help").stdout
    assert all(f"  {name} " in shown for name in COMMANDS)
    assert "Exit codes: 0 done, 1 failed" in shown
    assert run("--version").stdout.strip() == f"nsync, version {nsync.__version__}"


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["--nonsense"],
        ["charter", "nonsense"],
        ["charter", "keygen"],
        ["charter", "sign"],
        ["serve", "--json"],
        ["diff", "--yes"],
        ["query", "atlas.*:d1"],
        ["log"],
    ],
)
def test_wrong_usage_is_2(arguments: list[str]) -> None:
    assert cli.run(*arguments).returncode == 2


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (PermissionError(13, "Permission denied", "/etc/x.key"), "/etc/x.key cannot be used: Permission denied; check"),
        (ConfigError("[nsync] listen = x: it should be ADDRESS:PORT"), "[nsync] listen = x: it should be ADDRESS:PORT"),
        (configparser.MissingSectionHeaderError("rucio.cfg", 1, "x"), "File contains no section headers. file: 'ruc"),
        (OperationalError("SELECT 1", {}, sqlite3.OperationalError("database is locked")), "the database refused this"),
    ],
)
def test_what_a_user_can_resolve_is_told_in_one_text(
    error: Exception, text: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["nsync"])
    with pytest.raises(SystemExit) as ended:
        call(failing(error), "nsync")
    said = capsys.readouterr().err
    assert ended.value.code == 1
    assert said.startswith(f"Error: {text}")
    assert len(said.splitlines()) == 1


@pytest.mark.parametrize(
    "bug", [KeyError("x"), IntegrityError("INSERT", {}, sqlite3.IntegrityError("UNIQUE constraint failed"))]
)
def test_a_bug_shows_where_it_is(bug: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["nsync"])
    with pytest.raises(type(bug)):
        call(failing(bug), "nsync")


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("uplaod --rse A", "Did you mean 'upload'?"),
        ("charter kegen", "Did you mean 'keygen'?"),
        ("conflict publsh", "Did you mean 'publish'?"),
        ("search muons", "run: nsync query --text"),
        ("publsh", "Did you mean 'publish'?"),
        ("release a:b", "run: nsync publish"),
        ("did suspend a:b", "run: rucio opendata did update --state suspended"),
    ],
)
def test_an_unknown_command_leads_to_the_right_one(typed: str, said: str) -> None:
    refused = cli.run(*typed.split())
    assert refused.returncode == 2
    assert said in refused.stderr


def test_help_has_the_words_that_newcomers_look_for() -> None:
    assert re.search(r"query +Search .* upload [^\n]* publish ", cli.run("--help").stdout, re.DOTALL)


def test_an_error_of_rucio_loses_its_general_sentence_only_if_the_details_say_all() -> None:
    errors = pytest.importorskip("rucio.common.exception")
    closed = errors.UnsupportedOperation("a:b is closed")
    assert user_text(closed) == user_text(errors.UnsupportedOperation(str(closed))) == "a:b is closed"
    assert user_text(errors.RSENotFound("DISK")) == "RSE does not exist. Details: DISK"
    assert user_text(errors.CannotAuthenticate("wrong password")).startswith("Cannot authenticate")


def test_an_interrupted_command_says_how_to_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nsync.cli.main._load", lambda *_: failing(KeyboardInterrupt()))
    ended = cli.run("bridge")
    assert ended.returncode == 1
    assert "To finish it, run it again" in ended.stderr


def test_a_dry_run_before_init_names_the_next_step(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}")
    config.write_text(config.read_text().partition("[nsync]")[0])
    assert "first run 'nsync init' or 'nsync join'" in run("serve", "--dry-run", config=config).stderr


def failing(error: BaseException) -> click.Command:
    def fail() -> None:
        raise error

    return click.Command("fails", callback=fail)


@pytest.mark.parametrize("arguments", [["serve"], ["status"]])
def test_what_cannot_start_is_1_with_one_text(arguments: list[str], tmp_path: Path) -> None:
    config = tmp_path / "rucio.cfg"
    config.write_text("[database]\ndefault = sqlite://\n")
    failed = run(*arguments, config=config)
    assert failed.returncode == 1
    assert failed.stderr.splitlines()[-1].startswith("Error: ")
    assert "Traceback" not in failed.stderr
    assert "rucio.cfg" in failed.stderr or "pip install 'rucio-nsync[" in failed.stderr


@pytest.mark.parametrize(
    ("installed", "extra", "arguments"),
    [
        ({"rucio": "38.6.4"}, "testbed", "'rucio-nsync[testbed]' rucio==38.6.4"),
        ({"rucio": "38.6.4"}, "producer", "'rucio-nsync[rucio,events]' rucio==38.6.4"),
        ({"rucio-clients": "39.0.0"}, "producer", "'rucio-nsync[producer]' rucio-clients==39.0.0"),
        ({}, "client", "'rucio-nsync[client]'"),
    ],
)
def test_the_hint_installs_no_client_beside_a_server(installed, extra, arguments, monkeypatch) -> None:
    monkeypatch.setattr(release, "_recorded", lambda: installed)
    assert release.install_command(extra).endswith(f" -m pip install {arguments}")


def instance(tmp_path: Path, database: str) -> Path:
    """Writes the rucio.cfg of cms, with a database that has Rucio's table of versions and no nsync
    tables."""
    pytest.importorskip("rucio")
    path = tmp_path / "rucio.db"
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE IF NOT EXISTS alembic_version (version_num TEXT)")
    if not (tmp_path / "nsync.key").exists():
        KEYS["cms"].save(tmp_path / "nsync.key")
    config = tmp_path / "rucio.cfg"
    options = f"instance = cms\nkey = {tmp_path}/nsync.key\nlisten = 127.0.0.1:1\n"
    config.write_text(f"{database.format(path)}\n[policy]\npermission = generic\nschema = generic\n[nsync]\n{options}")
    return config


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "database"),
    [
        (["status"], ""),
        (["conflict", "list"], "[database]"),
    ],
)
def test_without_a_database_commands_say_so(arguments: list[str], database: str, tmp_path: Path) -> None:
    failed = run(
        *arguments, config=instance(tmp_path, database), starts_warm=False
    )  # Rucio reads this option during its import
    assert failed.returncode == 1, failed.stderr
    assert failed.stderr.startswith("Error: [database] default"), failed.stderr


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("postgresql+psycopg2://rucio@127.0.0.1:1/rucio", "write 'postgresql+psycopg:'"),
        ("postgresql+psycopg://rucio@127.0.0.1:1/rucio", "the database cannot be opened: connection failed:"),
        ("sqlite+nsync:////none/x.db", "the database cannot be opened: unable to open database file; is it running"),
        ("nonsense", "is not a database URL"),
    ],
)
def test_a_database_that_cannot_be_used_is_told_in_one_line(url: str, text: str, tmp_path: Path) -> None:
    config = instance(tmp_path, f"[database]\ndefault = {url}")
    for arguments in (["status"], ["bridge", "install"], ["guest", "list"]):
        failed = run(*arguments, config=config)
        assert failed.returncode == 1, failed.stderr
        assert len(failed.stderr.splitlines()) == 1, failed.stderr
        assert text in failed.stderr, failed.stderr
    plugin = run("status", "--nagios", config=config)
    (line,) = plugin.stdout.splitlines()
    assert (plugin.returncode, line.startswith("NSYNC CRITICAL: "), text in line) == (2, True, True), line


@pytest.mark.long
def test_in_the_shell_of_a_client_the_servers_file_is_found_or_named(tmp_path: Path) -> None:
    client = tmp_path / "client.cfg"
    client.write_text("[client]\nrucio_host = https://rucio.example.org\n")
    for arguments in (["status"], ["doctor"]):
        failed = run(*arguments, config=client)
        assert failed.returncode == 1
        assert f"is not set in {client}, which names no database" in failed.stderr
    (tmp_path / "etc").mkdir()
    instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}").rename(tmp_path / "etc" / "rucio.cfg")
    found = run("status", config=client, home=tmp_path)
    assert "the nsync tables are not in this database" in found.stderr


def test_before_the_installation_commands_name_it(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}")
    for arguments in (["status"], ["conflict", "list"], ["serve", "--run-once"]):
        failed = run(*arguments, config=config)
        assert failed.returncode == 1
        assert "the nsync tables are not in this database; run 'nsync bridge install'" in failed.stderr
    checked = run("doctor", "--json", config=config)
    found = {one["check"]: one["problem"] for one in json.loads(checked.stdout)}
    assert checked.returncode == 4
    assert found["database"] is None
    assert "nsync bridge install" in found["tables"]


def test_the_stock_url_is_reported_and_refused(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite:///{}")
    checked = run("doctor", config=config)
    assert checked.returncode == 4
    assert "[unsuitable-database]" in checked.stdout
    assert "'sqlite:'" in checked.stdout
    for arguments in (["bridge", "install"], ["serve", "--run-once"], ["serve"]):
        failed = run(*arguments, config=config)
        assert failed.returncode == 1, failed.stderr
        assert "write 'sqlite+nsync:' in its place" in failed.stderr, failed.stderr


def test_status_names_every_instance_and_each_reason_is_told_once(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}")
    from sqlalchemy import create_engine, insert

    from nsync.core.namespace.keys import Scope, key_bytes
    from nsync.store import migrations, schema

    engine = create_engine(f"sqlite+nsync:///{tmp_path / 'rucio.db'}")
    migrations.upgrade(engine)
    learn_documents(engine, URLS)
    shown = run("status", "--json", config=config)
    none = {"stored": 0, "applied": 0, "refused": None, "waits": None}
    assert shown.returncode == 4
    assert json.loads(shown.stdout)["logs"] == dict.fromkeys(NAMES, none)
    assert json.loads(shown.stdout)["summary"].startswith("the node is not running (it has never run here): start it")
    waits, taken = ("atlas.a", "atlas.b"), tuple(f"atlas.{letter}" for letter in "vwxyz")
    reasons = {**dict.fromkeys(waits, "waits for scope atlas.z"), **dict.fromkeys(taken, "is taken here")}
    rows = [
        {
            "key": key_bytes(Scope(s)),
            "batch": f"atlas {s[-1]}",
            "changeset": f"atlas {s[-1]}",
            "reason": reason,
            "is_cause": not reason.startswith("waits for"),
            "since_ms": 1,
            "had_row": False,
        }
        for s, reason in reasons.items()
    ]
    with engine.begin() as connection:
        connection.execute(insert(schema.parked), rows)
    engine.dispose()
    brief, whole, machine = (
        run("conflict", "list", *options, config=config) for options in ([], ["--all"], ["--json"])
    )
    assert {done.returncode for done in (brief, whole, machine)} == {4}
    assert brief.stdout.splitlines() == [
        "there is no conflict; this Rucio cannot take 7 changes of other members",
        "parked: is taken here",
        *(f"  scope atlas.{name}, with changeset atlas {name}" for name in "vwx"),
        "  and 2 more (--all lists all)",
        "  to do: remove the cause. Or 'nsync conflict accept \"atlas v\" --partial' writes the part that fits",
        "2 more changes wait for these (--all lists all)",
    ]
    assert whole.stdout.splitlines()[6:] == [
        "  scope atlas.z, with changeset atlas z",
        brief.stdout.splitlines()[6],
        "parked: waits for scope atlas.z",
        *(f"  scope atlas.{name}, with changeset atlas {name}" for name in "ab"),
    ]
    assert len(json.loads(machine.stdout)["parked"]) == 7


def test_status_names_a_log_that_has_branched_and_since_when(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}")
    from sqlalchemy import create_engine

    from nsync.core.namespace.ops import ACKNOWLEDGE
    from nsync.store import migrations
    from nsync.store.sql.transactions import writing
    from nsync.store.transaction import Transaction, decode_batch
    from tests.support.fixed_keys import CHARTER, Writer

    engine = create_engine(f"sqlite+nsync:///{tmp_path / 'rucio.db'}")
    migrations.upgrade(engine)
    learn_documents(engine, URLS)
    assert json.loads(run("status", "--json", config=config).stdout)["branched"] == []
    machines = [Writer("atlas", 1_700_000_000_000 + later) for later in (0, 60_000)]  # a machine, and its clone
    segments, _ = decode_batch(
        [segment.frame for one in machines for segment in one.publish([ACKNOWLEDGE])], CHARTER, verify
    )
    with writing(engine) as connection:
        Transaction(connection, CHARTER).store(segments)
    engine.dispose()
    shown, machine = run("status", config=config), run("status", "--json", config=config)
    assert json.loads(machine.stdout)["branched"] == [
        {"instance": "atlas", "branches": 2, "since_ms": 1_700_000_060_000}
    ]
    assert re.search(r"^branched-log: atlas .* 2 .*2023-11-14T22:14:20\.000Z", shown.stdout, re.MULTILINE)


def test_status_names_what_is_damaged_and_who_can_bring_it_again(tmp_path: Path) -> None:
    config = instance(tmp_path, "[database]\ndefault = sqlite+nsync:///{}")
    from sqlalchemy import create_engine, insert

    from nsync.core.log.heads import Head
    from nsync.store import migrations, schema
    from nsync.store.peers import peer_table
    from nsync.store.peers.peer_record import PeerRecord
    from tests.support.fixed_keys import AUTHOR

    engine = create_engine(f"sqlite+nsync:///{tmp_path / 'rucio.db'}")
    migrations.upgrade(engine)
    learn_documents(engine, URLS)
    end = {
        "first": 1,
        "last": 9,
        "hash": bytes(16),
        "stamp_ms": 1,
        "stamp_logical": 0,
        "open_segments": 0,
        "applied": 9,
    }
    with engine.begin() as connection:
        connection.execute(insert(schema.branch).values(id=1, author=AUTHOR["atlas"], **end))
        connection.execute(
            insert(schema.damaged),
            [{"branch": 1, "first": n, "last": n + 1, "reason": "it is missing"} for n in (4, 8)],
        )
        peer_table.save(connection, [PeerRecord("belle2", heads=(Head(AUTHOR["atlas"], 5, bytes(16)),))])
    engine.dispose()
    shown = run("status", config=config)
    assert shown.returncode == 4
    assert (
        "damaged-segment: atlas 4-5: it is missing; belle2 can send it again, and the node requests it by itself"
        in shown.stdout
    )
    assert "damaged-segment: atlas 8-9: it is missing; no known peer has it" in shown.stdout
