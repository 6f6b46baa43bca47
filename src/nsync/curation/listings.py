"""Lists DIDs by their state: for `nsync did list`, `withheld`, `withdrawn` and `kept`.

A list can have millions of rows. So its rows are read while they are used, from one snapshot that
ends with the last row.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Optional

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation import did_list, did_search, withdrawn_data
from nsync.curation.did_list import DidFilter, ListedDid, Verdicts
from nsync.curation.did_search import SearchCursor, SearchPage
from nsync.curation.withdrawn_data import WithdrawalReport
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.instance.names import no_doi, with_doi
from nsync.instance.open import snapshot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.host.schema_version import unknown_schema
from nsync.rucio_bridge.completeness import CurrentVerdicts
from nsync.rucio_bridge.diagnosis.reasons import OUTGOING, WITHHOLDING, Wait, Waits
from nsync.rucio_bridge.incoming import keeping
from nsync.rucio_bridge.incoming.keeping import KeptFile
from nsync.store.sql.transactions import reading
from nsync.store.withheld import Withheld


def instance_name() -> str:
    """Returns the name of the instance whose data are listed. Raises ConfigError."""
    return config.read_public().me.name


def dids(selection: DidFilter, dialogue: Dialogue) -> Iterator[ListedDid]:
    """Yields the wanted DIDs by scope and name. Warns of a home, scope or DOI that does not
    exist."""
    with snapshot() as tx:
        if selection.home is not None and (text := names.no_member(tx.charter, selection.home)):
            dialogue.warn(text)
        if selection.scope is not None and (text := names.no_scope(tx.connection, tx.charter, selection.scope)):
            dialogue.warn(text)
        if (text := unknown_schema(tx.connection)) is not None:
            dialogue.warn(text)
        if selection.doi is None:
            yield from did_list.dids(tx.connection, tx.charter, selection, _verdicts(tx))
        elif records := with_doi(tx.connection, selection.doi):
            yield from filter(selection.admits, did_list.described(tx.connection, tx.charter, records, _verdicts(tx)))
        else:
            dialogue.warn(no_doi(tx.connection, selection.doi))


def search(part: str, after: SearchCursor) -> SearchPage:
    """Returns the next DIDs that have `part` in their name, as `did_search.page` finds them."""
    with snapshot() as tx:
        return did_search.page(tx.connection, tx.charter, part, after, _verdicts(tx))


def _verdicts(tx: RucioTransaction) -> Verdicts:
    """Returns the source of verdicts. It has none if nsync cannot read the rows of this Rucio."""
    return CurrentVerdicts(tx) if unknown_schema(tx.connection) is None else lambda _: {}


def withheld_values() -> Iterator[Withheld]:
    """Yields what this Rucio has for shared data and cannot share, the oldest first."""
    with snapshot() as tx:
        yield from (wait.row for wait in Waits(tx).why(causes=WITHHOLDING) if wait.row is not None)


def unlisted_waits() -> list[Wait]:
    """Returns the other reasons for which changes here are not published."""
    with snapshot() as tx:
        return list(Waits(tx).why(causes=OUTGOING - WITHHOLDING))


def withdrawn_dids() -> tuple[list[WithdrawalReport], list[WithdrawalReport]]:
    """Returns the withdrawals of this organisation, and those of others whose data are here."""
    with snapshot() as tx:
        return withdrawn_data.report(tx, wall_ms()), withdrawn_data.of_others(tx)


def require_withdrawn(did: Did) -> None:
    """Raises ConfigError unless the local rules on the foreign `did` keep only withdrawn data."""
    with reading(get_engine()) as connection:
        keeping.require_withdrawn(connection, did)


def kept_files(did: Optional[Did], dialogue: Dialogue) -> Iterator[KeptFile]:
    """Yields the copies that replication rules keep although their files left their collections:
    all, or those of the file or collection `did`."""
    charter = config.read_public().charter
    with reading(get_engine()) as connection:
        if did is not None and (text := names.no_did(connection, charter, did)):
            dialogue.warn(text)
        for file in keeping.listing(connection):
            if did is None or str(did) in (file.did, file.rule_did, file.taken_from, file.dataset):
                yield file
