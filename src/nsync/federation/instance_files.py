"""Makes the files of a new instance: its keys, its TLS certificate, the section [nsync] of
rucio.cfg, and a unit for systemd.

Everything is made only if it is missing. So a setup that was interrupted can be started again.
"""

from __future__ import annotations

import configparser
import datetime
import io
import os
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Optional

from nsync import files
from nsync.errors import ConfigError
from nsync.instance import systemd
from nsync.signing import SigningKey
from nsync.transport.http import tls


class InstanceFiles(NamedTuple):
    """Names the files of one instance. All except rucio.cfg lie in one directory."""

    config: Path
    """The rucio.cfg of the server and the daemons."""
    key: Path
    """The key that the node signs with."""

    @property
    def directory(self) -> Path:
        """Returns the directory of the key."""
        return self.key.parent

    @property
    def root(self) -> Path:
        """Returns where a root key of the organisation lies, unless it is on another machine."""
        return self.directory / "root.key"

    @property
    def unit(self) -> Path:
        """Returns the unit for systemd."""
        return self.directory / systemd.NAME

    def make_key(self) -> SigningKey:
        """Returns the key of the node. Makes it if there is none."""
        return _key(self.key)

    def make_root(self) -> SigningKey:
        """Returns the root key. Makes it if there is none."""
        return _key(self.root)

    def make_certificate(self) -> bytes:
        """Returns the pin of the TLS certificate. Makes one if there is none."""
        if not (self.directory / "tls.pem").exists():
            (self.directory / "tls.key").unlink(missing_ok=True)
            tls.make_certificate(self.directory, datetime.datetime.now(datetime.timezone.utc))
        return tls.pin(self.directory / "tls.pem")

    def write_unit(self) -> None:
        """Writes the unit, for an operator who installs it himself. Raises OSError."""
        systemd.write_unit(self.unit, systemd.unit_text(self.config, self.key))


def files_of(config: Path, key: Optional[Path] = None) -> InstanceFiles:
    """Returns where the files of the instance with this rucio.cfg lie: beside `key`, or in the
    directory `nsync` beside rucio.cfg. Makes the directory. Raises ConfigError."""
    found = InstanceFiles(config, key or config.resolve().parent / "nsync" / "nsync.key")
    try:
        found.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"{found.directory} cannot be made: {error.strerror}; choose another place with --dir"
        ) from error
    return found


def add_options(path: Path, wanted: Mapping[str, Mapping[str, str]], replaced: Collection[str] = ()) -> list[str]:
    """Adds the options `wanted` to the ini file at `path`, by section. All bytes that are there
    stay as they are, except the values of the options `replaced`. Returns the wanted options that
    have another value there. Raises ConfigError if the file cannot be written."""
    text = os.fsdecode(path.read_bytes())
    before = list(io.StringIO(text, newline=""))
    present = configparser.ConfigParser(strict=False)
    present.read_file(before)
    end = next((ending for ending in ("\r\n", "\r") if ending in text), "\n")
    lines, others = [*before], list[str]()
    for section, options in wanted.items():
        written = {name: f"{name} = {value.replace('%', '%%')}" for name, value in options.items()}
        for name, value in options.items():
            if present.get(section, name, fallback=value) == value:
                continue
            if name in replaced:
                lines = _with_value(lines, section, name, value, end)
            else:
                others.append(f"[{section}] {written[name]}")
        if new := [line for name, line in written.items() if not present.has_option(section, name)]:
            lines = _with_lines(lines, section, new, end)
    if lines != before:
        files.replace(path, os.fsencode("".join(lines)))
    return others


def _with_value(lines: Sequence[str], section: str, name: str, value: str, end: str) -> list[str]:
    """Gives an option of one line another value. One that [DEFAULT] sets gets a line of its
    own."""
    option, value = re.compile(rf"(\s*{name}\s*[=:][ \t]*)[^\r\n]*", re.IGNORECASE), value.replace("%", "%%")
    changed, is_inside = list(lines), False
    for number, line in enumerate(lines):
        if line.lstrip().startswith("["):
            is_inside = line.lstrip().startswith(f"[{section}]")
        elif is_inside and (found := option.match(line)):
            changed[number] = found[1] + value + line[found.end() :]
    return changed if changed != lines else _with_lines(lines, section, [f"{name} = {value}"], end)


def _with_lines(lines: Sequence[str], section: str, new: Sequence[str], end: str) -> list[str]:
    """Puts lines at the top of a section. They are indented like the next one, which would
    otherwise continue the value of the last."""
    found = [line if line.endswith(("\n", "\r")) else line + end for line in lines]
    at = next((number for number, line in enumerate(found, 1) if line.lstrip().startswith(f"[{section}]")), None)
    if at is None:
        return [*found, *(line + end for line in ("", f"[{section}]", *new))]
    following = next((line for line in found[at:] if line.strip() and line.lstrip()[0] not in "#;"), "")
    indent = following.removesuffix(following.lstrip())
    return [*found[:at], *(indent + line + end for line in new), *found[at:]]


def as_text(wanted: Mapping[str, Mapping[str, str]]) -> str:
    """Returns the options as sections of rucio.cfg, and as the variables that Rucio's containers
    put into it."""
    lines = [
        line
        for section, options in wanted.items()
        for line in (f"[{section}]", *(f"{name} = {value}" for name, value in options.items()), "")
    ]
    variables = [
        f"RUCIO_CFG_{section.upper()}_{name.upper()}={value}"
        for section, options in wanted.items()
        for name, value in options.items()
    ]
    return "\n".join([*lines, *variables])


def _key(path: Path) -> SigningKey:
    if not path.exists():
        SigningKey.generate().save(path)
    return SigningKey.load(path)
