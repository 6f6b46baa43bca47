"""Counts what a DID holds, where its copies are, and whether this member can list all of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Optional

from sqlalchemy import select

from nsync.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.preservation.copies import holders
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.tables import PublicDataset
from nsync.records.file_lists import shortfall
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.visibility import Audience, Located, is_withdrawn_sql
from nsync.rucio_bridge import completeness
from nsync.rucio_bridge.sums import (
    NOT_PUBLIC,
    PRIVATE,
    SHOWN,
    SUSPENDED,
    FileSum,
    Placement,
    amount_in,
    distinct_files,
)
from nsync.store import comparisons, schema
from nsync.store.peers import running_nodes
from nsync.store.records.documents import shortfalls
from nsync.web.public.storage import open_rses
from nsync.web.public.view import PublicView

Files = Sequence[tuple[Placement, FileSum]]


def holdings(view: PublicView, found: Located, document: Any) -> dict[str, Any]:
    """Returns the keys of a record that are about its files."""
    if found.did_type == fields.FILE:
        files = list(view.sums.of_files([found.did]).values())
    else:
        files = list(distinct_files(view.sums.of(view.datasets_in(found.did))))
    policy = view.visibility.policy
    if policy.hides_suspended:
        files = view.sums.as_readers_see(files)
    is_hidden = {PRIVATE: policy.hides_private, SUSPENDED: policy.hides_suspended, NOT_PUBLIC: True, SHOWN: False}
    shown = [(placement, amount) for placement, amount in files if not is_hidden[placement.visibility]]
    hidden = sum(amount.files for placement, amount in files if is_hidden[placement.visibility])
    datasets = counts(view, found)
    return {
        "length": sum(amount.files for _, amount in shown),
        "bytes": sum(amount.bytes for _, amount in shown),
        "copies": _copies(view, shown, _found_bad(datasets)),
        "holders": [holder.as_json() for holder in holders.together(datasets).holders],
        "incomplete": _incomplete(view, found, hidden) or _short(view, found, document),
        "suspended": [] if view.audience is Audience.READER else _suspended(view, found.did, files),
    }


def _hidden_collections(view: PublicView, did: Did) -> int:
    """Counts the collections that this Rucio has in a container and may not show."""
    shown = view.collections_in(did)
    containers = view.sums.of({found: kind for found, kind in shown.items() if kind == fields.CONTAINER})
    return len({inner for ranges in containers.values() for sums in ranges for inner in sums.inner} - shown.keys())


def _found_bad(datasets: Iterable[PublicDataset]) -> Counter[tuple[str, str]]:
    """Counts by instance and RSE the files that are available in Rucio, and were found bad."""
    found = Counter[tuple[str, str]]()
    for dataset in datasets:
        for at in (at for holding in dataset.holdings for at in holding.rses):
            found[at.instance, at.rse] += (
                min(at.check.undeclared, holders.bad_files(at, dataset.files)) if at.check else 0
            )
    return found


def _copies(view: PublicView, shown: Files, bad: Counter[tuple[str, str]]) -> list[dict[str, Any]]:
    files_at = Counter[str]()
    for placement, amount in shown:
        files_at.update(dict.fromkeys(placement.available_at(), amount.files))
    rses = open_rses(view)
    right = {rse: files - bad[rse.instance, rse.rse] for rse_id, files in files_at.items() if (rse := rses.get(rse_id))}
    found = sorted((-files, rse.instance, rse) for rse, files in right.items() if files > 0)
    return [{"rse": rse.rse, "instance": at, "files": -files, "tape": rse.is_tape} for files, at, rse in found]


def _suspended(view: PublicView, did: Did, files: Files) -> list[dict[str, Any]]:
    """Names what is SUSPENDED or withdrawn in a DID. It opens datasets only if a file may be."""
    is_opened = "b.did_type = 'C'" if all(placement.visibility == SHOWN for placement, _ in files) else "TRUE"
    child = ("c.child_scope", "c.child_name")
    is_withdrawn = is_withdrawn_sql(view.session.connection(), *child)
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT DISTINCT c.child_scope, c.child_name
        FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        LEFT JOIN dids_opendata o ON o.scope = c.child_scope AND o.name = c.child_name
        WHERE {is_opened} AND (o.state = 'S' OR {is_withdrawn}) AND {view.visibility.shows_sql(*child)}
        """,
        did,
    )
    suspended = {Did(external(scope), name) for scope, name in rows} | _suspended_at_home(view, did, files)
    return [view.named(did) for did in sorted(suspended)]


def _suspended_at_home(view: PublicView, did: Did, files: Files) -> set[Did]:
    """Returns the SUSPENDED records whose state the parts of other homes inherit."""
    sources = [[part] for part in view.collections_in(did) if view.sums.tx.inheritance.crosses(did.scope, part.scope)]
    sources += [list(placement.public_through) for placement, _ in files if placement.public_through]
    located = view.visibility.above_each(source for of_one_part in sources for source in of_one_part)
    records: set[Did] = set()
    for of_one_part in sources:
        found = [located[source] for source in of_one_part if source in located]
        if not any(source.state == fields.PUBLIC for source in found):
            records.update(record for source in found if source.state for record in source.within or [source.did])
    return records


def _incomplete(view: PublicView, found: Located, hidden_files: int) -> Optional[str]:
    """Says which files of a DID cannot be listed here; None if there is no sign of any."""
    collections = _hidden_collections(view, found.did) if found.did_type == fields.CONTAINER else 0
    reasons = []
    if hidden := hidden_files + collections:
        reasons.append(not_public(hidden))
    tx = view.sums.tx
    if (
        view.audience is Audience.READER
        and tx.backlog.lags
        and tx.backlog.grown(tx.catalogue, view.collections_in(found.did))
    ):
        reasons.append(f"{view.me} is catching up with the other members, and does not list its newest content yet")
    # The files of a hidden dataset would count as missing too.
    if not collections and (missing := _missing(view, found)):
        reasons.append(missing)
    return "; ".join(reasons) or None


def not_public(count: int) -> str:
    """Tells readers that parts are hidden, and nothing of their names."""
    return f"{count} of the files or datasets in it {'is' if count == 1 else 'are'} not public"


def _short(view: PublicView, found: Located, document: Any) -> Optional[str]:
    """Compares a collection, and the records in it, with what their documents state (R7.19)."""
    if found.did_type == fields.FILE:
        return None
    amounts = {did: amount_in(ranges) for did, ranges in view.sums.of(view.datasets_in(found.did)).items()}
    all_files, all_bytes = sum(files for files, _ in amounts.values()), sum(size for _, size in amounts.values())
    if lacking := shortfall(document, all_files, all_bytes):
        return f"it has {lacking}"
    if found.did_type == fields.CONTAINER:
        for did, its_lack in shortfalls(view.session.connection(), view.catalogue, amounts):
            return f"{view.rename(did.scope)}:{did.name} in it has {its_lack}"
    return None


def _missing(view: PublicView, found: Located) -> Optional[str]:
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
    me = view.sums.tx.me
    own = {found: kind for found, kind in view.collections_in(did).items() if view.charter.is_home(me, found.scope)}
    counts = {found: sum(sums.links for sums in ranges) for found, ranges in view.sums.of(own).items()}
    return sum(completeness.lost(view.session, counts).values()) if counts else 0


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
    held = sum(sums.links for ranges in view.sums.below(view.datasets_in(did)).values() for sums in ranges)
    if held < stated.files:
        return f"{stated.files - held} of the {stated.files} files at its home cannot be listed at {view.me}"
    return "some files were lost at its home after it was published" if stated.lacks == comparisons.LOST else None


# ---- Tells readers which organisations hold a DID. The numbers are those of `nsync copies`.


def counts(view: PublicView, found: Located) -> list[PublicDataset]:
    """Returns the count of a file, of a dataset, or of each dataset in a container.

    A stored count costs one row, however many files it is about. What the node has not counted
    since its last change is counted now.
    """
    if found.state == fields.SUSPENDED:
        return []
    counting = Counting(view.sums)
    types = {found.did: found.did_type}
    if found.did_type == fields.CONTAINER and view.audience is Audience.READER:
        types = view.datasets_in(found.did)
    elif found.did_type == fields.CONTAINER:
        types = dict.fromkeys(counting.visibility.below(found.did), fields.DATASET)
    stored = copies.of(view.session.connection(), types) if _is_current(view) else {}
    settled = {did: dataset for did, dataset in stored.items() if not dataset.is_due}
    rest = {did: kind for did, kind in types.items() if did not in settled}
    return [*settled.values(), *(counting.count(rest).values() if rest else ())]


def _is_current(view: PublicView) -> bool:
    """Tells whether a node works, and has read all changes of this Rucio."""
    connection = view.session.connection()
    is_waiting = connection.execute(select(schema.outbox.c.kind).limit(1)).first() is not None
    return not is_waiting and running_nodes.any_works(connection, wall_ms())
