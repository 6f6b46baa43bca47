"""Reviews many drafts, and publishes them at once (docs/user/releasing.md, R9.10)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Callable

from nsync.client.upload.checks import INCLUDE, Doubted, UploadChecks
from nsync.client.upload.choice import FileChoice
from nsync.client.upload.files import UploadRefused
from nsync.client.upload.record import UploadedRecord, log_warnings, predecessor_in
from nsync.client.upload.withdrawn_bytes import WithdrawnBytes
from nsync.common.wording import counted, printable
from nsync.records.doubts import LISTED_MAX, Doubt, causes

_SKIP = "To take such files out of a draft, repeat its 'nsync upload' with --skip --replace"


@dataclass(frozen=True)
class Release:
    """Describes the drafts that become PUBLIC together."""

    records: tuple[UploadedRecord, ...]
    """The drafts, as the publication leaves them."""
    already_public: tuple[str, ...]
    """The named or matched records that are PUBLIC already, and stay as they are."""
    files: int
    """The number of files in `records`. One that several of them have counts once."""
    bytes: int
    """The size of these files."""


OnRelease = Callable[[Release], object]
"""A function that gets what is about to become public, and raises an error to prevent that."""


def log_all_warnings(release: Release) -> None:
    """Logs the warnings of a release, for a program that does not review it."""
    for record in release.records:
        log_warnings(record)


def judged(review: Mapping[str, Any], choice: FileChoice) -> Release:
    """Returns the release that the server's review describes. Raises UploadRefused with all causes
    of all records."""
    answers, refused, are_files = review["records"], {}, False
    for answer in answers:
        doubts = _doubts(answer, choice)
        are_files = are_files or any(doubt.label for doubt in doubts)
        if sentences := [*causes(doubts), *answer["refusals"][:LISTED_MAX]]:
            refused[answer["did"]] = sentences
    if refused:
        lines = [f"nothing is published; {len(refused)} of {counted(len(answers), 'record')} must be corrected first:"]
        for did, sentences in refused.items():
            lines += [did, *(f"- {printable(sentence)}" for sentence in sentences)]
        raise UploadRefused("\n".join([*lines, _SKIP, INCLUDE] if are_files else lines))

    drafts = [answer for answer in answers if not answer["is_published"]]
    sizes = {did: file["bytes"] or 0 for answer in drafts for did, file in answer["files"].items()}
    public = [answer["did"] for answer in answers if answer["is_published"]] + review.get("already_public", [])
    return Release(tuple(map(_record, drafts)), tuple(sorted(public)), len(sizes), sum(sizes.values()))


def _doubts(answer: Mapping[str, Any], choice: FileChoice) -> list[Doubt]:
    """Makes the checks of an upload that publishes a draft without its folder."""
    checks = UploadChecks(answer["did"])
    checks.judge_stored(answer, WithdrawnBytes(answer), choice)
    checks.hear([answer])
    try:
        checks.refuse()
    except Doubted as refusal:
        return refusal.doubts
    return []


def _record(answer: Mapping[str, Any]) -> UploadedRecord:
    sizes = dict(sorted((file["path"], file["bytes"] or 0) for file in answer["files"].values()))
    warnings = tuple(answer["warnings"])
    unchanged = tuple(sorted(answer["files"][did]["path"] for did in answer["shared"]))
    return UploadedRecord(
        answer["did"],
        sizes,
        answer["document"],
        answer["doi"],
        "PUBLIC",
        warnings,
        metadata=answer["metadata"],
        unchanged=unchanged,
        predecessor=predecessor_in(answer),
        collections=tuple(answer.get("collections", ())),
    )
