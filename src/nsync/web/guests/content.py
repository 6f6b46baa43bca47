"""Counts and samples what a guest may see of a collection.

A shared collection can contain private files, and a shared file can be in a private archive. Rucio
includes them in its sums and samples, and no filter of its answer could take them out again.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from datetime import datetime, timedelta
from typing import Any, Optional

import flask
from rucio.common.exception import DataIdentifierNotFound, InvalidObject
from rucio.common.types import InternalScope
from rucio.common.utils import render_json
from rucio.core import did as core_did
from rucio.core import replica as core_replica
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, ReplicaState
from sqlalchemy import select

from nsync.store.sql.queries import chunks
from nsync.web.auth.rights import Call, DidName, NotSeen, Rights, conditions_for, dids_in, is_on
from nsync.web.guests.response_filter import LINES

SAMPLE_FILES_MAX = 1000
"""How many random files a guest can ask for. Rucio takes no more names in one request."""

_DID, _CONTENT = models.DataIdentifier, models.DataIdentifierAssociation


# ---- sums


def show_did(call: Call) -> None:
    """Admits a question about a DID, and answers it with the totals that the guest may see."""
    call.see([call.did])
    rights, arguments = call.rights, flask.request.args
    depth = arguments.get("dynamic_depth", "FILE" if "dynamic" in arguments else "").upper()
    try:
        described = core_did.get_did(InternalScope(call.did.scope), call.did.name, session=rights.session)
    except DataIdentifierNotFound as error:  # a grant also covers names that are not in use
        raise NotSeen(error) from error
    if described["type"] == DIDType.FILE:
        return
    if depth in ("FILE", "DATASET"):
        datasets = {call.did} if described["type"] == DIDType.DATASET else _datasets_in(rights, call.did)
        if depth == "DATASET":  # Rucio adds up what it has stored when each was closed
            datasets = {did for did, row in rights.rows(datasets, _DID.length).items() if row.length is not None}
        sizes = list(_counted_sizes(rights, datasets))
        described.update(length=sum(length for length, _ in sizes), bytes=sum(size for _, size in sizes))
    else:
        described.update(call.did._asdict(), type=described["type"].name)
        rights.totals.correct([described])
    call.answer = flask.Response(render_json(**described), mimetype="application/json")


def list_dataset_replicas(call: Call) -> None:
    """Answers with the RSEs that have files of a dataset. Rucio names the RSEs, and the files are
    counted here."""
    call.see([call.did])
    rights, is_deep = call.rights, is_on(flask.request.args.get("deep"))
    total = {"length": 0, "bytes": 0}
    files_at, bytes_at = Counter[str](), Counter[str]()
    for sizes in _files_in(rights, call.did):
        total["length"] += len(sizes)
        total["bytes"] += sum(sizes.values())
        for file, rses in _readable_at(rights, sizes).items():
            files_at.update(rses)
            bytes_at.update(dict.fromkeys(rses, sizes[file]))
    shown = rights.rses() & files_at.keys() if is_deep else rights.rses()
    scope, lines = InternalScope(call.did.scope), {}
    for replica in core_replica.list_dataset_replicas(scope, call.did.name, is_deep, session=rights.session):
        if (rse := replica["rse"]) in shown:
            state = "AVAILABLE" if 0 < files_at[rse] == total["length"] else "UNAVAILABLE"
            counted = {**total, "available_length": files_at[rse], "available_bytes": bytes_at[rse], "state": state}
            lines[rse] = render_json(**{**replica, **counted}) + "\n"
    call.answer = flask.Response("".join(lines.values()), mimetype="application/x-json-stream")


def _datasets_in(rights: Rights, container: DidName) -> set[DidName]:
    below = core_did.list_child_datasets(InternalScope(container.scope), container.name, session=rights.session)
    return rights.seen(DidName(dataset["scope"].external, dataset["name"]) for dataset in below)


def _counted_sizes(rights: Rights, datasets: Collection[DidName]) -> Iterator[tuple[int, int]]:
    """Yields numbers of files and bytes that add up to those in the datasets."""
    for dataset in datasets:
        for sizes in _files_in(rights, dataset):
            yield len(sizes), sum(sizes.values())


def _files_in(rights: Rights, dataset: DidName) -> Iterator[dict[DidName, int]]:
    """Yields the files that the guest may see with their sizes, in parts."""
    query = select(_CONTENT.child_scope, _CONTENT.child_name, _CONTENT.bytes).where(
        _CONTENT.scope == InternalScope(dataset.scope), _CONTENT.name == dataset.name
    )
    for part in chunks(rights.session.execute(query).all(), LINES):
        sizes = {DidName(scope.external, name): size or 0 for scope, name, size in part}
        yield {file: sizes[file] for file in rights.seen(sizes)}


# ---- replicas and archives


def sample(call: Call, rse_expression: str) -> list[DidName]:
    """Returns `nrandom` of the files that the request is about, or all if they are fewer."""
    count = int(call.body["nrandom"])
    if count < 1:
        raise InvalidObject("nrandom should be a positive number")
    if count > SAMPLE_FILES_MAX:
        raise call.refused(f"ask for more than {SAMPLE_FILES_MAX} random files")
    to_draw = count
    while True:
        drawn = core_replica.list_replicas(
            [{"scope": InternalScope(did.scope), "name": did.name} for did in dids_in(call.body["dids"])],
            ignore_availability=is_on(call.body.get("ignore_availability")),
            all_states=is_on(call.body.get("all_states")),
            updated_after=updated_after(call.body),
            rse_expression=rse_expression,
            resolve_archives=False,
            pfns=False,
            nrandom=to_draw,
            session=call.rights.session,
        )
        files = [DidName(file["scope"].external, file["name"]) for file in drawn]
        seen = list(call.rights.seen(files))
        if len(seen) >= count or len(files) < to_draw:
            return random.sample(seen, min(count, len(seen)))
        to_draw *= 8  # Rucio has drawn private files


def updated_after(body: Any) -> Optional[datetime]:
    """Reads this field of a request for replicas as Rucio does. Raises ValueError or TypeError."""
    given = body.get("updated_after")
    if given is None:
        return None
    if isinstance(given, (int, float)):
        return datetime(1970, 1, 1) + timedelta(seconds=given)
    return datetime.strptime(given, "%Y-%m-%dT%H:%M:%S")


def may_resolve_archives(call: Call, files: Collection[DidName]) -> bool:
    """Tells whether Rucio may list the archives of `files`, which it does for all or for none.
    Raises AccessDenied if it may not, and a file would be missing for that reason."""
    archives = _archives_of(call.rights, files)
    all_archives = set().union(*archives.values())
    seen = call.rights.seen(all_archives)
    if seen == all_archives:
        return True
    in_seen_archives = [file for file in archives if archives[file] & seen]
    stored, rses = _stored_at(call.rights, in_seen_archives), call.rights.rses()
    for file in in_seen_archives:
        if not stored[file] & rses:
            raise call.refused(f"get {file} out of its archive together with these other files; ask for it alone")
    return False


def _readable_at(rights: Rights, files: Collection[DidName]) -> dict[DidName, set[str]]:
    """Returns the RSEs that have each file, by itself or in an archive that the guest may see."""
    archives = _archives_of(rights, files)
    seen = rights.seen(set().union(*archives.values()))
    stored = _stored_at(rights, {*files, *seen})
    for file, its_archives in archives.items():
        for archive in its_archives & seen:
            stored[file] |= stored[archive]
    return {file: stored[file] for file in files}


def _stored_at(rights: Rights, files: Collection[DidName]) -> defaultdict[DidName, set[str]]:
    """Returns the RSEs with an available replica of each file, also private ones."""
    replica, rse, rses_by_file = models.RSEFileAssociation, models.RSE, defaultdict(set)
    query = select(replica.name, rse.rse).join(rse, rse.id == replica.rse_id)
    for scope, part in conditions_for(files, replica.scope, replica.name):
        for row in rights.session.execute(query.where(part, replica.state == ReplicaState.AVAILABLE)):
            rses_by_file[DidName(scope, row.name)].add(row.rse)
    return rses_by_file


def _archives_of(rights: Rights, files: Collection[DidName]) -> dict[DidName, set[DidName]]:
    """Returns the archives of those files that are in some, also private ones."""
    packed, archives = models.ConstituentAssociation, defaultdict(set)
    for scope, part in conditions_for(files, packed.child_scope, packed.child_name):
        for row in rights.session.execute(select(packed.child_name, packed.scope, packed.name).where(part)):
            archives[DidName(scope, row.child_name)].add(DidName(row.scope.external, row.name))
    return dict(archives)
