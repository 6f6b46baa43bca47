"""Shows that Rucio loses a key of JSON metadata if two calls set different keys of one DID.

It needs only Rucio on PostgreSQL. Run it with the RUCIO_CONFIG of a test database, to which it adds
a scope and a dataset. It prints the keys that the dataset has at the end:

    right:         first old second
    Rucio 41.5.1:  old second
"""

import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import add_did, get_metadata, set_metadata
from rucio.core.scope import add_scope
from rucio.db.sqla.constants import DatabaseOperationType, DIDType
from rucio.db.sqla.session import db_session
from sqlalchemy import text

ROOT, SCOPE, NAME = InternalAccount("root"), InternalScope(f"bug{uuid4().hex[:8]}"), "dataset"
BLOCKS_ANOTHER = text("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))")


def set_key(key: str) -> None:
    with db_session(DatabaseOperationType.WRITE) as session:
        set_metadata(SCOPE, NAME, key, "value", session=session)


def main() -> None:
    with db_session(DatabaseOperationType.WRITE) as session:
        add_scope(SCOPE, ROOT, session=session)
        add_did(SCOPE, NAME, DIDType.DATASET, ROOT, session=session)
    set_key("old")

    with ThreadPoolExecutor() as other_user, db_session(DatabaseOperationType.WRITE) as session:
        set_metadata(SCOPE, NAME, "first", "value", session=session)
        second_call = other_user.submit(set_key, "second")
        # The first call commits only when the second one waits for it, so the order is certain.
        while not second_call.done() and session.execute(BLOCKS_ANOTHER).first() is None:
            time.sleep(0.01)
    second_call.result()

    with db_session(DatabaseOperationType.READ) as session:
        print(*sorted(get_metadata(SCOPE, NAME, plugin="JSON", session=session)))


if __name__ == "__main__":
    main()
