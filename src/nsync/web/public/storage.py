"""Tells readers where they can fetch files, or why they cannot.

Rucio's own `list_replicas` makes the addresses. Of those, only the ones at shared and foreign RSEs
are shown. A replica at a private RSE counts as none, so no answer reveals it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rucio.common.types import InternalScope
from rucio.core.replica import list_replicas
from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType
from sqlalchemy import select

from nsync.core.namespace.keys import Did
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.reasons import rank
from nsync.records.true_names import as_keys
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rse_names import ORIGIN, SHARED_NAME, shared_rse
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store import schema
from nsync.web.public.view import PublicView

PROBLEMS = ("storage-down", "tape", "damaged", "archive", "no-replica")
"""Why a file has no address. Of several causes the first is named, which ends soonest."""
STORAGE_DOWN, TAPE, DAMAGED, ARCHIVE, NO_REPLICA = PROBLEMS

_OF_TAPE = ("istape", "staging_required")
_DAMAGED = ("BAD", "TEMPORARY_UNAVAILABLE")
"""The states of a replica that its owner has taken out of use."""


class OpenRse(NamedTuple):
    """Describes an RSE that everybody may know."""

    rse: str
    """Its name at its own instance."""
    instance: str
    is_tape: bool
    is_down: bool


def open_rses(view: PublicView) -> dict[str, OpenRse]:
    """Returns the shared RSEs of all instances, by their ids in this Rucio without dashes."""
    rse, attribute, session = models.RSE, models.RSEAttrAssociation, view.session
    wanted = select(attribute.rse_id, attribute.key, attribute.value)
    said = {
        row[:2]: row[2] for row in session.execute(wanted.where(attribute.key.in_((ORIGIN, SHARED_NAME, *_OF_TAPE))))
    }
    shared, found = set(session.execute(select(schema.lent.c.rse_id)).scalars()), {}
    for row in session.execute(select(rse.id, rse.rse, rse.rse_type, rse.availability_read).where(~rse.deleted)):
        if row.id in shared or (row.id, ORIGIN) in said:
            fact = shared_rse(view.me, row.rse, said.get((row.id, ORIGIN)), said.get((row.id, SHARED_NAME)))
            is_tape = row.rse_type == RSEType.TAPE or any(said.get((row.id, key)) is True for key in _OF_TAPE)
            found[row.id] = OpenRse(fact.rse, fact.instance, is_tape, not row.availability_read)
    return found


def describe(
    view: PublicView, files: Sequence[Did], paths: Mapping[Did, Sequence[str]], all_protocols: bool = False
) -> list[dict[str, Any]]:
    """Returns each of these files with its true name, size, checksums and replicas. A replica has
    the address of its RSE's first protocol, or with `all_protocols` one of each."""
    rses, schemes = open_rses(view), None
    if all_protocols:
        schemes = sorted(view.session.execute(select(models.RSEProtocol.scheme).distinct()).scalars())
    asked = [{"scope": InternalScope(swapped(did.scope)), "name": did.name} for did in files]
    listed = list_replicas(asked, schemes, all_states=True, domain="wan", resolve_archives=False, session=view.session)
    by_did = {Did(swapped(file["scope"].external), file["name"]): file for file in listed}
    judged = Counting(view.sums).of_files(by_did)
    found = {did: _file(view, by_did[did], rses, file.reasons) for did, file in judged.items()}
    lost = [names_of(did) for did, file in found.items() if file["problem"] == NO_REPLICA]
    source, on = "archive_contents c", ("c.child_scope", "c.child_name")
    for scope, name, is_shown in look_up(
        view.session, f"{', '.join(on)}, {view.visibility.shows_sql('c.scope', 'c.name')}", source, on, lost
    ):
        if is_shown:
            found[Did(external(scope), name)]["problem"] = ARCHIVE
    return [{**view.named(did), **as_keys(paths.get(did, [did.name])), **found[did]} for did in files if did in found]


def _file(
    view: PublicView, listed: Mapping[str, Any], rses: Mapping[str, OpenRse], reasons: Mapping[str, str]
) -> dict[str, Any]:
    replicas, problems = [], {NO_REPLICA}
    for rse_id, state in listed["states"].items():
        if (rse := rses.get(rse_id)) is None:
            continue
        if state != "AVAILABLE":
            problems.update([DAMAGED] if state in _DAMAGED else [])
        elif rse.is_tape or rse.is_down:
            problems.add(TAPE if rse.is_tape else STORAGE_DOWN)
        elif rse_id in reasons:  # otherwise its holder has retracted it
            said = {"rse": rse.rse, "instance": rse.instance}
            if reasons[rse_id]:
                said["not_counted"] = reasons[rse_id]
            pfns = (pfn for pfn in listed["rses"].get(rse_id, ()) if not pfn.startswith("file:"))
            replicas += [{**said, "pfn": pfn} for pfn in pfns]
    replicas.sort(key=lambda replica: (replica["instance"] != view.me, listed["pfns"][replica["pfn"]]["priority"]))
    replicas.sort(key=lambda replica: rank(replica.get("not_counted", "")))
    problem = None if replicas else min(problems, key=PROBLEMS.index)
    return {**{key: listed[key] for key in ("bytes", "adler32", "md5")}, "replicas": replicas, "problem": problem}
