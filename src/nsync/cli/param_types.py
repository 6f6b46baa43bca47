"""Defines the types of the arguments of commands. Each understands the usual ways to write a value,
and refuses the others with the right form. This needs no Rucio.

No argument of an operator's command is of click's plain type:
tests/cli/test_mistakes.py walks all of them.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timezone
from decimal import Decimal
from ipaddress import IPv6Address
from itertools import product
from typing import Any, Optional
from urllib.parse import urlsplit

import click

from nsync.core.charter import documents, prefixes
from nsync.core.charter.charter import ID_BYTES, Place
from nsync.core.namespace.keys import Did
from nsync.records import doi, pasted
from nsync.records.pasted import NotUnderstood, WantedData, WantedKind

PORT_MAX = 65535
CHARS_MAX = 4096
"""The length of a path on Linux. No name of Rucio or nsync is as long."""

_HOST = re.compile(r"(?:[A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}\.?")
_TIMES = [
    "%Y-%m-%d",
    *map("".join, product(["%Y-%m-%d"], "T ", ["%H:%M", "%H:%M:%S", "%H:%M:%S.%f"], ["", "%z", " %z"])),
]


class Form(click.ParamType):  # type: ignore[type-arg]
    """Reads one kind of value by a function, which raises ValueError with the cause."""

    def __init__(self, name: str, read: Callable[[str], Any], is_secret: bool = False) -> None:
        self.name, self._read, self._is_secret = name, read, is_secret

    def convert(self, value: Any, param: Optional[click.Parameter], ctx: Optional[click.Context]) -> Any:
        if not isinstance(value, str):
            return value
        if len(value) > CHARS_MAX:
            self.fail(f"it has {len(value)} characters, but the limit is {CHARS_MAX}", param, ctx)
        try:
            return self._read(_text(value))
        except ValueError as error:
            self.fail(f"{'it' if self._is_secret else repr(value)} {error}", param, ctx)


class Quantity(click.FloatRange):
    """Reads a number within a range, and refuses "nan", which click lets pass."""

    def __init__(self, what: str, least: float, most: Optional[float] = None, *, min_open: bool = False) -> None:
        """`what` names the value with its unit, for the message: "a number of seconds"."""
        super().__init__(least, most, min_open=min_open)
        self._what = what

    def convert(self, value: Any, param: Optional[click.Parameter], ctx: Optional[click.Context]) -> Any:
        if math.isnan(found := super().convert(value, param, ctx)):
            self.fail(f"{value!r} is not {self._what}", param, ctx)
        return found


def _text(text: str) -> str:
    if re.search("[\0\ud800-\udfff]", text):
        raise ValueError("has bytes that are not valid UTF-8; type it again, or check the locale of this terminal")
    return text


def did_named(text: str) -> Did:
    """Returns the DID of an argument that `DID` has read."""
    return Did(*text.split(":", 1))


def _did(text: str) -> str:
    found = _understood(text, "SCOPE:NAME")
    if found.kind is WantedKind.DOI:
        lookup = f"nsync query --doi {shlex.quote(found.text)}"
        raise ValueError(f"is not a DID but a DOI: write SCOPE:NAME, which this shows: {lookup}")
    return found.text


def _did_or_doi(text: str) -> str:
    found = _understood(text, "SCOPE:NAME, or a DOI")
    if found.kind is WantedKind.DOI and doi.parse(text):
        return pasted.cleaned(text)  # with its label, since a scope can be called "doi"
    return found.text


def _understood(text: str, forms: str) -> WantedData:
    with suppress(NotUnderstood):
        if (found := pasted.parse(text)).kind is not WantedKind.RECORD_ID:
            return found
    raise ValueError(f"is not a DID: write {forms}")


def _data_or_name(text: str) -> str:
    """Reads data as `pasted` does, and leaves a scope or another name to the command."""
    try:
        found = pasted.parse(text)
    except NotUnderstood as error:
        if pasted.is_link(pasted.cleaned(text)):
            raise ValueError(error.why) from None
        return pasted.cleaned(text)
    return pasted.cleaned(text) if found.kind is WantedKind.RECORD_ID else found.text


def _data_or_words(text: str) -> str:
    """Reads as `_data_or_name` does, but leaves words as they are: their quotes mark phrases."""
    name = _data_or_name(text)
    return text.strip() if pasted.are_words(name) else name


# ---- addresses


def _url(text: str) -> str:
    text = text.strip().removeprefix("<").removesuffix(">")
    if "://" not in text:
        raise ValueError(f"has no scheme; write https://{re.sub('(?i)^https?[:/]+', '', text) or 'HOST'}")
    try:
        parts = urlsplit(text)
    except ValueError:
        parts = urlsplit("")
    if parts.scheme not in ("http", "https") or re.search(r"[?#@\s]", text) or not parts.path.isascii():
        raise ValueError("should be https://HOST[:PORT][/PATH], without white space, a user, '?' or '#'")
    host, port = re.fullmatch(r"(\[.*\]|[^:]*)(?::(.*))?", parts.netloc).groups()  # type: ignore[union-attr]
    if host == "YOUR-HOST":
        raise ValueError("is the placeholder of 'nsync invite'; write the name of your host")
    _check_host(host.strip("[]"))
    if port is not None:
        _port(port)
    return f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/')}"


def _database(text: str) -> str:
    """Reads the beginning of the URL of a database. Only its driver can read the rest."""
    found = re.fullmatch(r"(?is)(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://(.*)", text.strip())
    if found is None:
        why = "; Rucio on SQLite cannot hold documents" if text.strip().startswith("sqlite") else ""
        raise ValueError(f"should be an empty database of PostgreSQL, postgresql://USER:PASSWORD@HOST/NAME{why}")
    return f"postgresql://{found[1]}"


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.strip().rpartition(":")
    if not host or "/" in text:
        raise ValueError("should be ADDRESS:PORT, as 127.0.0.1:8440, or 0.0.0.0:8440 for all addresses of this host")
    _check_host(host := host.strip("[]"))
    return host, _port(port)


def _check_host(host: str) -> None:
    with suppress(ValueError):
        IPv6Address(host)
        return
    if not _HOST.fullmatch(host):
        raise ValueError(f"has {host!r} in place of an IP address or a host name in ASCII")


def _port(text: str) -> int:
    if not (re.fullmatch("[0-9]{1,5}", text) and 1 <= int(text) <= PORT_MAX):
        raise ValueError(f"has the port {text!r}; a port is a number from 1 to {PORT_MAX}")
    return int(text)


# ---- times


def _future(text: str) -> datetime:
    """Reads a time of ISO 8601. Other orders of day and month are ambiguous, and so are names of
    time zones."""
    written, now = re.sub(r"\s*(UTC|GMT)$", "Z", text.strip().upper()), datetime.now(timezone.utc)
    for form in _TIMES:
        try:
            found = datetime.strptime(written, form)
            found = found.replace(tzinfo=found.tzinfo or timezone.utc).astimezone(timezone.utc)
        except (ValueError, OverflowError):
            continue
        if found <= now:
            raise ValueError(
                f"is in the past: it is {found:%Y-%m-%d %H:%M:%S} UTC, and now it is {now:%Y-%m-%d %H:%M:%S} UTC"
            )
        return found
    year = now.year + 1
    raise ValueError(
        f"is not a valid time; write YEAR-MONTH-DAY as {year}-01-31 or {year}-01-31T18:00, which are in UTC, or with a"
        f" time zone as {year}-01-31T18:00+01:00"
    )


# ---- prefixes and new names


def _plain_prefix(text: str, flag: str, example: str) -> str:
    """Refuses a pattern or a list. It would be taken literally."""
    if (meant := prefixes.meant_prefixes(text)) != [text]:
        right = " ".join(f"{flag} {prefix}" for prefix in meant or [example])
        raise ValueError(
            "is not a valid prefix. A prefix is the plain beginning of a name, without '*', ',' and white space."
            f" Repeat the option for several. Write{'' if meant else ', for example'}: {right}"
        )
    return text


def _scope_prefix(text: str) -> str:
    if text.startswith("YOUR-PREFIX"):
        raise ValueError("is the placeholder of 'nsync invite'; write how your scopes begin, as --scope ska.")
    if mistake := prefixes.scope_mistake(_plain_prefix(text, "--scope", "ska.")):
        raise ValueError(f"{mistake}; write how your scopes begin, as --scope ska.")
    return text


def _doi_prefix(text: str) -> str:
    bare = re.sub(r"(?i)^(doi:|(https?://)?(dx\.)?doi\.org/)", "", _plain_prefix(text, "--doi", "10.5072/"))
    if mistake := prefixes.doi_mistake(bare):
        raise ValueError(f"{mistake}; write it as --doi 10.5072/")
    return bare


def _name_prefix(text: str) -> str:
    if "*" in text:
        raise ValueError(f"is a pattern; write the plain beginning of the names: {text.partition('*')[0]!r}")
    return text


def _new_instance(text: str) -> str:
    if not documents.INSTANCE_NAME.fullmatch(text) or len(text) > documents.NAME_LENGTH_MAX:
        raise ValueError(
            f"should be a name such as ska or ska-test: up to {documents.NAME_LENGTH_MAX} lower-case letters, digits"
            " and hyphens, with a letter first"
        )
    return text


def _new_mirror(text: str) -> str:
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9._-]{0,63}", text):
        raise ValueError("should be a name such as atlas-2012: up to 64 letters, digits, '.', '_' and '-'")
    return text


def _filter(text: str) -> str:
    if not text.strip(" ,;") or not text.isprintable():
        raise ValueError("should be conditions in one line, such as energy=8TeV")
    return text


def _title(text: str) -> str:
    if not text.strip() or not text.isprintable():
        raise ValueError("should be a name in one line, such as opendata")
    return text


# ---- other Rucios


def _word(text: str) -> str:
    if not re.fullmatch("[!-~]+( [!-~]+)*", text):
        raise ValueError("should be a name as the source writes it, in ASCII and in one line")
    return text


def _source(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", text):
        raise ValueError("should be a name such as atlas-open: up to 64 letters, digits, '.', '_' and '-'")
    return text


def _renaming(text: str) -> tuple[str, str]:
    found = re.fullmatch(r"([!-<>-~]+)=([!-<>-~]+)", text)
    if found is None:
        raise ValueError("should be OLD=NEW, as opendata=atlas.open")
    return found[1], found[2]


# ---- keys


def _root(text: str) -> str:
    """Reads the file of a key, or its public key in hex as a mail may have changed it."""
    digits = re.sub(r"[\s>]|\.$", "", text).lower()
    if not re.fullmatch("[0-9a-f]{48,}", digits):
        return text
    if len(digits) != 2 * documents.KEY_BYTES:
        raise ValueError(f"has {len(digits)} digits, but a public key has {2 * documents.KEY_BYTES}")
    return digits


def _position(text: str) -> Place:
    found = re.fullmatch(rf"([1-9][0-9]{{0,17}}):([0-9a-fA-F]{{{2 * ID_BYTES}}}),?", text.strip())
    if found is None:
        raise ValueError(f"should be SEQ:HASH with {2 * ID_BYTES} digits, as 'nsync key rotate --stolen' prints it")
    return Place(int(found[1]), bytes.fromhex(found[2]))


TEXT = Form("text", str)
NAME = Form("name", str)
"""A name of something that exists. The command looks it up, with `names`."""
DID = Form("did", _did)
DID_OR_NONE = Form("did", lambda text: text if text == "none" else _did(text))
DID_OR_DOI = Form("did", _did_or_doi)
DATA_OR_NAME = Form("name", _data_or_name)
"""A DID or DOI as it was pasted, or a name of another kind, such as a scope."""
DATA_OR_WORDS = Form("name", _data_or_words)
URL = Form("url", _url)
DATABASE = Form("url", _database, is_secret=True)
ADDRESS = Form("address:port", _address)
FUTURE = Form("time", _future)
SCOPE_PREFIX = Form("prefix", _scope_prefix)
DOI_PREFIX = Form("prefix", _doi_prefix)
NAME_PREFIX = Form("prefix", _name_prefix)
NEW_INSTANCE = Form("name", _new_instance)
NEW_MIRROR = Form("name", _new_mirror)
FILTER = Form("filter", _filter)
TITLE = Form("name", _title)
HEADER = Form("name", _word)
"""A name that is sent to another Rucio."""
SOURCE = Form("name", _source)
RENAMING = Form("old=new", _renaming)
ROOT = Form("file|key", _root)
POSITION = Form("seq:hash", _position)


# ---- Reads amounts of bytes as people write them. This needs no Rucio.


BYTES_MAX = 2**63 - 1
"""The greatest number that a column of either database takes."""

_PREFIXES = "KMGTPE"
_AMOUNT = re.compile(rf"([0-9]+(?:\.[0-9]+)?) ?(?:([{_PREFIXES}])(I?)B?|B)")


def bytes_in(text: str) -> int:
    """Reads a number with its unit: 1 kB is 1000 bytes, and 1 KiB 1024. Raises ValueError."""
    if (found := _AMOUNT.fullmatch(text.strip().upper())) is None:
        raise ValueError("is not a valid size; write a number and its unit, such as 500GB, 1.5TB or 2TiB")
    number, prefix, is_binary = found.groups()
    count = int(Decimal(number) * (1024 if is_binary else 1000) ** (_PREFIXES.index(prefix) + 1 if prefix else 0))
    if not 1 <= count <= BYTES_MAX:
        raise ValueError("should be between 1B and 9EB")
    return count


BUDGET = Form("size", lambda text: math.inf if text.strip().lower() == "none" else bytes_in(text))
"""A number of bytes, or infinity for `none`."""
