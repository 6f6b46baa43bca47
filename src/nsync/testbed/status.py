"""Finds the state of a testbed from its processes and servers, not from what was written down."""

from __future__ import annotations

import http.client
import socket
import ssl
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Optional
from urllib.parse import urlsplit

from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.process import ProcessId
from nsync.testbed.programs import postgresql
from nsync.testbed.programs.proxy import read_cut

PING_TIMEOUT_S = 2


@dataclass(frozen=True)
class Service:
    """Describes one service. `state` is up, silent (it runs, but does not answer), died, or
    stopped."""

    state: str
    url: str
    pid: Optional[int]


@dataclass(frozen=True)
class InstanceStatus:
    """Describes the services of an instance, and whether it is cut off from its peers."""

    name: str
    services: Mapping[str, Service]
    """The Rucio server, the storage unless it is a directory, the nsync node, and Rucio's
    daemons if they were asked for. The URL of the daemons is that of the stand-in for FTS."""
    cut: bool
    client_config: str
    page: str
    """The address of the page for readers."""


def answers(url: str) -> bool:
    """Tells whether the service at `url` answers `GET /ping`. Certificates are not checked, because
    nothing secret is sent. Of XRootD it asks only for the handshake."""
    parts = urlsplit(url)
    if parts.scheme == "root":
        return _shakes_hands(parts.hostname, parts.port or 0)
    connection = http.client.HTTPConnection(parts.netloc, timeout=PING_TIMEOUT_S)
    if parts.scheme == "https":
        anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(parts.netloc, timeout=PING_TIMEOUT_S, context=anybody)
    try:
        connection.request("GET", "/ping")
        return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


def _shakes_hands(host: Optional[str], port: int) -> bool:
    """Tells whether XRootD answers the first bytes of its protocol. Its port is open before."""
    try:
        with socket.create_connection((host, port), PING_TIMEOUT_S) as connection:
            connection.sendall(struct.pack("!5i", 0, 0, 0, 4, 2012))
            return bool(connection.recv(16))
    except OSError:
        return False


def instance_statuses(layout: Layout) -> list[InstanceStatus]:
    """Returns the status of every instance."""
    cut = read_cut(layout.partition)
    return [_look(layout, instance, instance.name in cut) for instance in layout.instances]


def _look(layout: Layout, instance: RucioInstance, cut: bool) -> InstanceStatus:
    roles = layout.run.children[instance.name] if layout.run and layout.running else {}
    services = {}
    for role, url in instance.urls.items():
        services[role] = _container(url) if layout.in_containers else _service(roles.get(role), url)
    return InstanceStatus(
        name=instance.name,
        services=services,
        cut=cut,
        client_config=str(instance.client_config),
        page=instance.page_url,
    )


def _service(process: Optional[ProcessId], url: str) -> Service:
    if process is None:
        return Service("stopped", url, None)
    if not process.alive():
        return Service("died", url, process.pid)
    return Service("up" if answers(url) else "silent", url, process.pid)


def _container(url: str) -> Service:
    """Only Compose knows whether a container that does not answer is running."""
    return Service("up" if answers(url) else "silent", url, None)


def lacks_database(layout: Layout) -> bool:
    """Tells whether the testbed runs, and the PostgreSQL that it has started does not answer."""
    has_started_one = layout.db != "sqlite" and not layout.in_containers
    return layout.running and has_started_one and not postgresql.answers(layout.postgresql)


def healthy(status: InstanceStatus) -> bool:
    """Tells whether everything that was started for the instance is up. (`up --no-nodes` starts no
    node.)"""
    states = {role: service.state for role, service in status.services.items()}
    return states.pop("node") in ("up", "stopped") and set(states.values()) == {"up"}
