"""Starts the programs around a production Rucio, from Debian's packages: Apache with mod_wsgi,
nginx, PgBouncer, and Tinyproxy for the way out. Each listens on loopback, and ends with the process
that started it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from nsync.testbed.layout import LOOPBACK
from tests.support.plugins import left_out
from tests.support.waiting import wait_until

PACKAGES = {
    "apache2": "apache2-bin libapache2-mod-wsgi-py3",
    "nginx": "nginx-light",
    "openssl": "openssl",
    "pgbouncer": "pgbouncer",
    "tinyproxy": "tinyproxy-bin",
}
MODULES = Path("/usr/lib/apache2/modules")
PROCESSES, THREADS = 2, 4
"""Rucio's image has four processes of four threads. Each one takes seconds to import Rucio."""

_UNTIL_EOF = '"$@" & cat; kill $!; wait'
_NOT_ROOT = ("--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=+dac_override")
"""Apache and PgBouncer refuse to work as root. So root starts them as nobody, who keeps the right
to use the files of the tests and of this Python."""

_RUCIO_WSGI = """
from rucio.db.sqla.session import get_engine
from rucio.web.rest.flaskapi.v1.main import application
from sqlalchemy import event

event.listen(get_engine(), "connect", lambda driver, _: setattr(driver, "prepare_threshold", None))
get_engine().dispose()
"""
"""Serves Rucio without prepared statements on its own engine. That stands in for
`max_prepared_statements`, which Debian 12's PgBouncer lacks. nsync's engines are left alone."""


class Certificates(NamedTuple):
    """Names the certificate of an authority, and one that it has signed for this host."""

    authority: Path
    host: Path
    key: Path


def certificates(directory: Path) -> Certificates:
    made = Certificates(directory / "ca.pem", directory / "host.pem", directory / "host.key")
    new = [_program("openssl"), "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-days", "2"]
    authority = ["-subj", "/CN=authority", "-addext", "keyUsage=keyCertSign", "-keyout", directory / "ca.key"]
    host = ["-subj", "/CN=host", "-addext", f"subjectAltName=IP:{LOOPBACK}", "-addext", "basicConstraints=CA:FALSE"]
    signed = ["-CA", made.authority, "-CAkey", directory / "ca.key", "-keyout", made.key]
    subprocess.run([*new, *authority, "-out", made.authority], check=True, capture_output=True)
    subprocess.run([*new, *host, *signed, "-out", made.host], check=True, capture_output=True)
    return made


def debian_venv() -> Path:
    """Returns the folder with Rucio and nsync for the Python of Debian's mod_wsgi and gfal2."""
    folder = Path(sys.prefix) / "debian"
    if not (folder / "stamp").exists():
        left_out.without("Rucio for Debian's Python", "make .venv/debian/stamp")
    return folder


def apache(
    home: Path,
    port: int,
    tls: Certificates,
    environment: Mapping[str, str],
    slashes: str = "NoDecode",
    directives: str = "",
) -> AbstractContextManager[None]:
    """Serves Rucio as its image does. `slashes` is the value of AllowEncodedSlashes."""
    program = _program("apache2")
    wsgi = MODULES / "mod_wsgi.so"
    if not wsgi.exists():
        left_out.without(wsgi.name, "apt: libapache2-mod-wsgi-py3")
    python = f"home={home} python-home={debian_venv()}"
    modules = (
        "mpm_event",
        "authz_core",
        "authn_core",
        "ssl",
        "socache_shmcb",
        "headers",
        "cache",
        "cache_disk",
        "alias",
    )
    (home / "cache").mkdir(exist_ok=True)
    config = "".join(f"LoadModule {name}_module {MODULES}/mod_{name}.so\n" for name in modules)
    config += f"""
        LoadModule wsgi_module {wsgi}
        ServerName {LOOPBACK}
        ServerRoot {home}
        DefaultRuntimeDir {home}
        PidFile {home}/apache.pid
        ErrorLog {home}/log/apache.log
        Listen {LOOPBACK}:{port}
        StartServers 1
        CacheEnable disk /
        CacheRoot {home}/cache
        WSGISocketPrefix {home}/wsgi
        WSGIRestrictEmbedded On
        WSGIDaemonProcess rucio processes={PROCESSES} threads={THREADS} {python}
        WSGIApplicationGroup rucio
        {directives}
        <VirtualHost {LOOPBACK}:{port}>
          SSLEngine on
          SSLCertificateFile {tls.host}
          SSLCertificateKeyFile {tls.key}
          SSLCACertificateFile {tls.authority}
          SSLVerifyClient optional_no_ca
          SSLOptions +StdEnvVars
          AllowEncodedSlashes {slashes}
          WSGIScriptAlias / {home}/etc/rucio.wsgi process-group=rucio application-group=rucio
        </VirtualHost>
        """
    (home / "etc/httpd.conf").write_text(config)
    (home / "etc/rucio.wsgi").write_text(_RUCIO_WSGI)
    flag = {"RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE": "True"} if slashes == "NoDecode" else {}
    command = ["setsid", program, "-f", home / "etc/httpd.conf", "-DFOREGROUND"]  # it ends its whole process group
    return _serving(command, port, home / "log/apache.log", {**environment, **flag})


def caching_apache(home: Path, port: int) -> AbstractContextManager[None]:
    """Serves the files in `home`, and caches the responses in its folder `cache`."""
    modules = ("mpm_event", "authz_core", "expires", "cache", "cache_disk")
    config = "".join(f"LoadModule {name}_module {MODULES}/mod_{name}.so\n" for name in modules)
    config += f"""
        ServerName {LOOPBACK}
        DocumentRoot {home}
        DefaultRuntimeDir {home}
        PidFile {home}/apache.pid
        ErrorLog {home}/apache.log
        Listen {LOOPBACK}:{port}
        ExpiresActive on
        ExpiresDefault A60
        CacheEnable disk /
        CacheRoot {home}/cache
        """
    (home / "httpd.conf").write_text(config)
    command = ["setsid", _program("apache2"), "-f", home / "httpd.conf", "-DFOREGROUND"]
    return _serving(command, port, home / "apache.log")


def webdav_apache(home: Path, port: int, tls: Certificates, directives: str = "") -> AbstractContextManager[None]:
    """Serves the folder `files` of `home` by WebDAV over HTTPS. Anybody may write."""
    modules = ("mpm_event", "authz_core", "ssl", "dav", "dav_fs", "alias", "rewrite", "autoindex", "dir")
    config = "".join(f"LoadModule {name}_module {MODULES}/mod_{name}.so\n" for name in modules)
    config += f"""
        ServerName {LOOPBACK}
        DocumentRoot {home}/files
        DefaultRuntimeDir {home}
        PidFile {home}/apache.pid
        ErrorLog {home}/apache.log
        Listen {LOOPBACK}:{port}
        SSLEngine on
        SSLCertificateFile {tls.host}
        SSLCertificateKeyFile {tls.key}
        DavLockDB {home}/locks
        <Directory {home}/files>
          Dav On
          Options +Indexes +FollowSymLinks
        </Directory>
        {directives}
        """
    (home / "httpd.conf").write_text(config)
    command = ["setsid", _program("apache2"), "-f", home / "httpd.conf", "-DFOREGROUND"]
    return _serving(command, port, home / "apache.log")


def nginx(home: Path, port: int, tls: Certificates, path: str, node_port: int) -> AbstractContextManager[None]:
    """Ends TLS for a node, which it serves below `path`. All else is as nginx has it by default."""
    return nginx_with(home, port, tls, f"location {path}/ {{ proxy_pass http://{LOOPBACK}:{node_port}/; }}")


def nginx_with(
    home: Path, port: int, tls: Certificates, directives: str, zones: str = ""
) -> AbstractContextManager[None]:
    """Serves HTTPS as `directives` say. `zones` declares the counters of their limits."""
    program, log = _program("nginx"), home / "log/nginx.log"
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (home / "etc/nginx.conf").write_text(
        f"""
        daemon off; pid {home}/nginx.pid; error_log {log}; events {{}}
        http {{
          access_log off; {" ".join(f"{kind}_temp_path {home}/tmp/{kind};" for kind in kinds)}
          {zones}
          server {{
            listen {LOOPBACK}:{port} ssl; ssl_certificate {tls.host}; ssl_certificate_key {tls.key};
            {directives}
          }}
        }}
        """
    )
    return _serving([program, "-e", log, "-c", home / "etc/nginx.conf"], port, log)


def pgbouncer(home: Path, port: int, sockets: str, role: str) -> AbstractContextManager[None]:
    """Pools transactions to the PostgreSQL whose socket is in the directory `sockets`. Each
    transaction gets another session than the one before."""
    program = _program("pgbouncer")
    (home / "etc/roles.txt").write_text(f'"{role}" ""\n')
    (home / "etc/pgbouncer.ini").write_text(
        f"[databases]\n* = host={sockets}\n"
        f"[pgbouncer]\nlisten_addr = {LOOPBACK}\nlisten_port = {port}\nunix_socket_dir =\n"
        f"auth_type = trust\nauth_file = {home}/etc/roles.txt\nlog_connections = 0\nlog_disconnections = 0\n"
        "pool_mode = transaction\ndefault_pool_size = 10\nserver_round_robin = 1\nserver_login_retry = 1\n"
    )
    return _serving([program, home / "etc/pgbouncer.ini"], port, home / "log/pgbouncer.log")


def egress_proxy(home: Path, port: int) -> AbstractContextManager[None]:
    """Lets the user `site` with the password `secret` connect to other hosts. Its log names each
    connection."""
    program = _program("tinyproxy")
    (home / "etc/tinyproxy.conf").write_text(
        f"Listen {LOOPBACK}\nPort {port}\nAllow {LOOPBACK}\nBasicAuth site secret\nLogLevel Connect\n"
        f'LogFile "{home}/log/egress.log"\n'
    )
    return _serving([program, "-d", "-c", home / "etc/tinyproxy.conf"], port, home / "log/tinyproxy.log")


def _program(name: str) -> str:
    return left_out.program(name, PACKAGES[name])


@contextmanager
def _serving(
    command: Sequence[object], port: int, log: Path, environment: Mapping[str, str] = os.environ
) -> Iterator[None]:
    user = ("setpriv", *_NOT_ROOT, "--ambient-caps=+dac_override") if os.geteuid() == 0 else ()
    with (
        log.open("ab") as output,
        subprocess.Popen(
            ["sh", "-c", _UNTIL_EOF, "sh", *user, *map(str, command)],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=True,
        ),
    ):
        wait_until(lambda: listens(port), log.read_text, 30)
        yield


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection((LOOPBACK, port), timeout=1):
        return True
    return False
