"""Tests that programs found a federation, and that a database stays with its own."""

from __future__ import annotations

import socket
from unittest.mock import patch

import pytest

import nsync
from nsync import ConfigError, Namespace, SigningKey, TransportError, dataset, trial_charter
from nsync.federation import admission
from nsync.library.guards import FederationCheck
from nsync.testbed.layout import free_ports

KEYS = {name: SigningKey.generate() for name in ("lab", "portal", "third")}
TWO, THREE = trial_charter({name: KEYS[name] for name in ("lab", "portal")}), trial_charter(KEYS)
pytestmark = [
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]

LAB = {"name": "lab", "url": "https://127.0.0.1:1", "scopes": ["lab."]}


def test_a_founder_opens_its_federation_again_also_at_another_address(tmp_path, store_url):
    with Namespace.found(tmp_path, **LAB, database=store_url, federation="labs") as lab:
        lab.publish(dataset("lab.o:d"))
        pins = lab.log.charter.by_name("lab").tls
    (tmp_path / "tls.pem").unlink()
    with Namespace.found(tmp_path, **{**LAB, "url": "https://127.0.0.1:2"}, database=store_url) as lab:
        assert ("lab.o:d" in lab, lab.log.charter.name, lab.problems()) == (True, "labs", [])
        assert lab.invite().startswith("https://127.0.0.1:2/#")
        assert lab.log.charter.by_name("lab").tls == pins, "the key of a lost certificate stays"
    for other in ({"name": "other"}, {"federation": "other"}, {"scopes": ["other."]}):
        with pytest.raises(ConfigError):
            Namespace.found(tmp_path, **{**LAB, **other}, database=store_url)


@pytest.mark.parametrize(
    "wrong", [{"name": "Lab 1"}, {"url": "http://lab.example.org"}, {"url": "lab"}, {"scopes": [""]}]
)
def test_a_wrong_argument_founds_nothing(tmp_path, wrong):
    with pytest.raises(ConfigError):
        Namespace.found(tmp_path, **{**LAB, **wrong})
    Namespace.found(tmp_path, **LAB).close()


def test_the_database_of_another_federation_can_only_be_read(store_url, tmp_path):
    with Namespace.open(store_url, TWO, KEYS["lab"]) as lab:
        lab.publish(dataset("lab.o:old"))
        heads = lab.log.heads()
    with (
        Namespace.open(store_url, THREE, KEYS["lab"]) as lab,
        Namespace.open("sqlite://", THREE, KEYS["third"]) as third,
    ):
        third.publish(dataset("third:d"))
        frames = [segment.frame for segment in third.log.segments_after({third.log.heads()[0].author: []}, 10**6)]
        for write in (
            lambda: lab.publish(dataset("lab.o:new")),
            lambda: lab.pull(third),
            lambda: lab.log.receive(frames, "third"),
            lambda: lab.gossip().__enter__(),
        ):
            with pytest.raises(ConfigError, match="another federation"):
                write()
        assert ("lab.o:old" in lab, lab.log.heads(), len(lab.problems())) == (True, heads, 1)
    with pytest.raises(ConfigError, match="another federation"):
        Namespace.found(tmp_path / "new", **LAB, database=store_url)
    with Namespace.open(store_url, TWO, KEYS["lab"]) as lab, Namespace.open("sqlite://", TWO) as copy:
        lab.publish(dataset("lab.o:later"))
        assert (copy.pull(lab), lab.problems()) == (2, [])


def test_a_trial_charter_signs_nothing_in_the_database_of_a_founder(tmp_path):
    Namespace.found(tmp_path, **LAB).close()
    key = SigningKey.load(tmp_path / "nsync.key")
    with Namespace.open(f"sqlite:///{tmp_path}/nsync.db", trial_charter({"lab": key}), key) as lab:
        with pytest.raises(ConfigError, match="another federation"):
            lab.publish(dataset("lab.o:d"))
        assert lab.log.heads() == []


def test_a_log_that_an_earlier_release_has_broken_is_a_problem(store_url):
    keys = {name: KEYS[name] for name in ("lab", "portal")}
    charter = trial_charter(keys, {name: f"http://127.0.0.1:{port}" for name, port in zip(keys, free_ports(2))})
    for given, name in ((charter, "lab.o:old"), (THREE, "lab.o:new")):
        unchecked = patch.object(FederationCheck, "is_another", return_value=False)
        with unchecked, Namespace.open(store_url, given, KEYS["lab"]) as lab:
            lab.publish(dataset(name))
    with Namespace.open(store_url, charter, KEYS["lab"]) as lab:
        assert "lab.o:new" in lab
        assert "signed for another federation" in lab.problems()[0]
        with Namespace.open("sqlite://", charter, KEYS["portal"]) as portal, portal.gossip(), lab.gossip() as gossip:
            gossip.sync()
        assert "portal refuses a segment" in lab.problems()[1]


def test_a_silent_member_ends_a_join_after_one_attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "REQUEST_S_MAX", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TransportError, match="not answered in time"):
        nsync.Namespace.join(tmp_path, f"http://127.0.0.1:{silent.getsockname()[1]}/#{'A' * 43}", **LAB, wait=0)


@pytest.mark.parametrize("name", ["state?1", "my%20lab"])
def test_the_database_lies_in_the_directory_and_its_loss_is_told(tmp_path, name, caplog):
    Namespace.found(tmp_path / name, **LAB).close()
    assert ([path.name for path in tmp_path.iterdir()], caplog.text.count("database is new")) == ([name], 0)
    (tmp_path / name / "nsync.db").unlink()
    Namespace.found(tmp_path / name, **LAB).close()
    assert "has keys already, but the database is new" in caplog.text


@pytest.mark.parametrize("url", ["127.0.0.1:1", "https://127.0.0.1:0", "https://127.0.0.1:99999"])
def test_an_address_that_nobody_can_call_is_refused(tmp_path, url):
    with pytest.raises(nsync.ConfigError, match="should be https://HOST"):
        Namespace.found(tmp_path, **{**LAB, "url": url})
