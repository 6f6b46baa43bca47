"""Writes the units by which systemd runs the node, `nsync verify` and an import.

systemd reads a copy in its own directory. A link to the directory of the keys would let the user of
the node choose `User=root`, and would lead nowhere at boot while that file system is not mounted.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from nsync.common import files
from nsync.errors import ConfigError

NAME = "nsync.service"
UNITS = Path("/etc/systemd/system")

_UNIT = """\
# Written by nsync. Copy it to {units}; do not link it.
[Unit]
Description={description}
After=network-online.target postgresql.service
Wants=network-online.target
RequiresMountsFor={mounts}

[Service]
ExecStart={python} -m nsync {command}
Environment={environment}
User={user}
{more}NoNewPrivileges=yes
Restart=always
RestartSec=10

[Install]
WantedBy=multi-user.target
"""
_OF_THE_NODE = """\
ExecReload=/bin/sh -c 'kill -HUP "$$MAINPID"'
# so that it can listen on a port below 1024, such as 443
AmbientCapabilities=CAP_NET_BIND_SERVICE
"""

_INHERITED = ("PYTHONPATH", "RUCIO_HOME", "RUCIO_POLICY_PACKAGE", "SSL_CERT_DIR", "SSL_CERT_FILE")
"""The variables by which the node finds the same policy package and authorities as the
command."""
_FOR_STORAGE = (
    *("X509_USER_PROXY", "X509_USER_CERT", "X509_USER_KEY", "X509_CERT_DIR"),
    *("BEARER_TOKEN_FILE", "NSYNC_STORAGE_CA"),
)
"""Those by which `nsync verify` finds its credentials. Each names a file: everybody can read
a unit."""

_START = (("daemon-reload",), ("reenable", NAME), ("restart", NAME))
"""`reenable` also removes the links that a former unit has left."""


def user_of(key: Path) -> str:
    """Returns who runs the node: the owner of its key. In a container he may have no name."""
    try:
        return key.owner()
    except KeyError:
        return str(key.stat().st_uid)


def unit_text(config: Path, key: Path) -> str:
    """Returns the unit of the node with this rucio.cfg and key."""
    return _unit(config, key, _INHERITED, "nsync, shared open data of Rucio instances", "serve", _OF_THE_NODE)


def verify_unit_text(config: Path, key: Path, arguments: Sequence[str]) -> str:
    """Returns the unit that runs `nsync verify` with these arguments."""
    command = f"verify {_words(arguments)}"
    return _unit(
        config, key, (*_INHERITED, *_FOR_STORAGE), "nsync, verification of the local copies", command, "Nice=10\n"
    )


def import_unit_text(config: Path, key: Path, arguments: Sequence[str]) -> str:
    """Returns the unit that runs `nsync import rucio` with these arguments."""
    inherited, command = (*_INHERITED, "X509_USER_PROXY", "X509_CERT_DIR"), f"import rucio {_words(arguments)}"
    return _unit(config, key, inherited, "nsync, import of another Rucio", command, "Nice=10\n")


def _words(arguments: Sequence[str]) -> str:
    return " ".join(_quoted(argument).replace("$", "$$") for argument in arguments)


def _unit(config: Path, key: Path, inherited: Sequence[str], description: str, command: str, more: str) -> str:
    variables = {
        "RUCIO_CONFIG": config.absolute(),
        **{variable: os.environ[variable] for variable in inherited if variable in os.environ},
    }
    needed_paths = (Path(sys.executable), config.absolute(), files.behind_links(config), key.absolute())
    return _UNIT.format(
        units=UNITS,
        description=description,
        command=command,
        more=more,
        mounts=" ".join(dict.fromkeys(_quoted(path.parent) for path in needed_paths)),
        python=_quoted(sys.executable),
        environment=" ".join(_quoted(f"{name}={value}") for name, value in variables.items()),
        user=user_of(key),
    )


def write_unit(path: Path, text: str) -> None:
    """Writes a unit as a file of its own, also where a link was. Raises OSError."""
    path.unlink(missing_ok=True)
    files.write_new(path, os.fsencode(text), 0o644)


def commands(unit: Path) -> str:
    """Returns the shell commands by which root does what `install` does."""
    copy = f"install -m 644 {shlex.quote(str(unit))} {UNITS}"
    return " && ".join([copy, *(" ".join(("systemctl", *arguments)) for arguments in _START)])


def install(text: str, units: Path = UNITS) -> None:
    """Starts the node now and at each boot. Raises ConfigError."""
    try:
        write_unit(units / NAME, text)
        for arguments in _START:
            subprocess.run(["systemctl", *arguments], check=True)  # noqa: S603, S607 - constants
    except (OSError, subprocess.CalledProcessError) as error:
        raise ConfigError(f"the service is not started ({error})") from error


def _quoted(value: object) -> str:
    """Returns one word of a unit. systemd reads `%` and `\\` within quotes too."""
    return '"{}"'.format(str(value).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%"))
