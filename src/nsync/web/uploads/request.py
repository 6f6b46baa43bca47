"""Reads what a request to `/nsync/uploads` describes, and refuses what is malformed."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Optional

import flask
from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import InvalidObject
from rucio.common.schema import validate_schema

from nsync.errors import some_of
from nsync.rucio_access.host.naming_rules import is_valid, name_problem
from nsync.store.sql.queries import chunks
from nsync.web import malformed

FILES_MAX = 1000
"""Limits the files of a request. With the longest names they take 400 kB; nginx admits 1 MiB."""
PARTS_MAX = 100
"""Limits the parts of an upload, and so the rows of its one transaction."""
SIZES_MAX = 10_000
"""Limits the sizes of one question for withdrawn files to 200 kB."""
BYTES_MAX = 2**63 - 1
"""Limits a size, as Rucio's columns do."""

NAMED = {"scope": str, "name": str, "bytes": int}
"""What is known of a file before it is read."""
DESCRIBED = {**NAMED, "adler32": str, "md5": str}
STORES_SHARED = "stores_shared"
"""The field by which server and client each say that they treat a shared file like any other."""
PREDECESSOR = "predecessor"
"""The field of a file that is shared with this older version of the record, so only attached."""
_CHECKSUMS = re.compile(r"[0-9a-f]{8} [0-9a-f]{32}")
_PART = re.compile(r"[0-9a-f]{32}")

UploadedFiles = Sequence[Mapping[str, Any]]


class Upload(NamedTuple):
    """Holds what a client wants to upload, and who it is."""

    rse: str
    scope: str
    dataset: str
    create: bool
    """Tells whether the dataset is made if it is missing."""
    files: UploadedFiles
    issuer: str
    owner: str
    """The user: the account here, or ACCOUNT@INSTANCE for a user of another instance."""
    record: Optional[str] = None
    """What the dataset becomes if these are the files of a record: "draft" or "public"."""


def body() -> Mapping[str, Any]:
    """Returns the JSON of the present request. Raises InvalidObject."""
    if "nsync_upload" not in flask.g:
        flask.g.nsync_upload = malformed.read_json(flask.request.get_data())
    given = flask.g.nsync_upload
    return given if isinstance(given, dict) else {}


def is_guest() -> bool:
    """Tells whether the present request comes from a user of another instance."""
    return flask.g.get("nsync_visit") is not None


def upload(files: UploadedFiles) -> Upload:
    """Returns the upload of these files that the request describes. Raises InvalidObject."""
    rse, dataset = body().get("rse"), body().get("dataset")
    if not isinstance(rse, str) or not isinstance(dataset, dict):
        raise InvalidObject("the request should have an RSE, a dataset and files")
    # A dataset that exists may have a name that only the schema of another instance allows.
    if not all(isinstance(text := dataset.get(key), str) and text and text.isprintable() for key in ("scope", "name")):
        raise InvalidObject("the dataset should have a scope and a name")
    if (record := body().get("record")) not in (None, "draft", "public"):
        raise InvalidObject('record should be "draft" or "public"')
    issuer, visit = str(flask.request.environ["issuer"]), flask.g.get("nsync_visit")
    owner = issuer if visit is None else visit.guest.visitor.name
    return Upload(rse, dataset["scope"], dataset["name"], body().get("create") is True, files, issuer, owner, record)


def files(fields: Mapping[str, type]) -> UploadedFiles:
    """Returns the files of the request, each with just these fields, and with PREDECESSOR if it is
    shared. Raises InvalidObject."""
    given = body().get("files")
    if not isinstance(given, list) or not 0 < len(given) <= FILES_MAX:
        raise InvalidObject(f"one request has 1 to {FILES_MAX} files")
    for file in given:
        types = {name: type(value) for name, value in file.items()} if isinstance(file, dict) else {}
        is_whole = types == fields or (types == {**fields, PREDECESSOR: str} and is_did(file[PREDECESSOR]))
        if not is_whole or not 0 <= file["bytes"] <= BYTES_MAX or not _has_fit_checksums(file):
            raise InvalidObject(f"each file should have {', '.join(fields)}")
    check_names(not_shared(given), "FILE")
    if not all(is_did(f"{file['scope']}:{file['name']}") for file in given if PREDECESSOR in file):
        raise InvalidObject("each shared file should have the scope and name of its DID")
    if len({file.get(PREDECESSOR) for file in given} - {None}) > 1:
        raise InvalidObject("the shared files should have one predecessor")
    if len({(file["scope"], file["name"]) for file in given}) < len(given):
        raise InvalidObject("two files have the same name")
    return given


def not_shared(files: UploadedFiles) -> UploadedFiles:
    """Returns the files that are not shared with a predecessor."""
    return [file for file in files if PREDECESSOR not in file]


def is_did(text: Any) -> bool:
    """Tells whether a value is written SCOPE:NAME, and can be looked up."""
    return isinstance(text, str) and text.isprintable() and re.fullmatch("[^:@]{1,255}:.{1,1024}", text) is not None


def parts() -> Sequence[str]:
    """Returns the ids of the parts that the request names. Raises InvalidObject."""
    given = body()["parts"]
    is_list = isinstance(given, list) and 0 < len(given) <= PARTS_MAX and "files" not in body()
    if not is_list or not all(isinstance(part, str) and _PART.fullmatch(part) for part in given):
        raise InvalidObject(f"one upload has either files, or the ids of 1 to {PARTS_MAX} parts")
    return sorted(set(given))  # two requests lock them in the same order


def bytes_before() -> int:
    """Returns how many bytes the earlier parts of the upload need. Raises InvalidObject."""
    given = body().get("bytes_before", 0)
    if not isinstance(given, int) or given < 0:
        raise InvalidObject("bytes_before should be a number of bytes")
    return given


def sizes() -> set[int]:
    """Returns the sizes of files that the request asks about. Raises InvalidObject."""
    given = body()["sizes"]
    if not isinstance(given, list) or len(given) > SIZES_MAX:
        raise InvalidObject(f"sizes should be a list of at most {SIZES_MAX} sizes")
    if not all(type(size) is int and 0 <= size <= BYTES_MAX for size in given):
        raise InvalidObject("each of the sizes should be a number of bytes")
    return set(given)


def check_names(dids: UploadedFiles, kind: str) -> None:
    """Raises InvalidObject unless this Rucio's schema lets users make these DIDs."""
    if unfit := [repr(did["name"][:300]) for did in dids if not _is_fit(did["name"])]:
        raise InvalidObject(
            f"this Rucio's schema does not allow the name {some_of(unfit)}; choose another. Most allow 250 letters,"
            " digits and . _ - /, with a letter or digit first"
        )
    for part in chunks(dids):
        validate_schema("dids", [did_of(did, kind) for did in part], vo=DEFAULT_VO)


def did_of(file: Mapping[str, Any], kind: str = "FILE") -> dict[str, Any]:
    """Returns a DID as Rucio's requests have it."""
    return {"scope": file["scope"], "name": file["name"], "type": kind}


def _is_fit(name: str) -> bool:
    return name.isprintable() and name_problem("name", name) is None and is_valid("name", name)


def _has_fit_checksums(file: Mapping[str, Any]) -> bool:
    return "md5" not in file or _CHECKSUMS.fullmatch(f"{file['adler32']} {file['md5']}") is not None
