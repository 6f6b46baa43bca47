"""Judges drafts and makes them PUBLIC. `nsync upload --publish` and `nsync publish` both end here,
so they make the same checks (R9.9, R9.10).

The caller has written each draft with `RecordWriter`, in the same transaction. It undoes all if a
verdict has a doubt or an error, and also after a trial.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from more_itertools import map_reduce
from rucio.common.exception import DatabaseException, RucioException, UnsupportedOperation
from rucio.common.types import InternalScope
from sqlalchemy.orm import Session

from nsync.common.wording import counted
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, did_of
from nsync.errors import some_of
from nsync.instance import config
from nsync.records.doubts import OF_FOLDERS, Doubt, Kind, Lifetime, Publication
from nsync.records.file_lists import is_given_on_demand
from nsync.records.true_names import digest_of
from nsync.records.versions import shared_files
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.publishing import publish_with_rule
from nsync.rucio_access.tables import lifetimes
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.operations.own_rows import PublishLimit, as_paused, capture_again, forecast, limit_of_node
from nsync.store import misread_options
from nsync.store.sql import lock_waits
from nsync.store.withheld import Withheld
from nsync.web import rse_errors
from nsync.web.auth.rights import DidName
from nsync.web.uploads import checks, context, shared_storage, unfinished, versions, withdrawn
from nsync.web.uploads.federation import as_node, common, refuse_restored, require_grants
from nsync.web.uploads.record_content import Files, RecordContent, read_stored, unprotected
from nsync.web.uploads.registration import UploadRegistration
from nsync.web.uploads.request import Upload, is_guest

FINISHED = "draft_files"
"""Names the number of files in a draft's document. An interrupted upload leaves more."""
FINISHED_DIGEST = "draft_digest"
"""Names the hash of their DIDs. An upload at another instance can replace a file."""
DOUBTS = "draft_doubts"
"""Names the kinds of doubts that the client had about the draft's folder."""
NOTES = (FINISHED, FINISHED_DIGEST, DOUBTS)
"""The keys by which a draft's document remembers its last upload. A publication drops them."""

WITH_FOLDER = "run 'nsync upload' with --rse and the record's folder"
STAYS = ", and publishing does not undo that; leave it out"
IN_PARTS = "publish these records in several data releases"


class Draft(NamedTuple):
    """Describes a draft that is about to become PUBLIC."""

    upload: Upload
    readable: Mapping[str, Any]
    """Its document, as far as the user may read it."""
    notes: Mapping[str, Any]
    """What its document had under NOTES. An upload with a folder has none."""
    content: Mapping[DidName, Files]
    """The files of the draft, and of each collection without a state that it makes public."""
    amount: tuple[int, int]
    """The files and bytes that it will have."""
    coming: Optional[frozenset[str]] = None
    """In the trial of an upload whose files are still to come: the DIDs that its document names."""

    @property
    def did(self) -> DidName:
        return DidName(self.upload.scope, self.upload.dataset)

    @property
    def files(self) -> Files:
        """Returns all files that become public through it."""
        return {did: file for files in self.content.values() for did, file in files.items()}

    @property
    def file_names(self) -> list[DidName]:
        return [DidName(*file.split(":", 1)) for file in self.files]


@dataclass
class Verdict:
    """Collects what speaks against one record, and what its curator should know."""

    doubts: list[Doubt] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    error: Optional[RucioException] = None

    @contextmanager
    def noting_error(self) -> Iterator[None]:
        """Goes on after a refusal, so that the user hears of those of all records at once."""
        try:
            yield
        except RucioException as error:
            if isinstance(error, DatabaseException) or lock_waits.is_lock_timeout(error):
                raise
            self.error = error


class _Facts:
    """Reads what the checks need, with one question of each kind for all drafts."""

    def __init__(self, session: Session, drafts: Sequence[Draft]) -> None:
        collections = {did for draft in drafts for did in draft.content}
        files = {file for draft in drafts for file in draft.file_names}
        coming = {file for draft in drafts for file in draft.coming or ()}
        self.stored = read_stored(session, collections)
        self.withdrawals = withdrawn.collections(session, collections)
        self.withdrawn_files = withdrawn.named_among(session, {*map(str, files), *coming})
        self.unfinished = unfinished.doubts(session, collections)
        self.may_have_embargo = checks.may_have_embargo(session, [*collections, *files], collections)

        # While an upload is still to come, only a rule at its RSE can be the last one. An upload
        # has only one draft.
        rse = next((draft.upload.rse for draft in drafts if draft.coming is not None), None)
        ending = lifetimes.of_dids(session, [Did(*did) for did in (*collections, *files)])
        ending += lifetimes.of_last_rules(session, [Did(*did) for did in files], rse and rse_errors.id_of(session, rse))
        if rse is None:
            ending += [Lifetime(file, None, WITH_FOLDER) for file in unprotected(session, collections)]
        self.lifetimes = map_reduce(ending, attrgetter("did"))


def publish(session: Session, drafts: Sequence[Draft], verdicts: Mapping[DidName, Verdict]) -> Iterator[DidName]:
    """Makes the drafts PUBLIC, and fills in their `verdicts`. Yields each after its own checks.
    Raises UnsupportedOperation for what concerns all of them."""
    context.renew(session)  # writing many drafts takes long
    refuse_restored(session)
    released, facts = {draft.did for draft in drafts}, _Facts(session, drafts)
    # Before the first state is set, since that would hide a suspension from the collections below.
    for did, doubt in _suspensions(session, drafts):
        verdicts[did].doubts.append(doubt)
    for draft in drafts:
        verdict = verdicts[draft.did]
        with verdict.noting_error():
            _refuse_unfit(session, draft, released, facts)
            verdict.doubts += _doubts(session, draft, facts)
            if facts.may_have_embargo:
                verdict.doubts += checks.embargoes_over(session, [*draft.content, *draft.file_names], facts.stored)
            _make_public(session, draft)
            verdict.warnings += versions.in_containers(session, draft.did, facts.stored[draft.did].document)
        yield draft.did

    # The advice to copy files makes them readable. So it waits until all are known to be open.
    public = [draft for draft in drafts if verdicts[draft.did].error is None]
    kinds = {doubt.kind for verdict in verdicts.values() for doubt in verdict.doubts}
    is_closed = Kind.RESTRICTED in kinds or any(verdict.error for verdict in verdicts.values())
    with as_node(session) as tx:
        if tx is not None and public:
            for did, doubt in (*_unreadable(session, public, is_closed), *_withheld(tx, public)):
                verdicts[did].doubts.append(doubt)


def _refuse_unfit(session: Session, draft: Draft, released: Collection[DidName], facts: _Facts) -> None:
    """Raises an error for what no reader would find, or what must not come back."""
    did, files = draft.did, draft.files
    if not draft.amount[0] and not is_given_on_demand(draft.readable):
        raise UnsupportedOperation(f"{did} has no files; add some, or leave it out")
    parts = sorted(draft.content.keys() - {did})
    require_grants(session, [(part, "publish") for part in parts])
    if (withdrawal := facts.withdrawals.get(did)) is not None:
        raise UnsupportedOperation(f"{withdrawal.cause}{STAYS}")
    for part in parts:
        if (withdrawal := facts.withdrawals.get(part)) is not None:
            raise UnsupportedOperation(f"it contains {part}, and {withdrawal.cause}; detach that")
    now = {FINISHED: len(files), FINISHED_DIGEST: digest_of(files)}
    if any(draft.notes.get(key, value) != value for key, value in now.items()):
        raise UnsupportedOperation(f"{did} has changed since its last complete upload; {WITH_FOLDER}")
    # Its document would show their true names.
    if named := sorted(facts.withdrawn_files.intersection([*files, *(draft.coming or ())])):
        raise UnsupportedOperation(
            f"{did} is not published with withdrawn files: {some_of(named)}; take them out of the folder, and upload it"
            " again with --replace"
        )
    if (why := versions.why_not_public(session, did, draft.readable, files, released)) is not None:
        raise UnsupportedOperation(f"{did} is not published: {why}")


def _doubts(session: Session, draft: Draft, facts: _Facts) -> list[Doubt]:
    """Returns the doubts about a draft and its parts. The requests for coming files judge these."""
    noted = draft.notes.get(DOUBTS)
    found = []
    for did, files in draft.content.items():
        stored = facts.stored[did]
        ending = [lifetime for name in (str(did), *sorted(files)) for lifetime in facts.lifetimes.get(name, ())]
        publication = Publication(lifetimes=ending, metadata=stored.metadata or {})
        if did == draft.did:
            of_draft = [kind for kind in OF_FOLDERS if isinstance(noted, list) and kind in noted]
            publication = replace(publication, document=stored.document, amount=draft.amount, of_draft=of_draft)
        for doubt in checks.judged(publication, readable=draft.readable):
            found.append(doubt if did == draft.did else _of_part(did, doubt))
        if did in facts.unfinished:
            found.append(facts.unfinished[did])
        uploaded = files.keys() - shared_files(str(did), draft.readable, files)
        found += checks.withdrawn_copies(session, did, {files[file]["path"]: files[file] for file in uploaded})
    return found


def _of_part(part: DidName, doubt: Doubt) -> Doubt:
    return doubt._replace(subject=f"{part} {doubt.subject}", cause=f"in {part}, {doubt.cause}")


def _make_public(session: Session, draft: Draft) -> None:
    """Sets the state, with the permission that Rucio's own path asks for."""
    did = draft.did
    asked = {**did._asdict(), **dict.fromkeys(("meta", "doi", "record_id")), "state": "PUBLIC"}
    UploadRegistration(session, draft.upload).need("update_opendata_did", asked)
    publish_with_rule(session, InternalScope(did.scope), did.name)


def _unreadable(session: Session, drafts: Sequence[Draft], is_closed: bool) -> Iterator[tuple[DidName, Doubt]]:
    """Yields a doubt for each draft with files that readers could not fetch."""
    for draft in drafts:
        if draft.coming is not None and shared_storage.is_shared(session, draft.upload.rse):
            continue  # the upload stores all its files there
        if unreadable := shared_storage.unreadable(session, draft.files):
            later = "fix the other problems first, and this command then says how to copy them"
            advice = later if is_closed else shared_storage.how_to_copy(session, draft.did)
            yield draft.did, shared_storage.doubt(unreadable, advice)


def _suspensions(session: Session, drafts: Sequence[Draft]) -> Iterator[tuple[DidName, Doubt]]:
    """Yields a doubt for what is suspended by a collection above it, or in the logs. The new state
    would let readers have it again."""
    with as_node(session) as tx:
        if tx is None:
            return
        record_of = {common(did): draft.did for draft in drafts for did in draft.content}
        states = {}
        for did, located in tx.visibility(Audience.GUEST).above_each(record_of).items():
            if located.state == fields.SUSPENDED and located.within:
                states[did] = f"in the SUSPENDED {located.within[0]}"
        for fact, entry in tx.catalogue.outlines(record_of).items():
            if isinstance(entry, DidEntry) and entry.opendata == fields.SUSPENDED:
                states[did_of(fact)] = "SUSPENDED for other members"
        subjects = {did: "it" if did == common(record_of[did]) else str(did) for did in states}
    for did, state in states.items():
        yield record_of[did], Doubt(Kind.RESTRICTED, str(did), f"{subjects[did]} is {state}{STAYS}")


def _withheld(tx: RucioTransaction, drafts: Sequence[Draft]) -> Iterator[tuple[DidName, Doubt]]:
    """Yields a doubt for all that the node would not publish. Raises UnsupportedOperation unless it
    would publish the drafts in one changeset."""
    if misread := misread_options.stored(tx.connection):
        why = "ask the operator of this Rucio" if is_guest() else misread_options.describe(misread)
        raise UnsupportedOperation(f"nothing that becomes PUBLIC now would reach other members: {why}")
    collections = {common(did): draft for draft in drafts for did in draft.content}
    files = {common(file): draft for draft in drafts for file in draft.file_names}
    stored_max = limit_of_node(tx.connection)
    files_max = config.publish_max() if stored_max is None else stored_max
    expected = forecast(tx, collections, files, files_max)
    if expected.changesets > 1 and len(drafts) > 1:  # one record cannot be split
        raise UnsupportedOperation(
            f"the data release would take {counted(expected.changesets, 'changeset')}; {IN_PARTS}"
        )

    draft_of = {**files, **collections}
    # The node still lists the links that were just detached.
    with_rows = tx.rows.read({row.fact for row in expected.withheld})
    withheld = [row for row in expected.withheld if row.fact in with_rows or not isinstance(row.fact, Attachment)]
    for row in [*withheld, *_too_many_coming(tx, drafts, files_max)]:
        draft = draft_of[did_of(row.fact)]
        yield draft.did, Doubt(Kind.INCOMPLETE, f"{row.fact} {row.field}", _as_told(row, draft))
    # So that one drain takes them all, also where it polls, or cuts a backlog (R7.1).
    capture_again(tx.connection, [common(draft.did) for draft in drafts], tx.me.name)


def _too_many_coming(tx: RucioTransaction, drafts: Sequence[Draft], files_max: int) -> Iterator[Withheld]:
    """Yields what `publish_max` would pause once the coming files are there."""
    for draft in drafts:
        if draft.coming is not None and not RecordContent(tx.session, draft.did).is_in_shared_scope():
            # Those that it will share with a predecessor are public already.
            new = draft.amount[0] - len(draft.files) - versions.files_of_predecessors(tx.session, draft.did)
            if new > 0 and PublishLimit(tx, files_max).would_pause(common(draft.did), new):
                yield as_paused(common(draft.did), files_max)


def _as_told(row: Withheld, draft: Draft) -> str:
    """Says what the node would withhold. A guest learns no key that she cannot read (R9.2)."""
    if not is_guest():
        return f"the node would withhold {row}; {row.fix}"
    what = f"the key {row.key!r}" if row.field and row.key in draft.readable else "a part"
    return f"the node would withhold {what} of {did_of(row.fact)} ({row.code}); ask the operator of this Rucio"
