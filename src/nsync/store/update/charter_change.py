"""Applies a new version of the charter to the catalogue. Statements may become or cease to be
valid: those in scopes that got a home, and those in logs whose key was revoked (R5.1).

The cost grows with the number of ops in these logs. If a prefix of scopes or DOIs was delegated for
the first time, all logs are read.
"""

from __future__ import annotations

from typing import Any, Callable

from nsync.core.charter.charter import Charter
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import scope_of
from nsync.store import schema
from nsync.store.catalogue.acknowledgements import decider_rows
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.update.affected import counted_logs
from nsync.store.update.deriver import Deriver
from nsync.store.update.indexer import who_decides
from nsync.store.update.updater import Updater

PART_OPS = 4096
"""How many ops are read at once."""


def adopt(state: Catalogue, charter: Charter) -> None:
    """Judges by `charter` in place of the present one, and adds the facts whose entries change to
    `state.changes`."""
    before, old = counted_logs(state.branches, everybody=True), state.branches.charter
    state.branches.use_charter(charter)
    state.renew_rulings()
    updater = Updater(state)
    moved = tuple({prefix for prefix, _ in _homes(charter) ^ _homes(old)})
    if moved:
        _index_again(updater.deriver, lambda key: (scope_of(key) or "").startswith(moved))
    if _dois(charter) != _dois(old):
        _index_again(updater.deriver, lambda key: bool(key[:2] == (fields.ATTRIBUTE, fields.DOI)))
    updater.update(before)


def _index_again(deriver: Deriver, concerns: Callable[[Any], bool]) -> None:
    """Adds all keys that `concerns` selects to the changed keys, and stores again who decides about
    them. `concerns` gets a key in its wire form."""
    state = deriver.catalogue
    for branch in state.branches.by_id.values():
        for low in range(branch.first, branch.applied + 1, PART_OPS):
            positions = [LogPosition(branch.id, seq) for seq in range(low, min(low + PART_OPS - 1, branch.applied) + 1)]
            decided: list[tuple[str, int, int]] = []
            for position, op in state.statements.ops(positions):
                concerned = [key for key in op.values if concerns(key)]
                if concerned:
                    deriver.changed_keys.update(concerned)
                    homes, _ = who_decides(state.charter, op.values, state.charter.name_of(branch.author))
                    decided += decider_rows(homes, position, op.values)
            bulk_insert(state.connection, schema.decider.name, ("home", "branch", "seq"), decided, skip_known=True)


def _homes(charter: Charter) -> set[tuple[str, str]]:
    return {(prefix, organisation.name) for organisation in charter.organisations for prefix in organisation.scopes}


def _dois(charter: Charter) -> set[tuple[str, str]]:
    return {(prefix, organisation.name) for organisation in charter.organisations for prefix in organisation.dois}
