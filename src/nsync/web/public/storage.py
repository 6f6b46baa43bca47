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
    query = select(attribute.rse_id, attribute.key, attribute.value)
    query = query.where(attribute.key.in_((ORIGIN, SHARED_NAME, *_OF_TAPE)))
    attributes = {(row.rse_id, row.key): row.value for row in session.execute(query)}
    shared = set(session.execute(select(schema.lent.c.rse_id)).scalars())
    rses = {}
    for row in session.execute(select(rse.id, rse.rse, rse.rse_type, rse.availability_read).where(~rse.deleted)):
        is_foreign = (row.id, ORIGIN) in attributes
        if is_foreign or row.id in shared:
            fact = shared_rse(view.me, row.rse, attributes.get((row.id, ORIGIN)), attributes.get((row.id, SHARED_NAME)))
            is_tape = row.rse_type == RSEType.TAPE or any(attributes.get((row.id, key)) is True for key in _OF_TAPE)
            rses[row.id] = OpenRse(fact.rse, fact.instance, is_tape, is_down=not row.availability_read)
    return rses


def describe(
    view: PublicView, files: Sequence[Did], paths: Mapping[Did, Sequence[str]], all_protocols: bool = False
) -> list[dict[str, Any]]:
    """Returns each of these files with its true name, size, checksums and replicas. A replica has
    the address of its RSE's first protocol, or with `all_protocols` one of each."""
    rses = open_rses(view)
    in_rucio = _list_replicas(view, files, all_protocols)
    counted = Counting(view.sums).of_files(in_rucio)
    described = {did: _file(view, in_rucio[did], rses, count.reasons) for did, count in counted.items()}
    without_replica = [did for did, file in described.items() if file["problem"] == NO_REPLICA]
    for did in _in_shown_archives(view, without_replica):
        described[did]["problem"] = ARCHIVE
    return [
        {**view.named(did), **as_keys(paths.get(did, [did.name])), **described[did]}
        for did in files
        if did in described
    ]


def _list_replicas(view: PublicView, files: Sequence[Did], all_protocols: bool) -> dict[Did, Mapping[str, Any]]:
    """Returns Rucio's own line for each file, with its replicas in all states and at all RSEs."""
    schemes = None
    if all_protocols:
        schemes = sorted(view.session.execute(select(models.RSEProtocol.scheme).distinct()).scalars())
    dids = [{"scope": InternalScope(swapped(did.scope)), "name": did.name} for did in files]
    lines = list_replicas(dids, schemes, all_states=True, domain="wan", resolve_archives=False, session=view.session)
    return {Did(swapped(line["scope"].external), line["name"]): line for line in lines}


def _in_shown_archives(view: PublicView, files: Sequence[Did]) -> set[Did]:
    """Returns those of `files` that lie in an archive which the audience may see."""
    child = ("c.child_scope", "c.child_name")
    columns = f"{', '.join(child)}, {view.visibility.shows_sql('c.scope', 'c.name')}"
    rows = look_up(view.session, columns, "archive_contents c", child, list(map(names_of, files)))
    return {Did(external(scope), name) for scope, name, is_shown in rows if is_shown}


def _file(
    view: PublicView, line: Mapping[str, Any], rses: Mapping[str, OpenRse], reasons: Mapping[str, str]
) -> dict[str, Any]:
    """Describes a file by Rucio's `line` about it. `reasons` says by RSE id why a replica does not
    count as a copy, and is empty for one that does."""
    replicas, problems = [], {NO_REPLICA}
    for rse_id, state in line["states"].items():
        rse = rses.get(rse_id)
        if rse is None:  # a private RSE
            continue
        if state != "AVAILABLE":
            if state in _DAMAGED:
                problems.add(DAMAGED)
        elif rse.is_tape:
            problems.add(TAPE)
        elif rse.is_down:
            problems.add(STORAGE_DOWN)
        elif rse_id in reasons:  # otherwise its holder has retracted it
            replicas += _replicas_at(rse, line["rses"].get(rse_id, ()), reasons[rse_id])

    def preference(replica: Mapping[str, Any]) -> tuple[Any, ...]:
        is_foreign = replica["instance"] != view.me
        return rank(replica.get("not_counted", "")), is_foreign, line["pfns"][replica["pfn"]]["priority"]

    replicas.sort(key=preference)
    problem = None if replicas else min(problems, key=PROBLEMS.index)
    return {**{key: line[key] for key in ("bytes", "adler32", "md5")}, "replicas": replicas, "problem": problem}


def _replicas_at(rse: OpenRse, pfns: Sequence[str], why_not_counted: str) -> list[dict[str, Any]]:
    """Returns a replica for each address that can be used from another machine."""
    location = {"rse": rse.rse, "instance": rse.instance}
    if why_not_counted:
        location["not_counted"] = why_not_counted
    return [{**location, "pfn": pfn} for pfn in pfns if not pfn.startswith("file:")]
