"""Tests membership where the operator's commands and the node share only the database (ADR 55)."""

from __future__ import annotations

import json
import os
import shutil
import signal
import ssl
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, Callable

import pytest

from nsync.core.charter.invitation import Invitation
from nsync.signing import SigningKey
from nsync.testbed.layout import free_ports
from nsync.transport.http import tls
from tests.support import nodes
from tests.support.bridge import storage
from tests.support.federation_commands import charter, member
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK, Process
from tests.support.pods import Pod
from tests.support.testbeds import open_directory
from tests.support.waiting import wait_until
from tests.system.sites import servers

__all__ = ["member"]  # a fixture

pytestmark = pytest.mark.timeout(400)

Members = Callable[[str], NewMember]


def serve(at: NewMember) -> Process:
    node = at.start()
    wait_until(lambda: "listens on" in node.said(), node.said)
    return node


def listed(at: NewMember, name: str = "ska") -> Any:
    (organisation,) = (entry for entry in charter(at)["organisations"] if entry["name"] == name)
    return organisation["instances"][0] if organisation["instances"] else None


def valid_keys(at: NewMember, name: str = "ska") -> list[str]:
    return [key["key"] for key in listed(at, name)["keys"] if key["ends"] is None]


def new_key(path: Path) -> str:
    (key := SigningKey.generate()).save(path)
    return key.public.hex()


def pair(member: Members) -> tuple[NewMember, NewMember]:
    """Returns ska, whose node runs, and dune, which has joined it and runs no node."""
    ska, dune = member("ska"), member("dune")
    ska.says("init", *ska.described)
    serve(ska)
    joining = dune.start("join", ska.invitation(), *dune.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    ska.says("approve", "dune", "--yes")
    assert joining.ended() == 0, joining.said()
    return ska, dune


def arrives(name: str, source: NewMember, target: NewMember) -> None:
    scope = f"{source.name}.{name}"
    source.add_scope(scope)
    source.publish_dataset(scope, name)
    wait_until(lambda: target.shows(scope) == {name}, lambda: source.said() + target.said())


# ---- keys and answers


def test_a_command_names_each_key_that_it_makes_and_each_answer_that_the_node_needs(member: Members) -> None:
    ska = member("ska")
    said = ska.says("init", *ska.described, "--mirrors", "all", "--public")
    for name in ("root.key", "nsync.key", "tls.key"):
        (line,) = (line for line in said.splitlines() if line.startswith(f"Created {ska.home}/nsync/{name}"))
        assert "Keep a copy" in line
    for variable in ("MIRRORS=all", "PUBLIC=true", "DERIVE_ISTAPE=true", "INSTANCE=ska"):
        assert f"\nRUCIO_CFG_NSYNC_{variable}\n" in said

    said = ska.says("init", "--yes")
    assert "Created" not in said
    assert "keep a copy" not in said
    assert "RUCIO_CFG" not in said
    said = ska.says("init", "--mirrors", "all", "--listen", "[::]:8450")
    assert "MIRRORS=all" in said, "this file has it, but the node's may not"
    assert "LISTEN=[::]:8450" in said
    assert "listen = [::]:8450" in ska.config.read_text()
    assert "keep a copy" in ska.says("charter", "keygen", str(ska.home / "spare.key"))


@pytest.mark.long
def test_a_site_that_uses_istape_decides_itself_whether_it_is_derived(member: Members) -> None:
    ska = member("ska")
    storage.set_attribute(ska, "istape", False, "DISK")
    assert "RSEs of other members get no attribute istape" in ska.says("init", *ska.described)
    storage.set_attribute(ska, "istape", None, "DISK")
    ska.says("init", "--yes")
    assert "derive_istape" not in ska.config.read_text()


@pytest.mark.long
def test_a_job_founds_and_rotates_with_nothing_to_write_to(member: Members, tmp_path: Path) -> None:
    ska, root = member("ska"), tmp_path / "root.key"
    new_key(root)
    first, second = new_key(tmp_path / "1.key"), new_key(tmp_path / "2.key")
    options = {"instance": "ska", "listen": f"{LOOPBACK}:{ska.port}"}
    job = Pod(tmp_path / "job", ska.environment()).configure(key=str(tmp_path / "1.key"), **options)
    if os.geteuid() == 0:
        (job.secret / "nsync.key").chmod(0o440)  # as with fsGroup
    found = ["init", *ska.described, "--proxy"]
    assert "'nsync charter keygen FILE', and give it as --root" in job.says_read_only(*found, code=1)
    said = job.says_read_only(*found, "--root", root, "--mirrors", "all")
    assert "RUCIO_CFG_NSYNC_MIRRORS=all" in said
    assert "systemctl" not in said
    assert "is in effect" not in job.says(*found), "a repetition signs nothing, and needs no root key"

    assert "--to FILE" in job.says_read_only("key", "rotate", "--root", root, "--yes", code=1)
    job = Pod(tmp_path / "next job", ska.environment()).configure(key=str(tmp_path / "2.key"), **options)
    assert "is a root key" in job.says("key", "rotate", "--to", root, "--root", root, "--yes", code=1)
    rotate = ["key", "rotate", "--to", job.secret / "nsync.key", "--root", root, "--yes"]
    job.says_read_only(*rotate, "--stolen")
    assert valid_keys(ska) == [second]
    assert listed(ska)["keys"][0]["key"] == first
    assert "is the only valid key" in job.says(*rotate)
    assert "nothing is revoked" in job.says(*rotate, "--stolen")
    assert "this key is revoked" in job.says("key", "rotate", "--to", tmp_path / "1.key", "--root", root, code=1)
    assert SigningKey.load(job.secret / "nsync.key").public.hex() == second


# ---- rotation


def test_the_old_key_is_revoked_only_when_the_node_signs_with_the_new_one(member: Members) -> None:
    ska, dune = pair(member)
    serve(dune)
    old = ska.public_key
    said = ska.says("key", "rotate", "--yes", code=3)
    assert f"still signs with the key {old[:12]}" in said
    assert f"Give {ska.home}/nsync/nsync.key to each node" in said
    assert valid_keys(ska) == [old, ska.public_key]
    arrives("before", ska, dune)

    ska.pod.configure()
    ska.says("key", "rotate", "--yes")
    assert valid_keys(ska) == [ska.public_key]
    arrives("after", ska, dune)
    assert dune.shows("ska.before") == {"before"}
    assert "nothing more is published" not in ska.said()
    assert not (ska.pod.secret / "root.key").exists()


@pytest.mark.long
def test_a_stopped_node_keeps_its_key_valid_and_a_running_one_waits_for_the_manifest(member: Members) -> None:
    ska = member("ska")
    ska.says("init", *ska.described)
    old, file = ska.public_key, ska.home / "new.key"
    serve(ska).stop()
    new = new_key(file)
    rotate = ["key", "rotate", "--to", str(file), "--yes"]
    assert "no node runs" in ska.says(*rotate, code=3)
    assert valid_keys(ska) == [old, new]

    node = serve(ska)
    newest = new_key(file := ska.home / "newest.key")
    ska.pod.mount(file, "nsync.key")
    wait_until(lambda: "continues with the old ones" in node.said(), node.said)
    ska.says("init", "--yes", "--rucio", "https://rucio.example.org")
    wait_until(lambda: node.said().count("listens on") == 2, node.said)
    ska.says("key", "rotate", "--to", str(file), "--yes")
    assert valid_keys(ska) == [newest]
    assert node.running()
    wait_until(lambda: "the node restarts with new settings" in node.said(), node.said)


@pytest.mark.long
def test_a_restored_member_gets_its_newer_key_back_without_the_root_key(member: Members, tmp_path: Path) -> None:
    ska, dune = pair(member)
    dune.close()
    shutil.copyfile(dune.path, tmp_path / "backup.db")
    dune.says("key", "rotate", "--stolen", "--yes")
    node = serve(dune)
    arrives("before", dune, ska)
    node.stop()
    dune.close()
    for rest in dune.home.glob("rucio.db-*"):
        rest.unlink()
    shutil.copyfile(tmp_path / "backup.db", dune.path)

    job = Pod(tmp_path / "job", dune.environment()).configure()
    assert "no manifest names" in job.says("serve", "--dry-run", code=1)
    job.says_read_only("join", ska.invitation(), "--yes")
    job.says("serve", "--run-once")
    assert valid_keys(dune, "dune") == [dune.public_key]
    assert dune.shows("dune.before") == {"before"}


def test_a_clone_cannot_sign_by_bringing_a_new_key(member: Members, tmp_path: Path) -> None:
    ska = member("ska")
    ska.says("init", *ska.described)
    ska.close()
    clone = member("clone")
    clone.close()
    shutil.copyfile(ska.path, clone.path)
    serve(ska)
    new_key(tmp_path / "new.key")
    job = Pod(tmp_path / "job", clone.environment())
    job.configure(instance="ska", key=str(tmp_path / "new.key"), listen=f"{LOOPBACK}:{clone.port}")
    for command in (["key", "rotate", "--stolen", "--to", tmp_path / "new.key"], ["init"]):
        assert "this is a copy of ska" in job.says(*command, "--root", ska.home / "nsync/root.key", "--yes", code=1)


# ---- certificates


def served_pin(at: NewMember) -> str:
    """Returns the pin of the certificate that the node shows; nothing while it restarts."""
    try:
        (at.home / "served.pem").write_text(ssl.get_server_certificate((LOOPBACK, at.port)))
    except OSError:
        return ""
    return tls.pin(at.home / "served.pem").hex()


@pytest.mark.long
def test_a_renewed_certificate_is_pinned_before_the_node_shows_it(member: Members, tmp_path: Path) -> None:
    ska, host = member("ska"), tmp_path / "host"
    host.mkdir()
    old = tls.make_certificate(host, datetime.now(timezone.utc)).hex()
    with ska.config.open("a") as file:
        file.write(f"tls_cert = {host}/tls.pem\ntls_key = {host}/tls.key\n")
    ska.says("init", *ska.described)
    node = serve(ska)

    shutil.move(host, tmp_path / "expired")
    host.mkdir()
    new = tls.make_certificate(host, datetime.now(timezone.utc)).hex()
    ska.pod.configure()
    node.send(signal.SIGHUP)
    wait_until(lambda: "run 'nsync init' to add its pin" in node.said(), node.said)
    assert "is reloaded" in ska.says("init", "--yes")
    assert listed(ska)["tls"] == [old, new]
    wait_until(lambda: node.said().count("listens on") == 2, node.said)
    assert served_pin(ska) == old
    node.send(signal.SIGHUP)
    wait_until(lambda: served_pin(ska) == new, node.said)

    assert "is in use" in ska.says("init", "--yes", "--remove-pin", new, code=1)
    assert "no such pin" in ska.says("init", "--yes", "--remove-pin", "00" * 32, code=1)
    ska.says("init", "--yes", "--remove-pin", old)
    assert listed(ska)["tls"] == [new]
    assert f"TLS pin {new}" in ska.says("charter", "show")
    ska.says("init", "--yes", "--certificate", str(tmp_path / "expired/tls.pem"))
    assert "is in effect" not in ska.says("init", "--yes")
    assert listed(ska)["tls"] == [new, old], "it stays announced"
    assert not (ska.home / "nsync/tls.pem").exists()


@pytest.mark.long
def test_a_stopped_node_starts_with_a_renewed_certificate_and_no_served_pin_goes(
    member: Members, tmp_path: Path
) -> None:
    ska, pins = member("ska"), {}
    for name in ("host", "second", "third"):
        (tmp_path / name).mkdir()
        pins[name] = tls.make_certificate(tmp_path / name, datetime.now(timezone.utc)).hex()
    with ska.config.open("a") as file:
        file.write(f"tls_cert = {tmp_path}/host/tls.pem\ntls_key = {tmp_path}/host/tls.key\n")
    ska.says("init", *ska.described)
    serve(ska).stop()
    for name in ("second", "third"):
        ska.says("init", "--yes", "--certificate", str(tmp_path / name / "tls.pem"))
    assert set(listed(ska)["tls"]) == set(pins.values()), "a node on another host may serve the second"

    shutil.move(tmp_path / "host", tmp_path / "expired")
    shutil.move(tmp_path / "third", tmp_path / "host")
    serve(ska)
    assert served_pin(ska) == pins["third"]


def test_an_invitation_has_the_new_address_and_pins_before_the_node_has_run(member: Members) -> None:
    ska = member("ska")
    ska.says("init", *ska.described)
    serve(ska).stop()
    url = f"https://{LOOPBACK}:{ska.port}/node"
    ska.says("init", "--yes", "--proxy", "--url", url)
    invitation = Invitation.read(ska.invitation())
    assert (invitation.url, invitation.pins) == (url, ())


@pytest.mark.long
def test_a_node_moves_behind_a_proxy_whose_certificate_a_ca_has_signed(member: Members) -> None:
    ska, dune = pair(member)
    (port,) = free_ports(1)
    with open_directory() as home:
        for name in ("etc", "log", "tmp"):
            (home / name).mkdir()
        certificates = servers.certificates(home)
        ska.says("init", "--yes", "--proxy", "--certificate", str(certificates.host))
        ska.says("init", "--yes", "--mirrors", "none")
        assert tls.pin(certificates.host).hex() in listed(ska)["tls"], "only --proxy removes pins"
        said = ska.says("init", "--yes", "--proxy", "--url", f"https://{LOOPBACK}:{port}/node")
        assert listed(ska)["tls"] == []
        assert "a trusted CA" in said
        ska.stop()
        serve(ska)

        with servers.nginx(home, port, certificates, "/node", ska.port):
            trusting = {**dune.environment(), "SSL_CERT_FILE": str(certificates.authority)}
            joined = nodes.run(["nsync", "join", ska.invitation(), "--yes"], trusting)
            assert joined.returncode == 0, joined.stderr
            exchanged = nodes.run(["nsync", "serve", "--run-once", "--json"], trusting)
            assert [report["error"] for report in json.loads(exchanged.stdout)] == [""], exchanged.stderr
            assert "certificate verify failed" in dune.says("serve", "--run-once", code=5)
