"""Reads one entry of a record's list of files."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Optional

from nsync.common.wording import meant
from nsync.core.namespace import fields
from nsync.core.namespace.storage import StorageProtocol
from nsync.importing.records.locations import Locations
from nsync.importing.writer.items import ImportedReplica
from nsync.records import addresses
from nsync.records.addresses import FileAddress
from nsync.records.file_lists import (
    OTHER_KINDS,
    OtherChecksum,
    is_index,
    is_on_demand,
    other_checksum,
    stated_name,
    whole_number,
)
from nsync.records.pfn import WEB_SCHEMES, XROOTD_SCHEMES, is_signed, scheme_of

_DIGITS = {"adler32": 8, "md5": 32}
_MISSPELT = {"alder32": "adler32"}
_SLIP = 0.85
"""From which likeness (difflib) a key is taken for a mistyped one."""
_SECRETS = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)


class BadRecord(ValueError):
    """Says why a record is not imported."""


class FileEntry(NamedTuple):
    """Describes a file at one address."""

    path: str
    """Its path at the server."""
    bytes: int
    adler32: Optional[str]
    md5: Optional[str]
    replica: ImportedReplica
    rules: list[str]
    """The rules that were applied (`mapping.RULES`)."""
    name: Optional[str] = None
    """The name that its entry states."""
    other_checksum: Optional[OtherChecksum] = None
    was_imported: bool = False
    """Tells whether the last import of its record had this address."""


def read_entry(entry: Any, locations: Locations, imported: Collection[str] = ()) -> FileEntry:
    """Reads an object with `uri`, `size` and `checksum`. `imported` has the addresses of the last
    import of its record. Raises BadRecord."""
    if not isinstance(entry, dict) or not isinstance(uri := entry.get("uri"), str):
        raise BadRecord(f"its file {fields.show(entry)} has no 'uri'")
    try:
        address = addresses.parse(uri)
        if not address.path or address.path.endswith("/"):
            raise ValueError("is a folder")
        if (size := whole_number(entry.get("size"))) is None or size > fields.BYTES_MAX:
            raise ValueError(f"has the size {fields.show(entry.get('size'))}; write its bytes as a whole number")
        check_keys("", entry, "checksum")
        checksums, rule = _checksums(entry.get("checksum"))
        replica, protocol = locations.located(address)
        _check_characters(uri, address, replica, locations)
        respelt = _respelt(uri, address, protocol, replica)
        # An older release has taken such addresses. Those that were right must not be refused.
        if respelt is not None and _may_differ(address.scheme, respelt) and uri not in imported:
            raise ValueError(
                f"would be listed with the path {fields.show(respelt)} at the RSE {replica.rse}; write that path into "
                "the record, if its server finds the same file there"
            )
    except ValueError as error:
        raise BadRecord(f"its file {fields.show(_SECRETS.sub('…', uri))} {error}") from error
    rules = [rule] if rule else []
    if respelt is not None:
        rules.append("respelt")
    if is_on_demand(entry):
        replica = locations.on_tape(replica)
        rules.append("on-demand")
    # An index is recognised by its address (`TrueNames.is_index`), so it keeps that name.
    name = None if is_index(entry) else stated_name(entry)
    adler32, md5, other = checksums.get("adler32"), checksums.get("md5"), None if checksums else other_checksum(entry)
    return FileEntry(address.path, size, adler32, md5, replica, rules, name, other, uri in imported)


def _check_characters(uri: str, address: FileAddress, replica: ImportedReplica, locations: Locations) -> None:
    """Raises ValueError if a character would change its meaning. Rucio stores a path decoded."""
    if address.scheme in WEB_SCHEMES and "%2f" in uri.lower():
        raise ValueError("has %2F, which Rucio would list as a slash; write a slash, if its server accepts that too")
    if "?" in replica.path and any(
        is_signed(pfn) or scheme_of(pfn) not in WEB_SCHEMES for pfn in locations.pfns(replica)
    ):
        raise ValueError(
            f"has a '?' in its path, which would begin a query in an address of the RSE {replica.rse}; rename the file"
        )


def _respelt(uri: str, address: FileAddress, protocol: StorageProtocol, replica: ImportedReplica) -> Optional[str]:
    """Returns the path by which readers would ask for a file, unless it is that in `uri`: it has
    other slashes, or no ';' with which a parameter begins."""
    written = uri.split("/", 3)[3]
    folder = protocol.prefix.removeprefix("/")
    listed = f"{folder.removesuffix('/')}/{replica.path.lstrip('/')}" if folder else replica.path.lstrip("/")
    if address.scheme in WEB_SCHEMES and ";" in written:
        return "/" + listed.replace(";", "%3B")
    slashes = written[: len(written) - len(written.lstrip("/"))]
    return None if listed == slashes + address.path else f"/{listed}"


def _may_differ(scheme: str, listed: str) -> bool:
    """Tells whether a server may take a respelt path for another file. To XRootD, a path is
    relative unless it has two slashes, and other slashes do not matter."""
    return scheme in WEB_SCHEMES or (scheme in XROOTD_SCHEMES and not listed.startswith("//"))


def check_keys(subject: str, values: Mapping[str, Any], *keys: str) -> None:
    """Raises BadRecord if a key is missing, and another one looks like it."""
    for key in (key for key in keys if key not in values):
        if (typed := meant(key, values, _SLIP)) is not None:
            raise BadRecord(f"{subject}has the key {typed!r} and not {key!r}; correct that, or add {key!r} as null")


def _checksums(stated: Any) -> tuple[dict[str, str], str]:
    """Returns the checksum by Rucio's name for it, and the rule that was applied."""
    if stated in (None, ""):
        return {}, "no-checksum"
    stated_kind, colon, digits = (part.strip().lower() for part in str(stated).partition(":"))
    if not colon or not isinstance(stated, str):
        raise ValueError(f"has the checksum {fields.show(stated)}; write its kind before it, as adler32:0a1b2c3d")
    if OTHER_KINDS.fullmatch(stated_kind):
        return {}, "no-checksum"
    if (kind := _MISSPELT.get(stated_kind, stated_kind)) not in _DIGITS:
        raise ValueError(
            f"has a checksum of the unknown kind {fields.show(stated_kind)}; Rucio supports adler32 and md5"
        )
    digits_min = 1 if kind == "adler32" else _DIGITS[kind]  # an adler32 may lack its leading zeros
    if not re.fullmatch(f"[0-9a-f]{{{digits_min},{_DIGITS[kind]}}}", digits):
        raise ValueError(f"has the checksum {fields.show(stated)}; {kind} has {_DIGITS[kind]} hexadecimal digits")
    is_corrected = len(digits) < _DIGITS[kind] or kind != stated_kind
    return {kind: digits.zfill(_DIGITS[kind])}, "short-checksum" if is_corrected else ""
