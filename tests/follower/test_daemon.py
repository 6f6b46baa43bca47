"""Tests `rucio-nsync-follow` as a command and as one of Rucio's daemons, in the process of the
tests."""

from __future__ import annotations

import json
import logging
import re
import signal
import socket
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from prometheus_client import REGISTRY
from rucio.common import config
from rucio.core import heartbeat, opendata, rse
from rucio.db.sqla import models
from sqlalchemy import update
from sqlalchemy.orm import sessionmaker

import nsync
from nsync import ConfigError, Namespace, TransportError
from nsync.cli import follow as command
from nsync.follower import daemon, tokens
from nsync.follower.rounds import Follower
from tests.support.bridge.bystanders import Bystanders
from tests.support.follower.site import VO, note_node, public, withdrawal


@pytest.fixture
def options(site, monkeypatch):
    """Provides the section of rucio.cfg. The sidecar is that of `site`."""
    section = {"sidecar": "postgresql://sidecar", "vo": VO}
    monkeypatch.setitem(config.get_config()._sections, daemon.SECTION, section)
    monkeypatch.setattr(Namespace, "of_sidecar", lambda *_: site.sidecar)
    monkeypatch.setattr(site.sidecar, "close", lambda: None)
    monkeypatch.setattr(daemon, "is_old_db", lambda: False)  # its tables were made without alembic
    monkeypatch.setattr(command, "_set_up_logging", lambda to_stderr: None)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    note_node(site.sidecar.log.engine)
    yield section
    monkeypatch.delattr(site.sidecar, "close")


def run(*arguments):
    result = CliRunner().invoke(command.follow, [*arguments, "--json"], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout)


def metric(name, **labels):
    return REGISTRY.get_sample_value(f"daemons_nsync_follow_{name}", {"vo": VO, **labels})


def test_the_exit_code_says_whether_all_is_written(site, options, caplog):
    site.publish(public("a", 5))
    nothing_listed = {
        "daemon_running": False,
        "sidecar_catching_up": False,
        "sidecar_running": True,
        "misfits": [],
        "more_misfits": False,
    }
    assert run("--status") == (3, {"behind": True, "lag_s": None, **nothing_listed})
    assert run("--run-once", "--bulk", "2") == (0, {"behind": False, "lag_s": 0, **nothing_listed})
    assert site.state("a") == "PUBLIC"

    site.publish(nsync.dataset("atlas.open:a b"))
    with caplog.at_level(logging.WARNING):
        for arguments in (["--run-once"], ["--run-once", "--compare"], ["--status"]):
            code, status = run(*arguments)
            assert (code, [(misfit["subject"], misfit["code"]) for misfit in status["misfits"]]) == (
                4,
                [("atlas.open:a b", "bad-name")],
            )
    assert {key: type(value) for key, value in status["misfits"][0].items()} == dict.fromkeys(
        ("kind", "subject", "code", "reason"), str
    ), "these keys are public"
    assert caplog.text.count("[bad-name]") == 1
    assert (metric("misfits", code="bad-name"), metric("lag_seconds")) == (1, 0)


def test_a_sidecar_whose_node_has_stopped_is_not_up_to_date(site, options, caplog):
    assert (run("--run-once")[0], metric("sidecar_running")) == (0, 1)
    note_node(site.sidecar.log.engine, ended=True)
    heartbeat.live(f"nsync-follow --vo {VO}", "daemons.example.org", 1)
    for option in ("--run-once", "--status"):
        code, status = run(option)
        assert (code, status["sidecar_running"], status["behind"]) == (3, False, False)
    assert metric("sidecar_running") == 0
    assert [record.levelname for record in caplog.records].count("WARNING") == 1


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("sidecar", ""),
        ("vo", "nobody"),
        ("scopes", ""),
        ("scopes", " , "),
        ("scopes", "none, atlas.*"),
        ("scopes", "None"),
        ("scopes", '"atlas.*"'),
        ("distance", "far"),
        ("fts", "fts.example.org"),
        ("ftss", "https://fts.example.org"),
        ("allow_storage", "eos/open"),
        ("derive_istape", "perhaps"),
    ],
)
def test_a_wrong_option_ends_the_start(options, option, value):
    options[option] = value
    with pytest.raises(ConfigError, match=option):
        daemon.run()


def test_istape_is_derived_unless_the_site_uses_it_or_says_otherwise(site, options):
    def istape_after_a_start():
        assert run("--run-once")[0] == 0
        with site.session() as session:
            return rse.list_rse_attributes(site.rse_id(), session=session).get("istape")

    site.publish(public("a"))
    assert istape_after_a_start() is False
    assert istape_after_a_start() is False, "a derived value is no use by the site"
    options["derive_istape"] = "false"
    assert istape_after_a_start() is None
    del options["derive_istape"]
    with site.session() as session:
        rse.add_rse_attribute(rse.add_rse("OWN_TAPE", VO, session=session), "istape", True, session=session)
    assert istape_after_a_start() is None


def heartbeats(worker_number):
    return SimpleNamespace(live=lambda: (worker_number, 2, logging.getLogger("follow").log))


def test_a_second_daemon_stands_by(site):
    site.publish(public("a"))
    looping = daemon._Daemon(Follower(site.sidecar, VO), once=False, first_round={})
    looping.run_once(heartbeats(1))
    assert site.state("a") is None
    looping.run_once(heartbeats(0))
    assert site.state("a") == "PUBLIC"


def test_a_sidecar_that_is_down_changes_nothing_and_is_told(site, monkeypatch, caplog):
    site.follow(public("a"))
    before = site.rows()

    def fail():
        raise TransportError("down")

    monkeypatch.setattr(site.sidecar, "snapshot", fail)
    daemon._Daemon(Follower(site.sidecar, VO), once=False, first_round={"compare": True}).run_once(heartbeats(0))
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert site.rows() == before


def test_the_status_says_whether_a_daemon_runs(site, options):
    assert run("--run-once")[1]["daemon_running"] is False
    heartbeat.live("nsync-follow --vo ali", "daemons.example.org", 1)
    heartbeat.live(f"nsync-follow --vo {VO}", socket.getfqdn(), 2**22 + 1)  # no process has this id
    code, status = run("--status")
    assert (code, status["daemon_running"], status["behind"]) == (3, False, False)
    heartbeat.live(f"nsync-follow --vo {VO}", "daemons.example.org", 1)
    assert run("--status")[0] == 0
    assert "A daemon runs: process 1 on daemons.example.org" in CliRunner().invoke(command.follow, ["--status"]).stdout
    with site.session() as session:
        session.execute(update(models.Heartbeat).values(updated_at=datetime(2020, 1, 1)))
    assert run("--status")[0] == 3


def test_other_scopes_are_a_change_that_waits(site, options):
    site.follow(public("a"))
    options["scopes"] = "none"
    heartbeat.live(f"nsync-follow --vo {VO}", "daemons.example.org", 1)
    assert [run(option)[0] for option in ("--status", "--run-once", "--status")] == [3, 0, 0]
    assert site.state("a") == "SUSPENDED"


@pytest.mark.parametrize(
    ("place", "proxy", "expression", "is_unsafe"),
    [
        ("file", "/etc/proxy", "OpenData=True", True),
        ("table", "/etc/proxy", "OpenData=True", True),
        ("default", "/etc/proxy", "OpenData=True", True),
        ("file", "/dev/null", "OpenData=True", False),
        ("table", "/etc/proxy", "OpenData=True\\nsync_foreign", False),
    ],
)
def test_no_address_is_written_that_would_get_a_token(site, options, monkeypatch, place, proxy, expression, is_unsafe):
    section, asked = {"rse_expression": expression}, []
    monkeypatch.setitem(config.get_config()._sections, "opendata", section)
    monkeypatch.setattr(tokens, "DEFAULT_PROXY", __file__ if place == "default" else "/no/such/file")
    site.publish(public("a"))
    assert run("--run-once")[0] == (4 if place == "default" else 0)
    assert bool(site.urls("a")) == (place != "default")
    with site.session() as session:
        models.RSEAttrAssociation(rse_id=site.rse_id("DISK"), key="OpenData", value=True).save(session=session)
        if place == "table":
            models.Config(section="opendata", opt="eos_proxy_path", value=proxy).save(session=session)
    if place == "file":
        section["eos_proxy_path"] = proxy
    heartbeat.live(f"nsync-follow --vo {VO}", "daemons.example.org", 1)
    for option in ("--status", "--run-once"):
        code, status = run(option)
        listed = [(misfit["subject"], misfit["code"]) for misfit in status["misfits"]]
        assert (code, listed) == ((4, [("[opendata] eos_proxy_path", "foreign-tokens")]) if is_unsafe else (0, []))
    assert metric("misfits", code="foreign-tokens") == int(is_unsafe)

    monkeypatch.setattr(opendata, "_generate_download_urls", asked.extend)
    with site.session() as session:
        opendata.get_opendata_did_files(**site.key("a"), include_download_urls=True, session=session)
    assert asked == ([] if "nsync_foreign" in expression else site.urls("a"))
    assert bool(site.urls("a")) != is_unsafe

    section["eos_proxy_path"] = "/dev/null"
    assert (run("--run-once")[0], len(site.urls("a"))) == (0, 2)


def test_the_alerts_name_metrics_that_the_daemon_has(site, options):
    run("--run-once")
    alerts = (Path(__file__).parents[2] / "deploy/monitoring/alerts.yml").read_text()
    named = set(re.findall(r"daemons_nsync_follow_\w+", alerts))
    assert len(named) == 4
    assert named <= {sample.name for family in REGISTRY.collect() for sample in family.samples}


def test_it_logs_the_collections_of_users_that_lose_something(site, options, caplog):
    plain, other, copied = (nsync.Did("atlas.open", f"a.00{number}") for number in range(3))
    archive = nsync.Did("atlas.open", "a.zip")
    site.follow(public("a", 3), nsync.file(archive, 10, "00000001"), nsync.replica(archive, "DISK"))
    site.add_copies(copied.name)
    users = Bystanders(SimpleNamespace(engine=site.engine, sessions=sessionmaker(site.engine)), VO)
    users.dataset("plain", plain)
    users.dataset("copied", copied)
    users.dataset("packed", users.pack(archive))
    users.archive("own.zip", other)
    users.container("whole", nsync.Did("atlas.open", "a"))
    site.publish(withdrawal("a"), withdrawal("a.zip"))
    run("--run-once")
    harmed = {"plain", "plain-box", "packed", "packed-box", "whole"}
    assert users.harmed() == harmed
    assert users.logged_in(caplog) == harmed | {"own.zip"}, "that archive holds a withdrawn file"
    caplog.clear()
    run("--run-once", "--compare")
    assert users.logged_in(caplog) == {"packed", "packed-box"}, "only the link to a.zip has gone since"


@pytest.mark.parametrize("sidecar", ["postgresql://db/sidecar", "postgresql+psycopg://me:a #b;c@db/sidecar"])
def test_a_comment_is_no_part_of_a_url(options, sidecar):
    urls = {"sidecar": sidecar, "fts": "https://fts.example.org:8446", "allow_storage": "root://eos.example.org/open/"}
    for name, url in urls.items():
        options[name] = f"{url}  # ours, ask bob@example.org"
    read = daemon.read_options()
    assert (read.sidecar, read.storage.fts, *read.storage.allowed) == tuple(urls.values())
