"""Does what curators do with Rucio's own functions, and reads what Rucio and `nsync status` say of
the result."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Optional

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata, replica
from rucio.core.did_meta_plugins.json_meta import JSONDidMeta
from rucio.db.sqla import session as rucio_session
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import decode_op
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings
from nsync.instance.state import InstanceSummary
from nsync.monitoring.checks.outputs import checked_report
from nsync.monitoring.headline import sentence
from nsync.node import follow_up
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store import comparisons, documents, withheld
from nsync.store.comparisons import Verdict
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import OLDEST_SERVED, PeerRecord
from nsync.store.sql.transactions import writing
from nsync.wiring import EXTENSIONS
from tests.support.databases.instances import EXPRESSION, Instance, settle
from tests.support.fixed_keys import KEYS, learn_documents

PUBLIC = OpenDataDIDState.PUBLIC
LOCAL = {"account", "created_at", "updated_at", "closed_at", "is_new", "accessed_at", "access_cnt"}
"""The columns that each Rucio has for itself."""


def key(did: Did) -> dict[str, Any]:
    return {"scope": InternalScope(did.scope), "name": did.name}


def set_meta(at: Instance, did: Did, values: dict[str, Any]) -> None:
    """Sets columns and JSON keys, as Rucio's server does."""
    with at.session() as session:
        for name, value in values.items():
            core_did.set_metadata(**key(did), key=name, value=value, session=session)


def delete_meta(at: Instance, did: Did, name: str) -> None:
    with at.session() as session:
        core_did.delete_metadata(**key(did), key=name, session=session)


def set_open_data(at: Instance, did: Did, **values: Any) -> None:
    with at.session() as session:
        opendata.update_opendata_did(**key(did), **values, session=session)


def keys_of(at: Instance, did: Did) -> dict[str, Any]:
    """Returns the JSON metadata."""
    with at.session() as session:
        return dict(JSONDidMeta().get_metadata(**key(did), session=session))


def columns_of(at: Instance, did: Did) -> dict[str, Any]:
    with at.session() as session:
        found = core_did.get_metadata(**key(did), plugin="DID_COLUMN", session=session)
    return {name: value for name, value in found.items() if name not in LOCAL}


def record_of(at: Instance, did: Did) -> dict[str, Any]:
    """Returns the document, the DOI and the record id."""
    with at.session() as session:
        return {
            "meta": opendata.get_opendata_meta(**key(did), session=session),
            "doi": opendata.get_opendata_doi(**key(did), session=session),
            "record_id": opendata.get_opendata_record_id(**key(did), session=session),
        }


def files_of(at: Instance, did: Did) -> dict[Did, tuple[Any, ...]]:
    with at.session() as session:
        found = list(core_did.list_files(**key(did), session=session))
    return {Did(one["scope"].external, one["name"]): (one["bytes"], one["adler32"]) for one in found}


def can_read(at: Instance, did: Did) -> bool:
    """Tells whether Rucio gives an address for a file."""
    with pytest.MonkeyPatch.context() as patch, at.session() as session:
        patch.setattr(rucio_session, "_ENGINE", at.engine)  # Rucio reads protocols in a session of its own
        patch.setattr(rucio_session, "_MAKER", None)
        return any(one["pfns"] for one in replica.list_replicas([key(did)], session=session))


def exactly(value: Any) -> str:
    """Returns a text that differs even for 1 and 1.0, or 1 and True."""
    return json.dumps(value, sort_keys=True, default=str)


def authors(count: int) -> list[dict[str, str]]:
    """Returns an author list in the form of the CERN portal: some 73 bytes for each."""
    return [{"name": f"Müller {number}, A.", "affiliation": "Some Institute of Physics"} for number in range(count)]


# ---- what nodes do and say


def compare(at: Instance) -> bool:
    """Compares and counts all that is due. Tells whether there was anything to compare."""
    found = False
    while due := follow_up.read(at.bridge, EXTENSIONS):
        at.now_ms += 1
        found |= not follow_up.record(at.bridge, EXTENSIONS, due, at.now_ms).idle
    return found


def settle_and_compare(instances: Sequence[Instance]) -> None:
    settle(instances)
    while sum(map(compare, instances)):
        settle(instances)


def verdict(at: Instance, did: Did) -> Optional[Verdict]:
    with at.engine.connect() as connection:
        return comparisons.verdicts(connection, [did]).get(did)


def causes(instances: Sequence[Instance], did: Did) -> list[Optional[str]]:
    """Returns for each instance why `did` is not complete there; "" if it is."""
    settle_and_compare(instances)
    return [found and found.cause for found in (verdict(one, did) for one in instances)]


def withheld_at(at: Instance) -> list[withheld.Withheld]:
    with at.engine.connect() as connection:
        return list(withheld.listing(connection))


def status(at: Instance, instances: Sequence[Instance]) -> InstanceSummary:
    """Returns what `nsync status` finds after an exchange with the others. Members that are not
    among `instances` are left out."""
    records = []
    for peer in (one for one in instances if one is not at):
        with peer.engine.connect() as connection:
            word, heads = status_report_of(connection, peer.bridge.charter), tuple(peer.bridge.peer_log.heads())
        word = word.for_caller(at.bridge.me)
        records.append(PeerRecord(peer.name, at.now_ms, at.now_ms, heads=heads, version=OLDEST_SERVED, compared=word))
    learn_documents(at.engine)
    with writing(at.engine) as connection:
        documents.put_in_effect(connection, at.name)
    peer_table.PeerTable(at.engine).save(records)
    settings = PublicSettings(at.bridge.me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0)
    with at.engine.connect() as connection:
        found = checked_report(Subject(connection, at.now_ms, settings, LiveNode("", None))).summary
    return found._replace(peers=tuple(peer for peer in found.peers if peer.name in {one.name for one in instances}))


def says(at: Instance, instances: Sequence[Instance]) -> str:
    return sentence(status(at, instances))


def signed(at):
    """Returns all that the logs hold, as it can be searched."""
    return repr([decode_op(op) for frame in at.frames() for op in decode_frame(frame).ops])


def keep_private(at, *keys, misread=None):
    charter, me, sign = at.bridge.charter, at.bridge.me, KEYS[at.name].sign
    at.bridge = Bridge(at.engine, charter, me, sign, verify, EXPRESSION, private_metadata=keys, misread=misread)
    at.bridge.share(["atlas.shared", at.name])


def end_pattern(at, pattern):
    """Does what `nsync bridge allow --metadata` does after its question."""
    with at.bridge.database.writing_rucio(snapshot=False) as tx:
        operations.end_pattern(tx, pattern)
