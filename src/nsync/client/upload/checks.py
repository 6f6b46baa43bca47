"""Puts what the client sees of an upload before the checks of `records.doubts`, and refuses with
its own doubts and those of the server at once (R9.9)."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Callable, Optional

from rucio.common.exception import RucioException

from nsync.client.upload.choice import FileChoice, OnSkipped
from nsync.client.upload.files import (
    FileToUpload,
    FoundFiles,
    UploadRefused,
    doubt_about_link,
    doubt_about_pointer,
    is_visible,
    refuse_too_many,
)
from nsync.client.upload.pointers import real_path
from nsync.client.upload.withdrawn_bytes import Original, WithdrawnBytes, marked
from nsync.common.clocks import wall_ms
from nsync.errors import some_of
from nsync.records.doubts import (
    LISTED_MAX,
    Doubt,
    File,
    Kind,
    Publication,
    causes,
    distinct,
    doubt_about,
    doubts,
    refusal,
)

_SKIP = "To upload the rest without these files, add --skip"
_SKIP_STORED = "To take these files out of the draft, add --rse, its folder and its patterns, and --skip --replace"
INCLUDE = "If you have read a file and anybody may have it, name it with --include PATH"
"""Names no file, since the advice of a refusal must be safe to paste."""


class Doubted(UploadRefused):
    """Reports all that speaks against an upload."""

    def __init__(self, text: str, doubts: Sequence[Doubt] = ()) -> None:
        super().__init__(text)
        self.doubts = list(doubts)


class UploadChecks:
    """Collects the doubts about one upload, until `refuse` raises them."""

    def __init__(self, did: str) -> None:
        self._did, self._advice = did, [_SKIP]
        self._doubts: list[Doubt] = []
        self._unfit: Mapping[str, str] = {}
        self.postponed: list[Doubt] = []
        """The doubts that do not count while the data stay private."""

    def judge(self, publication: Publication) -> None:
        """Notes the doubts about a part of the upload."""
        counting = doubts(publication, wall_ms())
        self._doubts += counting
        if publication.is_private:
            known = set(counting)
            if_public = doubts(replace(publication, is_private=False), wall_ms())
            self.postponed += [doubt for doubt in if_public if doubt not in known]

    def hear(self, answers: Iterable[Mapping[str, Any]]) -> None:
        """Notes the doubts in answers of the server. It raises those of a later kind itself."""
        kinds = {kind.value: kind for kind in Kind}
        for told in (told for answer in answers for told in answer.get("doubts", ())):
            if told["kind"] in kinds:
                self._doubts.append(Doubt(kinds[told["kind"]], told["subject"], told["cause"]))

    def sort_out(
        self,
        found: FoundFiles,
        on_skipped: Optional[OnSkipped],
        is_private: bool,
        original_of: Callable[[FileToUpload], Optional[Original]],
        is_there: Callable[[FileToUpload], bool] = lambda file: False,
    ) -> list[FileToUpload]:
        """Returns the files that can be uploaded. The others are skipped, or else noted as doubts.
        A file that `is_there` already adds no doubt. Raises UploadRefused or OSError."""
        doubtful, new = [], []
        for found_file in found.files:
            file, is_readable = found_file, os.access(found_file.path, os.R_OK)
            if is_readable and file.secret is None:
                file = marked(file, original_of(file))
            if doubt_about_file(file, found.choice) is not None:
                doubtful.append(file)
                if not (is_readable and is_there(file)):
                    new.append(file)
        counting = doubts(Publication(files=list(map(_facts, new)), is_private=is_private), wall_ms())
        refused = set(counting)
        left_out = {file.name: file for file in new if doubt_about(_facts(file)) in refused}
        admitted = [_facts(file) for file in doubtful if file.name not in left_out]
        self.postponed += doubts(Publication(files=admitted), wall_ms())
        files = [file for file in found.files if file.name not in left_out]
        links = {doubt.subject: doubt for doubt in _links_into(left_out, found, is_there)}

        if on_skipped is None:
            self._doubts += counting
            self._unfit = found.unfit
        else:
            skipped = [file for file in left_out.values() if file.name not in links]
            for entry in {**dict(map(_as_skipped, skipped)), **found.unfit}.items():
                on_skipped(*entry)
        # These stand for data that the user means to upload, so --skip does not end them.
        self._doubts += [*found.doubts, *links.values(), *_pointers(files, found.choice, is_there)]
        if not files:  # --skip would leave nothing
            self._advice = []
        with self.first():
            _refuse_unfit(files)
        return files

    def judge_stored(self, answer: Mapping[str, Any], withdrawn: WithdrawnBytes, choice: FileChoice) -> None:
        """Notes the doubts about the files of a draft, of which only the server's answer is at
        hand: the true name, size and checksums of each DID."""
        described, shared = answer.get("files", {}), set(answer.get("shared", ()))
        files = []
        for did, stored in sorted(described.items(), key=lambda entry: entry[1]["path"]):
            file = FileToUpload(stored["path"], "", 0, 0, stored["path"])
            original = withdrawn.like(stored)
            # The server refuses a named or shared withdrawn DID, whatever --include says.
            is_refused = original and original["did"] == did and ("within" not in original or did in shared)
            files.append(file if is_refused else marked(file, original))
        self.judge(Publication(files=[_facts(file) for file in files if doubt_about_file(file, choice)]))
        self._advice = [_SKIP_STORED]

    @contextmanager
    def first(self) -> Iterator[None]:
        """Lets the doubts so far go before an error of the block, which may follow from the files
        that they have taken out."""
        try:
            yield
        except RucioException:
            self.refuse()
            raise

    def refuse(self) -> None:
        """Raises Doubted if there is a doubt, or a path that Rucio cannot store."""
        found = distinct(self._doubts)
        sentences, are_files = causes(found), any(doubt.label for doubt in found)
        if self._unfit:
            paths = [f"{path!r} ({kind})" for path, kind in self._unfit.items()]
            sentences.insert(0, f"Rucio cannot store {some_of(paths, LISTED_MAX)}")
        if sentences:
            advice = self._advice if are_files or self._unfit else []
            raise Doubted(refusal(self._did, sentences, [*advice, INCLUDE] if are_files else advice), found)


def doubt_about_file(file: FileToUpload, choice: FileChoice) -> Optional[Doubt]:
    """Returns the doubt about a file, unless --include names it."""
    doubt = doubt_about(_facts(file))
    return None if doubt is None or choice.includes(doubt, file.name, file.inner) else doubt


def _links_into(
    left_out: Mapping[str, FileToUpload], found: FoundFiles, is_there: Callable[[FileToUpload], bool]
) -> Iterator[Doubt]:
    """Yields a doubt for each new, visible link to a file that is left out, unless --include names
    the link. If that file is a secret, a wildcard does not name it."""
    if not (links := [file for file in found.files if file.target and is_visible(file.name, file.secret)]):
        return
    reasons = {real_path(Path(file.path)): doubt_about(_facts(file)) for file in left_out.values() if not file.target}
    for link in links:
        if link.target is None or (reason := reasons.get(link.target)) is None:
            continue
        if reason.kind is Kind.SECRET:
            is_named = found.choice.spells_out(link.name, link.inner)
        else:
            is_named = found.choice.includes(reason, link.name, link.inner)
        if link.name in left_out or not (is_named or is_there(link)):
            yield doubt_about_link(link.name, link.target)


def _pointers(
    files: Iterable[FileToUpload], choice: FileChoice, is_there: Callable[[FileToUpload], bool]
) -> Iterator[Doubt]:
    """Yields a doubt for each new pointer that --include does not name. It counts in every upload,
    since no later publication sees the bytes."""
    for file in files:
        if file.fetched_by and not choice.names(file.name, file.inner) and not is_there(file):
            doubt = doubt_about_pointer(file.name, file.fetched_by)
            yield doubt._replace(cause=f"{doubt.cause}. To upload the pointer itself, give its path to --include")


def _facts(file: FileToUpload) -> File:
    return File(file.name, file.secret, file.link, file.missed_by, file.withdrawn)


def _as_skipped(file: FileToUpload) -> tuple[str, str]:
    """Returns the path of a doubtful file, or of the folder that makes it so, and its kind."""
    doubt = doubt_about(_facts(file))
    assert doubt is not None
    below = file.name.removeprefix(doubt.subject)
    return file.path.removesuffix(below), doubt.label


def _refuse_unfit(files: Sequence[FileToUpload]) -> None:
    if not files:
        raise UploadRefused("there is no file to upload")
    refuse_too_many(len(files))
    for file in files:
        if not os.access(file.path, os.R_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), file.path)
