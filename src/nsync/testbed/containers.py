"""Runs the service `testbed` of deploy/compose: `python -m nsync.testbed.containers DIRECTORY`.

There, Compose starts the databases, servers, storages, daemons and nodes, each in a container. This
program does the rest of the supervisor's work. It writes their files into DIRECTORY, which is a
volume of all, fills the databases, founds the federation, and then is the network between the
nodes. It can be killed and started again.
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
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from sqlalchemy import NullPool, create_engine

from nsync.errors import NsyncError
from nsync.files import write_atomically
from nsync.testbed import layout as layouts
from nsync.testbed.demo.story import SCOPE
from nsync.testbed.federation import storage_tls
from nsync.testbed.instance import write_files
from nsync.testbed.layout import CONTAINERS, Layout, RucioInstance
from nsync.testbed.process import stop
from nsync.testbed.site import PASSWORD
from nsync.testbed.supervisor import DEFAULT_COUNT, Supervisor, held, until_signalled

# deploy/compose/compose.yml has these ports too.
SERVER_PORT, NODE_PORT, STORAGE_PORT, FTS_PORT = 80, 8440, 443, 8446

CERTIFICATE_DAYS = 3650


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
        """Starts the founder's node here, while the others join. It takes the place of the network,
        whose first port is NODE_PORT."""
        return self._answering(self._spawn(role, instance, self._commands(instance)[role]), instance.charter_url)


def make_storage_certificate(instance: RucioInstance, trusted: Path) -> None:
    """Gives the storage a certificate for its host name, unless it has one. `nsync verify` demands
    that beyond loopback. It trusts those in the directory `trusted`, its X509_CERT_DIR."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, instance.host("storage"))])
    listed = trusted / f"{_openssl_hash(name)}.0"
    if listed.exists():
        return
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.timezone.utc)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=CERTIFICATE_DAYS))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(instance.host("storage"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    own = storage_tls(instance)
    own.mkdir(mode=0o700, exist_ok=True)
    trusted.mkdir(exist_ok=True)
    (own / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    for path in (own / "tls.pem", listed):  # `listed` comes last, because it says that all is there
        write_atomically(path, certificate.public_bytes(Encoding.PEM).decode())


def _openssl_hash(name: x509.Name) -> str:
    """Returns the hash by which OpenSSL finds a certificate in a directory. `name` must be short
    and in lower case."""
    without_header = name.public_bytes()[2:]
    return hashlib.sha1(without_header, usedforsecurity=False).digest()[3::-1].hex()


def main(directory: Path) -> None:
    """Runs until SIGTERM or SIGINT."""
    try:
        with held(directory):
            testbed = layouts.load(directory) if layouts.exists(directory) else plan(directory)
            asyncio.run(until_signalled(ContainerSupervisor(testbed, True, partial(print, flush=True))))
    except NsyncError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
