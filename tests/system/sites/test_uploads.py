"""Uploads with Rucio's client and with nsync's, for one table of RSE settings, to real XRootD,
Apache's and nginx's WebDAV, SeaweedFS and a mounted disk. The bytes on the storage decide."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import cached_property
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, Optional
from unittest.mock import Mock

import pytest
from rucio.client import Client
from rucio.common.config import get_config
from rucio.common.types import InternalScope
from rucio.core import credential
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute
from rucio.db.sqla import models
from rucio.db.sqla.constants import ReplicaState
from rucio.rse.protocols import posix
from sqlalchemy import select

from nsync.client import NsyncClient
from nsync.client.storage import StorageClient
from nsync.client.upload import sender
from nsync.client.upload.files import SMALL_BYTES, FileToUpload
from nsync.client.upload.sender import NotStored
from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support.documentation import ROOT
from tests.support.plugins import left_out
from tests.support.programs import storage_servers
from tests.support.programs.storage_servers import S3_ACCOUNT, SIGNED_FOLDER, S3Server
from tests.support.testbeds import open_directory
from tests.support.web import both_uploads
from tests.support.web.recording_storage import NO_COPY
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site, running
from tests.system.sites import servers

pytestmark = [pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

REFUSED, DAMAGED = "refused", "registered, but damaged"
SMALL = b"some bytes of physics"
LARGE = bytes(8 * SMALL_BYTES)
ALL = {"read": 1, "write": 1, "delete": 1}
SECOND = dict.fromkeys(ALL, 2)
NO_DELETING = {"read": 1, "write": 1}


class Way(NamedTuple):
    """Describes a protocol of an RSE, with its priorities."""

    storage: str
    impl: str
    wan: Mapping[str, int] = ALL
    lan: Mapping[str, int] = {}


class Case(NamedTuple):
    """Describes an RSE and an upload. An outcome is the storage that has the registered file."""

    ways: list[Way]
    outcome: str
    attributes: Mapping[str, Any] = {}
    columns: Mapping[str, Any] = {}
    site: Optional[str] = None
    content: bytes = SMALL
    is_damaged: bool = False
    left: Mapping[str, bytes] = {}
    """What the first storage has already, by the ending of its name."""
    has_folder: bool = True
    of_rucio: Optional[str] = None
    """The outcome of Rucio's client, where it differs."""


DISK, XROOTD = Way("disk", "posix.Default"), Way("xrootd", "xrootd.Default")
WEBDAV, WEBDAV_IN_PLACE = Way("apache", "webdav.Default"), Way("apache", "webdav.NoRename")
DIGESTS, DIGESTS_IN_PLACE = Way("digests", "webdav.Default"), Way("digests", "webdav.NoRename")
GFAL, GFAL_IN_PLACE = Way("xrootd", "gfal.Default"), Way("xrootd", "gfal.NoRename")
S3, READ_ONLY = Way("s3", "webdav.NoRename"), Way("read-only", "webdav.Default")
XROOTD_HTTP, MD5_BY_HTTP = Way("xrootd-http", "webdav.Default"), Way("xrootd-md5-http", "webdav.Default")
NGINX, NGINX_LISTING = Way("nginx", "webdav.Default"), Way("nginx-listing", "webdav.NoRename")
SIGNED = {"sign_url": "s3", "skip_upload_stat": True}
NO_CHECKSUMS = {"verify_checksum": False}
INNER_DISK = [DISK._replace(wan={}, lan=ALL), WEBDAV]
TEMPORARY, OTHER = {".rucio.upload": b"some"}, {"": SMALL.upper()}

CASES = {
    # each storage
    "disk": Case([DISK], "disk"),
    "xrootd": Case([XROOTD], "xrootd"),
    "webdav": Case([WEBDAV], "apache"),
    "s3": Case([S3], "s3", SIGNED),
    "gfal": Case([GFAL], "xrootd"),
    "webdav without renaming": Case([WEBDAV_IN_PLACE], "apache"),
    "gfal without renaming": Case([GFAL_IN_PLACE], "xrootd"),
    "an empty file": Case([WEBDAV], "apache", content=b""),
    "an empty object": Case([S3], "s3", SIGNED, content=b""),
    # the RSE forbids it
    "closed for writing": Case([DISK], REFUSED, columns={"availability_write": False}),
    "not deterministic": Case([DISK], REFUSED, columns={"deterministic": False}),
    "no protocol writes": Case([DISK._replace(wan={"read": 1})], REFUSED),
    "no protocol reads": Case([DISK._replace(wan={"write": 1, "delete": 1})], REFUSED),
    "no protocol deletes": Case([DISK._replace(wan=NO_DELETING)], "disk"),
    # the site
    "within the site": Case(INNER_DISK, "disk", {"site": "LAB"}, site="LAB"),
    "at another site": Case(INNER_DISK, "apache", {"site": "LAB"}, site="HOME"),
    "at no site": Case(INNER_DISK, "apache", {"site": "LAB"}),
    "an RSE of no site": Case(INNER_DISK, "apache", site="LAB"),
    "the LAN is closed": Case([WEBDAV], REFUSED, {"site": "LAB"}, site="LAB"),
    # priorities
    "the disk is first": Case([WEBDAV._replace(wan=SECOND), DISK], "disk"),
    "webdav is first": Case([DISK._replace(wan=SECOND), WEBDAV], "apache"),
    "the first refuses": Case([READ_ONLY, DISK._replace(wan=SECOND)], "disk"),
    "the only one refuses": Case([READ_ONLY], REFUSED),
    "the first is down": Case([Way("down", "webdav.Default", {"write": 1}), DISK._replace(wan=SECOND)], "disk"),
    # damage
    "damage on a disk": Case([DISK], REFUSED, is_damaged=True),
    "damage at xrootd": Case([XROOTD], REFUSED, is_damaged=True),
    "damage by gfal": Case([GFAL], REFUSED, is_damaged=True),
    "damage by gfal without renaming": Case([GFAL_IN_PLACE], REFUSED, is_damaged=True),
    "damage where no checksum is offered": Case([WEBDAV], DAMAGED, is_damaged=True),
    "damage with verify_checksum off": Case([DISK], DAMAGED, NO_CHECKSUMS, is_damaged=True),
    "damage with skip_upload_stat": Case([DISK], DAMAGED, {"skip_upload_stat": True}, is_damaged=True),
    "gfal with verify_checksum off": Case([GFAL], "xrootd", NO_CHECKSUMS),
    "xrootd without adler32": Case([Way("xrootd-md5", "xrootd.Default")], REFUSED),
    "that with skip_upload_stat": Case([Way("xrootd-md5", "xrootd.Default")], "xrootd-md5", {"skip_upload_stat": True}),
    # what an earlier attempt has left
    "a part on a disk": Case([DISK], "disk", left=TEMPORARY),
    "a part at xrootd": Case([XROOTD], "xrootd", left=TEMPORARY),
    "a part at webdav": Case([WEBDAV], "apache", left=TEMPORARY),
    "a part for gfal": Case([GFAL], "xrootd", left=TEMPORARY),
    "other bytes on a disk": Case([DISK], "disk", left=OTHER),
    "other bytes at xrootd": Case([XROOTD], "xrootd", left=OTHER),
    "other bytes at webdav": Case([WEBDAV], "apache", left=OTHER),
    "other bytes at s3": Case([S3], "s3", SIGNED, left=OTHER),
    "other bytes that stay": Case([DISK._replace(wan=NO_DELETING)], REFUSED, left=OTHER),
    # nsync compares checksums for which Rucio's client does not ask
    "damage with a Digest": Case([DIGESTS], REFUSED, is_damaged=True, of_rucio=DAMAGED),
    "that without renaming": Case([DIGESTS_IN_PLACE], REFUSED, is_damaged=True, of_rucio=DAMAGED),
    "damage at s3": Case([S3], REFUSED, SIGNED, is_damaged=True, of_rucio=DAMAGED),
    "that with verify_checksum off": Case([S3], REFUSED, {**SIGNED, **NO_CHECKSUMS}, is_damaged=True, of_rucio=DAMAGED),
    "damage that md5 shows": Case([Way("xrootd-md5", "gfal.Default")], REFUSED, is_damaged=True, of_rucio=DAMAGED),
    "a second protocol hides it": Case([DISK, WEBDAV._replace(wan=SECOND)], REFUSED, is_damaged=True, of_rucio=DAMAGED),
    # nsync stores and checks a file where Rucio's client fails, although no setting forbids it
    "webdav without TLS": Case([XROOTD_HTTP], "xrootd-http", of_rucio=REFUSED),
    "damage without TLS": Case([XROOTD_HTTP], REFUSED, is_damaged=True),
    "webdav makes no folder": Case([WEBDAV], "apache", has_folder=False, of_rucio=REFUSED),
    "that for a large file": Case([WEBDAV], "apache", content=LARGE, has_folder=False, of_rucio=REFUSED),
    "s3 is asked afterwards": Case([S3], "s3", {"sign_url": "s3"}, of_rucio=REFUSED),
    "s3 with renaming": Case([Way("s3", "webdav.Default")], "s3", SIGNED, of_rucio=REFUSED),
    "a second door": Case([READ_ONLY, DIGESTS._replace(wan=SECOND)], "digests", of_rucio=REFUSED),
}
REQUIRED = (
    *("disk", "xrootd", "webdav", "s3", "closed for writing", "within the site", "the first refuses"),
    *("damage on a disk", "gfal with verify_checksum off", "a part at webdav", "other bytes at webdav"),
    *("damage with a Digest", "that without renaming", "damage at s3"),
)
"""The cases that continuous integration runs. The others are in the long tier."""


class Folder(NamedTuple):
    """Describes a storage whose files lie on this machine."""

    directory: Path
    scheme: str
    port: int
    prefix: str = "/"

    def files(self, rse: str) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.directory / rse).rglob("*") if path.is_file()}

    def prepare(self, rse: str, files: Mapping[str, bytes], has_folder: bool) -> None:
        folder = self.directory / rse / (SCOPE if has_folder else "")
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (folder / name).write_bytes(content)
        for path in (self.directory / rse, *(self.directory / rse).rglob("*")):
            path.chmod(0o777)  # the server may run as another user


class Bucket(NamedTuple):
    """Describes S3, with the methods of `Folder`."""

    server: S3Server
    port: int
    scheme: str = "https"
    prefix: str = f"/{SIGNED_FOLDER}/"

    def files(self, rse: str) -> dict[str, bytes]:
        (bucket, folder), client = SIGNED_FOLDER.split("/"), self.server.client
        listed = client.list_objects_v2(Bucket=bucket, Prefix=f"{folder}/{rse}/").get("Contents", [])
        keys = [found["Key"] for found in listed]
        return {Path(key).name: client.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}

    def prepare(self, rse: str, files: Mapping[str, bytes], has_folder: bool) -> None:
        for name, content in files.items():
            self.server.put(f"{SIGNED_FOLDER}/{rse}/{SCOPE}/{name}", content)


class Lab:
    """Holds a Rucio, and starts each storage when a test needs it."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self.site, self._stack, self._numbers = site, stack, count()
        self._xrootd: dict[bool, storage_servers.XrootdServer] = {}

    def storage(self, name: str) -> Any:
        if name == "disk":
            return Folder(self.site.directory / "disk", "file", 0, f"{self.site.directory}/disk/")
        if name == "digests":  # the testbed's WebDAV, which has TLS and checksums
            return Folder(self.site.dav.directory, "https", self.site.dav.port)
        if name == "down":
            return Folder(self.site.directory / "down", "https", *free_ports(1))
        if name == "s3":
            return Bucket(self._s3, self._s3.port)
        if name.startswith("xrootd"):
            if (only_md5 := "md5" in name) not in self._xrootd:
                directives = ["xrootd.chksum md5"] if only_md5 else []
                self._xrootd[only_md5] = self._stack.enter_context(storage_servers.xrootd(*directives))
            server = self._xrootd[only_md5]
            scheme, prefix = ("http", "/") if name.endswith("http") else ("root", "//")
            return Folder(server.directory, scheme, server.port, prefix)
        if name == "nginx":
            return self._nginx
        if name == "nginx-listing":
            return self._nginx._replace(directory=self._nginx.directory / name, prefix=f"/{name}/")
        if name in ("read-only", "no-propfind"):
            return self._apache._replace(directory=self._apache.directory / name, prefix=f"/{name}/")
        return self._apache._replace(prefix="/door/" if name == "door" else "/")

    @cached_property
    def _s3(self) -> S3Server:
        return self._stack.enter_context(storage_servers.seaweedfs())

    @cached_property
    def _apache(self) -> Folder:
        home, (port,) = self._stack.enter_context(open_directory()), free_ports(1)
        (home / "files").mkdir()
        directives = f"""
            Alias /door/ {home}/files/
            <Location /read-only/>
              Require method GET HEAD PROPFIND
            </Location>
            RewriteEngine on
            RewriteCond %{{REQUEST_METHOD}} PUT
            RewriteRule ^/door/(.*) /$1 [R=307]
            RewriteCond %{{REQUEST_METHOD}} PROPFIND
            RewriteRule ^/no-propfind/ - [R=405]
        """
        self._stack.enter_context(servers.webdav_apache(home, port, servers.certificates(home), directives))
        return Folder(home / "files", "https", port)

    @cached_property
    def _nginx(self) -> Folder:
        """Starts a WebDAV that knows no PROPFIND."""
        home, (port,) = self._stack.enter_context(open_directory()), free_ports(1)
        for name in ("etc", "log", "tmp", "files"):
            (home / name).mkdir()
        directives = f"""
            root {home}/files; dav_methods PUT DELETE MKCOL MOVE; create_full_put_path on;
            location /nginx-listing/ {{ autoindex on; }}
        """
        self._stack.enter_context(servers.nginx_with(home, port, servers.certificates(home), directives))
        return Folder(home / "files", "https", port)

    def add_rse(self, case: Case) -> str:
        rse = f"SE{next(self._numbers)}"
        with self.site.atlas.session() as session:
            id_ = add_rse(rse, **case.columns, session=session)
            for key, value in {"lfn2pfn_algorithm": "identity", **case.attributes}.items():
                add_rse_attribute(id_, key, value, session=session)
            for way in case.ways:
                storage, off = self.storage(way.storage), dict.fromkeys(ALL)
                place = {"scheme": storage.scheme, "hostname": LOOPBACK, "port": storage.port}
                domains = {"lan": {**off, **way.lan}, "wan": {**off, **NO_COPY, **way.wan}}
                use = {"prefix": f"{storage.prefix}{rse}/", "impl": f"rucio.rse.protocols.{way.impl}"}
                add_protocol(id_, {**place, **use, "domains": domains}, session=session)
        self.site.patch.setattr(credential, "get_rse_credentials", lambda: {id_: S3_ACCOUNT})
        return rse

    def upload(self, client: str, case: Case, rse: str, path: Path) -> int:
        """Returns the exit code. gfal2 is Debian's, and stays out of this process."""
        arguments = [client, rse, SCOPE, str(path), *(["damage"] if case.is_damaged else [])]
        if not any("gfal" in way.impl for way in case.ways):
            return both_uploads.exit_code(*arguments)
        command = [servers.debian_venv() / "bin/python", "-m", both_uploads.__name__, *arguments]
        return subprocess.run(command, env={**os.environ, **self._with_gfal}, check=False).returncode

    @cached_property
    def _with_gfal(self) -> dict[str, str]:
        left_out.program("gfal-copy", "gfal2-util-scripts gfal2-plugin-xrootd")
        name, home = "gfal2.*.so", self.site.directory
        modules = list(Path("/usr/lib/python3/dist-packages").glob(name)) or left_out.without(
            name, "apt: python3-gfal2"
        )
        (home / modules[0].name).symlink_to(modules[0])
        options = "".join(f"{key} = {value}\n" for key, value in get_config()["client"].items())
        (home / "client.cfg").write_text(f"[client]\n{options}")
        (home / "gfal2.conf").write_text("[BDII]\nENABLED=false\n")  # the installed one names a server at CERN
        return {
            "PYTHONPATH": os.pathsep.join([str(home), str(ROOT / "src"), str(ROOT)]),
            "RUCIO_CONFIG": str(home / "client.cfg"),
            "GFAL_CONFIG_DIR": str(home),
        }

    def is_registered(self, name: str) -> bool:
        replica = models.RSEFileAssociation
        named = select(replica.state).where(replica.scope == InternalScope(SCOPE), replica.name == name)
        with self.site.atlas.session() as session:
            return session.scalars(named).all() == [ReplicaState.AVAILABLE]


@pytest.fixture(scope="module")
def lab(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with Patch.context() as patch, ExitStack() as stack:
        real_programs = os.environ["PATH"]
        site = stack.enter_context(running(template_database, tmp_path_factory.mktemp("uploads"), patch))
        patch.setenv("PATH", real_programs)
        for name in ("SITE_NAME", "ATLAS_SITE_NAME", "OSG_SITE_NAME"):
            patch.delenv(name, raising=False)
        site.log_in(SESSION)
        site.configure(protocol_stat_retries="0")  # Rucio's client would wait a minute for an empty file
        yield Lab(site, stack)


def outcome_of(client: str, case: Case, lab: Lab, directory: Path) -> tuple[str, dict[str, bytes]]:
    """Uploads to a new RSE. Returns the outcome, and what the storages have, by its ending."""
    rse = lab.add_rse(case)
    path = directory / f"{rse}.root"
    path.write_bytes(case.content)
    storages = {way.storage: lab.storage(way.storage) for way in case.ways}
    mark = "~" if client == "nsync" else "."  # of its temporary files, since the paths here are names
    left = {path.name + ending.replace(".", mark, 1): content for ending, content in case.left.items()}
    for storage in storages.values():
        storage.prepare(rse, left, case.has_folder)
    code = lab.upload(client, case, rse, path)
    assert code == (0 if lab.is_registered(path.name) else both_uploads.REFUSED)
    files = {name: storage.files(rse) for name, storage in storages.items()}
    endings = {name.removeprefix(path.name): content for found in files.values() for name, content in found.items()}
    right = [name for name, found in files.items() if found.get(path.name) == case.content]
    return REFUSED if code else " and ".join(right) or DAMAGED, endings


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in REQUIRED else [pytest.mark.long]) for name in CASES]
)
def test_both_clients_honour_the_same_settings(lab: Lab, name: str, tmp_path: Path, monkeypatch: Patch) -> None:
    case = CASES[name]
    if case.site:
        monkeypatch.setenv("SITE_NAME", case.site)
    of_rucio, _ = outcome_of("rucio", case, lab, tmp_path)
    of_nsync, stored = outcome_of("nsync", case, lab, tmp_path)
    assert (of_rucio, of_nsync) == (case.of_rucio or case.outcome, case.outcome)
    if case.outcome == REFUSED:
        assert stored == case.left
    else:
        assert list(stored) == [""]


# ---- what only nsync's client does


@pytest.mark.parametrize(
    "case",
    [
        Case([Way("digests", "gfal.Default")], "digests"),
        Case([Way("apache", "gfal.Default")], REFUSED),
        Case([Way("apache", "gfal.NoRename")], "apache", NO_CHECKSUMS),
        Case([Way("s3", "gfal.NoRename")], "s3", SIGNED),
    ],
    ids=["a checksum", "no checksum", "none is needed", "s3"],
)
def test_https_needs_no_gfal2(lab: Lab, case: Case, tmp_path: Path, monkeypatch: Patch) -> None:
    """Without gfal2, a client cannot import Rucio's module for it."""
    monkeypatch.setitem(sys.modules, "rucio.rse.protocols.gfal", None)
    monkeypatch.setattr(
        lab, "upload", lambda client, _, rse, path: both_uploads.exit_code(client, rse, SCOPE, str(path))
    )
    assert outcome_of("nsync", case, lab, tmp_path)[0] == case.outcome


@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
def test_a_file_follows_the_redirect_of_its_put(lab: Lab, content: bytes, tmp_path: Path) -> None:
    """Rucio's client stalls here, since it cannot read the file again."""
    case = Case([Way("door", "webdav.Default")], "door", content=content)
    assert outcome_of("nsync", case, lab, tmp_path) == ("door", {"": content})


@pytest.mark.parametrize(
    ("case", "is_sent_again"),
    [(Case([way], ""), way == WEBDAV) for way in (DISK, XROOTD, XROOTD_HTTP, MD5_BY_HTTP, WEBDAV)]
    + [(Case([S3], "", SIGNED), False)],
    ids=["disk", "xrootd", "adler32", "md5", "no checksum", "etag"],
)
def test_a_file_that_is_there_counts_only_with_a_checksum(
    lab: Lab, case: Case, is_sent_again: bool, tmp_path: Path
) -> None:
    """Without a protocol for deleting, the upload is refused unless it accepts the stored file."""
    (way,) = case.ways
    case = case._replace(ways=[way._replace(wan=NO_DELETING)], left={"": SMALL})
    assert outcome_of("nsync", case, lab, tmp_path) == (REFUSED if is_sent_again else way.storage, {"": SMALL})


@pytest.mark.parametrize(
    "way",
    [WEBDAV, WEBDAV_IN_PLACE, XROOTD_HTTP, DISK, NGINX, NGINX_LISTING, Way("no-propfind", "webdav.Default")],
    ids=["apache", "in place", "xrootd", "disk", "nginx", "nginx that lists folders", "apache without PROPFIND"],
)
def test_a_file_replaces_no_folder_of_its_name(lab: Lab, way: Way, tmp_path: Path) -> None:
    rse = lab.add_rse(Case([way], REFUSED))
    storage, name = lab.storage(way.storage), f"{rse}.run"
    storage.prepare(rse, {}, has_folder=True)
    (tmp_path / name).mkdir()
    (tmp_path / name / "inner").write_bytes(SMALL)
    NsyncClient().upload(rse, SCOPE, "d", [tmp_path / name])
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / name).write_bytes(b"a file")
    with pytest.raises(NotStored):
        NsyncClient().upload(rse, SCOPE, "d", [tmp_path / "other" / name])
    assert storage.files(rse) == {"inner": SMALL}


@pytest.mark.parametrize("left", [TEMPORARY, OTHER], ids=["a part", "other bytes"])
def test_storage_without_propfind_gets_what_was_left_replaced(
    lab: Lab, left: Mapping[str, bytes], tmp_path: Path
) -> None:
    assert outcome_of("nsync", Case([NGINX], "nginx", left=left), lab, tmp_path) == ("nginx", {"": SMALL})


def send_named(lab: Lab, rse: str, names: list[str], directory: Path) -> None:
    """Stores files without registering them, since the schema of this Rucio refuses such names."""
    (path := directory / "content").write_bytes(SMALL)
    files = [FileToUpload(name, str(path), len(SMALL), path.stat().st_mtime_ns) for name in names]
    with StorageClient() as storage:
        sender.Sender(Client().get_rse(rse), {}, SCOPE, storage, Mock()).send(files, unregistered=list)


@pytest.mark.parametrize("way", [XROOTD_HTTP, WEBDAV, NGINX], ids=["xrootd", "apache", "nginx"])
def test_a_name_that_a_url_encodes_arrives_as_it_is(lab: Lab, way: Way, tmp_path: Path) -> None:
    """An interrupted upload has left a part of the first file under its name."""
    names = ["J0534+2200.fits", "block#1", "two words", "a;b", "100%25", "größe"]
    rse, storage = lab.add_rse(Case([way], way.storage)), lab.storage(way.storage)
    storage.prepare(rse, {names[0]: SMALL[:4]}, has_folder=True)
    send_named(lab, rse, names, tmp_path)
    assert storage.files(rse) == dict.fromkeys(names, SMALL)


def test_a_name_that_xrootd_would_cut_touches_no_other_file(lab: Lab, tmp_path: Path) -> None:
    rse, storage = lab.add_rse(Case([XROOTD_HTTP], REFUSED)), lab.storage(XROOTD_HTTP.storage)
    storage.prepare(rse, {"why": b"another file"}, has_folder=True)
    for name in ("why?not", "how?so"):
        with pytest.raises(NotStored, match="rename the file"):
            send_named(lab, rse, [name], tmp_path)
    assert storage.files(rse) == {"why": b"another file"}


def test_a_file_whose_name_looks_temporary_survives_the_upload_of_its_namesake(lab: Lab, tmp_path: Path) -> None:
    rse = lab.add_rse(Case([DISK], "disk"))
    files = {f"{rse}.rucio.upload": b"data too", rse: SMALL}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
        NsyncClient().upload(rse, SCOPE, "d", [tmp_path / name])
    assert lab.storage("disk").files(rse) == files


def test_a_signed_url_that_is_refused_is_fetched_again_once(lab: Lab, tmp_path: Path, monkeypatch: Patch) -> None:
    def sign(client: NsyncClient, rse: str, service: str, operation: str, pfn: str) -> str:
        operations.append(operation)
        url = stock(client, rse, service, operation, pfn)
        return f"{url}0" if operation == "write" and operations.count("write") <= wrong_ones else url

    stock, case = NsyncClient._signed_url, Case([S3], "s3", SIGNED)
    monkeypatch.setattr(NsyncClient, "_signed_url", sign)
    for wrong_ones, outcome in ((1, "s3"), (2, REFUSED)):  # noqa: B007 - `sign` reads it
        operations: list[str] = []
        assert outcome_of("nsync", case, lab, tmp_path)[0] == outcome
        assert operations.count("write") == 2


def test_storage_is_asked_again_for_a_file_that_it_does_not_show_yet(
    lab: Lab, tmp_path: Path, monkeypatch: Patch
) -> None:
    answers, stock, pauses = [FileNotFoundError(), {"filesize": 0}], posix.Default.stat, list[int]()
    late = Mock(side_effect=answers)
    monkeypatch.setattr(posix.Default, "stat", lambda *asked: late() if late.call_count < 2 else stock(*asked))
    monkeypatch.setattr(sender, "time", SimpleNamespace(sleep=pauses.append))
    monkeypatch.setitem(get_config()["client"], "protocol_stat_retries", "6")
    assert outcome_of("nsync", CASES["disk"], lab, tmp_path)[0] == "disk"
    assert pauses == [1, 2]
