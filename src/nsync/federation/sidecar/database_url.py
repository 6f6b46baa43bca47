"""Reads the URL of a PostgreSQL database as psql does, and writes it as Rucio needs it.

No error names a part of a URL that cannot be read: that part may be the password.
"""

from __future__ import annotations

import re

from sqlalchemy import URL

from nsync.errors import ConfigError

_MISREAD = {"mysql": "%6Dysql", "oracle": "%6Fracle"}
"""Holds the words by which Rucio chooses a driver, wherever they are in a URL, with their
disguise."""
_PLAIN = re.compile(rf"(?!.*({'|'.join(_MISREAD)}))[\w.-]+", re.ASCII)

_UNREADABLE = (
    "--sidecar should be postgresql://USER:PASSWORD@HOST[:PORT]/DATABASE, with only the parameters that psql knows. In"
    " a password write %40 for @, %2F for /, %20 for a blank, and %25 for %"
)


def for_rucio(given: str) -> str:
    """Returns the value of `[database] default` for a URL that begins with postgresql://. Raises
    ConfigError."""
    try:
        from psycopg import Error, conninfo
    except ImportError as error:
        raise ConfigError("a sidecar needs PostgreSQL's driver; run: pip install 'rucio[postgresql]'") from error
    try:
        parts = {name: str(value) for name, value in conninfo.conninfo_to_dict(given).items()}
    except (Error, UnicodeError):
        raise ConfigError(_UNREADABLE) from None
    is_cut = "@" in parts.get("host", "") + parts.get("dbname", "") or re.search("[^0-9,]", parts.get("port", ""))
    if is_cut or not parts.get("dbname"):
        raise ConfigError(_UNREADABLE)
    # SQLAlchemy decodes neither the host nor the database, but passes parameters on.
    plain = {name: parts.pop(name) for name in ("host", "dbname") if _PLAIN.fullmatch(parts.get(name, ""))}
    port = int(parts.pop("port")) if "host" in plain and parts.get("port", "").isdecimal() else None
    user = parts.pop("user", None)
    password = parts.pop("password", None) if user else None
    url = URL.create("postgresql+psycopg", user, password, plain.get("host"), port, plain.get("dbname"), parts)
    text = url.render_as_string(hide_password=False)
    for word, disguise in _MISREAD.items():
        text = text.replace(word, disguise)
    return text
