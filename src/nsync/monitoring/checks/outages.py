"""Finds that this site's own Rucio server or shared storage is down.

The node probes them (monitoring/probing.py) and stores what it finds, so `status` and the dashboard
call nobody. `doctor` probes them itself. A probe asks whether something answers, and whether a web
storage finds a shared file. One that wants a login is up.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple, Optional, Union
from urllib.parse import urlsplit

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from nsync.common.net import EgressProxy
from nsync.core.namespace import storage
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance import config
from nsync.instance.checks import NAMED_MAX, Fault, Subject
from nsync.instance.config import PublicSettings
from nsync.monitoring.checks import anonymous_read
from nsync.monitoring.checks.anonymous_read import DOWN, UNCHECKED, UP, Reach
from nsync.records.pfn import WEB_SCHEMES
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import rse_rows, scope_names
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rows import RSE_ID, Rows
from nsync.rucio_access.tables.rse_names import SOURCE
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import offers, readable
from nsync.rucio_bridge.sums import AVAILABLE, PRIVATE, FileSum, Placement, Sums, files_in, parents_at
from nsync.store.peers import running_nodes
from nsync.store.sql import named_values
from nsync.transport.http.tls import is_loopback

SERVER = "server"
"""Stands for the Rucio server among the names of RSEs, which have no small letters."""
NOT_READ = "not read"
"""The state of a tape, and of an RSE that is closed for reading. No reader expects an answer."""
FAILING = "failing"
"""The state of an address that has failed, but not yet often enough to be down."""
ADDRESSES_MAX = 64
"""Limits the addresses of one round. Each has a thread, so that none waits for a frozen one."""
FILES_MAX = 3
"""For how many files a storage is asked, so that one lost file is not taken for an outage."""

_STORED = "probes of the nodes"

Findings = Mapping[str, Reach]
"""What was found of the server and of each RSE."""


class Address(NamedTuple):
    """Says where a probe goes."""

    url: str
    proxy: Optional[str] = None
    files: Sequence[str] = ()
    """The addresses of some files that should be there."""


Targets = Mapping[str, Union[Address, Reach]]
"""The address of the server and of each RSE, or why it is not asked."""


# ---- probing


def targets(connection: Connection, settings: PublicSettings, egress: EgressProxy) -> Targets:
    """Returns what to ask: the server, and each shared RSE."""
    me = settings.me
    found: dict[str, Union[Address, Reach]] = {}
    if me.rucio is not None:
        found[SERVER] = Address(f"{me.rucio}/ping", egress.for_url(me.rucio))
    elif not is_sidecar():
        found[SERVER] = Reach(UNCHECKED, "it has no address; 'nsync init --rucio URL' publishes one")
    with scope_names.in_effect(connection):
        found.update(_shared_rses(RucioTransaction(Session(bind=connection), settings.charter, me)))

    # An instance on loopback is a test system, whose rows may name the hosts of a real site.
    is_test_system = is_loopback(urlsplit(me.url).hostname)
    for name, target in found.items():
        if not isinstance(target, Address):
            continue
        if not settings.probe_interval_s:
            found[name] = Reach(UNCHECKED, "[nsync] probe_interval is 0")
        elif is_test_system and not is_loopback(urlsplit(target.url).hostname):
            found[name] = Reach(UNCHECKED, "this instance has a loopback address, so it calls no other host")
    return found


def _shared_rses(tx: RucioTransaction) -> Iterator[tuple[str, Union[Address, Reach]]]:
    """Yields the address of each shared RSE, or why it is not asked."""
    rows = tx.rows
    shared_ids = rows.shared_rse_ids()
    rses, protocols = rows.rses(shared_ids), rse_rows.protocol_rows(rows.session, shared_ids)
    for rse in sorted((rse for rse in rses.values() if rse.id in shared_ids), key=lambda rse: rse.name):
        entry = rse_rows.own_entry(rse, protocols[rse.id])
        if not storage.is_readable_disk(entry.attributes):
            yield rse.name, Reach(NOT_READ)
        elif SOURCE in rse.attributes:
            yield rse.name, Reach(UNCHECKED, "it is imported, and may belong to another site")
        elif (url := anonymous_read.best_url(entry.protocols, anonymous_read.PROBED_SCHEMES)) is None:
            yield rse.name, Reach(UNCHECKED, "it has no HTTP, WebDAV or XRootD for the WAN")
        else:
            files = (anonymous_read.best_url(entry.protocols, WEB_SCHEMES, path) for path in _some_paths(tx, rse))
            yield rse.name, Address(url, files=tuple(filter(None, files)))


def _some_paths(tx: RucioTransaction, rse: LocalRse) -> list[str]:
    """Returns the paths of a few shared files at an RSE. It takes them from the stored sums, so it
    reads no collection, however large."""
    stored = Sums(tx).as_stored(sorted(parents_at(tx.connection, [rse.id]))[:FILES_MAX])
    ranges = [summed.sums for summed in chain.from_iterable(stored.values()) if summed.sums is not None]
    return paths_at(tx.rows, rse, files_in(ranges), FILES_MAX)


def paths_at(rows: Rows, rse: LocalRse, files: Iterable[tuple[Placement, FileSum]], most: int) -> list[str]:
    """Returns the paths of up to `most` shared files at an RSE, among the examples in `files`."""
    examples = [
        names_of(Did(placement.scope, amount.example))
        for placement, amount in files
        # An empty file has no first byte that a client could read.
        if placement.visibility != PRIVATE and rse.id in placement.available_at() and amount.bytes
    ]
    columns = f"{RSE_ID} AS rse_id, c.scope, c.name, c.path, c.state"
    replicas = look_up(rows.session, columns, "replicas c", ("c.scope", "c.name"), examples[:most])
    here = [replica for replica in replicas if replica.rse_id == rse.id and replica.state == AVAILABLE]
    return [rows.path_rule(rse).path(external(replica.scope), replica.name, replica.path) for replica in here]


def probe(wanted: Targets) -> Findings:
    """Asks all addresses at once. It returns after `anonymous_read.TIMEOUT_S` at the latest, even
    if the lookup of a name hangs."""
    names = [name for name, target in wanted.items() if isinstance(target, Address)]
    found = {name: target for name, target in wanted.items() if isinstance(target, Reach)}
    found.update(dict.fromkeys(names[ADDRESSES_MAX:], Reach(UNCHECKED, f"only {ADDRESSES_MAX} addresses are asked")))

    def ask(name: str, address: Address) -> None:
        found[name] = anonymous_read.reach(address.url, address.proxy, address.files)

    threads = []
    for name, target in wanted.items():
        if isinstance(target, Address) and name not in found:
            found[name] = Reach(DOWN, f"{target.url} {anonymous_read.NO_ANSWER}")  # until its thread knows better
            threads.append(threading.Thread(target=ask, args=(name, target), name="nsync-probe", daemon=True))
            threads[-1].start()
    end_s = time.monotonic() + anonymous_read.TIMEOUT_S
    for thread in threads:
        thread.join(max(0.0, end_s - time.monotonic()))
    return {name: found[name] for name in wanted}


# ---- what the nodes have found


def stored(connection: Connection) -> dict[str, Findings]:
    """Returns the findings of each node, by the name of its process."""
    by_process = json.loads(named_values.read(connection, _STORED) or b"{}")
    return {process: {name: Reach(*reach) for name, reach in found.items()} for process, found in by_process.items()}


def store(connection: Connection, found: Findings) -> None:
    """Stores the findings of this process, and removes those of nodes that are gone."""
    known = {node.process for node in running_nodes.load(connection) if not node.is_known_down}
    others = {process: theirs for process, theirs in stored(connection).items() if process in known}
    named_values.write(connection, _STORED, json.dumps({**others, running_nodes.this_process(): found}).encode())


def last_outages(by_process: Mapping[str, Findings]) -> Findings:
    """Returns what was down when nodes last asked. It stays down until a node finds it up."""
    return {
        name: Reach(DOWN, f"{reach.reason}, when a node last asked")
        for name, reach in _merged(by_process.values()).items()
        if reach.state == DOWN
    }


def _merged(of_nodes: Iterable[Findings]) -> Findings:
    """Returns the findings of several nodes. An address is up if any of them reaches it."""
    found: dict[str, Reach] = {}
    for of_node in of_nodes:
        for name, reach in of_node.items():
            if name not in found or found[name].state == UNCHECKED or reach.state == UP:
                found[name] = reach
    return found


def _findings(subject: Subject) -> Findings:
    """Returns what `doctor` finds now, or else what the nodes have found."""
    connection = subject.connection
    if subject.is_thorough:
        return probe(targets(connection, subject.settings, config.egress_proxy()))
    by_process = stored(connection)
    nodes = running_nodes.load(connection) if by_process else []
    working = [node.process for node in nodes if node.works(subject.now_ms, connection.dialect.name)]
    current = [by_process[process] for process in working if process in by_process]
    return _merged(current) if current else last_outages(by_process)


def _with_state(subject: Subject, state: str) -> dict[str, str]:
    """Returns the reason for each server or RSE in this state."""
    found = {} if subject.has_left else subject.cached(_findings)
    return {name: reach.reason for name, reach in found.items() if reach.state == state}


# ---- the checks


def down(subject: Subject) -> Mapping[str, str]:
    """Returns the server and the RSEs that are down, each with the reason."""
    return _with_state(subject, DOWN)


def failing(subject: Subject) -> Sequence[str]:
    """Names the server and the RSEs that have just failed to answer."""
    return tuple(_with_state(subject, FAILING))


def unchecked(subject: Subject) -> Sequence[str]:
    """Names the server and the RSEs of which it is not known whether they are up."""
    found = subject.cached(_findings)
    if not found:
        return ("storage",) if is_sidecar() else (SERVER, "storage")
    shared = [offer.name for offer in offers.stored(subject.connection).values() if offer.is_shared]
    return (*_with_state(subject, UNCHECKED), *sorted(name for name in shared if name not in found))


_UNLESS_BLOCKED = "If only this host cannot reach it, set 'probe_interval = 0' in [nsync], and reload the node"


def server_down(subject: Subject) -> Iterator[Fault]:
    """Finds that the Rucio server does not answer at its published address."""
    if reason := down(subject).get(SERVER):
        yield Fault.advising(
            f"readers and guests get nothing here: {reason}",
            f"Start the server, or publish its right address with 'nsync init --rucio URL'. {_UNLESS_BLOCKED}",
        )


def storage_down(subject: Subject) -> Iterator[Fault]:
    """Finds the shared RSEs that do not answer."""
    rses = [(name, reason) for name, reason in down(subject).items() if name != SERVER]
    for name, reason in rses[:NAMED_MAX]:
        yield Fault.advising(
            f"nobody can read at {name}: {reason}",
            "Start the storage, and see that its disks are mounted.\nDuring a longer downtime, send readers to other"
            f" copies: {readable.how_to_set_readable(name, False)}\n{_UNLESS_BLOCKED}",
        )
    if rest := [name for name, _ in rses[NAMED_MAX:]]:
        yield Fault(f"{len(rest)} more are down: {some_of(rest)}", things=len(rest), is_rest=True)


def not_probed(subject: Subject) -> Iterator[Fault]:
    """Says what could not be checked, and why."""
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in _with_state(subject, UNCHECKED).items():
        names_by_reason.setdefault(reason, []).append(name)
    for reason, names in names_by_reason.items():
        yield Fault(f"{some_of(names)} not checked: {reason}", things=len(names))
