"""Refuses what an upload would do in this Rucio, and in no other.

Rucio lets its admins write in every scope. Without a grant, files would be registered or detached
here, and no other instance would ever follow (R5.2).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Optional

from rucio.common.exception import AccessDenied, UnsupportedOperation
from sqlalchemy.orm import Session

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Instance
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.visibility import Audience
from nsync.store import restores
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.queries import chunks
from nsync.web.auth.rights import DidName, permission_with, refuse_if_any
from nsync.web.uploads import context
from nsync.web.uploads.context import Context


def _member(session: Session) -> Optional[tuple[Instance, Catalogue, Context]]:
    """Returns None if this Rucio is in no federation yet."""
    here = context.of(session)
    return None if here.own is None or here.catalogue is None else (here.own.me, here.catalogue, here)


@contextmanager
def as_node(session: Session) -> Iterator[Optional[RucioTransaction]]:
    """Provides the transaction as the node sees it, with the map of scopes in effect; None if this
    Rucio is in no federation yet."""
    here = context.of(session)
    if here.own is None:
        yield None
        return
    with scope_names.using(here.swaps), closing(RucioTransaction(session, *here.own)) as tx:
        yield tx


def common(did: DidName) -> Did:
    """Returns the name in the shared namespace, while the map of scopes is in effect."""
    return Did(scope_names.swapped(did.scope), did.name)


def local(did: Did) -> DidName:
    """Does the opposite."""
    return DidName(scope_names.swapped(did.scope), did.name)


def public_among(session: Session, dids: Iterable[DidName]) -> set[DidName]:
    """Returns those of `dids` that are PUBLIC, or inherit that state."""
    with as_node(session) as tx:
        return set() if tx is None else set(map(local, tx.visibility(Audience.GUEST).public_among(map(common, dids))))


def refuse_restored(session: Session) -> None:
    """Raises UnsupportedOperation while the database may lack withdrawals (R7.30)."""
    if (own := context.of(session).own) is not None and restores.must_wait(session.connection(), own.me):
        raise UnsupportedOperation(f"try again later: {restores.WHY_WAIT}")


def check_grants(session: Session, dataset: DidName, new_files: Sequence[DidName], is_new: bool) -> None:
    """Raises AccessDenied unless this instance may attach to `dataset`, make it if it `is_new`,
    and make `new_files`."""
    of_dataset = [(dataset, verb) for verb in (("create", "attach") if is_new else ("attach",))]
    require_grants(session, [*of_dataset, *((file, verb) for file in new_files for verb in ("create", "replica"))])


def require_grants(session: Session, needed: Sequence[tuple[DidName, str]], what: str = "") -> None:
    """Raises AccessDenied unless this instance may use each verb with its DID. The error names
    `what`, or else the DID."""
    if (member := _member(session)) is None:
        return
    (me, catalogue, here), now_ms = member, wall_ms()
    errors: dict[str, AccessDenied] = {}
    for did, verb in needed:
        scope = here.common(did).scope
        home = catalogue.charter.home(scope)
        if home is not None and not (ruling := catalogue.rulings.may(me, scope, did.name, verb, now_ms)).effective:
            advice = f"ask {home.name} for: nsync grant add {me.name} {scope} {permission_with(verb)}"
            text = f"{what or did} would not reach other instances: {ruling.reason}; {advice}"
            errors.setdefault(advice, AccessDenied(text))
    refuse_if_any(*errors.values())


def attached_by_others(session: Session, dataset: DidName, staying: Collection[str]) -> set[str]:
    """Returns the files of a foreign dataset, apart from `staying`, that other instances have
    attached. Only a detachment under the grant `remove` takes these out for everybody (R3.4)."""
    if (member := _member(session)) is None:
        return set()
    me, catalogue, here = member
    parent = here.common(dataset)
    if catalogue.charter.is_home(me, parent.scope):
        return set()
    links = [link for link in catalogue.links_to([parent]) if isinstance(link, Attachment) and link.parent == parent]
    of_others = set()
    for leaving in chunks([link for link in links if str(here.local(link.child)) not in staying]):
        shown, slots = catalogue.entries(leaving), catalogue.slots(leaving)
        for link in filter(shown.__contains__, leaving):
            authors = (catalogue.charter.by_author(slot.dot.author) for slot in slots[link] if not slot.retract)
            if any(author is None or author.name != me.name for author in authors):
                of_others.add(str(here.local(link.child)))
    return of_others


def is_foreign(session: Session, did: DidName) -> bool:
    """Tells whether the scope of a DID belongs to another member."""
    here = context.of(session)
    return here.own is not None and (home := here.home(did)) is not None and home.name != here.own.me.organisation


def other_origin(session: Session, dataset: DidName) -> Optional[str]:
    """Returns the instance that has made a shared dataset, unless it is this one."""
    if (member := _member(session)) is None:
        return None
    me, catalogue, here = member
    did = here.common(dataset)
    entry = catalogue.entries([did]).get(did)
    return entry.origin if isinstance(entry, DidEntry) and entry.origin != me.name else None


def refuse_withdrawn(session: Session, new_files: Sequence[DidName]) -> None:
    """Raises UnsupportedOperation for a name that is free here only because it is withdrawn."""
    if not new_files or (member := _member(session)) is None:
        return
    _, catalogue, here = member
    for withdrawal in withdrawals.of(catalogue, list(map(here.common, new_files))).values():
        raise UnsupportedOperation(f"{withdrawal}, so a new file of that name would not be shared; rename yours")
