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

from nsync.common import files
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
        tls.complete_certificate(self.directory, datetime.datetime.now(datetime.timezone.utc))
        return tls.pin(self.directory / "tls.pem")

    def write_unit(self) -> None:
        """Writes the unit, for an operator who installs it himself. Raises OSError."""
        systemd.write_unit(self.unit, systemd.unit_text(self.config, self.key))


def files_of(config: Path, key: Optional[Path] = None) -> InstanceFiles:
    """Returns where the files of the instance with this rucio.cfg lie: beside `key`, or in the
    directory `nsync` beside rucio.cfg. Makes the directory. Raises ConfigError."""
    instance_files = InstanceFiles(config, key or config.resolve().parent / "nsync" / "nsync.key")
    try:
        files.make_private_folder(instance_files.directory)
    except OSError as error:
        raise ConfigError(
            f"{instance_files.directory} cannot be made: {error.strerror}; choose another directory with --dir"
        ) from error
    return instance_files


def add_options(path: Path, sections: Mapping[str, Mapping[str, str]], replaced: Collection[str] = ()) -> list[str]:
    """Adds the options in `sections` to the ini file at `path`. All bytes that are there stay as
    they are, except the values of the options `replaced`.

    Returns the options that were not written because the file has another value for them. Raises
    ConfigError if the file cannot be written.
    """
    # The lines are edited as text, since ConfigParser would drop the comments.
    text = os.fsdecode(path.read_bytes())
    old_lines = list(io.StringIO(text, newline=""))
    present = configparser.ConfigParser(strict=False)
    present.read_file(old_lines)
    line_end = _line_end(text)

    lines = list(old_lines)
    not_written = []
    for section, options in sections.items():
        missing_lines = []
        for name, value in options.items():
            line = f"{name} = {value.replace('%', '%%')}"
            if not present.has_option(section, name):
                missing_lines.append(line)
            elif present.get(section, name) == value:
                continue
            elif name in replaced:
                lines = _with_value(lines, section, name, value, line_end)
            else:
                not_written.append(f"[{section}] {line}")
        if missing_lines:
            lines = _with_lines(lines, section, missing_lines, line_end)

    if lines != old_lines:
        files.replace(path, os.fsencode("".join(lines)))
    return not_written


def _line_end(text: str) -> str:
    """Returns the characters with which the lines of a file end."""
    for line_end in ("\r\n", "\r"):
        if line_end in text:
            return line_end
    return "\n"


def _with_value(lines: Sequence[str], section: str, name: str, value: str, line_end: str) -> list[str]:
    """Gives an option another value, also in place of its further lines. One that [DEFAULT] sets
    gets a line of its own."""
    option, escaped = re.compile(rf"(\s*{name}\s*[=:][ \t]*)[^\r\n]*", re.IGNORECASE), value.replace("%", "%%")
    changed: list[str] = []
    is_inside, option_indent = False, None
    for line in lines:
        if option_indent is not None and _has_content(line):
            if len(_first_indent([line])) > len(option_indent):
                continue  # it continues the old value
            option_indent = None
        if line.lstrip().startswith("["):
            is_inside = line.lstrip().startswith(f"[{section}]")
        if is_inside and (match := option.match(line)):
            option_indent = _first_indent([line])
            changed.append(match[1] + escaped + line[match.end() :])
        else:
            changed.append(line)
    return changed if changed != lines else _with_lines(lines, section, [f"{name} = {escaped}"], line_end)


def _with_lines(lines: Sequence[str], section: str, new: Sequence[str], line_end: str) -> list[str]:
    """Puts lines at the top of a section, which is appended if it is missing."""
    complete = [line if line.endswith(("\n", "\r")) else line + line_end for line in lines]
    for index, line in enumerate(complete):
        if line.lstrip().startswith(f"[{section}]"):
            above, below = complete[: index + 1], complete[index + 1 :]
            # A next line with a deeper indent would continue the value of the last new one.
            indent = _first_indent(below)
            return [*above, *(indent + new_line + line_end for new_line in new), *below]
    return [*complete, *(line + line_end for line in ("", f"[{section}]", *new))]


def _first_indent(lines: Sequence[str]) -> str:
    """Returns the indent of the first line that is neither blank nor a comment."""
    return next((line.removesuffix(line.lstrip()) for line in lines if _has_content(line)), "")


def _has_content(line: str) -> bool:
    return line.lstrip()[:1] not in ("", "#", ";")


def as_text(sections: Mapping[str, Mapping[str, str]]) -> str:
    """Returns the options as sections of rucio.cfg, and as the variables that Rucio's containers
    put into it."""
    lines, variables = [], []
    for section, options in sections.items():
        lines.append(f"[{section}]")
        for name, value in options.items():
            lines.append(f"{name} = {value}")
            variables.append(f"RUCIO_CFG_{section.upper()}_{name.upper()}={value}")
        lines.append("")
    return "\n".join([*lines, *variables])


def _key(path: Path) -> SigningKey:
    if not path.exists():
        SigningKey.generate().save(path)
    return SigningKey.load(path)
