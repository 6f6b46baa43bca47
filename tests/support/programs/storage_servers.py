"""Starts real storage servers: XRootD, and SeaweedFS for S3.

    with storage_servers.xrootd(PAGE_CHECKSUMS) as server:
        server.put("rse/f", b"bytes")
        server.rot("rse/f")
        address = server.url("rse/f")

Each listens on the loopback address only, which is checked at its start, and reports to nobody. It
ends with the process that started it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import boto3
import psutil
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from nsync.testbed.layout import LOOPBACK, free_ports
from nsync.testbed.process import last_lines
from nsync.testbed.status import answers
from tests.support.plugins import left_out
from tests.support.testbeds import open_directory
from tests.support.waiting import wait_until
from tests.system.sites.servers import certificates

PAGE_CHECKSUMS = "ofs.osslib ++ libXrdOssCsi.so"
"""With this directive XRootD notices rot itself, and answers a read with an error."""

S3_ACCOUNT = {"access_key": "test", "secret_key": "test", "signature_version": "s3v4", "region": "us-east-1"}
"""The entry of an RSE in Rucio's rse-accounts.cfg."""
SIGNED_FOLDER, PUBLIC_FOLDER = "bucket/signed", "bucket/public"

_PARTS = ("master", "volume", "filer", "s3")
_UNTIL_EOF = '"$@" & read line; kill -9 $!; wait'
"""This shell script ends the program when its standard input is closed."""


@dataclass(frozen=True)
class XrootdServer:
    """Speaks XRootD's protocol and plain HTTP on one port."""

    directory: Path
    port: int

    def url(self, path: str, scheme: str = "root") -> str:
        slashes = "//" if scheme == "root" else "/"
        return f"{scheme}://{LOOPBACK}:{self.port}{slashes}{path}"

    def put(self, path: str, data: bytes) -> None:
        """Writes a file through the server, which then stores its checksum."""
        command = ["xrdcp", "--silent", "--force", "--path", "--cksum", "adler32:print", "-", self.url(path)]
        subprocess.run(command, input=data, check=True, capture_output=True)

    def delete(self, path: str) -> None:
        subprocess.run(["xrdfs", f"{LOOPBACK}:{self.port}", "rm", f"/{path}"], check=True, capture_output=True)

    def rot(self, path: str) -> None:
        """Changes the last byte on the disk. The time of the file and its stored checksum stay."""
        file = self.directory / path
        before, data = file.stat(), bytearray(file.read_bytes())
        data[-1] ^= 0xFF
        file.write_bytes(data)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def xrootd(*directives: str) -> Iterator[XrootdServer]:
    """Runs the testbed's XRootD, with further lines in its configuration."""
    left_out.program("xrootd", "xrootd-server")
    left_out.program("xrdcp", "xrootd-client")
    with open_directory() as home:
        for name in ("etc", "files"):
            (home / name).mkdir()
        (port,) = free_ports(1)
        server = XrootdServer(home / "files", port)
        command = [sys.executable, "-m", "nsync.testbed.programs.xrootd", str(port), str(server.directory)]
        command += [f"xrd.protocol http:{port} libXrdHttp.so", *directives]
        with _running(command, home, lambda: answers(server.url(""))):
            yield server


@dataclass(frozen=True)
class S3Server:
    """Speaks S3 over HTTPS. A path begins with its bucket. Only PUBLIC_FOLDER can be read without a
    signature."""

    port: int
    authority: Path
    """The certificate that a client must trust."""
    client: Any

    def url(self, path: str) -> str:
        return f"https://{LOOPBACK}:{self.port}/{path}"

    def signed_url(self, path: str) -> str:
        """Returns an address that is good for GET, as Rucio signs it."""
        return self.client.generate_presigned_url("get_object", Params=_object(path))

    def put(self, path: str, data: bytes) -> None:
        self.client.put_object(**_object(path), Body=data)

    def delete(self, path: str) -> None:
        self.client.delete_object(**_object(path))

    def rot(self, path: str) -> None:
        """Replaces a file by one with another last byte."""
        data = bytearray(self.client.get_object(**_object(path))["Body"].read())
        data[-1] ^= 0xFF
        self.put(path, bytes(data))


def _object(path: str) -> dict[str, str]:
    bucket, _, key = path.partition("/")
    return {"Bucket": bucket, "Key": key}


@contextmanager
def seaweedfs() -> Iterator[S3Server]:
    """Runs SeaweedFS: its master, a volume server, the filer, and S3 in front of them."""
    program = left_out.program("weed", "seaweedfs", "conda-forge")
    with open_directory() as home:
        (home / "etc").mkdir()
        tls = certificates(home)
        names = [f"{part}.{port}" for part in _PARTS for port in ("port", "port.grpc")]
        options = {
            **dict(zip(names, free_ports(len(names)))),
            "dir": home,
            "ip": LOOPBACK,
            "ip.bind": LOOPBACK,
            "master.telemetry": "false",
            "master.peers": "none",  # it then waits for no election
            "volume.minFreeSpace": "1MiB",
            "filer.localSocket": home / "filer.sock",
            "s3": "true",
            "s3.localSocket": home / "s3.sock",
            "s3.port.iceberg": 0,
            "s3.config": _write_identities(home),
            "s3.cert.file": tls.host,
            "s3.key.file": tls.key,
        }
        command = ["env", "WEED_MASTER_VOLUME_GROWTH_COPY_1=1", program, "-logtostderr", "server"]
        command += [f"-{name}={value}" for name, value in options.items()]
        with closing(_s3_client(options["s3.port"], tls.authority)) as client:
            server = S3Server(options["s3.port"], tls.authority, client)
            with _running(command, home, lambda: _takes_files(server)):
                yield server
        for part in _PARTS:  # no option moves these
            Path(f"/tmp/seaweedfs-{part}-grpc-{options[f'{part}.port.grpc']}.sock").unlink(missing_ok=True)


def _write_identities(home: Path) -> Path:
    keys = {"accessKey": S3_ACCOUNT["access_key"], "secretKey": S3_ACCOUNT["secret_key"]}
    owner = {"name": "owner", "credentials": [keys], "actions": ["Admin", "Read", "List", "Write"]}
    anybody = {"name": "anonymous", "actions": [f"Read:{PUBLIC_FOLDER}/*"]}
    path = home / "etc" / "s3.json"
    path.write_text(json.dumps({"identities": [owner, anybody]}))
    return path


def _s3_client(port: int, authority: Path) -> Any:
    """Returns a client that is given its keys and its region, so that it asks nobody for them."""
    return boto3.client(
        "s3",
        endpoint_url=f"https://{LOOPBACK}:{port}",
        verify=str(authority),
        aws_access_key_id=S3_ACCOUNT["access_key"],
        aws_secret_access_key=S3_ACCOUNT["secret_key"],
        region_name=S3_ACCOUNT["region"],
        config=Config(signature_version="s3v4", proxies={}, retries={"total_max_attempts": 1}, defaults_mode="legacy"),
    )


def _takes_files(server: S3Server) -> bool:
    try:
        server.put(f"{SIGNED_FOLDER}/first", b"The first file of an admin makes the bucket.")
        server.put(f"{SIGNED_FOLDER}/second", b"The second one waits until the master has run for 15 seconds.")
    except (BotoCoreError, ClientError):
        return False
    return True


@contextmanager
def _running(command: Sequence[str], home: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    log, script = home / "log", ["sh", "-c", _UNTIL_EOF, "sh", *command]
    with (
        log.open("wb") as output,
        subprocess.Popen(script, stdin=subprocess.PIPE, stdout=output, stderr=output, cwd=home) as shell,
    ):
        wait_until(is_ready, lambda: last_lines(log, 30), pause_s=0.1)
        (server,) = psutil.Process(shell.pid).children()
        listening = {found.laddr.ip for found in server.net_connections() if found.status == psutil.CONN_LISTEN}
        assert listening == {LOOPBACK}
        yield
