"""Writes the files of one instance: its directories, and the configuration of Rucio's server and
client, gunicorn and alembic.

They are written at every start, so they always fit this release of nsync. Data and keys are never
changed. Server and client have separate files, because Rucio behaves as a server whenever it finds
a `[database]` section.
"""

from __future__ import annotations

import configparser
import io
import os
from collections.abc import Mapping
from pathlib import Path

from nsync.common.files import write_atomically
from nsync.producer.release import Site
from nsync.testbed.federation import client_certificate, files, make_certificates
from nsync.testbed.layout import LOOPBACK, RucioInstance
from nsync.testbed.policies.server import NO_DECODE
from nsync.testbed.site import ACCOUNTS, PASSWORD, rse_names

NSYNC_PLUGIN = "nsync.rucio_bridge.plugin.NsyncDidMeta"
JSON_PLUGIN = "rucio.core.did_meta_plugins.json_meta.JSONDidMeta"
"""Rucio's own plugin, which it uses without configuration, and which fails on SQLite."""

READER_VARIABLE = "NSYNC_FROM"

Sections = Mapping[str, Mapping[str, str]]

_ALEMBIC_LOGGING: Sections = {
    # Rucio's alembic environment calls logging.fileConfig, which demands all of these.
    "loggers": {"keys": "root"},
    "handlers": {"keys": "console"},
    "formatters": {"keys": "generic"},
    "logger_root": {"level": "WARN", "handlers": "console"},
    "handler_console": {"class": "StreamHandler", "args": "(sys.stderr,)", "level": "NOTSET", "formatter": "generic"},
    "formatter_generic": {"format": "%(levelname)-5.5s [%(name)s] %(message)s"},
}

_GUNICORN = """\
bind = {bind!r}
workers = 1  # Rucio's tests on SQLite fail now and then with more
threads = 4
graceful_timeout = 5
worker_tmp_dir = {tmp!r}
control_socket_disable = True  # gunicorn 25 and later put one into the home directory; earlier ones ignore this


def post_worker_init(worker):
    from rucio.core import replica_sorter

    # For each listed replica it would print that it downloads a GeoIP database. Without a licence it does not.
    replica_sorter.print = lambda *_: None
"""


def write_files(instance: RucioInstance) -> None:
    """Creates the directories of `instance`, and writes its configuration."""
    for name in ("etc", "log", "mail", "tok", "tmp", *(f"rse/{rse}" for rse in rse_names(instance.name))):
        (instance.home / name).mkdir(parents=True, exist_ok=True)
    make_certificates(instance)
    server = _server_sections(instance)
    _write(instance.server_config, {**server, "client": _client_section(instance, "root")})
    for account in ("root", *ACCOUNTS):
        client = {"client": _client_section(instance, account), "policy": server["policy"]}
        _write(instance.account_config(account), client)
    _write(_alembic_config(instance), _alembic_sections(instance))
    write_atomically(
        gunicorn_config(instance),
        _GUNICORN.format(bind=f"{LOOPBACK}:{instance.server_port}", tmp=str(instance.home / "tmp"))
        + (f"\n\n{NO_DECODE}" if instance.policy else ""),
    )


def gunicorn_config(instance: RucioInstance) -> Path:
    return instance.home / "etc" / "gunicorn.conf.py"


def server_environment(instance: RucioInstance) -> dict[str, str]:
    """Returns the environment of the server, the daemons and the node."""
    unbuffered = {"PYTHONUNBUFFERED": "1"}  # so that the log of a killed process is complete
    return {**clean_environment(), **server_variables(instance), **unbuffered}


def server_variables(instance: RucioInstance) -> dict[str, str]:
    """Returns the variables that make a daemon or `nsync` use the database of `instance`."""
    return _variables(instance, instance.server_config)


def client_environment(instance: RucioInstance, account: str = "root") -> dict[str, str]:
    """Returns the environment in which the stock client talks to `instance` as `account`."""
    return {**clean_environment(), **client_variables(instance, account)}


def reader_environment(instance: RucioInstance, home: Path) -> dict[str, str]:
    """Returns the environment of somebody who asks `instance` without an account, and has nothing
    but the directory `home`."""
    own = {name: value for name, value in clean_environment().items() if not name.startswith(("XDG_", "X509_"))}
    return {**own, **reader_variables(instance), "HOME": str(home)}


def reader_variables(instance: RucioInstance) -> dict[str, str]:
    """Returns the variables with which commands ask `instance` without an account."""
    return {READER_VARIABLE: instance.server_url, "NO_PROXY": LOOPBACK, "no_proxy": LOOPBACK}


def producer_site(instance: RucioInstance) -> Site:
    """Returns where the producer publishes the data of `instance`. Policies of experiments let only
    root do that."""
    return Site(instance.name, client_variables(instance, "root" if instance.policy else "prod"))


def client_variables(instance: RucioInstance, account: str = "root") -> dict[str, str]:
    """Returns the variables of `client_environment` that differ from the user's own environment."""
    return {
        **_variables(instance, instance.account_config(account)),
        "RUCIO_ACCOUNT": account,
        "X509_USER_PROXY": str(client_certificate(instance)),  # Rucio's plugin for HTTPS wants one, and nobody reads it
        "PYTHONWARNINGS": "ignore:Unverified HTTPS request",  # the plugin's habit, once for each file
    }


def _variables(instance: RucioInstance, config: Path) -> dict[str, str]:
    return {"RUCIO_HOME": str(instance.home), "RUCIO_CONFIG": str(config), "NO_PROXY": LOOPBACK, "no_proxy": LOOPBACK}


def clean_environment() -> dict[str, str]:
    """Returns the user's environment without the variables that would lead Rucio or nsync
    elsewhere."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("RUCIO_", READER_VARIABLE))}


def _server_sections(instance: RucioInstance) -> Sections:
    """Returns the rucio.cfg of the server, the daemons and the node, without the section
    [client]."""
    return {
        "common": {
            "logdir": str(instance.home / "log"),
            "loglevel": "INFO",
            "mailtemplatedir": str(instance.home / "mail"),
        },
        "database": {"default": instance.database_url, "echo": "0"},
        # Without this, Rucio uses whatever memcached listens at 127.0.0.1:11211, and its keys do
        # not name the instance. Nobody listens at this socket, so Rucio works without a cache.
        "cache": {"url": str(instance.home / "no-cache")},
        # Rucio sorts replicas by GeoIP. For each one it would search its database for these
        # options, which makes a listing ten times slower without a cache.
        "core": {
            "geoip_download_url": "",
            "geoip_download_verify_tls": "True",
            "geoip_expire_delay": "30",
            "geoip_ignore_error": "True",
            "geoip_licence_key": "",
        },
        "bootstrap": {"userpass_identity": "ddmlab", "userpass_pwd": PASSWORD, "userpass_email": "root@example.org"},
        "policy": {
            **({"package": instance.policy} if instance.policy else {}),
            "permission": "generic",
            "schema": "generic",
            "lfn2pfn_algorithm_default": "hash",
            "support": "nobody@example.org",
            "support_rucio": "nobody@example.org",
        },
        "alembic": {"cfg": str(_alembic_config(instance))},
        "metadata": {
            "plugins": NSYNC_PLUGIN if instance.database_url.startswith("sqlite") else f"{JSON_PLUGIN},{NSYNC_PLUGIN}"
        },
        "opendata": {"rse_expression": "OpenData=True"},
        "api": {"endpoints_add": "archives,nsync"},
        "nsync": {
            "instance": instance.name,
            "key": str(files(instance).key),
            "listen": f"{instance.listen_address}:{instance.node_port}",
            **({} if instance.in_containers else {"source_address": instance.source_address}),
            "public": "true",
            "guests": "true",
            "derive_istape": "true",
            "replica_interval": "1",  # people watch a testbed, and its history is short
            "shared_scopes": ", ".join(instance.shared_scopes),
            "tls_cert": str(files(instance).directory / "tls.pem"),
            "tls_key": str(files(instance).directory / "tls.key"),
            **({"fts": instance.fts_url, "mirrors": "all"} if instance.daemons else {}),
        },
    }


def _client_section(instance: RucioInstance, account: str) -> Mapping[str, str]:
    return {
        "rucio_host": instance.server_url,
        "auth_host": instance.server_url,
        "auth_type": "userpass",
        "username": "ddmlab" if account == "root" else account,
        "password": PASSWORD,
        "account": account,
        "request_retries": "3",
        "protocol_stat_retries": "1",  # otherwise a failed upload is noticed after a minute
        # in the default directory, instances would overwrite each other's token
        "auth_token_file_path": str(instance.home / "tok" / account),
    }


def _alembic_config(instance: RucioInstance) -> Path:
    return instance.home / "etc" / "alembic.ini"


def _alembic_sections(instance: RucioInstance) -> Sections:
    return {
        "alembic": {"script_location": "rucio.db.sqla:migrate_repo", "sqlalchemy.url": instance.database_url},
        **_ALEMBIC_LOGGING,
    }


def _write(path: Path, sections: Sections) -> None:
    """Writes an ini file. Its first line warns that edits are lost."""
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_dict(sections)
    text = io.StringIO()
    parser.write(text)
    write_atomically(path, f"# Written by 'nsync testbed up' at every start.\n{text.getvalue()}")
