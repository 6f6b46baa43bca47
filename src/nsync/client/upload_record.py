"""Prepares the upload of a folder as a record (docs/started/curator.md, ADR 59).

Its files are named as those of an import, with the name of the dataset as their base folder. So
each version of a folder has names of its own, and its document has what else readers need for the
true names.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable, Optional, Union

from nsync.client.upload_files import FileToUpload, OnSkipped, UploadRefused, find
from nsync.errors import some_of
from nsync.records import doi as dois
from nsync.records.citation import Citation
from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames, is_plain, name_for

NAME_CHARS_MAX = 240
"""Limits the name of a file. Rucio adds `.rucio.upload` at the storage, whose disks allow 255."""


@dataclass(frozen=True)
class UploadedRecord:
    """Describes a record as an upload leaves it."""

    did: str
    """The dataset, as `SCOPE:NAME`."""
    files: Mapping[str, int]
    """The size of each file in bytes, by its true name."""
    document: Mapping[str, Any]
    """The open-data document, without what nsync adds for the true names."""
    doi: Optional[str]
    """The DOI; None if it has none."""
    state: str
    """DRAFT or PUBLIC."""
    warnings: tuple[str, ...]
    """A sentence for each thing that readers would miss."""

    @property
    def citation(self) -> Citation:
        """Returns how the record is cited."""
        scope, _, name = self.did.partition(":")
        return Citation.of({"scope": scope, "name": name, "document": self.document, "doi": self.doi})


OnPublish = Callable[[UploadedRecord], object]
"""A function that gets what is about to become public, and raises an error to prevent that."""


class RecordFiles:
    """Holds the files of a record. Reads none of them. Raises UploadRefused or OSError."""

    def __init__(self, dataset: str, paths: Sequence[Union[str, Path]], on_skipped: Optional[OnSkipped]) -> None:
        files = find(paths, on_skipped)
        if len(paths) == 1 and Path(paths[0]).is_dir():  # it is the record, whatever it is called here
            files = [file._replace(name=file.name.partition("/")[2]) for file in files]
        if unfit := [ascii(file.path) for file in files if not _is_unicode(file.name)]:
            raise UploadRefused(f"the name of {some_of(unfit)} is not valid UTF-8; rename it")
        self.sizes = {file.name: file.bytes for file in files}
        """The size at each true name."""
        self.named: list[FileToUpload] = []
        """The files, with the names of their DIDs."""
        self.paths: dict[str, str] = {}
        """The true names that a reader could not derive."""
        derived = TrueNames({ADDED: {"folder": f"{dataset}/"}})
        for file in files:
            name = name_for(f"{dataset}/{file.name}", is_allowed=_fits, chars_max=NAME_CHARS_MAX)
            self.named.append(file._replace(name=name))
            if derived.of(name) != file.name:
                self.paths[name] = file.name

    def refuse_others(self, scope: str, dataset: str, content: Iterable[str]) -> None:
        """Raises UploadRefused if the dataset has further files. Nobody has reviewed these."""
        own = {f"{scope}:{file.name}" for file in self.named}
        if further := sorted(set(content) - own):
            raise UploadRefused(
                f"{scope}:{dataset} has files that are not in this upload: {some_of(list(map(repr, further)))}. Give a"
                " new version another name, or detach them with 'rucio did content remove'"
            )


def read_document(path: Path) -> dict[str, Any]:
    """Returns the JSON object in a file, which may have a byte order mark. Raises UploadRefused or
    OSError."""
    try:
        document = json.loads(path.read_bytes(), object_pairs_hook=_without_repeats)
    except UnicodeDecodeError as error:
        raise UploadRefused(f"the document {str(path)!r} is not in UTF-8; save it again in this encoding") from error
    except (ValueError, RecursionError) as error:
        raise UploadRefused(f"the document {str(path)!r} is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise UploadRefused(f'the document {str(path)!r} should be one JSON object, such as {{"title": "Muons"}}')
    return document


def as_text(document: Optional[Mapping[str, Any]]) -> Optional[str]:
    """Returns the JSON of a document, as a request has it. Raises UploadRefused."""
    try:
        return None if document is None else json.dumps(dict(document), allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise UploadRefused(f"the document cannot be written as JSON: {error}") from error


def chosen_doi(pasted: Optional[str], document: Optional[Mapping[str, Any]]) -> Optional[str]:
    """Returns the DOI that was given, or else that of the document. Raises UploadRefused."""
    given = None if pasted is None else _bare(pasted, "")
    stated = (document or {}).get("doi")
    if stated is None or stated == "":
        return given
    in_document = _bare(stated, " in the document")
    if given is not None and dois.key(given) != dois.key(in_document):
        raise UploadRefused(f"the DOI is {given}, but the document has {in_document}; correct one of them")
    return given or in_document


def _bare(pasted: Any, where: str) -> str:
    bare = dois.parse(pasted) if isinstance(pasted, str) else None
    if bare is None:
        raise UploadRefused(f"{pasted!r}{where} is not a DOI; write one such as 10.5072/atlas.d1")
    if bare.endswith((".", ",", ";", "/")):  # more likely the end of a sentence than of a DOI
        raise UploadRefused(f"the DOI {bare!r}{where} ends with {bare[-1]!r}; leave that out")
    return bare


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise ValueError(f"the key {key!r} occurs twice, and one value would be lost")
        values[key] = value
    return values


def _fits(name: str) -> bool:
    return len(name) <= NAME_CHARS_MAX and is_plain(name)


def _is_unicode(name: str) -> bool:
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
