"""Finds the `rucio.cfg` of the Rucio server, also in the shell of somebody who uses Rucio's client
there.

Rucio reads only one file: the one that RUCIO_CONFIG names, or else the first one that exists. That
of a client names no database, so the commands for operators cannot use it. This module imports
Rucio only when something is missing, because Rucio reads its file during the import.
"""

from __future__ import annotations

import json
import locale
import os
import re
from pathlib import Path
from typing import Optional

from nsync.errors import ConfigError

_DATABASE = re.compile(r"^\[database\]", re.MULTILINE)
_NODE = re.compile(r"^\[nsync\]", re.MULTILINE)
_SIDECAR = re.compile(r"^\[nsync\]\s*\n(?:(?!\[).*\n)*?sidecar *[=:] *\w", re.MULTILINE)

_CHOSEN: set[str] = set()
"""What `use_server_file` has put into RUCIO_CONFIG, in contrast to the user."""


def use_server_file() -> None:
    """Lets Rucio read the server's file in place of a client's. Call it before Rucio is imported.

    The sidecar of this user comes before a server that has no node. A file that RUCIO_CONFIG names
    and that cannot be read is not replaced: Rucio reports it.
    """
    if _named() is None:
        chosen, sidecar = _of_server(), _usual_sidecar()
        if _names_database(sidecar) and not (chosen and _has(chosen, _NODE)):
            chosen = sidecar
        if chosen is not None:
            os.environ["RUCIO_CONFIG"] = str(chosen)
            _CHOSEN.add(str(chosen))


def for_sidecar() -> Path:
    """Returns the file of a sidecar, which need not exist yet. Later commands find it there with
    the same variables. Raises ConfigError if they would find the file of a real Rucio."""
    path, server = _named(), _of_server()
    if path is None:
        path = server if server and _has(server, _NODE) else _usual_sidecar()
    if path.exists() and not _has(path, _SIDECAR):
        raise ConfigError(
            f"{path} is not the configuration of a sidecar, and nsync would read it here; for a sidecar, set"
            " RUCIO_CONFIG to a new file in a directory of its own"
        )
    return path.absolute()


def _named() -> Optional[Path]:
    """Returns the file that the user names, unless it is a client's."""
    named = os.environ.get("RUCIO_CONFIG")
    if named is None or named in _CHOSEN or (os.access(named, os.R_OK) and not _names_database(Path(named))):
        return None
    return Path(named)


def _of_server() -> Optional[Path]:
    return next(filter(_names_database, _candidates()), None)


def _usual_sidecar() -> Path:
    """Returns where the file of this user's sidecar is. Rucio's own programs never look there."""
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 - it never raises
    return Path(base, "nsync", "sidecar", "rucio.cfg")


def _candidates() -> list[Path]:
    """Returns where Rucio looks for its file, and where some packages put it."""
    homes = [os.environ[name] for name in ("RUCIO_HOME", "VIRTUAL_ENV", "CONDA_PREFIX") if name in os.environ]
    return [*(Path(home, "etc/rucio.cfg") for home in (*homes, "/opt/rucio")), Path("/etc/rucio/rucio.cfg")]


def _names_database(path: Path) -> bool:
    return _has(path, _DATABASE)


def _has(path: Path, pattern: re.Pattern[str]) -> bool:
    """Searches a file whatever its encoding: it may be right in the locale that Rucio uses."""
    try:
        data = path.read_bytes()
    except OSError:
        return False
    return pattern.search(data.decode(json.detect_encoding(data), errors="replace")) is not None


def why_unreadable() -> Optional[str]:
    """Says why Rucio cannot read its file as text, and what to do; None if it can.

    nsync does not read such a file in Rucio's place: the server and the daemons need it too.
    """
    named = os.environ.get("RUCIO_CONFIG")
    path = next(filter(Path.exists, _candidates()), None) if named is None else Path(named)
    if path is None:
        return None
    try:
        data = path.read_bytes()
        if (encoding := json.detect_encoding(data)) != "utf-8":
            form = "begins with a byte order mark (BOM)" if encoding == "utf-8-sig" else f"is in {encoding.upper()}"
            return f"{path} {form}, which Rucio cannot read; save it as UTF-8 without a BOM"
        data.decode(locale.getpreferredencoding(False))
    except OSError as error:
        return f"{path} cannot be read: {error.strerror}; set RUCIO_CONFIG to a rucio.cfg that this user may read"
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        return (
            f"{path}, line {line}, has a character that is not {error.encoding.upper()}, as Rucio expects in this"
            " locale; remove it, or save the file as UTF-8 and set LC_ALL=C.UTF-8"
        )
    return None


def not_set(option: str, advice: str = "") -> ConfigError:
    """Returns the error for an option that is missing. It names the file that was read, and the one
    that is needed. `advice` follows if the file is the right one."""
    from rucio.common.config import Config

    read = Path(Config().configfile)
    if _names_database(read):
        return ConfigError(f"{option} is not set in {read}{advice}")
    found = _of_server()
    folders = ", ".join(str(path.parent) for path in _candidates())
    hint = f"such as {found}" if found else f"there is none that can be read in {folders}"
    return ConfigError(
        f"{option} is not set in {read}, which names no database: set RUCIO_CONFIG to the rucio.cfg of the Rucio server"
        f" ({hint})"
    )
