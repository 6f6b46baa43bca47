"""Serves the Prometheus metrics of a node at a separate address, which peers do not see.

`[nsync] metrics = 127.0.0.1:9440` turns them on. The bridge counts its work with Rucio's own
metrics, which are served at the same address (rucio_access.host.database_metrics).
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from typing import Any, Optional
from wsgiref.simple_server import WSGIServer

from prometheus_client import REGISTRY, Counter, Gauge, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from nsync.common.net import WILDCARDS
from nsync.errors import ConfigError

LIMITS = {
    "connections": "There are too many connections in total.",
    "source_connections": "One address has too many connections.",
    "source_rate": "One address opens new connections too quickly.",
    "member_connections": "One member has too many connections.",
    "header_time": "A client sends its headers too slowly.",
    "write_time": "A client reads the response too slowly.",
    "requests_ahead": "A client pipelines too many requests.",
    "malformed": "A client sends invalid HTTP.",
    "requests": "A member exceeds its rate of requests.",
    "signatures": "A member exceeds its rate of signatures to verify.",
    "cpu_ms": "A member exceeds its share of CPU time.",
    "body_bytes": "A member exceeds its rate of bytes.",
    "places": "Too many requests are in progress.",
    "bytes": "Too many bytes are being processed at the same time.",
    "segments": "Too many segments are being processed at the same time.",
    "body_size": "A request body is too long.",
    "body_rate": "A request body arrives too slowly.",
    "encoding": "A request body uses HTTP compression.",
}
"""The limits that are counted, and when each is reached."""

REFUSED_SEGMENTS = Counter("nsync_refused_segments", "Segments that were refused", ["sender"])
LIMIT_HITS = Counter("nsync_limit_hits", "Connections and requests that were refused because of a limit", ["limit"])
for _limit in LIMITS:
    LIMIT_HITS.labels(_limit)  # so that it is shown as 0 from the start
PEER_FAILURES = Gauge(
    "nsync_peer_failures", "Exchanges with a peer that failed in a row; 0 if the last one worked", ["peer"]
)


class FoundByChecks(Collector):
    """Serves how many things each check has found, by its code. All values are replaced at once, so
    no request sees a part of them."""

    def __init__(self) -> None:
        self.problems: Mapping[str, int] = {}
        self.notes: Mapping[str, int] = {}
        self.collections: Mapping[tuple[str, str], int] = {}
        """How many public collections there are, by state and cause."""
        self.datasets: Mapping[tuple[str, str], int] = {}
        """How many public datasets there are, by home and number of copies."""
        self.rarest: Mapping[tuple[str], int] = {}
        """The copies of the first own datasets that have too few."""
        self.source_ages: Mapping[tuple[str], int] = {}
        """Says in seconds how old the data of each imported Rucio are."""

    def clear(self) -> None:
        """Forgets all values. An old 0 would say that all is well."""
        self.problems = self.notes = {}
        self.collections = self.datasets = {}
        self.rarest = self.source_ages = {}

    def collect(self) -> Iterator[GaugeMetricFamily]:
        problems, notes = ({(code,): count for code, count in its.items()} for its in (self.problems, self.notes))
        yield _gauge("nsync_problems", "Problems that 'nsync status' reports", ["code"], problems)
        yield _gauge("nsync_notes", "Notes of 'nsync status', which do not change its exit code", ["code"], notes)
        what = "Public collections, by the result of their comparison with what their home holds"
        yield _gauge("nsync_public_collections", what, ["state", "cause"], self.collections)
        what = "Public datasets, by their home and the number of organisations that hold all their files"
        yield _gauge("nsync_public_datasets", what, ["home", "copies"], self.datasets)
        what = "Copies of this organisation's 5 rarest datasets that have fewer than [nsync] copies_min"
        yield _gauge("nsync_dataset_copies", what, ["did"], self.rarest)
        what = "Age of the oldest data of each imported Rucio, once all were read"
        yield _gauge("nsync_source_age_seconds", what, ["source"], self.source_ages)


def _gauge(name: str, what: str, labels: list[str], values: Mapping[Any, int]) -> GaugeMetricFamily:
    family = GaugeMetricFamily(name, what, labels=labels)
    for its, value in values.items():
        family.add_metric(its, value)
    return family


FOUND = FoundByChecks()
REGISTRY.register(FOUND)

_SERVERS: dict[tuple[str, int], list[WSGIServer]] = {}
"""The servers of the one address that is open. They outlast a restart of the node."""


def serve(address: Optional[tuple[str, int]]) -> None:
    """Serves GET /metrics at this host and port, in a thread of its own, and no longer at an
    earlier address. Raises ConfigError if the address is taken."""
    for earlier in _SERVERS.keys() - {address}:
        for server in _SERVERS.pop(earlier):
            server.shutdown()
            server.server_close()
    if address is not None and address not in _SERVERS:
        _SERVERS[address] = _start(*address)


def _start(host: str, port: int) -> list[WSGIServer]:
    # Where IPv6 exists, its wildcard usually takes IPv4 too. So one of the two may fail.
    addresses = [WILDCARDS[socket.AF_INET6], WILDCARDS[socket.AF_INET]] if host in WILDCARDS.values() else [host]
    servers, errors = [], []
    for address in addresses:
        try:
            server, _thread = start_http_server(port, addr=address)
            servers.append(server)
        except OSError as error:
            errors.append(error)
    if not servers:
        raise ConfigError(f"[nsync] metrics = {host}:{port}: {errors[-1].strerror}; choose another address")
    return servers
