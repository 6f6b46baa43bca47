"""Reads the DIDs in ranges of names from Rucio's rows, each with its replicas.

Ranges follow the database's own collation, since Rucio's indexes have that order. So only the
database compares their ends with names.

A file inherits the open-data state of a dataset only if their link *passes* it on, which needs the
will of the file's home (`store.inheritance`, R5.9). A link *crosses* if its ends have different
homes.

The SQL here shares these aliases: `s` is a span, `c` a link from its parent, `d` the child of that
link, `h` any attachment of `d`, and `p` a replica.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache, lru_cache
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Attachment, Did, Replica
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.did_rows import DidRows
from nsync.rucio_access.tables.lookup import Names, external, look_up, names_of
from nsync.rucio_access.tables.replica_marks import is_about, is_protected_sql
from nsync.rucio_access.tables.visibility import Audience, is_shared_sql
from nsync.rucio_bridge.sums.values import AVAILABLE, BAD, PRIVATE, SHOWN, SUSPENDED, Placement, StoredAt
from nsync.store.catalogue import acknowledgements
from nsync.store.sql.bound_rows import BoundQuery, BoundRows, KeyedSql, has_row, same

FIRST: Names = ("", "")
"""Where the first range of a parent starts."""

_SPAN = ("scope", "name", "start_scope", "start_name", "end_scope", "end_name")
SPANS = BoundRows(*_SPAN)
"""The bound rows of `links_sql`, each made by `Span.row`."""

_HOLD = f"""
    CASE WHEN NOT {is_protected_sql("p")} THEN '{holds.UNLOCKED}'
    WHEN (SELECT 1 FROM nsync_replica_mark LIMIT 1) IS NULL THEN '{holds.HELD}'
    ELSE coalesce((SELECT max(k.word) FROM nsync_replica_mark k WHERE {is_about("k", "p")}), '{holds.HELD}') END
    """
"""The hold state of a replica `p`. Most often there are no marks, and the second test is made
once."""


_SPAN_NUMBER = itemgetter(-1)
"""Reads the last column of a row of `_first_children`."""


class Span(NamedTuple):
    """A range of names within a parent. Its ends are a scope and a name as Rucio has them."""

    parent: Did
    start: Names = FIRST
    end: Optional[Names] = None
    """The first name that is not in it."""

    def row(self) -> tuple[Optional[str], ...]:
        """Returns it as a bound row."""
        return (*names_of(self.parent), *self.start, *(self.end or (None, None)))


class ChildDid(NamedTuple):
    """A DID as its rows describe it."""

    did: Did
    did_type: str
    bytes: int
    is_parent: bool
    """Whether it has content itself: it is a collection or an archive."""
    placement: Placement
    """Without the prefix of a grant."""
    entry: Optional[DidEntry]
    """None unless it was asked for. `first_in` also leaves out those with large values."""
    is_signed: bool
    """True if the rows alone show that its link to the parent came from a log."""
    hidden_in: tuple[Did, ...] = ()
    """The collections in which it has a row that the catalogue hides."""


class ContentReader:
    """Reads within one transaction."""

    def __init__(self, tx: RucioTransaction, with_entries: bool) -> None:
        self._tx = tx
        self._sql = KeyedSql.of(tx.connection)
        self._may_wait = cache(self._has_waiting_ops)
        self._entries = DidRows(tx.session, tx.shared_records) if with_entries else None
        self._source = f"dids d LEFT JOIN {OPEN.name} o ON {same('o', 'scope', 'name', of='d')}"
        if self._entries is not None:
            self._source = self._entries.source

    def first_in(self, spans: Sequence[Span], parent_type: str, most: int) -> list[list[ChildDid]]:
        """Returns for each span its first children, at most `most`, in the order of the database.
        The parents of all spans have the type `parent_type`."""
        table = "archive_contents" if parent_type == fields.FILE else "contents"
        # A link that came from a signed log needs no check of a local user's right to make it. Most
        # such links show by their date: nsync writes new files and their attachments with the same
        # one (`materialise.sheet_rows`), while Rucio reads the clock for each row. All other links
        # are looked up in the catalogue (`_with_hidden_links`).
        is_signed = "c.created_at = d.created_at"
        columns = self._columns(is_other=f"NOT ({same('h', 'scope', 'name')})", is_signed=is_signed, only_small=True)
        bound = [(number, *span.row()) for number, span in enumerate(spans)]
        rows = _first_children(table, columns, self._source, most).rows(self._tx.connection, bound)
        content: list[list[ChildDid]] = [[] for _ in spans]
        for span_number, its_rows in groupby(rows, _SPAN_NUMBER):
            content[span_number] += self._without_retracted(list(self._children(list(its_rows))))
        if parent_type == fields.FILE:
            return content
        parents = [span.parent for span in spans]
        content = self._with_hidden_links(parents, content)
        return self._with_inheritance(parents, content) if parent_type == fields.DATASET else content

    def named(self, dids: Collection[Did]) -> dict[Did, ChildDid]:
        """Returns those of `dids` that have a row."""
        # The last column stands for the number of a span, so that `_children` can read these rows.
        columns = f"{self._columns(is_other='TRUE', is_signed='FALSE')}, 0 AS span"
        names = [names_of(did) for did in dids]
        rows = list(look_up(self._tx.session, columns, self._source, ("d.scope", "d.name"), names))
        return {child.did: child for child in self._without_retracted(list(self._children(rows)))}

    def _with_hidden_links(self, parents: Sequence[Did], content: list[list[ChildDid]]) -> list[list[ChildDid]]:
        """Fills `ChildDid.hidden_in`."""
        links: set[Attachment] = set()
        for parent, children in zip(parents, content):
            links.update(Attachment(parent, child.did) for child in children if not child.is_signed)
            links.update(Attachment(other, child.did) for child in children for other in child.placement.datasets)
        hidden_in: dict[Did, tuple[Did, ...]] = {}
        for link in self._tx.hidden_among(links):
            hidden_in[link.child] = (*hidden_in.get(link.child, ()), link.parent)
        if not hidden_in:
            return content
        return [[child._replace(hidden_in=hidden_in.get(child.did, ())) for child in children] for children in content]

    def _with_inheritance(self, datasets: Sequence[Did], content: list[list[ChildDid]]) -> list[list[ChildDid]]:
        """Fills `Placement.public_through` for the files that are not PUBLIC themselves, and do not
        inherit the state of the dataset in which they were read (R5.9)."""
        inheritance = self._tx.inheritance
        other_datasets = self._links_to_check(datasets, content)
        blocked = other_datasets.keys() - inheritance.passing(other_datasets)
        if not blocked:
            return content

        blocked_files = {link.child for link in blocked}
        own_states = self._tx.visibility(Audience.PRESERVATION).state(self._tx.catalogue, blocked_files)
        other_links = (Attachment(other, link.child) for link in blocked for other in other_datasets[link])
        passing = inheritance.passing(other_links)

        def with_sources(dataset: Did, file: ChildDid) -> ChildDid:
            is_public = file.did in own_states and own_states[file.did].state == fields.PUBLIC
            if is_public or Attachment(dataset, file.did) not in blocked:
                return file
            sources = tuple(other for other in file.placement.datasets if Attachment(other, file.did) in passing)
            return file._replace(placement=file.placement._replace(public_through=sources))

        return [[with_sources(dataset, file) for file in files] for dataset, files in zip(datasets, content)]

    def _links_to_check(
        self, datasets: Sequence[Did], content: list[list[ChildDid]]
    ) -> dict[Attachment, tuple[Did, ...]]:
        """Returns the links that may pass no state, each with the other datasets of its file. These
        join two homes, or the catalogue hides them."""
        inheritance = self._tx.inheritance
        other_datasets = {}
        for dataset, files in zip(datasets, content):
            for file in files:
                if inheritance.crosses(dataset.scope, file.did.scope) or dataset in file.hidden_in:
                    other_datasets[Attachment(dataset, file.did)] = file.placement.datasets
        return other_datasets

    def _without_retracted(self, children: list[ChildDid]) -> list[ChildDid]:
        """Leaves out the replicas that their holder has retracted, while the file's home has not
        acknowledged that yet. Their rows are still here, but they are no copies any more
        (R7.13)."""
        candidates = self._perhaps_retracted(children)
        if candidates is None:
            return children
        retracted = acknowledgements.retracted_by_holders(self._tx.catalogue, candidates.values())
        corrected = []
        for child in children:
            replicas = tuple(at for at in child.placement.replicas if candidates.get((child.did, at)) not in retracted)
            corrected.append(child._replace(placement=child.placement._replace(replicas=replicas)))
        return corrected

    def _perhaps_retracted(self, children: list[ChildDid]) -> Optional[dict[tuple[Did, StoredAt], Replica]]:
        """Returns the replicas whose holder has ops that the file's home has not acknowledged. None
        if there is no such holder, which is usual, and is found without a look at each file."""
        placements = {child.placement for child in children}
        scopes_at_rses = {(placement.scope, at.rse_id) for placement in placements for at in placement.replicas}
        rses = self._tx.rows.rses({rse_id for _, rse_id in scopes_at_rses})
        waiting = {(scope, id_) for scope, id_ in scopes_at_rses if self._may_wait(scope, rses[id_].fact.instance)}
        if not waiting:
            return None
        candidates = {}
        for child in children:
            for at in child.placement.replicas:
                if (child.did.scope, at.rse_id) in waiting and not at.archive:
                    candidates[child.did, at] = Replica(child.did, rses[at.rse_id].fact)
        return candidates

    def _has_waiting_ops(self, scope: str, holder: str) -> bool:
        tx = self._tx
        return acknowledgements.waits_for_another(
            tx.catalogue, tx.me, tx.charter.by_name(holder), tx.charter.home(scope)
        )

    def _children(self, rows: Sequence[Any]) -> Iterator[ChildDid]:
        """Decodes rows that end with the nine columns which `_columns` adds to those of the DID,
        and with the number of a span. Equal placements are decoded once."""
        with_entries: Iterable[tuple[Any, Did, Optional[DidEntry]]]
        if self._entries is None:
            with_entries = ((row, Did(external(row[0]), row[1]), None) for row in rows)
        else:
            with_entries = self._entries.entries(rows)
        placements: dict[tuple[Any, ...], Placement] = {}
        for row, did, entry in with_entries:
            is_left_out, did_type, size, is_archive, visibility, replicas, archives, datasets, is_signed, _ = row[-10:]
            raw_placement = (did.scope, visibility, replicas, archives, datasets)
            if raw_placement not in placements:
                placements[raw_placement] = _placement(*raw_placement)
            is_parent = bool(is_archive) or did_type != fields.FILE
            whole = None if is_left_out else entry
            yield ChildDid(did, did_type, size or 0, is_parent, placements[raw_placement], whole, bool(is_signed))

    def _columns(self, is_other: str, is_signed: str, only_small: bool = False) -> str:
        """Returns the columns about a DID `d`. `is_other` selects among its attachments `h`."""
        joined, array = "group_concat", "json_group_array(json_array(h.scope, h.name))"
        if self._sql.is_postgresql:
            joined, array = "string_agg", "CAST(json_agg(json_build_array(h.scope, h.name)) AS text)"
        replica = f"CAST(p.rse_id AS VARCHAR(36)) || ' ' || CAST(p.state AS VARCHAR(1)) || ' ' || {_HOLD}"
        archive_state = f"(SELECT y.state FROM {OPEN.name} y WHERE {same('y', 'scope', 'name', of='z')})"
        of_did, is_left_out = "d.scope, d.name", "FALSE"
        if self._entries is not None and only_small:
            of_did, is_left_out = self._entries.small_columns, self._entries.is_large
        elif self._entries is not None:
            of_did = self._entries.columns
        return f"""
            {of_did}, {is_left_out} AS is_left_out,
            CAST(d.did_type AS text) AS letter, d.bytes AS size,
            {has_row("archive_contents", "a", same("a", "scope", "name", of="d"))} AS holds,
            {self._visibility("d", "o.state")} AS visibility,
            (SELECT {joined}({replica}, ',') FROM replicas p
             WHERE {same("p", "scope", "name", "bytes", of="d")}) AS stored,
            (SELECT {joined}({replica} || ' ' || {self._visibility("z", archive_state)}, ',') FROM archive_contents a
             {self._sql.join("dids", "z", same("z", "scope", "name", of="a"))}
             {self._sql.join("replicas", "p", same("p", "scope", "name", "bytes", of="z"))}
             WHERE a.child_scope = d.scope AND a.child_name = d.name) AS archived,
            (SELECT {array} FROM contents h WHERE h.child_scope = d.scope AND h.child_name = d.name AND {is_other}
             AND {is_shared_sql(self._tx.session, "h.scope", "h.name")}) AS datasets,
            {is_signed} AS is_signed
            """

    def _visibility(self, did: str, state: str) -> str:
        is_shared = is_shared_sql(self._tx.session, f"{did}.scope", f"{did}.name")
        is_hidden = open_states.is_suspended_sql(state)
        return f"CASE WHEN NOT {is_shared} THEN '{PRIVATE}' WHEN {is_hidden} THEN '{SUSPENDED}' ELSE '{SHOWN}' END"


def _placement(
    scope: str, visibility: str, replicas: Optional[str], archives: Optional[str], datasets: Optional[str]
) -> Placement:
    """Decodes the texts in which `_columns` has joined a DID's replicas, those of its archives, and
    its datasets."""
    replica_texts = f"{replicas or ''},{archives or ''}".replace("-", "").split(",")
    stored = {StoredAt(*replica.split()) for replica in replica_texts if replica}
    summed = sorted(at for at in stored if at.state == AVAILABLE or at.state in BAD)
    other_datasets = sorted(Did(external(its_scope), name) for its_scope, name in json.loads(datasets or "[]"))
    return Placement(scope, "", visibility, tuple(summed), tuple(other_datasets))


def _child_of(sql: KeyedSql) -> tuple[str, str]:
    """Returns the child of a link `c`, in the collation of `nsync_sum`."""
    collation = ' COLLATE "default"' if sql.is_postgresql else ""
    return f"c.child_scope{collation}", f"c.child_name{collation}"


@lru_cache(maxsize=64)
def _first_children(table: str, columns: str, source: str, most: int) -> BoundQuery:
    """Returns the query for the first `most` children in each bound span. Its last column is the
    number of the span."""

    def spell(sql: KeyedSql) -> str:
        child = ", ".join(_child_of(sql))
        from_start = f"{same('c', 'scope', 'name')} AND ({child}) >= (s.start_scope, s.start_name)"
        # PostgreSQL does not end the scan of an index at a pair of values. The LIMIT ends it.
        links = f"{sql.rows} {sql.join_first(table, 'c', from_start, child, most)}"
        is_within = f"(s.end_scope IS NULL OR ({child}) < (s.end_scope, s.end_name))"
        is_child = "d.scope = c.child_scope AND d.name = c.child_name"
        if not sql.is_postgresql:
            rows = f"{links} CROSS JOIN {source} WHERE {is_child} AND {is_within}"
            return f"SELECT {columns}, s.number FROM {rows} ORDER BY s.number, {child}"
        dids = f"CROSS JOIN LATERAL (SELECT {columns} FROM {source} WHERE {is_child} OFFSET 0) f"
        return f"SELECT f.*, s.number FROM {links} {dids} WHERE {is_within} ORDER BY s.number, {child}"

    return BoundQuery(("number bigint", *_SPAN), spell)


def links_sql(sql: KeyedSql) -> str:
    """Returns a query for the children of collections within SPANS. Each of its parts has an end at
    which the scan of an index stops."""
    scope, name = _child_of(sql)
    from_start = f"({scope}, {name}) >= (s.start_scope, s.start_name)"
    start_name = "CASE WHEN s.start_scope = s.end_scope THEN s.start_name ELSE '' END"
    parts = (
        f"s.end_scope IS NULL AND {from_start}",
        f"s.end_scope <> s.start_scope AND {from_start} AND {scope} < s.end_scope",
        f"{scope} = s.end_scope AND {name} >= {start_name} AND {name} < s.end_name",
    )
    columns, in_parent = "c.scope, c.name, c.child_scope, c.child_name, c.child_type", same("c", "scope", "name")
    return " UNION ALL ".join(sql.select(columns, "contents c", f"{in_parent} AND {part}") for part in parts)
