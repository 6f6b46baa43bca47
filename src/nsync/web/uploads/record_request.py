"""Reads what a request to `/nsync/uploads/record` asks for, and refuses what is malformed."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Optional

from rucio.common.exception import InvalidObject

from nsync.core.namespace import fields
from nsync.errors import RejectedSegment
from nsync.records.doubts import OF_FOLDERS
from nsync.records.file_lists import UNKNOWN_LENGTH
from nsync.records.versions import NO_PREDECESSOR
from nsync.web.auth.rights import DidName
from nsync.web.uploads import request

_LENGTH_MAX = request.FILES_MAX * request.PARTS_MAX


class WantedRecord(NamedTuple):
    """Holds what a request asks for. A document or DOI that is None stays as it is."""

    length: int
    """How many files the upload has. The dataset must have no others."""
    publishes: bool
    keeps_files: bool
    is_first_look: bool = False
    """Whether the client has yet to choose its files. Then `length` only limits those that it is
    told of."""
    document: Optional[dict[str, Any]] = None
    doi: Optional[str] = None
    paths: Mapping[str, str] = {}
    """The true names that do not follow from the names of their DIDs."""
    digest: Optional[str] = None
    """The hash of the DIDs of the files. A trial has none."""
    detach: frozenset[str] = frozenset()
    takes_doi: bool = False
    bytes: Optional[int] = None
    """The size of all files. The first look has none."""
    lists_doubts: bool = False
    """Whether a trial returns the doubts, and does not raise them."""
    draft_doubts: Sequence[str] = ()
    removes_link: bool = False
    """Whether the record is to have no predecessor."""
    predecessor: Optional[DidName] = None
    """The older version. If it is None, a draft that gets its files has none, and any other record
    keeps its own."""
    folder: Optional[str] = None
    """The base folder of the true names, if it is that of an older version."""
    reviewed: Optional[Mapping[str, Any]] = None
    """The digests that the stored record must still have. The first look has none."""
    reviewed_files: Optional[frozenset[str]] = None
    """The DIDs that the digest of the content covers, if the upload has added others since."""


def wanted(is_trial: bool) -> WantedRecord:
    """Returns what the present request asks for. Raises InvalidObject."""
    body = request.body()
    text, doi, paths, length = body.get("document"), body.get("doi"), body.get("paths", {}), body.get("length")
    if not isinstance(paths, dict) or not all(isinstance(path, str) for path in paths.values()):
        raise InvalidObject("paths should be an object with the true name of each file that needs one")
    keeps_files = body.get("keeps_files") is True
    length_min = 0 if keeps_files else 1  # the last file of a record may have been detached
    if type(length) is not int or not length_min <= length <= _LENGTH_MAX:
        raise InvalidObject("length should be the number of files of the upload")
    if doi is not None and not _is_doi(doi):
        raise InvalidObject(
            f"Rucio does not take the DOI {fields.show(doi)}; it needs '10.', 4 to 9 digits, a slash, and then only"
            " letters, digits and - . _ ; ( ) / :"
        )
    size, draft_doubts = body.get("bytes"), body.get("draft_doubts", [])
    if size is not None and (type(size) is not int or not 0 <= size <= request.BYTES_MAX):
        raise InvalidObject("bytes should be the size of all files of the upload")
    if not isinstance(draft_doubts, list):
        raise InvalidObject("draft_doubts should be a list of the kinds of warnings about the folder")
    predecessor, folder = body.get("predecessor"), body.get("folder")
    if removes_link := predecessor == NO_PREDECESSOR:
        predecessor = None
    if predecessor is not None and not request.is_did(predecessor):
        raise InvalidObject(f"predecessor should be a DID, written SCOPE:NAME, or {NO_PREDECESSOR}")
    if folder is not None and not isinstance(folder, str):
        raise InvalidObject("folder should be the base folder of the true names")
    if not isinstance(reviewed := body.get("reviewed", {}), dict):
        raise InvalidObject("reviewed should be an object with the digests of a trial")
    return WantedRecord(
        length=length,
        publishes=body.get("publish") is True,
        keeps_files=keeps_files,
        is_first_look=is_trial and _has_chosen_no_files(body),
        document=None if text is None else _document_in(text),
        doi=doi,
        paths=paths,
        digest=body.get("digest"),
        detach=_dids_in(body, "detach"),
        takes_doi=body.get("take_doi") is True,
        bytes=size,
        lists_doubts=body.get("lists_doubts") is True,
        draft_doubts=[kind.value for kind in OF_FOLDERS if kind in draft_doubts],
        removes_link=removes_link,
        predecessor=None if predecessor is None else DidName(*predecessor.split(":", 1)),
        folder=folder,
        reviewed=reviewed,
        reviewed_files=_dids_in(body, "reviewed_files") if "reviewed_files" in body else None,
    )


def _has_chosen_no_files(body: Mapping[str, Any]) -> bool:
    """Tells whether a request comes before the client has chosen its files.

    Each later request has `keeps_files` or `bytes`, so an upload that really has UNKNOWN_LENGTH
    files gets all checks. A field of its own would be plainer, but released clients do not send it,
    and released servers refuse a guest's request with a field that they do not know.
    """
    return "keeps_files" not in body and body.get("bytes") is None and body["length"] == UNKNOWN_LENGTH


def _dids_in(body: Mapping[str, Any], field: str) -> frozenset[str]:
    dids = body.get(field, [])
    if not isinstance(dids, list) or not all(isinstance(did, str) for did in dids):
        raise InvalidObject(f"{field} should be a list of DIDs")
    return frozenset(dids)


def _is_doi(doi: Any) -> bool:
    try:
        fields.check_doi(doi)
    except RejectedSegment:
        return False
    return True


def _document_in(text: Any) -> dict[str, Any]:
    """Reads a document. It comes as a text, since its keys are not those of a request."""
    try:
        document = json.loads(text)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidObject(f"the document should be a text with JSON: {error}") from error
    if not isinstance(document, dict):
        raise InvalidObject("the document should be a JSON object")
    return document
