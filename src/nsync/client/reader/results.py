"""Describes the dicts that `Reader` returns, for type checkers (docs/developer/openapi.yaml).

Python 3.9 cannot mark a single key as optional, so a private base class has those that may be
absent. Later releases may add keys, and values of states.
"""

from __future__ import annotations

from typing import Literal, Optional, TypedDict

from nsync.client.reader.shapes import Json
from nsync.core.namespace.fields import DidType, OpenDataState


class Named(TypedDict):
    """Names a DID. `Reader` and `Namespace` take it as a name."""

    scope: str
    name: str


class Child(Named):
    """Describes what is directly in a collection."""

    did_type: DidType
    bytes: Optional[int]


class _SummaryExtras(Child, total=False):
    facets: dict[str, list[str]]
    lacks: list[str]
    is_incomplete: Optional[bool]
    has_parts: Optional[bool]
    superseded_by: dict[str, Optional[str]]
    excerpt: str


class Summary(_SummaryExtras):
    """Describes a record in short. The keys from `facets` to `excerpt` may be absent."""

    state: Optional[OpenDataState]
    home: Optional[str]
    title: Optional[str]
    doi: Optional[str]
    record_id: Optional[int]
    length: Optional[int]


class _RecordExtras(Summary, total=False):
    is_draft: bool
    related: list[Json]
    inner_parts: list[Json]
    inner_scopes: list[str]
    file: ListedFile


class Record(_RecordExtras):
    """Describes a record in full. The keys from `facets` to `excerpt`, and from `is_draft` to
    `file`, may be absent."""

    document: Json
    metadata: Json
    copies: list[Json]
    holders: list[Json]
    incomplete: Optional[str]
    within: list[Named]
    suspended: list[Named]


class _SourceExtras(TypedDict, total=False):
    not_counted: str


class Source(_SourceExtras):
    """Describes a replica that can be read now. `not_counted` may be absent."""

    rse: str
    instance: str
    pfn: str


class _FileExtras(Named, total=False):
    other_paths: list[str]
    home: Optional[str]


class ListedFile(_FileExtras):
    """Describes a file. `other_paths` and `home` may be absent."""

    path: str
    bytes: int
    adler32: Optional[str]
    md5: Optional[str]
    replicas: list[Source]
    problem: Optional[Literal["storage-down", "tape", "damaged", "archive", "no-replica"]]


class Counts(TypedDict):
    """Holds the number of records that match a search, and their facets."""

    hits: int
    capped: bool
    facets: list[Json]


class Totals(TypedDict):
    """Holds the size of all that matches a search."""

    records: int
    files: int
    bytes: int
