"""Counts what a DID contains, where its copies are, and whether this member can list all of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.collections import MIXED_RULE
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records.file_lists import shortfall
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.visibility import Audience, Located, is_withdrawn_sql
from nsync.rucio_bridge import completeness
from nsync.rucio_bridge.copies import holders
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import PublicDataset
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
from nsync.web.public.view import PublicView

Files = Sequence[tuple[Placement, FileSum]]


class Extent(NamedTuple):
    """Says what a request sees of the files of a DID."""

    files: Files
    shown: Files
    length: int
    bytes: int
    incomplete: Optional[str]


def extent(view: PublicView, located: Located, document: Any) -> Extent:
    """Counts the files that are shown, and says why there are others."""
    if located.did_type == fields.FILE:
        files = list(view.sums.of_files([located.did]).values())
    else:
        files = list(distinct_files(view.sums.of(view.datasets_in(located.did))))
    policy = view.visibility.policy
    if policy.hides_suspended:
        files = view.sums.as_readers_see(files)
    is_hidden = {PRIVATE: policy.hides_private, SUSPENDED: policy.hides_suspended, NOT_PUBLIC: True, SHOWN: False}
    shown = [(placement, amount) for placement, amount in files if not is_hidden[placement.visibility]]
    hidden = sum(amount.files for placement, amount in files if is_hidden[placement.visibility])
    length, size = sum(amount.files for _, amount in shown), sum(amount.bytes for _, amount in shown)
    return Extent(files, shown, length, size, _incomplete(view, located, hidden) or _shortfall(view, located, document))


def holdings(view: PublicView, located: Located, document: Any) -> dict[str, Any]:
    """Returns the keys of a record that are about its files."""
    counted, datasets = extent(view, located, document), counts(view, located)
    return {
        "length": counted.length,
        "bytes": counted.bytes,
        "copies": _copies(view, counted.shown, _found_bad(datasets)),
        "holders": [holder.as_json() for holder in holders.together(datasets).holders],
        "incomplete": counted.incomplete,
        "suspended": [] if view.audience is Audience.READER else _suspended(view, located.did, counted.files),
    }


def _hidden_collections(view: PublicView, did: Did) -> int:
    """Counts the collections that this Rucio has in a container and may not show."""
    shown = view.collections_in(did)
    containers = view.sums.of({collection: kind for collection, kind in shown.items() if kind == fields.CONTAINER})
    return len({inner for ranges in containers.values() for sums in ranges for inner in sums.inner} - shown.keys())


def _found_bad(datasets: Iterable[PublicDataset]) -> Counter[tuple[str, str]]:
    """Counts by instance and RSE the files that are available in Rucio, and were found bad."""
    bad = Counter[tuple[str, str]]()
    for dataset in datasets:
        for holding in dataset.holdings:
            for at in holding.rses:
                if at.check:
                    bad[at.instance, at.rse] += min(at.check.undeclared, holders.bad_files(at, dataset.files))
    return bad


def _copies(view: PublicView, shown: Files, bad: Counter[tuple[str, str]]) -> list[dict[str, Any]]:
    """Says how many good files each shared or foreign RSE has, the fullest one first."""
    files_at = Counter[str]()
    for placement, amount in shown:
        files_at.update(dict.fromkeys(placement.available_at(), amount.files))
    rses = view.open_rses
    good_files = {}
    for rse_id, files in files_at.items():
        rse = rses.get(rse_id)
        if rse is not None:
            good_files[rse] = files - bad[rse.instance, rse.rse]
    return [
        {"rse": rse.rse, "instance": rse.instance, "files": good_files[rse], "tape": rse.is_tape}
        for rse in sorted(good_files, key=lambda rse: (-good_files[rse], rse.instance, rse))
        if good_files[rse] > 0
    ]


def _suspended(view: PublicView, did: Did, files: Files) -> list[dict[str, Any]]:
    """Names what is SUSPENDED or withdrawn in a DID. It opens datasets only if a file may be."""
    is_opened = "b.did_type = 'C'" if all(placement.visibility == SHOWN for placement, _ in files) else "TRUE"
    child = ("c.child_scope", "c.child_name")
    is_withdrawn = is_withdrawn_sql(view.session.connection(), *child)
    rows = view.query(
        f"""{view.visibility.below_sql()}
        SELECT DISTINCT c.child_scope, c.child_name
        FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        LEFT JOIN {OPEN.name} o ON o.scope = c.child_scope AND o.name = c.child_name
        WHERE {is_opened} AND ({open_states.is_suspended_sql("o.state")} OR {is_withdrawn})
            AND {view.visibility.shows_sql(*child)}
        """,
        did,
    )
    suspended = {Did(external(scope), name) for scope, name in rows} | _suspended_at_home(view, did, files)
    return [view.named(did) for did in sorted(suspended)]


def _suspended_at_home(view: PublicView, did: Did, files: Files) -> set[Did]:
    """Returns the SUSPENDED records whose state the parts of other homes inherit."""
    sources_by_part = _sources_of_state(view, did, files)
    located = view.visibility.above_each(chain.from_iterable(sources_by_part))
    records: set[Did] = set()
    for sources in sources_by_part:
        with_state = [located[source] for source in sources if source in located and located[source].state]
        if any(source.state == fields.PUBLIC for source in with_state):
            continue  # PUBLIC wins
        for source in with_state:
            records.update(source.within or [source.did])
    return records


def _sources_of_state(view: PublicView, did: Did, files: Files) -> list[Sequence[Did]]:
    """Returns, for each part of a DID that may not inherit its state, the DIDs whose state it has:
    a collection of another home itself, and for files their other datasets."""
    inheritance = view.sums.tx.inheritance
    of_collections = [[part] for part in view.collections_in(did) if inheritance.crosses(did.scope, part.scope)]
    of_files = [placement.public_through for placement, _ in files if placement.public_through]
    return [*of_collections, *of_files]


def _incomplete(view: PublicView, located: Located, hidden_files: int) -> Optional[str]:
    """Says which files of a DID cannot be listed here; None if there is no sign of any."""
    collections = _hidden_collections(view, located.did) if located.did_type == fields.CONTAINER else 0
    reasons = []
    if hidden := hidden_files + collections:
        reasons.append("a part of it is not shared" if view.audience is Audience.GUEST else not_public(hidden))
    if located.did_type == fields.CONTAINER and _lacks_one_type(view, located.did):
        reasons.append("it has both datasets and containers, and only one of the two types is shared")
    # The files of a hidden dataset would count as missing too.
    if not collections and (missing := _missing(view, located)):
        reasons.append(missing)
    return "; ".join(reasons) or None


def _lacks_one_type(view: PublicView, did: Did) -> bool:
    """Tells whether a grantee has attached what a container does not show (R6.1)."""
    containers = {inner for inner, kind in view.collections_in(did).items() if kind == fields.CONTAINER}
    conflicts = view.catalogue.conflicts(view.catalogue.tables.attachment_conflicts(containers))
    return any(conflict.rule == MIXED_RULE for conflict in chain.from_iterable(conflicts.values()))


def not_public(count: int) -> str:
    """Tells readers that parts are hidden, and nothing of their names."""
    return f"{count} of the files or datasets in it {'is' if count == 1 else 'are'} not public"


def _shortfall(view: PublicView, located: Located, document: Any) -> Optional[str]:
    """Compares a collection, and the records in it, with what their documents state (R7.19)."""
    if located.did_type == fields.FILE:
        return None
    amounts = {did: amount_in(ranges) for did, ranges in view.sums.of(view.datasets_in(located.did)).items()}
    all_files, all_bytes = sum(files for files, _ in amounts.values()), sum(size for _, size in amounts.values())
    if lacking := shortfall(document, all_files, all_bytes):
        return f"it has {lacking}"
    if located.did_type == fields.CONTAINER:
        inside = view.collections_in(located.did)
        of_containers = completeness.container_shortfalls(view.catalogue, view.sums.of(inside), inside, located.did)
        of_datasets = shortfalls(view.session.connection(), view.catalogue, amounts, for_readers=True)
        for did, its_lack in chain(of_datasets, of_containers):
            home = view.charter.home(did.scope)
            whose = "" if home is None else f", whose owner is {home.name},"
            return f"{view.rename(did.scope)}:{did.name} in it{whose} has {its_lack}"
    return None


def _missing(view: PublicView, located: Located) -> Optional[str]:
    """Says which files a collection has lost or lacks by an inventory: its own, that of a record
    in it, or that of a record in which it or a part of it lies."""
    if located.did_type == fields.FILE:
        return None
    if lost := _lost_here(view, located.did):
        return f"it has lost {lost} of its files since it was published"
    did, inside = located.did, view.collections_in(located.did).keys()
    around = {*located.within, *completeness.records_around(view.sums.tx, did, inside)}
    # These may be far larger, or very many. So only those are counted that may be incomplete.
    others = (around | inside) - {did}
    verdicts = comparisons.verdicts(view.session.connection(), others, for_readers=True)
    unsure = {other for other, verdict in verdicts.items() if verdict.state != comparisons.COMPLETE}
    records = {did, *unsure, *(around - verdicts.keys())}
    for record, (stated, _) in completeness.inventories(view.catalogue, records).items():
        if stated is None or (lacks := _lacks(view, record, stated)) is None:
            continue
        name = f"{view.rename(record.scope)}:{record.name}"
        if record in around:
            what = "is a part" if record in located.within else "has a part"
            return f"it may lack files: it {what} of {name}, of which {lacks}"
        return lacks if record == did else f"it contains {name}, of which {lacks}"
    return None


def _lost_here(view: PublicView, did: Did) -> int:
    """Counts what Rucio's daemons have taken out of the own collections in a DID. The node may not
    have noticed it yet."""
    me = view.sums.tx.me
    own = {
        collection: kind
        for collection, kind in view.collections_in(did).items()
        if view.charter.is_home(me, collection.scope)
    }
    counts = view.sums.count_rows(own)
    return sum(completeness.lost(view.session, counts).values()) if counts else 0


def _lacks(view: PublicView, did: Did, stated: fields.Inventory) -> Optional[str]:
    """Compares a public collection with the inventory of its home (R7.9). It counts by itself,
    since the node's last comparison may be older than the last change."""
    files_here = sum(sums.links for ranges in view.sums.below(view.datasets_in(did)).values() for sums in ranges)
    if files_here < stated.files:
        return (
            f"{stated.files - files_here} of the {stated.files} files that its owner has cannot be listed at {view.me}"
        )
    return "some files were lost by its owner after it was published" if stated.lacks == comparisons.LOST else None


# ---- Tells readers which organisations hold a DID. The numbers are those of `nsync copies`.


def counts(view: PublicView, located: Located) -> list[PublicDataset]:
    """Returns the count of a file, of a dataset, or of each dataset in a container.

    A stored count costs one row, however many files it is about. What the node has not counted
    since its last change is counted now.
    """
    if located.state == fields.SUSPENDED:
        return []
    counting = view.counting
    types = {located.did: located.did_type}
    if located.did_type == fields.CONTAINER and view.audience is Audience.READER:
        types = view.datasets_in(located.did)
    elif located.did_type == fields.CONTAINER:
        types = dict.fromkeys(counting.visibility.below(located.did), fields.DATASET)
    stored = copies.of(view.session.connection(), view.sums.same_as_stored(types)) if _is_current(view) else {}
    settled = {did: dataset for did, dataset in stored.items() if not dataset.is_due or dataset.is_only_audited}
    rest = {did: kind for did, kind in types.items() if did not in settled}
    return [*settled.values(), *(counting.count(rest).values() if rest else ())]


def _is_current(view: PublicView) -> bool:
    """Tells whether a node works, and has read all changes of this Rucio."""
    connection = view.session.connection()
    is_waiting = connection.execute(select(schema.outbox.c.kind).limit(1)).first() is not None
    return not is_waiting and running_nodes.any_works(connection, wall_ms())
