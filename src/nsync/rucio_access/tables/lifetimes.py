"""Tells which files keep a copy when all lifetimes have ended (R9.8).

A rule ends with its own lifetime, or with that of its DID, unless it is locked. Then its replicas
get tombstones, also those that had none before the rule. With the last replica of a file, the
reaper erases the file and the closed collections that become empty.
"""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store.sql.bound_rows import has_row, same
from nsync.store.sql.queries import using_indexes


def is_lasting_sql(rule: str) -> str:
    """Returns the condition that no lifetime ends a rule. One that is being moved has a lifetime,
    and holds until its successor is complete."""
    did_expires = has_row("dids", "x", f"{same('x', 'scope', 'name', of=rule)} AND x.expired_at IS NOT NULL")
    has_no_end = f"{rule}.expires_at IS NULL AND NOT {did_expires}"
    return f"({rule}.locked IS TRUE OR {rule}.child_rule_id IS NOT NULL OR ({has_no_end}))"


def has_lasting_copy_sql(file: str, rules: str = "TRUE", unlocked: str = "TRUE") -> str:
    """Returns the condition that a file has an available replica `p` which stays: it is locked by a
    lasting rule `q` for which `rules` holds, or has no lock and no tombstone while `unlocked`
    holds."""
    rule_lasts = has_row("rules", "q", f"q.id = k.rule_id AND {is_lasting_sql('q')} AND {rules}")
    is_held = has_row("locks", "k", f"{same('k', 'scope', 'name', 'rse_id', of='p')} AND {rule_lasts}")
    is_left_alone = f"coalesce(p.lock_cnt, 0) = 0 AND p.tombstone IS NULL AND {unlocked}"
    is_available = f"{same('p', 'scope', 'name', of=file)} AND CAST(p.state AS VARCHAR(1)) = 'A'"
    return has_row("replicas", "p", f"{is_available} AND (({is_left_alone}) OR {is_held})")


def without_lasting_copy(
    session: Session, files: Collection[Did], rules: str = "TRUE", locked_at: Collection[str] = (), **values: str
) -> set[Did]:
    """Returns the files that have no such replica. `locked_at` are the ids of the RSEs at which
    they are about to get a lock that will end. `values` are the parameters of `rules`."""
    elsewhere = ":locked_at NOT LIKE '%' || replace(CAST(p.rse_id AS VARCHAR(36)), '-', '') || '%'"
    values = {**values, "locked_at": " ".join(locked_at)}
    with using_indexes(session.connection()):
        columns = f"d.scope, d.name, {has_lasting_copy_sql('d', rules, elsewhere)} AS stays"
        rows = look_up(session, columns, "dids d", ("d.scope", "d.name"), [*map(names_of, files)], False, **values)
        return {Did(external(row.scope), row.name) for row in rows if not row.stays}
