"""Finds the files that have left the namespace, and can return like new ones: packed, in a sheet.

The older statements about such a file stay in the index. None of them has any effect beside the
sheet, so the file is read from that alone. Only the replicas of other instances show again with it.
They get entries of their own, as they would beside any packed file.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Key, Replica, fact_of
from nsync.core.namespace.sheets import Sheet
from nsync.store.catalogue.catalogue import Catalogue


def like_new(
    catalogue: Catalogue, branch: Optional[int], files: Mapping[Did, tuple[Sheet, int]]
) -> dict[Did, list[Key]]:
    """Returns those of `files` of which their sheets on `branch` say all, each with the keys about
    its replicas at other instances. A file is given with its sheet and its index there.

    It must be hidden and have had no content, and it keeps its identity. Only this branch has made
    statements about it, and the sheet repeats those that stand.
    """
    if branch is None:
        return {}
    hidden = files.keys() - catalogue.entries(files).keys()
    hidden -= {did for did, count in catalogue.statements.count_links_to(hidden).items() if count}
    instance = catalogue.charter.name_of(catalogue.branches.by_id[branch].author)
    fitting = {}
    for did, about in catalogue.about(hidden).items():
        sheet, index = files[did]
        values = sheet.statements(index)
        of_others = [key for key in about.slots if key not in values and _is_foreign_replica(key, instance)]
        slots = ((key, slot) for key, slots in about.slots.items() if key not in of_others for slot in slots)
        is_replaced = all(slot.dot.branch == branch and (slot.retract or key in values) for key, slot in slots)
        if is_replaced and all(claim.value == fields.typed(did, values[did]) for claim in about.claims):
            fitting[did] = of_others
    return fitting


def _is_foreign_replica(key: Key, instance: str) -> bool:
    fact = fact_of(key)
    return isinstance(fact, Replica) and fact.rse.instance != instance
