"""Checks "in effect" of `nsync did status` against the rows of a peer, and what its readers get."""

from __future__ import annotations

from collections.abc import Iterable
from unittest.mock import patch

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation import did_report
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge.diagnosis.extent import CONTENT_LINKS
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import OLDEST_SERVED, PeerRecord
from tests.models.reference.bridge import DID, LINK, Facts, Model, below, names
from tests.support.databases.instances import Instance
from tests.support.histories import facts


def answer_of(peer: Instance, caller: Instance) -> PeerRecord:
    """Returns what `caller` would store of an exchange with `peer` at this moment."""
    with peer.engine.connect() as connection:
        report = status_report_of(connection, peer.bridge.charter).for_caller(caller.bridge.me)
    heads = tuple(peer.bridge.peer_log.heads())
    return PeerRecord(peer.name, wall_ms(), caller.now_ms, heads=heads, version=OLDEST_SERVED, compared=report)


def statuses(
    at: Instance, peer: Instance, dids: Iterable[Did], links_max: int = CONTENT_LINKS
) -> dict[Did, did_report.DidStatus]:
    """Returns the reports of those `dids` that have statements. With `links_max` 0, each collection
    counts as large. It leaves no trace in the databases."""
    record, found = answer_of(peer, at), {}
    with (
        patch.object(peer_table, "load", lambda _: [record]),
        patch.object(did_report, "CONTENT_LINKS", links_max),
        at.bridge.database.reading() as tx,
    ):
        for did in dids:
            try:
                found[did] = did_report._status(tx, did, did_report._history(tx, did, 200))
            except did_report.NoStatements:
                continue
    return found


def said_in_effect(home: Instance, peer: Instance, dids: Iterable[str], links_max: int) -> set[str]:
    """Returns those of `dids` that the home reports as in effect at the peer."""
    reports = statuses(home, peer, map(facts.did_named, sorted(dids)), links_max)
    return {str(did) for did, report in reports.items() if report.progress.instances[peer.name].effect == "in effect"}


def differing(model: Model, home: Instance, peer: Instance) -> dict[str, Facts]:
    """Returns for each DID what the peer has otherwise than the home's rows, in it or its content,
    and what its readers get wrongly of the DID. The model only says which rows are private; what
    waits for any reason is not."""
    meant = model._replace(files_max=None).after_run()
    wanted, rows = meant.shared | (meant.withheld() & facts.rows_at(home)), facts.rows_at(peer)
    read = facts.found_by_readers(peer, rows) ^ {fact for fact in meant.for_readers() if fact.kind in (DID, LINK)}
    found = {}
    for did in model.ever_shared:
        content = below({did}, wanted | rows, names(wanted | rows) | {did})
        in_rows = {fact for fact in wanted ^ rows if fact.name in content}
        found[did] = frozenset(in_rows.union(fact for fact in read if fact.name == did))
    return found
