"""Makes many drafts PUBLIC in one transaction, or none of them (R9.10).

Each draft goes through `RecordWriter` and `publishing`, as that of an upload without a folder does.
A container brings its content along (`containers`). The *review* returns a digest of each record,
and the publication refuses a record that no longer has it.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Optional

from more_itertools import map_reduce
from rucio.common.exception import DataIdentifierNotFound, InvalidObject, UnsupportedOperation
from rucio.common.types import InternalScope
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.records.doubts import LISTED_MAX, causes, distinct
from nsync.records.file_lists import ADDED
from nsync.rucio_access.host.opendata_tables import OpenData
from nsync.rucio_access.tables.metadata import supports_json
from nsync.web.auth.rights import DidName
from nsync.web.uploads import containers, context, request, review, withdrawn
from nsync.web.uploads.publishing import IN_PARTS, STAYS, Draft, Verdict, publish
from nsync.web.uploads.record import RecordWriter, Written
from nsync.web.uploads.record_content import Files, RecordContent, Stored, read_stored
from nsync.web.uploads.record_request import WantedRecord
from nsync.web.uploads.request import Upload

RECORDS_MAX = 1000
"""Limits the drafts of a release. With the longest names, its request takes 400 kB."""
NAMES_MAX = 100_000
"""Limits the names in a request, of which most may be PUBLIC already."""
FILES_MAX = request.FILES_MAX * request.PARTS_MAX
"""Limits the files of a release, as those of one upload. They are all in memory."""

_DRAFT, _PUBLIC = OpenDataDIDState.DRAFT, OpenDataDIDState.PUBLIC


def wanted() -> list[DidName]:
    """Returns the names and patterns of the present request. Raises InvalidObject."""
    given = request.body().get("names")
    if not isinstance(given, list) or not 0 < len(given) <= NAMES_MAX:
        raise InvalidObject(f"a data release needs 1 to {NAMES_MAX} names or patterns")
    return list(map(_did_in, given))


def reviewed() -> dict[DidName, str]:
    """Returns the records of the present request, each with its digest. Raises InvalidObject."""
    given = request.body().get("digests")
    if not isinstance(given, dict) or not 0 < len(given) <= RECORDS_MAX:
        raise InvalidObject(
            f"digests should map 1 to {RECORDS_MAX} DIDs to the digest that the POST has returned for each"
        )
    if not all(isinstance(digest, str) for digest in given.values()):
        raise InvalidObject("each digest should be a text")
    return {_did_in(did): digest for did, digest in given.items()}


def _did_in(text: Any) -> DidName:
    scope, _, name = text.partition(":") if isinstance(text, str) and text.isprintable() else ("", "", "")
    if not scope or not name:
        raise InvalidObject("each DID should be a text of the form SCOPE:NAME")
    return DidName(scope, name)


def matching(session: Session, names: Sequence[DidName]) -> tuple[set[DidName], set[DidName]]:
    """Returns `names` with the drafts that each pattern matches in its place, and the PUBLIC
    records that only a pattern matches. Raises an error for a pattern that matches neither."""
    drafts: set[DidName] = set()
    public: set[DidName] = set()
    for pattern in (did for did in names if "*" in did.name):
        matched, done = _like(session, pattern, _DRAFT), _like(session, pattern, _PUBLIC)
        done -= withdrawn.collections(session, done).keys()
        if not matched and not done:
            advice = _about_wildcards(pattern) or "'rucio opendata did list' lists all records"
            raise DataIdentifierNotFound(f"no draft and no PUBLIC record matches {pattern}; {advice}")
        drafts |= matched
        public |= done
        _refuse_too_many(len(drafts))
    named = {did for did in names if "*" not in did.name}
    return named | drafts, public - named


def _like(session: Session, pattern: DidName, state: OpenDataDIDState) -> set[DidName]:
    like = pattern.name.replace("/", "//").replace("%", "/%").replace("_", "/_").replace("*", "%")
    query = select(OpenData.name).filter_by(scope=InternalScope(pattern.scope), state=state)
    return {DidName(pattern.scope, name) for name in session.scalars(query.where(OpenData.name.like(like, escape="/")))}


def _refuse_too_many(draft_count: int) -> None:
    if draft_count > RECORDS_MAX:
        raise UnsupportedOperation(f"a data release has at most {RECORDS_MAX} records; {IN_PARTS}")


def _about_wildcards(did: DidName) -> Optional[str]:
    """Returns advice for what is a pattern only in a shell or in SQL."""
    return None if set(did.name).isdisjoint("?[{%") else "the only wildcard is *, so use that, or name each draft"


class Release:
    """Publishes some records within one transaction. Its caller undoes a trial."""

    def __init__(
        self, session: Session, issuer: str, dids: Collection[DidName], public: Collection[DidName] = ()
    ) -> None:
        """`public` are further records that the review calls PUBLIC already."""
        self._session, self._issuer, self._named, self._public = session, issuer, set(dids), public
        self._verdicts: dict[DidName, Verdict] = defaultdict(Verdict)
        self._answers: dict[DidName, dict[str, Any]] = {}
        self._drafts: dict[DidName, dict[DidName, Files]] = {}
        """The files of each draft, and of its parts."""
        self._stored: dict[DidName, Stored] = {}
        self._file_count = 0

    def run(self, digests: Optional[Mapping[DidName, str]] = None) -> Iterator[dict[str, Any]]:
        """Yields a line after each step. Without the `digests` of a review it is a trial, whose
        last line describes each record with its refusals. Otherwise it raises these."""
        if not supports_json(self._session):
            raise UnsupportedOperation("a data release consists of records, and only a Rucio on PostgreSQL has these")
        # All are read before the first is written, since publishing one can change another.
        yield from self._read_all(digests)
        written = {}
        for did in sorted(self._drafts):
            with self._verdicts[did].noting_error():
                written[did] = self._write(did, is_trial=digests is None)
                self._verdicts[did] = written[did].verdict
            yield {"written": str(did)}
        drafts = [record.draft for record in written.values() if record.draft is not None]
        for did in publish(self._session, drafts, self._verdicts):
            yield {"checked": str(did)}

        if digests is None:
            for did, record in written.items():
                self._answers[did].update(record.as_json())
            self._tell_withdrawn(drafts)
            records = [{**self._answers[did], "refusals": self._errors(did)} for did in sorted(self._answers)]
            yield {"records": records, "already_public": sorted(map(str, self._public))}
        elif refusals := [f"- {did}: {cause}" for did in sorted(self._answers) for cause in self._causes(did)]:
            raise UnsupportedOperation("\n".join(["nothing is published:", *refusals[:LISTED_MAX]]))

    def _tell_withdrawn(self, drafts: Sequence[Draft]) -> None:
        """Adds to each answer the withdrawn files whose bytes its draft has. The client judges
        them, since it knows what the curator includes."""
        contents = {draft.did: set(map(withdrawn.content_of, draft.files.values())) for draft in drafts}
        for dids in map_reduce(contents, context.of(self._session).home).values():
            asked = {content for did in dids for content in contents[did]}
            originals = withdrawn.by_content(withdrawn.like(self._session, dids[0], asked))
            for did in dids:
                self._answers[did]["withdrawn"] = [file for own in contents[did] for file in originals.fitting(own)]

    def _errors(self, did: DidName) -> list[str]:
        error = self._verdicts[did].error
        return [] if error is None else [str(error.args[0] if error.args else error)]

    def _causes(self, did: DidName) -> list[str]:
        return [*causes(distinct(self._verdicts[did].doubts)), *self._errors(did)]

    def _read_all(self, digests: Optional[Mapping[DidName, str]]) -> Iterator[dict[str, Any]]:
        """Locks and reads the named records, and the drafts in their containers."""
        level = self._named
        while level:
            review.lock(self._session, level)
            self._stored.update(read_stored(self._session, level))
            _refuse_too_many(sum(stored.state is _DRAFT for stored in self._stored.values()))
            withdrawals = withdrawn.collections(self._session, level)
            inner: set[DidName] = set()
            for did in sorted(level):
                self._answers[did] = {"did": str(did)}
                with self._verdicts[did].noting_error():
                    self._refuse_unfit(did, withdrawals.get(did))
                    inner |= self._read(did, None if digests is None else digests.get(did, ""))
                if self._file_count > FILES_MAX:
                    raise UnsupportedOperation(f"a data release has at most {FILES_MAX:,} files; {IN_PARTS}")
                yield {"read": str(did)}
            level = inner - self._answers.keys()

    def _refuse_unfit(self, did: DidName, withdrawal: Optional[withdrawn.Withdrawal]) -> None:
        """Raises RucioException if a DID cannot be part of the release."""
        if (stored := self._stored.get(did)) is None or stored.state is None:
            advice = "check the name, or make it with 'nsync upload --record' or 'rucio opendata did add'"
            raise DataIdentifierNotFound(f"there is no such draft; {_about_wildcards(did) or advice}")
        if stored.state not in (_DRAFT, _PUBLIC):
            raise UnsupportedOperation(f"it is {stored.state.name}{STAYS}")
        if stored.kind is DIDType.FILE:
            raise UnsupportedOperation("it is a file; leave it out, and publish the dataset that has it")
        if withdrawal is not None:
            raise UnsupportedOperation(f"{withdrawal.cause}{STAYS}")

    def _read(self, did: DidName, reviewed_digest: Optional[str]) -> set[DidName]:
        """Notes the files and the digest of a record, and returns the drafts in it. Raises
        RucioException if it has changed, or holds what cannot be published."""
        session, stored = self._session, self._stored[did]
        state, document = stored.state, stored.document or {}
        content = {did: self._files_of(did, document, counts=state is _DRAFT)}
        digest = "".join(review.digests(session, did, document, content[did]).values())
        inner = containers.ContainerContent(set(), set(), set())
        if stored.kind is DIDType.CONTAINER and state is _DRAFT:
            inner = containers.content_of(session, did)
            content.update({part: self._files_of(part, document) for part in sorted(inner.parts)})
            digest += self._digest_of_content(inner, content)
        # Of a PUBLIC container, nothing is left to publish, so only its own digest must still fit.
        if reviewed_digest is not None and not reviewed_digest.startswith(digest):
            raise UnsupportedOperation("it has changed since its review; run the command again")
        self._answers[did].update(digest=digest, is_published=state is _PUBLIC)
        if state is _DRAFT:
            self._answers[did]["collections"] = sorted(map(str, inner.all))
            self._drafts[did] = content
        return inner.drafts

    def _files_of(self, did: DidName, document: Mapping[str, Any], counts: bool = True) -> Files:
        """Reads the files of a collection, until the release has too many. Those of a PUBLIC record
        do not count, since they are only read for its digest."""
        named_by = document or {ADDED: {"folder": f"{did.name}/"}}
        content = RecordContent(self._session, did)
        if not counts:
            return content.files(named_by, FILES_MAX)
        files = content.files(named_by, max(0, FILES_MAX + 1 - self._file_count))
        self._file_count += len(files)
        return files

    def _digest_of_content(self, inner: containers.ContainerContent, content: Mapping[DidName, Files]) -> str:
        """Returns a hash of what is in a container. Its drafts have digests of their own."""
        of_parts = [(part, review.digests(self._session, part, None, content[part])) for part in sorted(inner.parts)]
        return hashlib.sha256(repr((sorted(inner.all), of_parts)).encode()).hexdigest()

    def _write(self, did: DidName, is_trial: bool) -> Written:
        """Writes one draft as `nsync upload --publish` does without a folder."""
        session, content = self._session, self._drafts[did]
        upload = Upload(
            rse="", scope=did.scope, dataset=did.name, create=False, files=[], issuer=self._issuer, owner=self._issuer
        )
        wanted = WantedRecord(len(content[did]), publishes=True, keeps_files=True)
        writer = RecordWriter(session, upload, wanted, read=(self._stored[did], content[did]))
        written = writer.write(is_trial)
        assert written.draft is not None
        draft = written.draft
        if self._stored[did].kind is DIDType.CONTAINER:
            draft = draft._replace(content=content, amount=containers.amount_of(session, did))
        if is_trial:
            self._answers[did].update(writer.described_for_release(), files=draft.files)
        return written._replace(draft=draft)
