"""Holds the checks before publishing (R9.9, ADR 69).

Publishing cannot be undone, so each doubt is a refusal. A caller gathers what it can see into a
`Publication`, and calls `doubts` before it stores or writes anything. Nothing that takes data back
calls it.

    doubt            counts               seen by
    SECRET           always               names: all; content: the uploading client
    HIDDEN           if public or shared  all
    LINK, EXCLUDE    if public or shared  the uploading client
    RESTRICTED       if public or shared, all
                     or at a shared RSE
    LIFETIME         if public or shared  whoever reads Rucio's tables
    INCOMPLETE       if public            the server, for uploads and releases

INCOMPLETE is all by which readers would get less than the curator means. Released clients list only
the kinds that they know, so a new check takes one of these.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from shlex import quote
from typing import Any, NamedTuple, Optional

from nsync.records import secret_files
from nsync.records.file_lists import is_given_on_demand, shortfall
from nsync.records.restrictions import restrictions

LISTED_MAX = 20
"""Limits the causes of one kind that a refusal names."""
VALUE_CHARS_MAX = 100
"""Limits what a refusal quotes of a document."""


class Kind(str, Enum):
    """Names what is doubted."""

    SECRET = "secret"  # noqa: S105 - no password
    HIDDEN = "hidden"
    LINK = "link"
    EXCLUDE = "exclude"
    RESTRICTED = "restricted"
    LIFETIME = "lifetime"
    INCOMPLETE = "incomplete"


OF_FOLDERS = {Kind.LINK: "a link that leaves its folder", Kind.EXCLUDE: "an --exclude pattern that missed its files"}
"""Describes the doubts that only the folder shows. A draft remembers them for its publication."""


class Doubt(NamedTuple):
    """Holds one reason not to publish. Two doubts with the same kind and subject are the same."""

    kind: Kind
    subject: str
    """The path, pattern, key or DID."""
    cause: str
    """A sentence for people. It has the remedy, unless that depends on the command."""
    label: str = ""
    """What kind of file it is, such as "private key"; empty unless leaving files out ends it."""


class File(NamedTuple):
    """Describes a file. Whoever has only its name gives only that."""

    path: str
    """The true name."""
    secret: Optional[tuple[str, str]] = None
    """A secret that the name does not show: `path` or a folder in it, and the kind."""
    link: Optional[str] = None
    """The target of a link that leaves the folder, or that leads to a hidden file."""
    missed_by: Optional[str] = None
    """A pattern of --exclude that matches the file except for its capitals."""
    withdrawn: Optional[str] = None
    """Says of which withdrawn file it has the bytes."""


class Lifetime(NamedTuple):
    """Describes what lets Rucio erase a DID."""

    did: str
    """The DID that has the lifetime, or the file whose last rule has it."""
    ends: Optional[str]
    """The date, as people read it; None for a file whose last rule has ended already."""
    remedy: str
    """What to do, such as "run: COMMAND"."""
    is_of_rule: bool = False


@dataclass(frozen=True)
class Publication:
    """Describes what is about to leave. What a caller cannot see, it leaves out."""

    document: Any = None
    files: Sequence[File] = ()
    """The files, except those that the user has named as fit to publish."""
    unused_excludes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Each pattern that has left nothing out, with the patterns that may have been meant."""
    lifetimes: Sequence[Lifetime] = ()
    amount: Optional[tuple[int, int]] = None
    """The number of files and bytes of a record that must have all that its document states."""
    of_draft: Collection[Kind] = ()
    """What the last upload of a draft has seen in its folder, which is not at hand now."""
    metadata: Mapping[str, Any] = field(default_factory=dict)
    """The JSON metadata of the collection, which can state an embargo as its document can."""
    is_private: bool = False
    """Whether the data stay at this instance."""
    quotes_values: bool = True
    """False if the refusal is stored or logged, where no redaction reaches it (R5.10)."""


def doubts(publication: Publication, now_ms: int, before: Optional[Publication] = None) -> list[Doubt]:
    """Returns all reasons to refuse a publication now (R9.9).

    `before` is what is public or shared already. Then only the doubts that are added count.
    """
    found = [
        *filter(None, map(doubt_about, publication.files)),
        *_of_excludes(publication.unused_excludes),
        *_of_draft(publication.of_draft),
        *_of_restrictions(publication.document, "the document", now_ms, publication.quotes_values),
        *_of_restrictions(publication.metadata, "a key of 'rucio did metadata'", now_ms, publication.quotes_values),
        *map(_of_lifetime, publication.lifetimes),
        *_of_amount(publication.document, publication.amount),
    ]
    if publication.is_private:
        found = [doubt for doubt in found if doubt.kind is Kind.SECRET]
    if before is not None:
        known = {(doubt.kind, doubt.subject) for doubt in doubts(before, now_ms)}
        found = [doubt for doubt in found if (doubt.kind, doubt.subject) not in known]
    return distinct(found)


def doubt_about(file: File) -> Optional[Doubt]:
    """Returns the gravest doubt about a file. Its subject may be a folder above the file."""
    names = file.path.split("/")
    for depth, name in enumerate(names, 1):
        kind = secret_files.by_name(name)
        if file.secret is not None and file.secret[0].count("/") < depth:
            kind = file.secret[1]
        if kind is not None:
            path = "/".join(names[:depth])
            return Doubt(Kind.SECRET, path, f"{path!r} ({kind}) looks like a secret", kind)
    if file.withdrawn is not None:
        return Doubt(Kind.SECRET, file.path, f"{file.path!r} (withdrawn file) {file.withdrawn}", "withdrawn file")
    if file.link is not None:
        return Doubt(Kind.LINK, file.path, f"{file.path!r} is a link to {file.link!r}", "link")
    for depth, name in enumerate(names, 1):
        if secret_files.is_hidden(name):
            path = "/".join(names[:depth])
            return Doubt(Kind.HIDDEN, path, f"{path!r} is hidden", "hidden")
    if file.missed_by is not None:
        cause = f"the pattern {file.missed_by!r} misses {file.path!r} only because upper and lower case differ"
        return Doubt(Kind.EXCLUDE, file.path, cause, "other capitals")
    return None


def distinct(found: Iterable[Doubt]) -> list[Doubt]:
    """Returns each doubt once, in the order of the kinds."""
    once = {(doubt.kind, doubt.subject): doubt for doubt in found}
    return [doubt for kind in Kind for doubt in once.values() if doubt.kind is kind]


def causes(found: Sequence[Doubt]) -> list[str]:
    """Returns the sentences of a refusal. Of a kind with very many doubts, it counts the rest."""
    sentences = []
    for kind in Kind:
        of_kind = [doubt.cause for doubt in found if doubt.kind is kind]
        sentences += of_kind[:LISTED_MAX]
        if len(of_kind) > LISTED_MAX:
            sentences.append(f"and {len(of_kind) - LISTED_MAX} more of this kind")
    return sentences


def refusal(did: str, sentences: Sequence[str], advice: Sequence[str] = ()) -> str:
    """Returns the text that refuses an upload. Each command or option in it ends a line."""
    return "\n".join([f"the upload to {did} is refused:", *(f"- {sentence}" for sentence in sentences), *advice])


def changed_meanwhile(did: str, parts: Iterable[str]) -> str:
    """Returns the text that refuses an upload whose record has changed since its review (R9.10)."""
    return (
        f"somebody else has changed the {' and the '.join(parts)} of {did} during this upload, so it stops; look at the"
        " record, and run the command again"
    )


def is_any_with_extension(pattern: str) -> bool:
    """Tells whether a pattern is `*.EXT`, which scripts give even if no file matches."""
    return re.fullmatch(r"\*(\.[\w-]+)+", pattern) is not None


def _of_excludes(unused: Mapping[str, Sequence[str]]) -> Iterator[Doubt]:
    for pattern, meant in unused.items():
        if is_any_with_extension(pattern):
            continue
        # The advice never is to drop the pattern, which would publish what it has missed.
        options = " ".join(f"--exclude {quote(other)}" for other in meant)
        remedy = f"replace it with {options}" if meant else "look in the folder, and give one --exclude for each name"
        yield Doubt(Kind.EXCLUDE, pattern, f"the pattern {pattern!r} leaves nothing out; {remedy}")


def _of_draft(kinds: Collection[Kind]) -> Iterator[Doubt]:
    for kind, what in OF_FOLDERS.items():
        if kind in kinds:
            remedy = (
                "to see the files, repeat that upload with --publish --dry-run. Then correct the folder or the pattern,"
                " and upload again"
            )
            yield Doubt(kind, "draft", f"the draft was uploaded with {what}; {remedy}")


def _of_restrictions(description: Any, where: str, now_ms: int, quotes_values: bool) -> Iterator[Doubt]:
    for key, value in restrictions(description, now_ms):
        stated = f"{key} = {value[:VALUE_CHARS_MAX]!r}"
        yield Doubt(
            Kind.RESTRICTED,
            stated,
            f"{where} declares an embargo or restricted access ({stated if quotes_values else key}); wait until the "
            "data are open. If they are open already, correct that value",
        )


def _of_lifetime(lifetime: Lifetime) -> Doubt:
    what = f"the last rule of {lifetime.did}" if lifetime.is_of_rule else lifetime.did
    cause = f"{what} expires on {lifetime.ends}" if lifetime.ends else f"no rule protects {what} from deletion"
    return Doubt(Kind.LIFETIME, what, f"{cause}; to keep the data, {lifetime.remedy}")


def _of_amount(document: Any, amount: Optional[tuple[int, int]]) -> Iterator[Doubt]:
    if amount is not None and not is_given_on_demand(document) and (lacking := shortfall(document, *amount)):
        yield Doubt(
            Kind.INCOMPLETE,
            "distribution",
            f"each reader's download would fail as incomplete, since the record has {lacking}; add the missing files,"
            " or correct 'distribution' and 'files' in the document",
        )
