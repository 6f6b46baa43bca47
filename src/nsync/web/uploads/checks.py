"""Gathers what only the server sees of an upload, for the checks before publishing (R9.9).

The requests that write raise the doubts, so no client gets past them. A trial can return them, so
that the client lists them together with those about its folder.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from shlex import quote
from typing import Any, Optional

from rucio.common.exception import UnsupportedOperation
from sqlalchemy.orm import Session

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.records.doubts import Doubt, Kind, Lifetime, Publication, causes, distinct, doubts, refusal
from nsync.rucio_access.tables import embargoes, lifetimes
from nsync.web.auth.rights import DidName
from nsync.web.uploads import shared_storage, withdrawn
from nsync.web.uploads.federation import public_among
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.record_content import RecordContent
from nsync.web.uploads.request import Upload, UploadedFiles, is_guest, not_shared

_UNTOLD = Doubt(
    Kind.RESTRICTED, "", "the stored description declares an embargo or restricted access; its curator can correct it"
)
"""Stands for what a guest may not read: the document of a draft, or a private field (R7.2)."""
_NO_COPY = "take it out, or if anybody may have it, ask a user of this Rucio to upload it with --include"


def of_files(session: Session, upload: Upload, missing: Missing, is_trial: bool = False) -> list[Doubt]:
    """Returns the doubts about the files that a dataset gains, after their rows were written. A
    trial has written only those of `Missing.sample`."""
    dataset = DidName(upload.scope, upload.dataset)
    content = RecordContent(session, dataset)
    read = {file["name"]: file for file in not_shared(missing.to_attach) if "md5" in file}
    found = withdrawn_copies(session, dataset, read)
    is_shared = bool(missing.to_attach) and content.is_shared()
    is_rse_shared = bool(missing.to_store) and shared_storage.is_shared(session, upload.rse)
    if is_shared or (missing.to_attach and upload.record == "public"):
        found += judged(Publication(lifetimes=_lifetimes_of_files(session, upload, missing, is_trial)))
    if upload.record == "public" and content.catalogue is not None:
        # A trial has not written all replicas.
        gained = _dids(missing.to_attach) - (_dids(missing.to_store) if is_rse_shared else set())
        if unreadable := shared_storage.unreadable(session, list(map(str, gained))):
            advice = f"give --rse a shared RSE. Or upload a draft; {shared_storage.how_to_copy(session, dataset)}"
            found.append(shared_storage.doubt(unreadable, advice))
    # The requests of a record judge the document that it brings. A guest's word is not enough.
    if (is_shared or is_rse_shared) and (upload.record is None or is_guest()):
        correction = f"nsync upload --document FILE {quote(str(dataset))}"
        stated = judged(Publication(content.document()))
        stated = [doubt._replace(cause=f"{doubt.cause}, with: {correction}") for doubt in stated]
        stated += judged(Publication(metadata=content.metadata()))
        found += stated if is_shared else at_shared_rse(upload, stated)
    if is_shared or is_rse_shared:
        gained = _dids([*missing.to_attach, *missing.to_store])
        stated = embargoes_over(session, [dataset, *(DidName(*did.names) for did in gained)], judged_apart=[dataset])
        found += stated if is_shared else at_shared_rse(upload, stated)
    return found


def may_have_embargo(session: Session, dids: Collection[DidName], judged_apart: Collection[DidName]) -> bool:
    """Tells whether `embargoes_over` can find anything for some of `dids`."""
    return bool(embargoes.covering(session, dids, wall_ms()).keys() - judged_apart)


def embargoes_over(session: Session, dids: Collection[DidName], judged_apart: Collection[DidName]) -> list[Doubt]:
    """Returns a doubt for each embargo that covers some of `dids` that are not public yet, unless
    one of `judged_apart` states it."""
    if not may_have_embargo(session, dids, judged_apart):  # as nearly always
        return []
    not_public, found = set(dids) - public_among(session, dids), []
    for names, stated in sorted(embargoes.covering(session, not_public, wall_ms()).items()):
        did = DidName(*names)
        if did not in judged_apart:
            what = did if did in not_public else f"the draft {did}, which contains some of these data,"
            cause = f"{what} declares an embargo or restricted access ({stated.key})"
            found.append(Doubt(Kind.RESTRICTED, str(did), f"{cause}; wait until they are open, or correct it"))
    return [_UNTOLD] if found and is_guest() else found


def _lifetimes_of_files(session: Session, upload: Upload, missing: Missing, is_trial: bool) -> list[Lifetime]:
    """Returns the lifetimes of the dataset, of the files that it gains, and of their last rules."""
    gained, stored = _dids(missing.to_attach), set(map(str, _dids(missing.to_store)))
    # A trial leaves out the new rules of files that have lost theirs.
    with_rules = gained - _dids(missing.to_protect)
    # A rule that this upload makes has no id yet that a command could name.
    elsewhere = f"choose another RSE, since each new rule at {upload.rse} gets a lifetime"
    of_rules = [
        rule._replace(remedy=elsewhere) if rule.did in stored else rule
        for rule in lifetimes.of_last_rules(session, with_rules)
    ]
    if is_trial:  # the other new files get copies of these rules
        copies = missing.copies()
        of_rules = [rule._replace(did=did) for rule in of_rules for did in (rule.did, *copies.get(rule.did, ()))]
    return [*lifetimes.of_dids(session, {Did(upload.scope, upload.dataset), *gained}), *sorted(of_rules)]


def at_shared_rse(upload: Upload, restricted: Iterable[Doubt]) -> list[Doubt]:
    """Explains why an embargo counts for data that stay private."""
    why = f"anybody can read what is stored at the shared {upload.rse}, so give --rse one that is not shared"
    return [doubt._replace(cause=f"{why}: {doubt.cause}") for doubt in restricted]


def withdrawn_copies(session: Session, dataset: DidName, files: Mapping[str, Mapping[str, Any]]) -> list[Doubt]:
    """Returns a doubt for each file of a guest that has withdrawn bytes. `files` has the size and
    checksums of each name.

    The clients of other users compare these themselves. A guest is not told what was withdrawn from
    other datasets, since a short secret can be guessed from its checksum.
    """
    if not is_guest() or not files:
        return []
    contents = {name: withdrawn.content_of(file) for name, file in files.items()}
    if not (found := withdrawn.like(session, dataset, contents.values())):
        return []
    told = {file["did"] for file in withdrawn.about(session, dataset)["withdrawn"]}
    untold = withdrawn.by_content(file for file in found if file["did"] not in told)
    return [
        Doubt(Kind.SECRET, name, f"{name!r} has the bytes of a withdrawn file; {_NO_COPY}")
        for name in sorted(files)
        if untold.has(contents[name])
    ]


def judged(publication: Publication, before: Optional[Publication] = None, readable: Any = None) -> list[Doubt]:
    """Returns the doubts as the user may read them. Of the document, a guest knows `readable`."""
    now_ms = wall_ms()
    if not is_guest():
        return doubts(publication, now_ms, before)
    # A command could name a private collection (R9.2).
    ending = [lifetime._replace(remedy="ask the operator of this Rucio") for lifetime in publication.lifetimes]
    found = doubts(replace(publication, lifetimes=ending), now_ms, before)
    known = doubts(Publication(readable), now_ms)
    return distinct(_UNTOLD if doubt.kind is Kind.RESTRICTED and doubt not in known else doubt for doubt in found)


def refuse(upload: Upload, found: Sequence[Doubt]) -> None:
    """Raises UnsupportedOperation if there is a doubt."""
    if found:
        raise UnsupportedOperation(refusal(f"{upload.scope}:{upload.dataset}", causes(found)))


def as_json(found: Collection[Doubt]) -> list[dict[str, str]]:
    """Returns doubts as an answer has them."""
    return [{"kind": doubt.kind.value, "subject": doubt.subject, "cause": doubt.cause} for doubt in found]


def _dids(files: UploadedFiles) -> set[Did]:
    return {Did(file["scope"], file["name"]) for file in files}
