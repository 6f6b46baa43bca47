"""Runs the service `testbed` of deploy/compose: `python -m nsync.testbed.containers DIRECTORY`.

There, Compose starts the databases, servers, storages, daemons and nodes, each in a container. This
program does the rest of the supervisor's work. It writes their files into DIRECTORY, which is a
volume of all, fills the databases, founds the federation, and then is the network between the
nodes. It can be killed and started again.

Unlike at a site, every service can read every key in the volume. No container can stop another,
since the engine's socket would give it the whole machine, so the demonstration kills no server
here. Copies of Rucio's development stack would not do: they have no common network, and use
`synchronous_commit=off`, which nsync refuses.
"""

from __future__ import annotations

import asyncio
import datetime
import hashlib
import sys
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

from cryptography import x509
from sqlalchemy import NullPool, create_engine

from nsync.common.files import write_atomically
from nsync.errors import NsyncError
from nsync.testbed import layout as layouts
from nsync.testbed.demo.story import SCOPE
from nsync.testbed.federation import storage_tls
from nsync.testbed.instance import write_files
from nsync.testbed.layout import CONTAINERS, Layout, RucioInstance
from nsync.testbed.process import stop
from nsync.testbed.site import PASSWORD
from nsync.testbed.supervisor import DEFAULT_COUNT, Supervisor, locked, until_signalled
from nsync.transport.http import tls

# deploy/compose/compose.yml has these ports too.
SERVER_PORT, NODE_PORT, STORAGE_PORT, FTS_PORT = 80, 8440, 443, 8446


def plan(directory: Path) -> Layout:
    """Returns the testbed that compose.yml describes. Writes nothing."""
    instances = []
    for number, name in enumerate(layouts.NAMES[:DEFAULT_COUNT]):
        instance = RucioInstance(
            name,
            directory / name,
            SERVER_PORT,
            NODE_PORT,
            proxy_port=NODE_PORT + number,
            source_address=CONTAINERS["node"].format(name),
            storage_type="https",
            storage_port=STORAGE_PORT,
            database=f"postgresql+psycopg://rucio:{PASSWORD}@{CONTAINERS['database'].format(name)}/rucio",
            daemons=True,
            fts_port=FTS_PORT,
            in_containers=True,
        )
        instances.append(instance)
    return Layout(directory, tuple(instances)).sharing({layouts.NAMES[0]: (SCOPE,)})


class ContainerSupervisor(Supervisor):
    """Prepares the instances. Compose starts their containers once the network listens."""

    async def _start(self) -> None:
        self._record()
        for instance in self._layout.instances:
            write_files(instance)
            make_storage_certificate(instance, self._layout.directory / "certificates")
        await self._make_databases()
        await self._found_federation()
        stop(self._children)
        self._children.clear()
        self._record(ready=True)
        await self._open_network()
        self._say("the instances are members, and their services can start")

    def _make_empty_database(self, instance: RucioInstance) -> None:
        with create_engine(instance.database_url, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")

    def _start_service(self, instance: RucioInstance, role: str) -> Awaitable[None]:
        """Starts the founder's node here, while the others join. It stands in for the network,
        whose first port is NODE_PORT."""
        return self._answering(self._spawn(role, instance, self._commands(instance)[role]), instance.charter_url)


def make_storage_certificate(instance: RucioInstance, trusted: Path) -> None:
    """Gives the storage a certificate for its host name, unless it has one. `nsync verify` demands
    that beyond loopback. It trusts those in the directory `trusted`, its X509_CERT_DIR."""
    host = instance.host("storage")
    trusted_copy = trusted / f"{_openssl_hash(host)}.0"
    if trusted_copy.exists():
        return
    made = tls.new_certificate(datetime.datetime.now(datetime.timezone.utc), host_name=host)
    own = storage_tls(instance)
    own.mkdir(mode=0o700, exist_ok=True)
    trusted.mkdir(exist_ok=True)
    write_atomically(own / "tls.key", made.key.decode(), 0o600)
    for path in (own / "tls.pem", trusted_copy):  # the copy comes last, because it says that all is there
        write_atomically(path, made.certificate.decode())


def _openssl_hash(common_name: str) -> str:
    """Returns the hash by which OpenSSL finds a certificate in a directory. `common_name` must be
    short and in lower case."""
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    without_header = subject.public_bytes()[2:]
    return hashlib.sha1(without_header, usedforsecurity=False).digest()[3::-1].hex()


def main(directory: Path) -> None:
    """Runs until SIGTERM or SIGINT."""
    try:
        with locked(directory):
            testbed = layouts.load(directory) if layouts.exists(directory) else plan(directory)
            asyncio.run(until_signalled(ContainerSupervisor(testbed, True, partial(print, flush=True))))
    except NsyncError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
