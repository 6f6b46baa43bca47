"""Defines what a source gives to the importer, and what it gets back. Scopes and RSEs have their
names in this Rucio."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.core.namespace.storage import Attributes, StorageProtocol
from nsync.records.doubts import Lifetime

DRAFT = "DRAFT"
CREATED, CHANGED, UNCHANGED, REMOVED, REFUSED = "created", "changed", "unchanged", "removed", "refused"

_NOTHING: Mapping[str, Any] = MappingProxyType({})


class ImportedRse(NamedTuple):
    """Describes storage as a client from outside sees it."""

    name: str
    protocols: tuple[StorageProtocol, ...]
    attributes: Attributes = ()
    """The attributes and columns that are shared (`rse_rows.shared_attributes`)."""


class ImportedReplica(NamedTuple):
    """Says where a file lies."""

    rse: str
    path: str
    """Its path below the prefix of each protocol."""
    state: str = fields.AVAILABLE


class ImportedFile(NamedTuple):
    """Describes a file. Checksums are in lower-case hex, with all digits."""

    scope: str
    name: str
    bytes: int
    adler32: Optional[str] = None
    md5: Optional[str] = None
    replicas: tuple[ImportedReplica, ...] = ()
    metadata: Mapping[str, Any] = _NOTHING
    """Columns and JSON keys, as Rucio's client gives them."""


class OpenDataValues(NamedTuple):
    """The values that make a DID open data."""

    state: Optional[str]
    """DRAFT, PUBLIC or SUSPENDED. None leaves the state as it is, and makes a new DID a draft."""
    document: Optional[Mapping[str, Any]] = None
    doi: Optional[str] = None
    record_id: Optional[int] = None


class ImportedDid(NamedTuple):
    """Describes what is written whole or not at all: a dataset with its files, a container with the
    names of its children, or a file that is open data by itself."""

    did: Did
    did_type: str
    files: Iterable[ImportedFile] = ()
    """The files of a dataset, or the file itself. It can be read several times, and need not
    fit into memory."""
    children: Sequence[Did] = ()
    """The collections in a container. They were imported before."""
    is_open: bool = False
    metadata: Mapping[str, Any] = _NOTHING
    opendata: Optional[OpenDataValues] = None
    replaced: frozenset[Did] = frozenset()
    """The files that it may have had at the addresses of new ones. Readers lose nothing by them."""
    how_to_rename: str = "give it a new name"
    """The advice if one of its files was shared with other content."""
    is_checked: bool = False
    """Tells whether the import decides that it is public, and no curator at the source. Then it
    must pass the checks before publishing."""
    lifetimes: Sequence[Lifetime] = ()
    """What lets the source erase it or its files, for these checks."""
    how_to_separate: str = "give it another name"
    """The advice if a row or another item has the name of one of its files, with other content."""


class ImportedValues(NamedTuple):
    """The present values of an item, or of a file in it, while its content waits."""

    item: Did
    did: Did
    metadata: Mapping[str, Any] = _NOTHING
    opendata: Optional[OpenDataValues] = None
    """None leaves the document, DOI and record id as they are. The state always stays."""
    only_removes: bool = False
    """Tells whether outdated values go without a replacement, since new ones may be private."""
    do_files_wait: bool = True
    """Tells whether the document may name files that are not imported yet."""
    keeps_references: bool = False
    """Tells whether the DOI, the record id and the document's entries for files must stay."""


class ImportOutcome(NamedTuple):
    """Says what has happened to one DID."""

    did: Did
    result: str
    """CREATED, CHANGED, UNCHANGED, REMOVED or REFUSED."""
    files: int = 0
    bytes: int = 0
    changes: tuple[str, ...] = ()
    """What has changed, such as "3 files added"."""
    notes: tuple[tuple[str, str], ...] = ()
    """A code and a sentence for why it was refused, or for each thing that was left out."""
    losses: tuple[str, ...] = ()
    """Those of the changes that take a file, an address or a DOI from readers."""
