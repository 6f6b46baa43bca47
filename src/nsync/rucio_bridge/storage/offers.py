"""Remembers how each shared RSE was when it was last inspected, and finds what has changed since.

No trigger tells what a change of an RSE means for its replicas, and no poll finds a deleted
attribute. So the RSEs are compared with this record each time that they may have changed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from hashlib import sha256
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.rucio_access.tables import rse_rows
from nsync.rucio_access.tables.lookup import internal, look_up
from nsync.rucio_access.tables.paths import PathRule
from nsync.rucio_access.tables.rows import REPLICAS, RSE_ID, Rows
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import limits
from nsync.store.sql import named_values

_NAME = "lent RSEs"  # a stored name


class Offer(NamedTuple):
    """Describes an RSE that the operator's expression selects. Of one that it selected once, only
    the name is stored: its replicas may still be shown under that name."""

    name: str
    entry: str = ""
    """The digest of its entry."""
    paths: str = ""
    """The digest of what its paths depend on."""
    reason: Optional[str] = None
    """Why it is not shared, and what to do; None if it is shared."""
    misfit: Optional[list[str]] = None
    """The scope and name of a file that had no single path there."""

    @property
    def is_shared(self) -> bool:
        """Tells whether the RSE is selected, and can be shared."""
        return bool(self.entry) and self.reason is None


def stored(connection: Connection) -> dict[str, Offer]:
    """Returns the record of each RSE, by its id."""
    decoded = json.loads(named_values.read(connection, _NAME) or b"{}")
    return {rse_id: Offer(*values) for rse_id, values in decoded.items()}


def store(connection: Connection, offers: Mapping[str, Offer]) -> None:
    """Replaces all records."""
    named_values.write(connection, _NAME, json.dumps(offers).encode())


def note_misfits(rows: Rows) -> bool:
    """Records the files without a single path that `rows` has met. Tells whether one is new."""
    misfits = {rse_id: list(rule.misfit) for rse_id, rule in rows.path_rules.items() if rule.misfit is not None}
    offers = stored(rows.session.connection()) if misfits else {}
    new = {
        id_: offer._replace(misfit=misfits[id_]) for id_, offer in offers.items() if id_ in misfits and offer.is_shared
    }
    if new:
        store(rows.session.connection(), offers | new)
    return bool(new)


def inspect(rows: Rows, rse_ids: Collection[str], before: Mapping[str, Offer]) -> dict[str, Offer]:
    """Returns the records of these RSEs as they are now."""
    rses = rows.rses(rse_ids)
    offers = {}
    for rse_id, protocols in rse_rows.protocol_rows(rows.session, rse_ids).items():
        rse = rses[rse_id]
        entry, rule = rse_rows.own_entry(rse, protocols), PathRule(rows.session, rse)
        # Only a drain finds a file without a single path. Here that one file is tested again.
        misfit = before[rse_id].misfit if rse_id in before else None
        if misfit is not None and not _is_misfit(rows, rse, rule, *misfit):
            misfit = None
        reason = limits.why_not_shared(rse, entry) or _path_reason(rule, misfit)
        offers[rse_id] = Offer(rse.name, _digest(entry), _digest(rule.inputs()), reason, misfit)
    return offers


def _is_misfit(rows: Rows, rse: LocalRse, rule: PathRule, scope: str, name: str) -> bool:
    replica = [(internal(scope), name, rse.id)]
    for (path,) in look_up(rows.session, "c.path", f"{REPLICAS.name} c", ("c.scope", "c.name", RSE_ID), replica):
        rule.path(scope, name, path)
    return rule.misfit is not None


def _path_reason(rule: PathRule, misfit: Optional[list[str]]) -> Optional[str]:
    if not rule.is_known:
        return (
            f"the node does not know its lfn2pfn_algorithm {rule.algorithm!r}; give the node the policy package and the"
            " [policy] of Rucio's servers"
        )
    if misfit is not None:
        return (
            f"{':'.join(misfit)} has no path there that is the same below the prefix of each protocol; put what differs"
            " into the prefixes (for paths that begin with a slash, root:// needs the prefix '//'), or let only one"
            " protocol be read from outside"
        )
    return None


def _digest(value: Any) -> str:
    return sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()[:16]
