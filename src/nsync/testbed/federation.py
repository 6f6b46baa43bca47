"""Says how the instances of a testbed found their federation: with the commands that operators use
(docs/operator/members.md), one organisation for each instance."""

from __future__ import annotations

import json
from datetime import datetime, timezone
from pathlib import Path

from sqlalchemy import NullPool, create_engine

from nsync.common.clocks import wall_ms
from nsync.common.files import write_atomically
from nsync.federation.instance_files import InstanceFiles
from nsync.producer.profiles import PROFILES, doi_prefix
from nsync.store import join_requests
from nsync.testbed.layout import LOOPBACK, RucioInstance
from nsync.transport.http import tls

NSYNC = ["-m", "nsync"]


def files(instance: RucioInstance) -> InstanceFiles:
    """Returns the files of the node: its keys and its certificate."""
    return InstanceFiles(instance.server_config, instance.home / "etc" / "nsync.key")


def client_certificate(instance: RucioInstance) -> Path:
    """Returns the file with the key and the certificate that a client of the storage shows."""
    return files(instance).directory / "client.pem"


def storage_tls(instance: RucioInstance) -> Path:
    """Returns the directory with `tls.pem` and `tls.key` of the storage. On loopback they are the
    node's. In a container the certificate must name its host (nsync.testbed.containers)."""
    return instance.home / "storage-tls" if instance.in_containers else files(instance).directory


def make_certificates(instance: RucioInstance) -> None:
    """Makes the certificate of the node and of the storage, and that of its clients."""
    made = files(instance)
    tls.complete_certificate(made.directory, datetime.now(timezone.utc), LOOPBACK)
    both = [(made.directory / name).read_text(encoding="utf-8") for name in ("tls.key", "tls.pem")]
    write_atomically(client_certificate(instance), "".join(both), 0o600)


def describe(instance: RucioInstance) -> list[str]:
    """Returns the options by which `nsync init` and `nsync join` describe an instance."""
    name = instance.name
    own = PROFILES[name].scopes if name in PROFILES else ()
    scopes = [name, *(scope for scope in own if not scope.startswith(name))]
    prefixes = [option for scope in scopes for option in ("--scope", scope)]
    where = ["--url", instance.charter_url, "--rucio", instance.server_url]
    return ["--name", name, *where, *prefixes, "--doi", doi_prefix(name), "--yes"]


def init(instance: RucioInstance) -> list[str]:
    """Returns the command of the first instance."""
    return [*NSYNC, "init", "--federation", "testbed", *describe(instance)]


def join(instance: RucioInstance, log: Path) -> list[str]:
    """Returns the command of another instance. `log` has what `nsync invite --json` printed."""
    text = log.read_text(encoding="utf-8")
    printed, _ = json.JSONDecoder().raw_decode(text, text.rindex("{"))  # the log has warnings and earlier runs too
    return [*NSYNC, "join", printed["invitation"], *describe(instance)]


def applicants(founder: RucioInstance) -> set[str]:
    """Returns the names of the instances that have asked `founder` to join, and wait."""
    with create_engine(founder.database_url, poolclass=NullPool).connect() as connection:
        return {request.organisation["name"] for request in join_requests.waiting(connection, wall_ms())}
