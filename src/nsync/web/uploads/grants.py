"""Refuses an upload of an own user into a scope of another organisation that has not granted it.

Rucio lets its admins write in every scope. Without a grant, the files would be registered here, and
no other instance would ever get them (R5.2).
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from rucio.common.exception import AccessDenied
from sqlalchemy.orm import Session

from nsync.rucio_bridge.tables.scope_names import stored_swaps
from nsync.store import documents, token_key
from nsync.store.transaction import Transaction
from nsync.web.guests.rights import DidName


def check(session: Session, dataset: DidName, new_files: Sequence[DidName], is_new: bool) -> None:
    """Raises AccessDenied unless this instance may attach to `dataset`, make it if it `is_new`,
    and make `new_files`."""
    connection = session.connection()
    charter, key = documents.in_effect(connection), token_key.load(connection)
    me = charter.by_author(key.author) if charter is not None and key is not None else None
    if charter is None or me is None:
        return  # this Rucio is in no federation yet
    rulings, swaps = Transaction(connection, charter).catalogue.rulings, stored_swaps(connection)
    now_ms = time.time_ns() // 1_000_000
    of_dataset = [(dataset, verb) for verb in (("create", "attach") if is_new else ("attach",))]
    for did, verb in [*of_dataset, *((file, verb) for file in new_files for verb in ("create", "replica"))]:
        scope = swaps.get(did.scope, did.scope)
        home = charter.home(scope)
        if home is not None and not (ruling := rulings.may(me, scope, did.name, verb, now_ms)).effective:
            raise AccessDenied(
                f"{did} would not reach other instances: {ruling.reason}; ask {home.name} for: nsync grant add"
                f" {me.name} {scope} write"
            )
