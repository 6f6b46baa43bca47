"""Reads single options of `[nsync]` by their kind. `option_table` has their defaults.

Each function raises a ConfigError that names the option, its value, and what it should be. Only
a wrong list raises none, since the node must start with it (`misread`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from configparser import ConfigParser, InterpolationError
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple, Optional

from rucio.common.config import Config, config_get, get_config

from nsync.common.net import EgressProxy, read_proxy
from nsync.common.option_lists import list_items
from nsync.common.wording import meant
from nsync.errors import ConfigError
from nsync.instance.option_table import OPTIONS
from nsync.rucio_access.foreign_storage import DIRECTORY, is_directory
from nsync.rucio_access.host.server_file import not_set

SECTION = "nsync"
PORT_MAX = 65535
BULK_MAX = 100_000
SECONDS_MAX = 86_400
"""The greatest interval of all options: one day. Anything longer would mean that nsync is
switched off."""
ONLY_OURS = ("private_metadata", "publish_max", "shared_scopes")
"""The names that are ours in any section, as when they were added at the end of the file."""
_URLS = ("fts", "allow_storage", "egress_proxy", "egress_direct")


class ListForm(NamedTuple):
    """Describes the items of an option that is a list."""

    is_item: Callable[[str], object]
    should_be: str
    at_blanks: bool = False


LISTS = {
    "private_metadata": ListForm(
        re.compile(r"""[^\s"'“”‘’;#|\[\]]+""").fullmatch,
        "a key or a pattern, as review_*; a ? stands for a blank or any other character in a key. Of a path such as"
        " 'authors[].email', write the top-level key: 'authors'",
    ),
    "shared_scopes": ListForm(re.compile(r"[\w.-]+", re.ASCII).fullmatch, "the full name of a scope"),
    "scope_map": ListForm(re.compile(r"[\w.-]+:[\w.-]+", re.ASCII).fullmatch, "FOREIGN_SCOPE:LOCAL_SCOPE"),
    "mirrors": ListForm(re.compile(r"[\w-]+").fullmatch, "all, none, or the name of a member", at_blanks=True),
    "fts": ListForm(
        re.compile(r"https?://[^\s/;][^\s;]*").fullmatch, "the URL of an FTS server, as https://fts.example.org:8446"
    ),
    "allow_storage": ListForm(lambda url: is_directory(url) and ";" not in url, DIRECTORY),
    "egress_direct": ListForm(
        re.compile(r"[\w.-]+|[\da-fA-F]*(:[\da-fA-F.]*){2,}").fullmatch,
        "a host or a domain without a port, as cern.ch",
        at_blanks=True,
    ),
}


def without_comment(urls: str) -> str:
    """Drops the comments after URLs. Rucio's parser takes them for a part of the value."""
    return re.sub(r"(^|\s)[#;].*", "", urls).strip()


def address(name: str, value: str) -> tuple[str, int]:
    """Reads `value` as a host and a port."""
    host, colon, port = value.rpartition(":")
    if not colon or not host or not (port.isdecimal() and len(port) <= 5 and 1 <= int(port) <= PORT_MAX):
        raise ConfigError(
            f"[nsync] {name} = {value}: it should be ADDRESS:PORT with a port from 1 to {PORT_MAX}, as 127.0.0.1:8440"
        )
    return host.strip("[]"), int(port)


def address_text(host: str, port: int) -> str:
    """Returns what `address` reads."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def seconds(name: str, default: Optional[str] = None, zero: bool = False) -> float:
    """Reads an interval. With `zero` it may be 0."""
    value = text(name, default)
    try:
        number = float(value)
    except ValueError:
        number = -1.0
    if not 0 < number <= SECONDS_MAX and not (zero and number == 0):  # this is also true for NaN
        least = "0" if zero else "more than 0"
        raise ConfigError(
            f"[nsync] {name} = {value}: it should be a number of seconds, {least} and at most {SECONDS_MAX}"
        )
    return number


def rows(name: str) -> int:
    """Reads a number of rows."""
    value = text(name)
    if not (value.isdecimal() and len(value) <= len(str(BULK_MAX)) and 1 <= int(value) <= BULK_MAX):
        raise ConfigError(f"[nsync] {name} = {value}: it should be a number of rows, from 1 to {BULK_MAX}")
    return int(value)


def whole_number(name: str, allowed: range) -> int:
    """Reads a whole number."""
    value = text(name)
    if not (value.isdecimal() and len(value) <= len(str(allowed[-1])) and int(value) in allowed):
        raise ConfigError(f"[nsync] {name} = {value}: it should be a whole number from {allowed[0]} to {allowed[-1]}")
    return int(value)


def flag(name: str) -> bool:
    """Reads true or false."""
    value = text(name)
    if value.lower() not in ("true", "false"):
        raise ConfigError(f"[nsync] {name} = {value}: it should be true or false")
    return value.lower() == "true"


def path(name: str) -> Optional[Path]:
    """Reads the path of a file; None if it is not set."""
    value = text(name)
    return Path(value) if value else None


def unknown() -> list[str]:
    """Returns the options in [nsync] that nothing reads."""
    present = get_config().options(SECTION) if get_config().has_section(SECTION) else []
    return sorted(set(present) - set(get_config().defaults()) - set(OPTIONS))


def text(name: str, default: Optional[str] = None) -> str:
    """Reads an option. `default` replaces the default of the table."""
    _assert_listed(name)
    if default is None:
        default = OPTIONS[name].default
    value = config_get(SECTION, name, raise_exception=False, default=default, check_config_table=False)
    if value is None:
        raise not_set(f"[nsync] {name}", "; if this Rucio is no member yet, first run 'nsync init' or 'nsync join'")
    return without_comment(str(value)) if name in _URLS else str(value)


def words(name: str) -> tuple[str, ...]:
    """Reads a list, up to its first wrong item. What follows that may be a comment."""
    return _read_list(name)[0]


def problem_with_list(name: str) -> Optional[str]:
    """Says what is wrong with a list; None if it is right."""
    return _read_list(name)[1]


def _read_list(name: str) -> tuple[tuple[str, ...], Optional[str]]:
    form = LISTS[name]
    try:
        items = list_items(text(name, ""), form.at_blanks)
    except InterpolationError:
        return (), f"[nsync] {name}: write %% for each %"
    for position, item in enumerate(items):
        if not (item.isprintable() and form.is_item(item)):
            advice = "Separate items by commas or line breaks, without quotes or comments"
            return items[:position], f"[nsync] {name}, {item!r}: it should be {form.should_be}. {advice}"
    return items, None


def egress_proxy() -> EgressProxy:
    """Returns the proxy through which other instances are called. It needs no other option."""
    return read_proxy(text("egress_proxy"), words("egress_direct"))


def _assert_listed(name: str) -> None:
    assert name in OPTIONS, f"add {name} to src/nsync/instance/option_table.py"


@contextmanager
def read_again() -> Iterator[Callable[[], None]]:
    """Takes [nsync] and [opendata] from the file as it is now. Rucio keeps what it has read first.
    If the block fails, the options stay as they were. It yields a function that restores them."""
    cached, fresh = get_config(), Config().parser
    restore = partial(_replace, cached, _ours(cached))
    try:
        _replace(cached, _ours(fresh))
        yield restore
    except BaseException:
        restore()
        raise


def is_ours(section: str, name: str) -> bool:
    """Tells whether a line of rucio.cfg is meant for the node. From the others, Rucio has built its
    engine and its policy."""
    return name in ONLY_OURS or section == "opendata" or meant(section, [SECTION]) is not None


def _ours(parser: ConfigParser) -> dict[str, dict[str, str]]:
    return {
        section: {name: value for name, value in parser.items(section, raw=True) if is_ours(section, name)}
        for section in parser.sections()
    }


def _replace(parser: ConfigParser, sections: Mapping[str, Mapping[str, str]]) -> None:
    for section, names in _ours(parser).items():
        for name in names:
            parser.remove_option(section, name)
    parser.read_dict({section: lines for section, lines in sections.items() if lines})
