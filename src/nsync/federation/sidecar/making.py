"""Makes the rucio.cfg of a sidecar, and then Rucio's tables. Call it before Rucio is imported.

The file and the database hold the same random id. Only a database that is empty, or has the id of
the file, is ever written. The file comes first, and the tables come with the id in one transaction.
So after a kill the same command finds a state that it knows.
"""

from __future__ import annotations

import configparser
import os
import re
import secrets
from pathlib import Path
from typing import NamedTuple, Optional

from sqlalchemy import URL, NullPool, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError

from nsync.common import files
from nsync.common.failpoints import failpoint
from nsync.errors import ConfigError, some_of
from nsync.federation import instance_files
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host import server_file, sidecar
from nsync.store.sql import engines

_TEXT = """\
# The configuration of a sidecar, written by nsync. It holds the password of the database.

[nsync]
sidecar = {id}

[database]
default = {url}

[common]
loglevel = INFO

[policy]
permission = generic
schema = generic
lfn2pfn_algorithm_default = hash

[opendata]
rse_expression = OpenData=True

# Without this, Rucio uses the memcached of this host, and its keys do not name the database.
# Nobody can listen at this socket, so there is no cache.
[cache]
url = /dev/null/no-cache

# Otherwise Rucio searches its database for these options, once for each replica that it lists.
[core]
geoip_download_url =
geoip_download_verify_tls = True
geoip_expire_delay = 30
geoip_ignore_error = True
geoip_licence_key =

# The rest is for 'alembic -c THIS-FILE upgrade head', after an upgrade of Rucio.
[alembic]
script_location = rucio.db.sqla:migrate_repo
sqlalchemy.url = {url}

[loggers]
keys = root

[logger_root]
level = INFO
handlers = console

[handlers]
keys = console

[handler_console]
class = StreamHandler
args = (sys.stderr,)

[formatters]
keys =
"""

_ABOUT = """
SELECT current_database(), current_user, current_setting('server_encoding'),
       coalesce(has_schema_privilege(current_schema(), 'CREATE'), FALSE)"""
_RELATIONS = """
SELECT c.oid::regclass::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
ORDER BY 1"""
"""Lists the tables and views of all schemas. Hosted databases come with those of extensions."""


class OfferedDatabase(NamedTuple):
    """Describes the database that the operator has named."""

    name: str
    role: str
    encoding: str
    may_create: bool
    relations: list[str]
    sidecar_id: Optional[str]


def _is_same(configured: str, url: str) -> bool:
    """Tells whether two URLs differ only in what they escape."""
    try:
        return make_url(configured) == make_url(url)
    except (ArgumentError, ValueError):
        return False


def make(url: str, dialogue: Dialogue) -> None:
    """Makes a sidecar in the database at `url`, as far as it is missing, and lets this process use
    it. If the sidecar has moved there, or has a new password, stores that. Raises ConfigError."""
    url, path = url_for_rucio(url), server_file.for_sidecar()
    configured = configparser.ConfigParser()
    configured.read_string(files.read_text(path) if path.exists() else "")
    own_id = configured.get("nsync", "sidecar", fallback=None)
    database = _look_at(url)
    has_new_url = not _is_same(configured.get("database", "default", fallback=url), url)

    is_own_database = own_id is not None and database.sidecar_id == own_id
    if not is_own_database:
        _require_empty(database)
        if has_new_url and configured.has_option("nsync", "instance"):
            raise ConfigError(
                f"{path} belongs to a sidecar in another database; for a second one, set RUCIO_CONFIG to a new file in"
                " a directory of its own"
            )

    # The file comes first: after a kill, a database with an id that no file has would be refused.
    if own_id is None:
        own_id = secrets.token_hex(8)
        _write(path, _TEXT.format(id=own_id, url=url.replace("%", "%%")))
    elif has_new_url:
        urls = {"database": {"default": url}, "alembic": {"sqlalchemy.url": url}}
        instance_files.add_options(path, urls, replaced=["default", "sqlalchemy.url"])
        dialogue.note(f"{path} has the new URL of the database; restart the node")
    failpoint("sidecar-configured")

    os.environ["RUCIO_CONFIG"] = str(path)
    if database.sidecar_id is None:
        from nsync.federation.sidecar import tables  # Rucio reads its file now

        dialogue.note(f"making Rucio's tables in the database {database.name}; the configuration is {path}")
        tables.make(own_id)


def _look_at(url: str) -> OfferedDatabase:
    """Describes the database at `url`, without writing to it. Raises ConfigError."""
    try:
        with engines.create(make_url(url), poolclass=NullPool, client_encoding="utf8").connect() as connection:
            name, role, encoding, may_create = connection.exec_driver_sql(_ABOUT).one()
            relations = list(connection.exec_driver_sql(_RELATIONS).scalars())
            try:
                marked = sidecar.id_in(connection)
            except DBAPIError:  # it has no such table
                marked = None
            return OfferedDatabase(name, role, encoding, may_create, relations, marked)
    except DBAPIError as error:
        reason = " ".join(str(error.orig).split())
        raise ConfigError(
            f"--sidecar: the database cannot be opened: {reason}; does it exist there, and is the URL right?"
        ) from None


def _require_empty(database: OfferedDatabase) -> None:
    """Raises ConfigError unless a new sidecar can be made in this database."""
    advice = f"make a new one: createdb --owner {database.role} --encoding UTF8 --template template0 NAME"
    if database.sidecar_id is not None:
        raise ConfigError(
            f"the database {database.name} belongs to another sidecar; set RUCIO_CONFIG to the rucio.cfg of that one,"
            f" or {advice}"
        )
    if database.relations:
        raise ConfigError(f"the database {database.name} is not empty ({some_of(database.relations)}); {advice}")
    if database.encoding != "UTF8":
        raise ConfigError(f"the database {database.name} is in {database.encoding}, and records need UTF8; {advice}")
    if not database.may_create:
        raise ConfigError(f"the role {database.role} may not create tables in the database {database.name}; {advice}")


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.write_atomically(files.behind_links(path), text, 0o600)
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror}; set RUCIO_CONFIG to a new file in another directory"
        ) from error


# ---- Reads the URL of a PostgreSQL database as psql does, and writes it as Rucio needs it.
#
# No error names a part of a URL that cannot be read: that part may be the password.


_MISREAD = {"mysql": "%6Dysql", "oracle": "%6Fracle"}
"""The words by which Rucio chooses a driver, wherever they are in a URL, each with an escaped
spelling that Rucio does not recognise."""
_PLAIN = re.compile(rf"(?!.*({'|'.join(_MISREAD)}))[\w.-]+", re.ASCII)

_UNREADABLE = (
    "--sidecar should be postgresql://USER:PASSWORD@HOST[:PORT]/DATABASE, with only the parameters that psql knows. In"
    " a password write %40 for @, %2F for /, %20 for a blank, and %25 for %"
)


def url_for_rucio(given: str) -> str:
    """Returns the value of `[database] default` for a URL that begins with postgresql://. Raises
    ConfigError."""
    parameters = _connection_parameters(given)
    # SQLAlchemy decodes neither the host nor the database, but passes parameters on. So a value
    # that needs escaping stays among the parameters.
    host = _pop_if_plain(parameters, "host")
    database = _pop_if_plain(parameters, "dbname")
    port = None
    if host is not None and parameters.get("port", "").isdecimal():
        port = int(parameters.pop("port"))
    user = parameters.pop("user", None)
    password = parameters.pop("password", None) if user else None

    url = URL.create("postgresql+psycopg", user, password, host, port, database, parameters)
    text = url.render_as_string(hide_password=False)
    for word, escaped in _MISREAD.items():
        text = text.replace(word, escaped)
    return text


def _connection_parameters(url: str) -> dict[str, str]:
    """Returns the parts of a URL as libpq reads them. Raises ConfigError."""
    try:
        from psycopg import Error, conninfo
    except ImportError as error:
        raise ConfigError("a sidecar needs PostgreSQL's driver; run: pip install 'psycopg[binary]'") from error
    try:
        parameters = {name: str(value) for name, value in conninfo.conninfo_to_dict(url).items()}
    except (Error, UnicodeError):
        raise ConfigError(_UNREADABLE) from None

    # An unescaped @ or / cuts the password, and a piece of it is read as host, port or database.
    host, port, database = parameters.get("host", ""), parameters.get("port", ""), parameters.get("dbname", "")
    is_password_cut = "@" in host + database or re.search("[^0-9,]", port)
    if is_password_cut or not database:
        raise ConfigError(_UNREADABLE)
    return parameters


def _pop_if_plain(parameters: dict[str, str], name: str) -> Optional[str]:
    """Removes and returns a parameter, if its value can stand in a URL without escapes."""
    if _PLAIN.fullmatch(parameters.get(name, "")):
        return parameters.pop(name)
    return None
