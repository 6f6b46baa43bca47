"""Lists the tables and columns of Rucio whose changes nsync *captures*, which means that it notes
the changed rows in the outbox. Triggers (`triggers`), audits (`audit`) and polls (`polling`) all
use this list.

Only the names of rows are captured. The drain reads the rows again, so the order of changes does
not matter, and a change that is undone before the drain has no effect.

Rows are captured if they may be shared: those in shared scopes, and those of DIDs that the
catalogue shows. Open-data rows are all captured, since PUBLIC shares what was private. So are all
RSEs. An update is captured only if it changes a listed column, or whether Rucio's reaper may
delete a replica (R7.16). In the end the drain decides what is shared.

The module also defines the rows of the outbox, and names facts by such rows (`outbox_row`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Scope
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, DOIS, OPEN, RECORD_TABLE, has_table
from nsync.rucio_access.tables.replica_marks import is_protected_sql
from nsync.rucio_access.tables.rse_names import FORMER
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store.sql.bound_rows import has_row

DID, ATTACHMENT, REPLICA, RSE, SCOPE, CONSTITUENT = "did", "attachment", "replica", "rse", "scope", "constituent"
CLOSURE, RANGE, CORRECTED = "closure", "range", "corrected"
"""The kinds of outbox rows, with what their columns a, b, c and d name:

  did          scope, name
  attachment   scope, name, child scope, child name
  constituent  scope and name of the archive, scope and name of the file
  replica      scope, name, RSE id
  rse          RSE id
  scope        scope
  closure      scope, name: a DID with all that is in it
  range        scope, two names: all DIDs after the first name, up to the second one
  corrected    scope and name of a file that an import has corrected, and those of its record

No trigger writes the last three kinds. They come from audits, from commands such as a withdrawal,
and from imports. The ids of RSEs have no dashes.

A change of a DID's metadata or open data is captured as the DID. After a change of an RSE,
`shared_rses` finds out which RSEs are shared.
"""


class CapturedTable(NamedTuple):
    """Says what is captured of one of Rucio's tables."""

    table: str
    kind: str
    names: Sequence[str]
    """The columns that name a row."""
    columns: Sequence[str]
    """The columns whose update is captured."""
    shared: str
    """The SQL condition for a row that may be shared. `{row}` stands for the row, `{schema}`
    for the schema of nsync's tables: empty, or with a dot at its end."""
    condition: str = ""
    """An SQL condition on `{row}`. An update is also captured if it makes that true or false."""

    @property
    def events(self) -> tuple[str, ...]:
        return ("INSERT", "DELETE", "UPDATE") if self.columns else ("INSERT", "DELETE")

    @property
    def has_private_dids(self) -> bool:
        """Whether the table grows with private data, so that it must not be scanned. `ScopeRows`
        reads only its shared rows (R7.14)."""
        return self.shared in (_SHARED, _MIRRORED)

    def insert_names(self, where: str, rows: str = "") -> str:
        """Returns the INSERT that puts the names of all rows `r` for which `where` holds into the
        outbox. They are those of the table, or of the subquery `rows`."""
        names = ", ".join(
            f"replace(CAST(r.{n} AS VARCHAR(36)), '-', '')" if n in _UUIDS else f"r.{n}" for n in self.names
        )
        into = f"INSERT INTO nsync_outbox (kind, {', '.join('abcd'[: len(self.names)])})"
        return f"{into} SELECT '{self.kind}', {names} FROM {rows or self.table} r WHERE {where}"


_LINK = "c.scope = o.a AND c.name = o.b AND c.child_scope = o.c AND c.child_name = o.d"
_ROWS = {
    **dict.fromkeys((DID, CLOSURE), "dids c WHERE c.scope = o.a AND c.name = o.b"),
    ATTACHMENT: f"contents c WHERE {_LINK}",
    CONSTITUENT: f"archive_contents c WHERE {_LINK}",
    REPLICA: "replicas c WHERE c.scope = o.a AND c.name = o.b"
    " AND replace(CAST(c.rse_id AS VARCHAR(36)), '-', '') = o.c",
}
_FOUND = (f"WHEN '{kind}' THEN (SELECT 1 FROM {row} LIMIT 1) = 1" for kind, row in _ROWS.items())
ROW_IS_THERE = f"CASE o.kind {' '.join(_FOUND)} END"
"""The SQL condition that Rucio has the row which a row `o` of the outbox names. With LIMIT,
PostgreSQL looks it up, and never reads the whole table."""

OutboxRow = tuple[Optional[str], ...]
"""Stands for a row of the outbox: kind, a, b, c, d."""


def outbox_row(fact: Fact, instance: str, rses: Mapping[str, str]) -> Optional[OutboxRow]:
    """Returns the row of the outbox that names `fact`; None if another instance owns the row of the
    fact. `rses`: ids by name, without dashes.

    `[nsync] scope_map` can give a foreign scope another name in this Rucio (R7.6). Of such a scope
    only replicas are published, so only their scope is translated (`swapped`).
    """
    if isinstance(fact, Scope):
        return (SCOPE, fact.scope, None, None, None)
    if isinstance(fact, Did):
        return (DID, *fact.names, None, None)
    if isinstance(fact, (Attachment, Constituent)):
        return (ATTACHMENT if isinstance(fact, Attachment) else CONSTITUENT, *fact.names)
    rse = fact.rse if isinstance(fact, Replica) else fact
    if rse.instance != instance:
        return None
    rse_id = rses.get(rse.rse, FORMER + rse.rse)  # if no RSE has the name any more, there is no id
    if isinstance(fact, Replica):
        return (REPLICA, swapped(fact.did.scope), fact.did.name, rse_id, None)
    return (RSE, rse_id, None, None, None)


def rse_ids(connection: Connection) -> Mapping[str, str]:
    """Returns the ids of all RSEs by name, as the outbox has them."""
    return {name: str(rse_id).replace("-", "") for name, rse_id in connection.execute(text("SELECT rse, id FROM rses"))}


_UUIDS = ("id", "rse_id")
_DID = ("scope", "name")
_EDGE = ("scope", "name", "child_scope", "child_name")
_IDENTITY = ("did_type", "is_open", "bytes", "adler32", "md5")
_FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_RSE = (
    *("rse", "deterministic", "deleted", "rse_type", "volatile", "staging_area"),
    *("availability_read", "availability_write", "availability_delete", "qos_class"),
)
"""The columns that are shared, or that the expression for shared RSEs may name. The other
columns are attributes too, and are captured as such."""
_PROTOCOL = (
    *("scheme", "hostname", "port", "prefix", "impl", "extended_attributes"),
    *("read_lan", "read_wan", "third_party_copy_read"),
)

# None of these is an EXISTS. For that, PostgreSQL may read the whole table into a hash, and a
# trigger keeps the plan of its first call for all later statements of the session.
_IN_SHARED_SCOPE = has_row("{schema}nsync_shared_scope", "s", "s.scope = {row}.scope")
_SHOWN = has_row("{schema}nsync_did", "e", "e.scope = {row}.scope AND e.name = {row}.name AND e.type IS NOT NULL")
_SHARED = f"({_IN_SHARED_SCOPE} OR {_SHOWN})"
_SHOWN_AS_MAPPED = has_row(
    "{schema}nsync_did",
    "e",
    "e.scope = (SELECT m.scope FROM {schema}nsync_scope_name m WHERE m.local = {row}.scope)"
    " AND e.name = {row}.name AND e.type IS NOT NULL",
)
_MIRRORED = f"({_IN_SHARED_SCOPE} OR {_SHOWN} OR {_SHOWN_AS_MAPPED})"
"""The condition for replicas, which are shared also where their scope has another name: cms may
mirror files of atlas in a scope that it has mapped to a local name."""
_ALL = "1 = 1"

# The table for record ids and the columns in `later_columns.HERE` exist only in some releases of
# Rucio. `CAPTURED` lists what this one has.
_TABLES = (
    CapturedTable("scopes", SCOPE, ("scope",), (), _IN_SHARED_SCOPE),
    CapturedTable("dids", DID, _DID, (*_IDENTITY, *_FLAGS, *fields.METADATA, *later_columns.HERE), _SHARED),
    CapturedTable("did_meta", DID, _DID, ("meta",), _SHARED),
    CapturedTable("contents", ATTACHMENT, _EDGE, (), _SHARED),
    CapturedTable("archive_contents", CONSTITUENT, _EDGE, (), _SHARED),
    CapturedTable(
        "replicas", REPLICA, (*_DID, "rse_id"), ("state", "path", "bytes"), _MIRRORED, is_protected_sql("{row}")
    ),
    CapturedTable(OPEN.name, DID, _DID, ("state",), _ALL),
    CapturedTable(DOIS.name, DID, _DID, ("doi",), _ALL),
    CapturedTable(RECORD_TABLE, DID, _DID, ("record_id",), _ALL),
    CapturedTable(DOCUMENTS.name, DID, _DID, ("meta",), _ALL),
    CapturedTable("rses", RSE, ("id",), _RSE, _ALL),
    CapturedTable("rse_protocols", RSE, ("rse_id",), _PROTOCOL, _ALL),
    CapturedTable("rse_attr_map", RSE, ("rse_id",), ("value",), _ALL),
)
CAPTURED = tuple(table for table in _TABLES if has_table(table.table))
