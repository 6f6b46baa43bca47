"""Decides which files a new version of a record shares with its predecessor, and whether it may
become PUBLIC with them. It never changes the predecessor (R9.11)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from shlex import join, quote
from typing import Any, Optional

import flask
from rucio.common.exception import AccessDenied, DataIdentifierNotFound, UnsupportedOperation
from rucio.common.types import InternalAccount, InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from rucio.gateway.permission import has_permission
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Attachment, Did
from nsync.errors import some_of
from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames
from nsync.records.versions import BUILDS_ON, SUPERSEDES, link_in, predecessor_of, predecessors_in, shared_files
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN, OpenData
from nsync.rucio_access.tables.lookup import look_up
from nsync.rucio_access.tables.metadata import checksum
from nsync.rucio_bridge.status import public_containers
from nsync.store import withdrawn as withdrawn_list
from nsync.store.catalogue import withdrawals
from nsync.store.records.versions import STEPS_MAX
from nsync.store.sql.bound_rows import has_row, same
from nsync.store.sql.queries import chunks
from nsync.web.auth.rights import DidName, Rights
from nsync.web.granted_scopes import Writer
from nsync.web.hidden_values import HiddenValues
from nsync.web.uploads import federation, request, withdrawn
from nsync.web.uploads.federation import is_foreign, require_grants
from nsync.web.uploads.record_content import RecordContent

_DID, _LINK = models.DataIdentifier, models.DataIdentifierAssociation
PREDECESSORS_MAX = 10
"""Limits the records that one publication judges. An upload names one predecessor."""
_FILES_MAX = request.FILES_MAX * request.PARTS_MAX

_OF_FILE = same("x", "scope", "name", of="d")
_IS_AT_RSE = has_row("rses", "r", "r.id = x.rse_id AND r.rse = :rse")
_IS_OBSOLETE = "x.tombstone < '1970-01-02' AND x.lock_cnt = 0"
_OBSTACLES = {
    "it is suspended": has_row(OPEN.name, "x", f"{_OF_FILE} AND {open_states.is_suspended_sql('x.state')}"),
    "it is lost": "d.availability = 'L'",
    "it has a lifetime": "d.expired_at IS NOT NULL",
    # Rucio's daemons own the path of such a replica, so no upload can write there.
    "its replica at this RSE is not available": has_row(
        "replicas", "x", f"{_OF_FILE} AND {_IS_AT_RSE} AND (x.state <> 'A' OR {_IS_OBSOLETE})"
    ),
}
"""The reasons not to share the file `d`, with their conditions. The first that holds is told."""
_WHY_NOT = f"""CASE {" ".join(f"WHEN {sql} THEN '{why}'" for why, sql in _OBSTACLES.items())} END"""


class Predecessor:
    """Answers for the older version of the record `successor`, for the user of the present request
    and within one transaction."""

    def __init__(self, session: Session, did: DidName, successor: DidName) -> None:
        self._session, self.did, self._successor = session, did, successor
        self.key = {"scope": InternalScope(did.scope), "name": did.name}
        self._content = RecordContent(session, did)
        visit = flask.g.get("nsync_visit")
        self._guest = None if visit is None else Rights(session, visit.guest)

    @property
    def shared_name(self) -> str:
        """Returns its DID as a document has it, which all members read."""
        return str(self._content.common(self.did))

    def check(self) -> None:
        """Raises an error unless the user may build on this record. Sharing publishes its files, so
        one that is not PUBLIC needs the right to publish it."""
        if self.did == self._successor:
            raise UnsupportedOperation(f"{self.did} cannot be its own predecessor; give the new version another name")
        if self._is_seen and (withdrawal := self._content.withdrawal()) is not None:
            raise UnsupportedOperation(
                f"{withdrawal.cause}, so {self.did} cannot be a predecessor; leave out --predecessor"
            )
        if not self._is_seen or not (self._state is OpenDataDIDState.PUBLIC or self._may_publish):
            raise DataIdentifierNotFound(
                f"the predecessor {self.did} is no PUBLIC record, nor one that you may publish. Check the spelling."
            )
        if self._value(_DID.did_type) != DIDType.DATASET:
            raise UnsupportedOperation(f"the predecessor {self.did} is no dataset; name the dataset that has the files")

    def link(self) -> dict[str, str]:
        """Returns what the document of the successor stores, if this user publishes it."""
        return {SUPERSEDES if self.can_be_superseded else BUILDS_ON: self.shared_name}

    @cached_property
    def can_be_superseded(self) -> bool:
        """Tells whether the user may publish it, and it has the home of the successor."""
        catalogue, common = self._content.catalogue, self._content.common
        homes = [catalogue and catalogue.charter.home(common(did).scope) for did in (self.did, self._successor)]
        return homes[0] == homes[1] and self._is_seen and self._may_publish

    def described(self, rse: str) -> dict[str, Any]:
        """Returns what the client needs to compare its folder with this record."""
        document = self._content.document() or {}
        if self._guest is not None:
            hidden = HiddenValues(self._session).in_document(*self.did, document) - {ADDED}
            document = {key: value for key, value in document.items() if key not in hidden}
        files, described = self._content.files(document, _FILES_MAX), {}
        for dids in chunks(files):
            for did, why_not in self._judged([DidName(*did.split(":", 1)) for did in dids], rse).items():
                described[str(did)] = {**files[str(did)], "why_not": why_not}
        knows_withdrawn = self._guest is None or self._may_publish
        return {
            "folder": TrueNames(document).folder,
            "files": described,
            "withdrawn": withdrawn.about(self._session, self.did)["withdrawn"] if knows_withdrawn else [],
            "is_public": self._state is OpenDataDIDState.PUBLIC,
        }

    def check_shared(self, files: request.UploadedFiles) -> None:
        """Raises an error unless the new version can share all these files."""
        self.check()
        dids = [DidName(file["scope"], file["name"]) for file in files]
        judged = self._judged(dids)
        for did in dids:
            if (why_not := judged.get(did, "it is not in that record")) is not None:
                raise UnsupportedOperation(
                    f"{did} cannot be reused from {self.did}, since {why_not}; run the upload again"
                )

    def why_secret(self, is_released_too: bool) -> Optional[str]:
        """Says why no published record may name this one, and what to do; None if it may. A guest
        gets the same answer for a private record as for an absent one."""
        new = quote(str(self._successor))
        drop = f"leave out --predecessor; for a draft, run: nsync upload --rse RSE --record {new} FOLDER"
        if self._is_seen and (withdrawal := self._content.withdrawal()) is not None:
            return (
                f"its predecessor is {self.did}, and {withdrawal.cause}. Take out of the folder"
                f" what must not be public, and {drop}"
            )
        if self._is_seen and self._follows_successor():
            return f"{self.did} is a later version of {self._successor}; give --predecessor the older of the two"
        if is_released_too or (self._is_seen and self._state not in (None, OpenDataDIDState.DRAFT)):
            return None
        return (
            f"its predecessor {self.did} has never been PUBLIC. To publish both, run"
            f" 'nsync publish {join([str(self.did), str(self._successor)])}'. If it is the wrong one, {drop}"
        )

    def _follows_successor(self) -> bool:
        """Tells whether the link would close a circle, in which no version is the newest."""
        did, seen = self.did, set[DidName]()
        while did not in seen and len(seen) < STEPS_MAX:
            seen.add(did)
            older = predecessor_of(RecordContent(self._session, did).document())
            if older is not None and request.is_did(older):
                did = self._content.local(Did(*older.split(":", 1)))
        return self._successor in seen

    def why_not_shared(self, files: Collection[str]) -> Optional[str]:
        """Says why the new version can no longer share some of these DIDs, and what to do; None if
        it can share all."""
        unfit = []
        for dids in chunks([DidName(*file.split(":", 1)) for file in files]):
            judged = self._judged(dids)
            unfit += [f"{did} ({why})" for did in dids if (why := judged.get(did, "it is not in that record"))]
        if not unfit:
            return None
        arguments = join(["--predecessor", str(self.did), str(self._successor)])
        return (
            f"it cannot reuse {some_of(unfit)} of {self.did}. Take out of the folder what must not be public, and"
            f" store the rest again: nsync upload --rse RSE {arguments} FOLDER"
        )

    def _judged(self, dids: Collection[DidName], rse: str = "") -> dict[DidName, Optional[str]]:
        """Returns those of `dids` that the user sees in this record, each with the reason why it
        cannot be shared; None if it can."""
        catalogue, common = self._content.catalogue, self._content.common
        if self._guest is not None:
            dids = self._guest.seen(dids, by_grants=False)
        link = "x.scope = :record_scope AND x.name = :record AND x.child_scope = d.scope AND x.child_name = d.name"
        columns = f"d.scope, d.name, d.md5, {has_row('contents', 'x', link)} AS is_in, {_WHY_NOT} AS why_not"
        values: dict[str, Any] = {"record_scope": self.did.scope, "record": self.did.name, "rse": rse}
        judged: dict[DidName, Optional[str]] = {}
        for row in look_up(self._session, columns, "dids d", ("d.scope", "d.name"), dids, **values):
            if row.is_in:
                has_md5 = checksum(row.md5, 16) is not None
                judged[DidName(row.scope, row.name)] = row.why_not or (None if has_md5 else "it has no MD5")
        if catalogue is None:
            return judged

        shared = {common(did): did for did in judged}
        if is_foreign(self._session, self.did):  # a local user may have put a private file into its rows
            parent = common(self.did)
            links = {Attachment(parent, child): did for child, did in shared.items()}
            for unshown in links.keys() - catalogue.entries(list(links)).keys():
                judged[links[unshown]] = "its owner does not have it in that record"
        home = catalogue.charter.home(common(self._successor).scope)
        for name, did in shared.items():
            if catalogue.charter.home(name.scope) != home:  # the new version could not keep it public (R5.9)
                judged[did] = "it belongs to another member"
            elif self._guest is not None and not all(self._guest.may(verb, did) for verb in ("publish", "upload")):
                judged[did] = "your instance has no grant to upload and publish it"
        for name in {*withdrawn_list.among(catalogue.connection, shared), *withdrawals.covering(catalogue, shared)}:
            judged[shared[name]] = "it is withdrawn"
        return judged

    @cached_property
    def _state(self) -> Optional[OpenDataDIDState]:
        state: Optional[OpenDataDIDState] = self._value(OpenData.state)
        return state

    @cached_property
    def _is_seen(self) -> bool:
        return self._guest is None or bool(self._guest.seen([self.did], by_grants=False))

    @cached_property
    def _may_publish(self) -> bool:
        """Tells whether it is a record, and the user could publish it by an upload."""
        if self._state is None:
            return False
        if self._guest is not None:
            return self._guest.may("publish", self.did) and self._value(_DID.account) == self._guest.guest.account
        if Writer(self._session, InternalAccount(flask.request.environ["issuer"])).is_barred(self.did.scope):
            return False
        try:
            require_grants(self._session, [(self.did, "publish")])
        except AccessDenied:
            return False
        asked = {**self.did._asdict(), **dict.fromkeys(("meta", "doi", "record_id")), "state": "PUBLIC"}
        issuer = flask.request.environ["issuer"]  # the site's policy is asked, as on Rucio's own path
        return bool(has_permission(issuer, "update_opendata_did", asked, session=self._session).allowed)

    def _value(self, column: Any) -> Any:
        return self._session.scalar(select(column).filter_by(**self.key))


def why_not_public(
    session: Session, record: DidName, document: Any, files: Iterable[str], released: Collection[DidName] = ()
) -> Optional[str]:
    """Says why a draft cannot become PUBLIC as a new version, and what to do; None if it can.

    Its document has the DID of its predecessor, and readers get the files that it has
    from there. Both may have been taken back since its upload. `released` has the records that
    become PUBLIC in the same transaction.
    """
    reasons = []
    shared = shared_files(str(record), document, files)
    for older in _predecessors(session, record, predecessors_in(document)):
        if (why := older.why_secret(older.did in released)) is not None:
            return why
        if link_in(document).get(SUPERSEDES) == older.shared_name and not older.can_be_superseded:
            return (
                f"you may not supersede {older.did}; to publish it all the same, run: nsync upload --publish {record}"
            )
        reasons.append(older.why_not_shared(shared))
    return reasons[0] if reasons and all(reasons) else None  # the files are those of one of them


def why_not_named(session: Session, record: DidName, document: Any, before: Any) -> Optional[str]:
    """Says why a published record cannot name the predecessors that are new in its document."""
    added = [named for named in predecessors_in(document) if named not in predecessors_in(before)]
    return next(filter(None, (older.why_secret(False) for older in _predecessors(session, record, added))), None)


def _predecessors(session: Session, record: DidName, common_names: list[str]) -> Iterator[Predecessor]:
    for named in filter(request.is_did, common_names[:PREDECESSORS_MAX]):
        if (did := RecordContent(session, record).local(Did(*named.split(":", 1)))) != record:
            yield Predecessor(session, did, record)


def link_of_publisher(session: Session, record: DidName, document: Any) -> dict[str, str]:
    """Returns the link of a draft as it is when this user publishes it."""
    named = _predecessors(session, record, list(link_in(document).values()))
    return next((older.link() for older in named), {})


def in_containers(session: Session, record: DidName, document: Any) -> list[str]:
    """Warns of each PUBLIC container that has a predecessor of a record, and not the record."""
    predecessors, warnings = [older.did for older in _predecessors(session, record, predecessors_in(document))], []
    with federation.as_node(session) as tx:
        if tx is None or not predecessors:
            return []
        new = federation.common(record)
        has_new = public_containers.holding(tx, new)
        for old in map(federation.common, predecessors):
            for container in public_containers.holding(tx, old):
                if container not in has_new:
                    warnings.append(
                        f"the PUBLIC container {container} contains the old version {old}; to replace it once the new"
                        f" version is PUBLIC, {public_containers.how_to_mend(tx, container, old, new)}"
                    )
    return warnings


def files_of_predecessors(session: Session, record: DidName) -> int:
    """Returns how many files a record can share at most."""
    count = select(func.count()).select_from(_LINK)
    named = predecessors_in(RecordContent(session, record).document())
    keys = [older.key for older in _predecessors(session, record, named)]
    return sum(session.execute(count.filter_by(**key)).scalar_one() for key in keys)
