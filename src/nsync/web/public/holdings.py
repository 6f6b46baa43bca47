"""Counts what a DID holds, where its copies are, and whether this member can list all of it."""

from __future__ import annotations

from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.tables.lookup import external
from nsync.store import comparisons
from nsync.web.public.files import FILES_BELOW
from nsync.web.public.storage import open_rses
from nsync.web.public.view import Audience, Located, PublicView

_FILES = f"""
    SELECT c.child_scope AS scope, c.child_name AS name, max(c.bytes) AS bytes FROM {FILES_BELOW} GROUP BY 1, 2
    UNION ALL
    SELECT d.scope, d.name, d.bytes FROM dids d WHERE d.scope = :scope AND d.name = :name AND d.did_type = 'F'
    """
"""Holds the SQL for each file in the DID, or for the DID itself if it is a file."""


class FileCount(NamedTuple):
    """Counts the files of a DID."""

    shown: int
    bytes: int
    hidden: int
    """Says how many files and collections this Rucio has in it and may not show."""


def holdings(view: PublicView, found: Located) -> dict[str, Any]:
    """Returns the keys of a record that are about its files."""
    count = _count(view, found.did)
    return {
        "length": count.shown,
        "bytes": count.bytes,
        "copies": _copies(view, found.did, shows_all=not count.hidden),
        "incomplete": _incomplete(view, found, count.hidden),
        "suspended": [] if view.audience is Audience.READER else _suspended(view, found.did),
    }


def _count(view: PublicView, did: Did) -> FileCount:
    rows = view.query(
        f"""{view.below()}
        SELECT {view.shows("f.scope", "f.name")} AS is_shown, count(*), sum(f.bytes) FROM ({_FILES}) f GROUP BY 1
        UNION ALL
        SELECT 1 = 0, count(*), 0 FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        WHERE b.did_type = 'C' AND NOT {view.shows("c.child_scope", "c.child_name")}
        """,
        did,
    ).all()
    files, size = next((row[1:] for row in rows if row.is_shown), (0, 0))
    return FileCount(files, int(size or 0), sum(row[1] for row in rows if not row.is_shown))


def _copies(view: PublicView, did: Did, shows_all: bool) -> list[dict[str, Any]]:
    is_shown = "1 = 1" if shows_all else view.shows("f.scope", "f.name")
    rows = view.query(
        f"""{view.below()}
        SELECT replace(CAST(p.rse_id AS VARCHAR(36)), '-', ''), count(*)
        FROM ({_FILES}) f JOIN replicas p ON p.scope = f.scope AND p.name = f.name
        WHERE p.state = 'A' AND {is_shown} GROUP BY p.rse_id
        """,
        did,
    ).all()
    rses = open_rses(view)
    found = sorted((-files, rses[rse_id].instance, rses[rse_id]) for rse_id, files in rows if rse_id in rses)
    return [{"rse": rse.rse, "instance": at, "files": -files, "tape": rse.is_tape} for files, at, rse in found]


def _suspended(view: PublicView, did: Did) -> list[dict[str, Any]]:
    rows = view.query(
        f"""{view.below()}
        SELECT DISTINCT o.scope, o.name FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        JOIN dids_opendata o ON o.scope = c.child_scope AND o.name = c.child_name
        WHERE o.state = 'S' AND {view.shows("o.scope", "o.name")}
        """,
        did,
    )
    return [view.named(one) for one in sorted(Did(external(scope), name) for scope, name in rows)]


def _incomplete(view: PublicView, found: Located, hidden: int) -> Optional[str]:
    """Says which files of a DID cannot be listed here; None if there is no sign of any."""
    if hidden:
        return f"{hidden} of the files or datasets in it {'is' if hidden == 1 else 'are'} not public"
    if found.did_type == fields.FILE:
        return None
    for holder in found.within:
        if (lacks := _lacks(view, holder)) is not None:
            return f"it may lack files: it is a part of {view.rename(holder.scope)}:{holder.name}, of which {lacks}"
    return _lacks(view, found.did)


def _lacks(view: PublicView, did: Did) -> Optional[str]:
    """Compares a public collection with the inventory of its home (R7.9). It counts by itself,
    since the node's last comparison may be older than the last change."""
    entry = view.catalogue.entries([did]).get(did)
    verdict = comparisons.verdicts(view.session.connection(), [did]).get(did)
    stated = entry.inventory if isinstance(entry, DidEntry) else None
    if stated is None or (verdict is not None and verdict.state == comparisons.COMPLETE):
        return None
    in_archive = "SELECT count(*) FROM archive_contents a WHERE a.scope = c.child_scope AND a.name = c.child_name"
    held = int(view.query(f"{view.below()} SELECT sum(1 + ({in_archive})) FROM {FILES_BELOW}", did).scalar() or 0)
    if held < stated.files:
        return f"{stated.files - held} of the {stated.files} files at its home cannot be listed at {view.me}"
    return "some files were lost at its home after it was published" if stated.lacks == comparisons.LOST else None
