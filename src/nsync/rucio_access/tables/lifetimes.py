"""Tells which files keep a copy when all lifetimes have ended (R9.8).

A rule ends with its own lifetime, or with that of its DID, unless it is locked. Then its replicas
get tombstones, also those that had none before the rule. With the last replica of a file, the
reaper erases the file and the closed collections that become empty.
"""

from __future__ import annotations

from collections.abc import Collection
from shlex import quote
from typing import Any, Optional

from sqlalchemy import Row
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.records.doubts import Lifetime
from nsync.rucio_access.host import release
from nsync.rucio_access.host.vouching import ORIGIN
from nsync.rucio_access.tables.accounts import account_of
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
    holds, or is imported. An import counts one lock that no rule has, and that never ends."""
    rule_lasts = has_row("rules", "q", f"q.id = k.rule_id AND {is_lasting_sql('q')} AND {rules}")
    is_held = has_row("locks", "k", f"{same('k', 'scope', 'name', 'rse_id', of='p')} AND {rule_lasts}")
    is_left_alone = f"coalesce(p.lock_cnt, 0) = 0 AND p.tombstone IS NULL AND {unlocked}"
    is_imported = f"p.lock_cnt > (SELECT count(*) FROM locks n WHERE {same('n', 'scope', 'name', 'rse_id', of='p')})"
    is_available = f"{same('p', 'scope', 'name', of=file)} AND CAST(p.state AS VARCHAR(1)) = 'A'"
    return has_row("replicas", "p", f"{is_available} AND (({is_left_alone}) OR {is_held} OR {is_imported})")


def is_kept_sql(file: str) -> str:
    """Returns the condition that a file has a copy which stays. One that was registered here needs
    that copy here. For any other, each copy counts."""
    is_foreign_rse = has_row("rse_attr_map", "a", f"a.rse_id = p.rse_id AND a.key = '{ORIGIN}'")
    is_foreign_file = has_row(
        "dids", "f", f"{same('f', 'scope', 'name', of=file)} AND f.account LIKE '{account_of('%')}'"
    )
    return has_lasting_copy_sql(file, unlocked=f"(NOT {is_foreign_rse} OR {is_foreign_file})")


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


def of_dids(session: Session, dids: Collection[Did]) -> list[Lifetime]:
    """Returns the lifetimes that these DIDs have themselves."""
    columns, source = "d.scope, d.name, d.expired_at", "dids d"
    with using_indexes(session.connection()):
        rows = list(look_up(session, columns, source, ("d.scope", "d.name"), [*map(names_of, dids)]))
    ending = {f"{row.scope}:{row.name}": row.expired_at for row in rows if row.expired_at is not None}
    return [Lifetime(did, as_date(end), f"run: {keeping_did(did)}") for did, end in sorted(ending.items())]


def of_last_rules(session: Session, files: Collection[Did], rse_id: Optional[str] = None) -> list[Lifetime]:
    """Returns the lifetime of the last rule of each file that keeps no copy after it. With
    `rse_id`, only the rules at that RSE are named."""
    of_rule = f"FROM rules r WHERE r.id = l.rule_id AND NOT {is_lasting_sql('r')}"
    did_ends = f"(SELECT y.expired_at FROM dids y WHERE {same('y', 'scope', 'name', of='r')})"
    columns = (
        f"l.scope, l.name, l.rse_id, l.rule_id, (SELECT r.expires_at {of_rule}) AS expires_at,"
        f" (SELECT {did_ends} {of_rule}) AS did_ends, (SELECT r.scope || ':' || r.name {of_rule}) AS did"
    )
    with using_indexes(session.connection()):
        kept = f"d.scope, d.name, {is_kept_sql('d')} AS is_kept"
        rows = look_up(session, kept, "dids d", ("d.scope", "d.name"), [*map(names_of, files)])
        at_stake = [(row.scope, row.name) for row in rows if not row.is_kept]
        locks = list(look_up(session, columns, "locks l", ("l.scope", "l.name"), at_stake))
    locks = [
        lock for lock in locks if lock.did is not None and (rse_id is None or _as_id(rse_id) == _as_id(lock.rse_id))
    ]
    last = {f"{lock.scope}:{lock.name}": lock for lock in sorted(locks, key=end_of_rule)}
    return [
        Lifetime(file, end_of_rule(lock), f"run: {keeping_rule(lock, lock.rule_id, lock.did)}", is_of_rule=True)
        for file, lock in sorted(last.items())
    ]


def end_of_rule(rule: Row[Any]) -> str:
    """Returns when a rule ends, by its columns `expires_at` and `did_ends`."""
    return min(as_date(end) for end in (rule.expires_at, rule.did_ends) if end is not None)


def keeping_rule(rule: Row[Any], rule_id: object, did: str) -> str:
    """Returns the command after which such a rule for `did` does not end."""
    commands = [f"rucio rule update {_as_id(rule_id)} --lifetime none"] if rule.expires_at is not None else []
    commands += [keeping_did(did)] if rule.did_ends is not None else []
    return " && ".join(commands)


def keeping_did(did: str) -> str:
    """Returns the command that takes the lifetime of a DID away."""
    return f"{release.set_command('did metadata')} {quote(did)} --key lifetime --value none"


def as_date(value: object) -> str:
    """Returns the time in a column, to the minute."""
    return f"{str(value)[:16]} UTC"


def _as_id(value: object) -> str:
    return str(value).replace("-", "")
