"""Lets programs find and read open data, query the shared namespace, and add files to it.

reader = Reader("https://rucio.cms.example.org")                # needs no account
files = reader.files("10.5072/atlas.d1")                        # with the addresses of replicas

client = NsyncClient()                                          # wherever Rucio's client works
client.list_dids(name="data15*")                                # what your own instance knows
found = client.list_files("atlas.open", "d1", instance="all")   # what each instance says now
list(found)                                                     # raises if one did not answer
client.upload("MY_DISK", "atlas.open", "d1", ["a.root"])        # all files are there, or none

Rucio's client is imported when `NsyncClient` or `Found` is used first.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from nsync.client.citing import cite
from nsync.client.download import Download, FileResult, FilesMissing, download_files
from nsync.client.download.results import FileState
from nsync.client.reader import DataIncomplete, DataNotFound, Reader, WrongRequest
from nsync.client.reader.results import Child, Counts, ListedFile, Named, Record, Source, Summary, Totals
from nsync.client.reader.shapes import Json
from nsync.records.authors import Creator
from nsync.records.bibtex import as_bibtex
from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite
from nsync.records.funding import Funder

if TYPE_CHECKING:
    from nsync.client.client import NsyncClient
    from nsync.client.reader.own_server import Found
    from nsync.client.upload.files import OnSkipped
    from nsync.client.upload.record import OnPublish, UploadedRecord
    from nsync.client.upload.release import OnRelease, Release
    from nsync.client.upload.steps import OnStored, OnUploadStep

_MODULE_OF = {
    "Found": "reader.own_server",
    "NsyncClient": "client",
    "OnPublish": "upload.record",
    "OnRelease": "upload.release",
    "OnSkipped": "upload.files",
    "OnStored": "upload.steps",
    "OnUploadStep": "upload.steps",
    "Release": "upload.release",
    "UploadedRecord": "upload.record",
}

__all__ = [
    "Child",
    "Citation",
    "Counts",
    "Creator",
    "DataIncomplete",
    "DataNotFound",
    "Download",
    "FileResult",
    "FileState",
    "FilesMissing",
    "Found",
    "Funder",
    "Json",
    "ListedFile",
    "Named",
    "NsyncClient",
    "OnPublish",
    "OnRelease",
    "OnSkipped",
    "OnStored",
    "OnUploadStep",
    "Reader",
    "Record",
    "Release",
    "Source",
    "Summary",
    "Totals",
    "UploadedRecord",
    "WrongRequest",
    "as_bibtex",
    "as_datacite",
    "as_text",
    "cite",
    "download_files",
]


if not TYPE_CHECKING:  # a type checker would take any name for valid

    def __getattr__(name: str) -> Any:
        """Loads a name that needs Rucio's client (PEP 562)."""
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'nsync.client' has no attribute {name!r}")
        return getattr(import_module(f"nsync.client.{_MODULE_OF[name]}"), name)


def __dir__() -> list[str]:
    return __all__
