"""Makes many drafts PUBLIC in one transaction, or none of them (R9.10).

Each draft goes through `RecordWriter`, as that of an upload without a folder does. The *review*
returns a digest of each record, and the publication refuses a record that no longer has it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any, Optional

from rucio.common.exception import (
    DatabaseException,
    DataIdentifierNotFound,
    InvalidObject,
    RucioException,
    UnsupportedOperation,
)
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.common.wording import counted
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, did_of
from nsync.errors import some_of
from nsync.instance import config
from nsync.records.doubts import LISTED_MAX
from nsync.records.file_lists import ADDED
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OpenData
from nsync.rucio_access.tables import own_instance, scope_names
from nsync.rucio_access.tables.metadata import supports_json
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.operations.own_rows import capture_again, forecast, limit_of_node
from nsync.store import misread_options
from nsync.store.sql import lock_waits
from nsync.web.guests.rights import DidName, conditions_for
from nsync.web.uploads import request, review
from nsync.web.uploads.record import RecordWriter, WantedRecord
from nsync.web.uploads.record_content import RecordContent
from nsync.web.uploads.request import Upload

RECORDS_MAX = 1000
"""Limits the records of a release. With the longest names, its request takes 400 kB."""
FILES_MAX = request.FILES_MAX * request.PARTS_MAX
"""Limits the files of a release, as those of one upload. They are all in memory."""

_DID = models.DataIdentifier
_DRAFT, _PUBLIC = OpenDataDIDState.DRAFT, OpenDataDIDState.PUBLIC
_STAYS = ", and a release does not undo that; leave it out"
_IN_PARTS = "publish these records in several releases"


def wanted() -> list[DidName]:
    """Returns the names and patterns of the present request. Raises InvalidObject."""
    given = request.body().get("names")
    if not isinstance(given, list) or not 0 < len(given) <= RECORDS_MAX:
        raise InvalidObject(f"a release needs 1 to {RECORDS_MAX} names or patterns")
    return list(map(_did_in, given))


def reviewed() -> dict[DidName, str]:
    """Returns the records of the present request, each with its digest. Raises InvalidObject."""
    given = request.body().get("digests")
    if not isinstance(given, dict) or not 0 < len(given) <= RECORDS_MAX:
        raise InvalidObject(f"digests should be an object with the digests of 1 to {RECORDS_MAX} reviewed records")
    if not all(isinstance(digest, str) for digest in given.values()):
        raise InvalidObject("each digest should be a text")
    return {_did_in(did): digest for did, digest in given.items()}


def _did_in(text: Any) -> DidName:
    scope, _, name = text.partition(":") if isinstance(text, str) and text.isprintable() else ("", "", "")
    if not scope or not name:
        raise InvalidObject("each DID should be a text of the form SCOPE:NAME")
    return DidName(scope, name)


def matching(session: Session, names: Sequence[DidName]) -> set[DidName]:
    """Returns `names`, with the drafts that each pattern matches in its place."""
    found = set()
    for did in names:
        found.update(_drafts_like(session, did) if "*" in did.name else [did])
        if len(found) > RECORDS_MAX:
            raise UnsupportedOperation(f"a release has at most {RECORDS_MAX} records; {_IN_PARTS}")
    return found


def _drafts_like(session: Session, pattern: DidName) -> list[DidName]:
    like = pattern.name.replace("/", "//").replace("%", "/%").replace("_", "/_").replace("*", "%")
    query = select(OpenData.name).where(
        OpenData.scope == InternalScope(pattern.scope), OpenData.name.like(like, escape="/")
    )
    query = query.order_by(OpenData.name).limit(RECORDS_MAX + 1)
    if drafts := session.scalars(query.where(OpenData.state == _DRAFT)).all():
        return [DidName(pattern.scope, name) for name in drafts]
    public = session.scalars(query.where(OpenData.state == _PUBLIC)).all()
    advice = f"these are PUBLIC already: {some_of(public)}" if public else "'rucio opendata did list' lists all records"
    raise DataIdentifierNotFound(f"no draft matches {pattern}; {_about_wildcards(pattern) or advice}")


def _about_wildcards(did: DidName) -> Optional[str]:
    """Returns advice for what is a pattern only in a shell or in SQL."""
    return None if set(did.name).isdisjoint("?[{%") else "the only wildcard is *, so use that, or name each draft"


class Release:
    """Publishes some records within one transaction. Its caller undoes a trial."""

    def __init__(self, session: Session, issuer: str, dids: Collection[DidName]) -> None:
        self._session, self._issuer, self._dids = session, issuer, sorted(dids)
        self._own = own_instance.read(session.connection())
        self._files: dict[DidName, dict[str, dict[str, Any]]] = {}
        self._drafts: list[DidName] = []
        self._refusals: dict[DidName, list[str]] = defaultdict(list)
        self._answers: dict[DidName, dict[str, Any]] = {did: {"did": str(did)} for did in dids}

    def run(self, digests: Optional[Mapping[DidName, str]] = None) -> Iterator[dict[str, Any]]:
        """Yields a line after each step. Without the `digests` of a review it is a trial, whose
        last line describes each record with its refusals. Otherwise it raises these."""
        if not supports_json(self._session):
            raise UnsupportedOperation("a release consists of records, and only a Rucio on PostgreSQL has these")
        is_trial = digests is None
        states = self._locked_states()
        # All are read before the first is written, since publishing one can change another.
        for did in self._dids:
            with self._noting_refusal(did):
                self._read(did, states.get(did), None if digests is None else digests[did])
            if sum(map(len, self._files.values())) > FILES_MAX:
                raise UnsupportedOperation(f"a release has at most {FILES_MAX:,} files; {_IN_PARTS}")
            yield {"read": str(did)}
        self._refuse_suspended()
        for did in self._passing():
            with self._noting_refusal(did):
                self._write(did, is_trial)
            yield {"checked": str(did)}
        self._ask_node()

        if is_trial:
            yield {"records": [{**self._answers[did], "refusals": self._refusals.get(did, [])} for did in self._dids]}
        elif self._refusals:
            causes = [f"- {did}: {cause}" for did, its in self._refusals.items() for cause in its]
            raise UnsupportedOperation("\n".join(["nothing is published:", *causes[:LISTED_MAX]]))

    def _passing(self) -> list[DidName]:
        return [did for did in self._drafts if did not in self._refusals]

    @contextmanager
    def _noting_refusal(self, did: DidName) -> Iterator[None]:
        """Goes on after a refusal, so that the user hears of all at once."""
        try:
            yield
        except RucioException as error:
            if isinstance(error, DatabaseException) or lock_waits.is_lock_timeout(error):
                raise
            self._refusals[did].append(str(error.args[0] if error.args else error))

    def _locked_states(self) -> dict[DidName, OpenDataDIDState]:
        """Locks the records until the commit, and returns their states."""
        review.lock(self._session, self._dids)
        states = {}
        for scope, named in conditions_for(self._dids, OpenData.scope, OpenData.name):
            rows = self._session.execute(select(OpenData.name, OpenData.state).where(named))
            states.update({DidName(scope, row.name): row.state for row in rows})
        return states

    def _read(self, did: DidName, state: Optional[OpenDataDIDState], reviewed_digest: Optional[str]) -> None:
        """Notes the files and the digest of a record. Raises RucioException if it cannot be part of
        the release."""
        if state is None:
            advice = "check the name, or make it with 'nsync upload --record'"
            raise DataIdentifierNotFound(f"there is no such draft; {_about_wildcards(did) or advice}")
        if state not in (_DRAFT, _PUBLIC):
            raise UnsupportedOperation(f"it is {state.name}{_STAYS}")
        kind = self._session.scalar(select(_DID.did_type).filter_by(scope=InternalScope(did.scope), name=did.name))
        if kind is not DIDType.DATASET:
            raise UnsupportedOperation("it is no dataset; leave it out, and publish it with Rucio's client")
        content = RecordContent(self._session, did)
        if (withdrawal := content.withdrawal()) is not None:
            raise UnsupportedOperation(f"{withdrawal.cause}{_STAYS}")

        document = content.document() or {}
        self._files[did] = files = content.files(document or {ADDED: {"folder": f"{did.name}/"}}, FILES_MAX + 1)
        digest = "".join(review.digests(self._session, did, document, files).values())
        if reviewed_digest not in (None, digest):
            raise UnsupportedOperation("it has changed since its review; run the command again")
        self._answers[did].update(digest=digest, is_published=state is _PUBLIC)
        if state is _DRAFT:
            self._drafts.append(did)

    def _write(self, did: DidName, is_trial: bool) -> None:
        """Publishes one draft as `nsync upload --publish` does without a folder."""
        files = self._files[did]
        upload = Upload(
            rse="", scope=did.scope, dataset=did.name, create=False, files=[], issuer=self._issuer, owner=self._issuer
        )
        as_it_is = WantedRecord(
            document=None,
            doi=None,
            paths={},
            publishes=True,
            length=len(files),
            digest=None,
            detach=frozenset(),
            keeps_files=True,
            takes_doi=False,
            bytes=None,
            lists_doubts=True,
            draft_doubts=[],
        )
        written = RecordWriter(self._session, upload, as_it_is, self._drafts).write(is_trial)
        if is_trial:
            told = ("files", "shared", "document", "doi", "metadata", "warnings", "doubts")
            self._answers[did].update({key: written[key] for key in told})
            sizes = {file["bytes"] for file in files.values() if file["bytes"]}
            named = [file for file in written["withdrawn"] if file["bytes"] in sizes]
            self._answers[did]["withdrawn"] = named + RecordContent(self._session, did).left_files(sizes)

    @contextmanager
    def _as_node(self) -> Iterator[RucioTransaction]:
        assert self._own is not None
        with (
            scope_names.in_effect(self._session.connection()),
            closing(RucioTransaction(self._session, *self._own)) as tx,
        ):
            yield tx

    def _refuse_suspended(self) -> None:
        """Refuses the drafts that are suspended by a collection above them, or in the logs. Their
        own state would let readers have them again."""
        if self._own is None:
            return
        with self._as_node() as tx:
            drafts = {_common(did): did for did in self._drafts}
            inherited = tx.visibility(Audience.GUEST).above_each(drafts)
            for common, entry in tx.catalogue.outlines(drafts).items():
                if isinstance(entry, DidEntry) and entry.opendata == fields.SUSPENDED:
                    self._refusals[drafts[did_of(common)]].append(f"it is SUSPENDED for other members{_STAYS}")
            for did, located in inherited.items():
                if located.state == fields.SUSPENDED and located.within:
                    self._refusals[drafts[did]].append(f"it is in the SUSPENDED {located.within[0]}{_STAYS}")

    def _ask_node(self) -> None:
        """Refuses what the node would not publish whole, in one changeset."""
        drafts = self._passing()
        if self._own is None or not drafts:
            return
        with self._as_node() as tx:
            if misread := misread_options.stored(tx.connection):
                raise UnsupportedOperation(f"the node would withhold the release: {misread_options.describe(misread)}")
            records = {_common(did): did for did in drafts}
            files = {_common(_did_in(file)): did for did in drafts for file in self._files[did]}
            files_max = limit_of_node(tx.connection)
            expected = forecast(tx, records, files, config.publish_max() if files_max is None else files_max)
            if expected.changesets > 1:
                raise UnsupportedOperation(
                    f"the release would take {counted(expected.changesets, 'changeset')}; {_IN_PARTS}"
                )
            record_of = {**files, **records}
            for row in expected.withheld:
                self._refusals[record_of[did_of(row.fact)]].append(f"the node would withhold {row}; {row.fix}")
            # So that one drain takes them all, also where it polls, or cuts a backlog (R7.1).
            capture_again(tx.connection, records, tx.me.name)


def _common(did: DidName) -> Did:
    """Returns the name in the shared namespace, while the scope map is in effect."""
    return Did(swapped(did.scope), did.name)
