"""Counts what a DID holds, where its copies are, and whether this member can list all of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.preservation.copies import holders
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.visibility import Audience, Located
from nsync.store import comparisons, schema
from nsync.store.peers import running_nodes
from nsync.web.public.files import FILES_BELOW
from nsync.web.public.storage import open_rses
from nsync.web.public.view import PublicView

_FILES = f"""
    SELECT c.child_scope AS scope, c.child_name AS name, max(c.bytes) AS bytes FROM {FILES_BELOW} GROUP BY 1, 2
    UNION ALL
    SELECT d.scope, d.name, d.bytes FROM dids d WHERE d.scope = :scope AND d.name = :name AND d.did_type = 'F'
    """
"""The SQL for each file in the DID, or for the DID itself if it is a file."""
_IN_ARCHIVES = f"""
    packed (scope, name, child_scope, child_name) AS (
        SELECT a.scope, a.name, a.child_scope, a.child_name FROM {FILES_BELOW}
        JOIN archive_contents a ON a.scope = c.child_scope AND a.name = c.child_name
        UNION
        SELECT a.scope, a.name, a.child_scope, a.child_name FROM packed p
        JOIN archive_contents a ON a.scope = p.child_scope AND a.name = p.child_name
    )"""
"""The SQL for what is in the archives among these files. An inventory counts it too."""


class FileCount(NamedTuple):
    """Counts the files of a DID."""

    shown: int
    bytes: int
    hidden: int
    """How many files and collections this Rucio has in it and may not show."""


def holdings(view: PublicView, found: Located) -> dict[str, Any]:
    """Returns the keys of a record that are about its files."""
    count, datasets = _count(view, found.did), counts(view, found)
    return {
        "length": count.shown,
        "bytes": count.bytes,
        "copies": _copies(view, found.did, not count.hidden, _found_bad(datasets)),
        "holders": [holder.as_json() for holder in holders.together(datasets).holders],
        "incomplete": _incomplete(view, found, count.hidden),
        "suspended": [] if view.audience is Audience.READER else _suspended(view, found.did),
    }


def _count(view: PublicView, did: Did) -> FileCount:
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT {view.visibility.shows_sql("f.scope", "f.name")} AS is_shown, count(*), sum(f.bytes)
        FROM ({_FILES}) f GROUP BY 1
        UNION ALL
        SELECT 1 = 0, count(*), 0 FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        WHERE b.did_type = 'C' AND NOT {view.visibility.shows_sql("c.child_scope", "c.child_name")}
        """,
        did,
    ).all()
    files, size = next((row[1:] for row in rows if row.is_shown), (0, 0))
    return FileCount(files, int(size or 0), sum(row[1] for row in rows if not row.is_shown))


def _found_bad(datasets: Iterable[PublicDataset]) -> Counter[tuple[str, str]]:
    """Counts by instance and RSE the files that are available in Rucio, and were found bad."""
    found = Counter[tuple[str, str]]()
    for dataset in datasets:
        for at in (at for holding in dataset.holdings for at in holding.rses):
            found[at.instance, at.rse] += (
                min(at.check.undeclared, holders.bad_files(at, dataset.files)) if at.check else 0
            )
    return found


def _copies(view: PublicView, did: Did, shows_all: bool, bad: Counter[tuple[str, str]]) -> list[dict[str, Any]]:
    is_shown = "1 = 1" if shows_all else view.visibility.shows_sql("f.scope", "f.name")
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT replace(CAST(p.rse_id AS VARCHAR(36)), '-', ''), count(*)
        FROM ({_FILES}) f JOIN replicas p ON p.scope = f.scope AND p.name = f.name
        WHERE p.state = 'A' AND {is_shown} GROUP BY p.rse_id
        """,
        did,
    ).all()
    rses = open_rses(view)
    right = {rse: files - bad[rse.instance, rse.rse] for rse_id, files in rows if (rse := rses.get(rse_id))}
    found = sorted((-files, rse.instance, rse) for rse, files in right.items() if files > 0)
    return [{"rse": rse.rse, "instance": at, "files": -files, "tape": rse.is_tape} for files, at, rse in found]


def _suspended(view: PublicView, did: Did) -> list[dict[str, Any]]:
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT DISTINCT o.scope, o.name FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        JOIN dids_opendata o ON o.scope = c.child_scope AND o.name = c.child_name
        WHERE o.state = 'S' AND {view.visibility.shows_sql("o.scope", "o.name")}
        """,
        did,
    )
    return [view.named(did) for did in sorted(Did(external(scope), name) for scope, name in rows)]


def _incomplete(view: PublicView, found: Located, hidden: int) -> Optional[str]:
    """Says which files of a DID cannot be listed here; None if there is no sign of any."""
    if hidden:
        return f"{hidden} of the files or datasets in it {'is' if hidden == 1 else 'are'} not public"
    if found.did_type == fields.FILE:
        return None
    if lost := _lost_here(view, found.did):
        return f"it has lost {lost} of its files since it was published"
    for holder in found.within:
        verdict = comparisons.verdicts(view.session.connection(), [holder]).get(holder)
        is_complete = verdict is not None and verdict.state == comparisons.COMPLETE  # it may be far larger
        if not is_complete and (lacks := _lacks(view, holder)) is not None:
            return f"it may lack files: it is a part of {view.rename(holder.scope)}:{holder.name}, of which {lacks}"
    return _lacks(view, found.did)


def _lost_here(view: PublicView, did: Did) -> int:
    """Counts what Rucio's daemons have taken out of the own collections in a DID. The node may not
    have noticed it yet."""
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT b.scope, b.name, (SELECT count(*) FROM contents c WHERE c.scope = b.scope AND c.name = b.name)
        FROM below b
        """,
        did,
    )
    me, counts = view.charter.by_name(view.me), {Did(external(scope), name): count for scope, name, count in rows}
    own = {did: count for did, count in counts.items() if me is not None and view.charter.is_home(me, did.scope)}
    return sum(losses.lost(view.session, own).values())


def _inventory(view: PublicView, did: Did) -> Optional[fields.Inventory]:
    """Returns what the home has stated last. It retracts that with each change, also with the loss
    of a file, and states the next inventory only later."""
    entry = view.catalogue.entries([did]).get(did)
    if not isinstance(entry, DidEntry) or entry.opendata != fields.PUBLIC:
        return None
    last = None if entry.inventory else view.catalogue.statements.last_assert(Attribute(did, fields.INVENTORY))
    return entry.inventory if last is None else fields.inventory_in(last.value)


def _lacks(view: PublicView, did: Did) -> Optional[str]:
    """Compares a public collection with the inventory of its home (R7.9). It counts by itself,
    since the node's last comparison may be older than the last change."""
    if (stated := _inventory(view, did)) is None:
        return None
    below = view.visibility.below_sql()
    held = view.query(f"{below} SELECT count(*) FROM {FILES_BELOW}", did).scalar_one()
    if held < stated.files:
        held += view.query(f"{below}, {_IN_ARCHIVES} SELECT count(*) FROM packed", did).scalar_one()
    if held < stated.files:
        return f"{stated.files - held} of the {stated.files} files at its home cannot be listed at {view.me}"
    return "some files were lost at its home after it was published" if stated.lacks == comparisons.LOST else None


# ---- Tells readers which organisations hold a DID. The numbers are those of `nsync copies`.


def counts(view: PublicView, found: Located) -> list[PublicDataset]:
    """Returns the count of a file, of a dataset, or of each dataset in a container.

    A stored count costs one row, however many files it is about. What the node has not counted
    since its last change is counted now.
    """
    if (me := view.charter.by_name(view.me)) is None or found.state == fields.SUSPENDED:
        return []
    counting = Counting(view.session, view.catalogue, me)
    types = {found.did: found.did_type}
    if found.did_type == fields.CONTAINER:
        types = dict.fromkeys(counting.visibility.below(found.did), fields.DATASET)
    stored = copies.of(view.session.connection(), types) if _is_current(view) else {}
    settled = {did: dataset for did, dataset in stored.items() if not dataset.is_due}
    rest = {did: kind for did, kind in types.items() if did not in settled}
    return [*settled.values(), *(counting.count(rest).values() if rest else ())]


def _is_current(view: PublicView) -> bool:
    """Tells whether a node runs, and has read all changes of this Rucio."""
    connection = view.session.connection()
    is_waiting = connection.execute(select(schema.outbox.c.kind).limit(1)).first() is not None
    return not is_waiting and any(node.runs(wall_ms()) for node in running_nodes.load(connection))
