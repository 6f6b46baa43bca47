"""Counts the PUBLIC data of this Rucio, which nsync shares with the other instances.

While an instance is set up, `count_outgoing` gives its operator the numbers before anything is
shared. It reads Rucio's tables. Later `at_private_rses` reads the sums, so that `nsync doctor` can
warn of public files that nobody else can read.

For example, atlas shares the RSE DISK and not TAPE. A public file that is available only at TAPE is
counted for TAPE as `NotShared`, since cms sees its name and no replica. A file at both is not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from rucio.db.sqla.constants import DIDType
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.core.namespace import fields
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.visibility import Audience, all_public_sql
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.capture.captured_tables import rse_ids
from nsync.rucio_bridge.sums.summing import Sums
from nsync.rucio_bridge.sums.values import NOT_PUBLIC, FileSum, Placement, distinct_files
from nsync.store.sql.queries import using_indexes


class NotShared(NamedTuple):
    """Says that public files have no replica that other instances can read."""

    rse: str
    """An RSE that has them, and that is not shared."""
    files: int


class Outgoing(NamedTuple):
    """Counts the public data in the scopes of one organisation."""

    collections: int
    files: int
    scopes: tuple[str, ...]
    shared_at: tuple[str, ...]
    """The RSEs that are shared."""
    not_shared: tuple[NotShared, ...]

    def __str__(self) -> str:
        if not self.collections and not self.files:
            return "nothing yet, since nothing is public in your scopes"
        what = f"public datasets and containers: {self.collections}, files: {self.files}"
        where = f", in the scopes {', '.join(self.scopes)}" if self.scopes else ""
        return f"{what}{where}; replicas at {', '.join(self.shared_at) or 'no RSE, because none is shared'}"


def count_outgoing(session: Session, prefixes: Sequence[str], expression: str) -> Outgoing:
    """Returns what is public in the scopes that begin with one of `prefixes`, with everything in
    it. `expression` selects the RSEs that are shared. It reads all these files, since it runs
    before nsync has tables."""
    connection, shared_at = session.connection(), list(shared_rses.selected(session, expression))
    names = {rse_id: name for name, rse_id in rse_ids(connection).items()}
    collections, files, scopes, not_shared = 0, 0, set[str](), Counter[str]()
    with using_indexes(connection):
        counted = connection.execute(text(_public(session))).all()
    for local, kind, stored_at, count in counted:
        if not (scope := external(local)).startswith(tuple(prefixes)):
            continue
        scopes.add(scope)
        if kind != DIDType.FILE.value:
            collections += count
            continue
        files += count
        rses = set(stored_at.split() if stored_at else ())
        if rses.isdisjoint(shared_at):
            not_shared.update({names[rse_id]: count for rse_id in rses})
    return Outgoing(
        collections,
        files,
        scopes=tuple(sorted(scopes)),
        shared_at=tuple(sorted(names[rse_id] for rse_id in shared_at)),
        not_shared=tuple(NotShared(rse, count) for rse, count in sorted(not_shared.items())),
    )


def at_private_rses(sums: Sums, expression: str) -> list[NotShared]:
    """Counts the own public files that are only at RSEs which `expression` does not select."""
    tx = sums.tx
    readable_at = set(shared_rses.selected(tx.session, expression))
    readable_at.update(rse.id for rse in tx.rows.all_rses() if rse.fact.instance != tx.me.name)  # foreign RSEs
    files = _public_files(sums)
    rse_names = {rse_id: name for name, rse_id in rse_ids(tx.connection).items()}
    counts = Counter[str]()
    for placement, amount in files:
        is_own_and_public = tx.charter.is_home(tx.me, placement.scope) and placement.visibility != NOT_PUBLIC
        if is_own_and_public and readable_at.isdisjoint(placement.available_at()):
            counts.update({rse_names.get(rse_id, rse_id): amount.files for rse_id in placement.available_at()})
    return [NotShared(rse, count) for rse, count in sorted(counts.items())]


def _public_files(sums: Sums) -> list[tuple[Placement, FileSum]]:
    """Returns the sums of the files in public datasets, and of those that are public themselves.
    Each file counts once."""
    types = sums.tx.visibility(Audience.OUTGOING).public_collections()
    datasets = sums.of({did: did_type for did, did_type in types.items() if did_type == fields.DATASET})
    files = sums.as_readers_see(distinct_files(datasets))
    for placement, amount in sums.of_files([did for did in types if types[did] == fields.FILE]).values():
        if datasets.keys().isdisjoint(placement.datasets):
            files.append((placement, amount))
    return files


def _public(session: Session) -> str:
    """Returns the query that counts what is PUBLIC, with all that is in it: by scope, by
    type, and by the RSEs at which they are available. `all_public_sql` defines `below`, which has
    these DIDs."""
    joined = "string_agg" if session.connection().dialect.name == "postgresql" else "group_concat"
    return f"""{all_public_sql(session)}
        SELECT b.scope, b.did_type, (
            SELECT {joined}({RSE_ID}, ' ')
            FROM replicas c WHERE c.scope = b.scope AND c.name = b.name AND CAST(c.state AS text) = 'A'
        ), count(*)
        FROM below b GROUP BY 1, 2, 3
        """
