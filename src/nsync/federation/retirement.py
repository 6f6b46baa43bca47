"""Retires another instance of this organisation that has stopped for good (ADR 44).

Its keys are revoked at the furthest positions that any peer has. Only an instance can retract its
own RSEs, so the same manifest lists one more key for it, which is valid for just that changeset.
The key and the changeset are the same each time, so an interrupted command can be repeated.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Sequence
from typing import Any, Optional

from sqlalchemy import select, text

from nsync.common.clocks import wall_ms
from nsync.common.failpoints import failpoint
from nsync.common.wording import counted
from nsync.core.charter import amendments, documents
from nsync.core.charter.amendments import Ends
from nsync.core.charter.charter import Instance, Place, author_id
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.segment import EMPTY, Dep, Segment, build_changeset
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Rse, fact_of
from nsync.core.namespace.ops import Retract, encode_op
from nsync.crdt.clock import next_stamp
from nsync.errors import ConfigError
from nsync.federation import grants, stored
from nsync.federation.branch_ends import applied_ends
from nsync.federation.signing import Signing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.signing import SigningKey
from nsync.store import schema
from nsync.store.logs.append import tip_at
from nsync.store.logs.waiting import WaitingChangesets
from nsync.store.peers import peer_table
from nsync.store.peers.peer_progress import peer_progress
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql.long_keys import key_in
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction

CATCH_UP_S_MAX = 90.0
"""How long the command waits for the node to fetch the log of the instance."""
POLL_S = 0.5

_FILES_ONLY_THERE = text(
    """
    WITH gone AS (SELECT rse_id FROM rse_attr_map WHERE key = :origin AND value = :instance)
    SELECT count(*) FROM (
        SELECT DISTINCT r.scope, r.name FROM replicas r JOIN gone ON gone.rse_id = r.rse_id
        WHERE NOT EXISTS (
            SELECT 1 FROM replicas o
            WHERE o.scope = r.scope AND o.name = r.name AND o.state = 'A' AND o.rse_id NOT IN (SELECT rse_id FROM gone)
        )
    ) files
    """
)


def prepare(name: str, signing: Signing, dialogue: Dialogue, curator: Optional[str] = None) -> None:
    """Checks the arguments, and waits until the log of the instance `name` is applied here. Raises
    ConfigError."""
    settings = config.read()
    _check_names(settings, name, curator)
    if signing.export is None and signing.imported is None:
        signing.keys(settings.root_key)  # fails before the wait if there is no root key
    _wait_for_log(settings, name, dialogue)


def retire(
    name: str, signing: Signing, dialogue: Dialogue, storage_gone: bool = False, curator: Optional[str] = None
) -> list[DocumentState]:
    """Revokes the keys of the instance `name`, after `prepare`. `storage_gone` retracts its RSEs,
    and the instance `curator` gets grants to curate in all scopes of the organisation. Raises
    ConfigError."""
    settings = config.read()
    known = stored.known(get_engine())
    entry, segments = _retired_entry(settings, known, name, storage_gone, dialogue)
    made = []
    if entry != amendments.instance_entry(known, name, settings.me.organisation):
        made.append(amendments.manifest_with(known, settings.me.organisation, entry))
    known = stored.save(get_engine(), sign(known, made, signing, settings.root_key, dialogue), settings.key_file)
    stored.record_key(get_engine(), settings.me.name, _last_key(settings, name).public)
    # The manifest takes effect first, since no node stores the segments of an unknown key.
    bridge = bridge_of(settings)
    bridge.adopt(known.text(), wall_ms())
    failpoint("retire-listed")
    for refusal in bridge.peer_log.receive([segment.frame for segment in segments], settings.me.name).refusals:
        raise ConfigError(f"{name} is retired, but its RSEs are still listed: {refusal.text}; run this again")
    failpoint("retire-retracted")
    if curator is not None:
        grants.appoint_curator(bridge, curator, dialogue)
    dialogue.note(f"{name} is retired.")
    return stored.states(known, made)


def _check_names(settings: Settings, name: str, curator: Optional[str]) -> None:
    """Raises ConfigError unless this instance may retire `name`, and `curator` can curate for
    it."""
    known, me = stored.known(get_engine()), settings.me
    stored.require_present(known, me.organisation)
    organisation = names.instance(known.charter(), name).organisation
    if curator is not None:
        curating = names.instance(known.charter(), curator)
        if curating.organisation == organisation or curating.is_closed:
            raise ConfigError(f"--curator {curator}: name an active instance of another member, with a Rucio server")
    if name == me.name:
        raise ConfigError(
            f"{name} is this instance; run this at the instance that takes over (docs/operator/ending.md)"
        )
    if organisation != me.organisation:
        raise ConfigError(
            f"only an instance of {organisation} can retire {name}, and this is {me.name}. An heir runs this on its"
            " sidecar, with RUCIO_CONFIG set to that one's file (docs/operator/ending.md)"
        )


# ---- the end of its log


def _wait_for_log(settings: Settings, name: str, dialogue: Dialogue) -> None:
    """Waits until all that peers have of the instance is applied here, since the rest would become
    void. Raises ConfigError."""
    end_s, reported = time.monotonic() + CATCH_UP_S_MAX, None
    while True:
        charter = stored.known(get_engine()).charter()
        instance = names.instance(charter, name)
        with reading(get_engine()) as connection:
            tx = Transaction(connection, charter)
            obstacle = _unfetched(tx, settings, instance) or _unapplied(tx, settings, instance)
            silent = [peer.name for peer in peer_table.load(connection) if peer.failures and peer.name != name]
        if obstacle is None:
            break
        if time.monotonic() > end_s:
            raise ConfigError(f"nothing is signed: {obstacle}. Keep the node here running, and run this again")
        if obstacle != reported:
            dialogue.note(f"waiting: {obstacle}")
            reported = obstacle
        time.sleep(POLL_S)
    if silent and not instance.is_closed:
        dialogue.warn(
            f"there is no answer from {', '.join(silent)}. Changes of {name} that have arrived only there lose their "
            "effect; 'nsync key rotate --keep SEQ:HASH' makes them valid again"
        )


def _unfetched(tx: Transaction, settings: Settings, instance: Instance) -> Optional[str]:
    """Says why a peer may have more of the logs of `instance`; None if no answering one has."""
    if instance.is_closed:  # its logs end where the manifest says
        return None
    records = {record.name: record for record in peer_table.load(tx.connection)}
    retiring = records.get(instance.name)
    if retiring is None or retiring.since_ms is None:
        return f"the node here has not seen {instance.name} stop answering; stop the node of {instance.name} first"

    peers = {peer.name for peer in tx.charter.instances if not peer.is_closed} - {instance.name, settings.me.name}
    failing = {record.name for record in records.values() if record.failures}
    answering = sorted(peers - failing)
    # Without any other peer, it is enough that the instance has once reported its heads here.
    if not answering and (peers or retiring.heads is None):
        return f"no peer answers, so nobody can tell where the log of {instance.name} ends"

    for name in answering:
        if reason := _peer_may_have_more(tx, records.get(name, PeerRecord(name)), instance, retiring.since_ms):
            return reason
    return None


def _peer_may_have_more(tx: Transaction, peer: PeerRecord, instance: Instance, stopped_ms: int) -> Optional[str]:
    """Says why one peer may have more of the logs of `instance`; None if it has not."""
    # After an earlier report, the peer may still have received something.
    if peer.heads_ms is None or peer.heads_ms < stopped_ms:
        return f"{peer.name} has not reported yet how much it has of the log of {instance.name}"
    authors = {key.author for key in instance.keys}
    if peer_progress(tx.connection, tx.branches, authors, peer.heads).state not in ("same", "behind"):
        return f"{peer.name} has more of the log of {instance.name} than this instance"
    return None


def _unapplied(tx: Transaction, settings: Settings, instance: Instance) -> Optional[str]:
    """Says that changesets of `instance` still wait here, or that the last valid position of a
    revoked key has not arrived; None if all is applied."""
    waiting = {changeset.branch.author for changeset in WaitingChangesets(tx.connection, tx.branches).complete()}
    last_key = _last_key(settings, instance.name).public
    for key in instance.keys:
        if key.key != last_key and tx.branches.is_finished(key.author):
            continue
        if key.author in waiting or (key.key != last_key and tx.branches.missing(key.author, key.ends or ())):
            return f"the log of {instance.name} is not applied here to its end; 'nsync status' shows the progress"
    return None


# ---- the manifest, and the last changeset


def _retired_entry(
    settings: Settings, known: KnownDocuments, name: str, storage_gone: bool, dialogue: Dialogue
) -> tuple[dict[str, Any], list[Segment]]:
    """Returns the entry of the instance with all keys revoked, and the segments that retract its
    RSEs if `storage_gone`. Tells the operator what becomes of its replicas."""
    entry = amendments.instance_entry(known, name, settings.me.organisation)
    entry.pop("rucio", None)  # users would go on asking a host that may get a new owner
    instance, last_key = names.instance(known.charter(), name), _last_key(settings, name)

    segments: list[Segment] = []
    files_only_there = 0
    with reading(get_engine()) as connection:
        tx = Transaction(connection, known.charter())
        ends = _ends_of_old_keys(instance, applied_ends(connection, tx.charter), last_key)
        rses = _rses_of(tx, name)
        if storage_gone and rses:
            segments = _retraction(tx, last_key, rses, ends)
            files_only_there = connection.scalar(_FILES_ONLY_THERE, {"origin": ORIGIN, "instance": name})

    amendments.close_keys(entry, ends)
    dialogue.note(f"What {name} has published stays valid. Anything that it signs from now on has no effect.")
    rse_names = ", ".join(rse.rse for rse in rses)
    if segments:
        dialogue.note(
            f"All members drop the replicas at its RSEs {rse_names}. No file is deleted. For this one change,"
            f" {name} gets one more key, which is revoked at once."
        )
        if files_only_there:
            dialogue.warn(f"NO REPLICA will be left of {counted(files_only_there, 'file')}, suspended data included")
        if instance.with_key(last_key.public) is None:  # an interrupted attempt may have listed it
            entry["keys"].append(documents.key_entry(known.federation, name, last_key))
        end = Place(segments[-1].header.last, segments[-1].hash)
        amendments.close_keys(entry, {author_id(last_key.public): [end]})
    elif rses:
        dialogue.note(
            f"The replicas at its RSEs {rse_names} stay listed, but do not count as copies. --storage-gone removes"
            " them."
        )
    return entry, segments


def _ends_of_old_keys(instance: Instance, applied: Ends, last_key: SigningKey) -> Ends:
    """Returns where each key of `instance` is revoked, except `last_key`: where its log is
    `applied`, unless it is revoked already."""
    ends = {}
    for key in instance.keys:
        if key.key != last_key.public:
            ends[key.author] = applied[key.author] if key.ends is None else key.ends
    return ends


def _last_key(settings: Settings, name: str) -> SigningKey:
    """Derives the key that retracts the RSEs of `name` from the private key of this instance."""
    seed = hashlib.blake2b(name.encode(), key=settings.key.seed, digest_size=32, person=b"nsync retire")
    return SigningKey(seed.digest())


def _rses_of(tx: Transaction, name: str) -> list[Rse]:
    entry = schema.entry.c
    rows = tx.connection.execute(select(entry.key, entry.whole).where(entry.kind == fields.RSE))
    facts = [fact_of(key_in(row)) for row in rows]
    return sorted(fact for fact in facts if isinstance(fact, Rse) and fact.instance == name)


def _retraction(tx: Transaction, key: SigningKey, rses: Sequence[Rse], ends: Ends) -> list[Segment]:
    """Signs the changeset that retracts `rses`, as the first one in the log of `key`. It directly
    follows `ends`, the last valid positions in the logs of the retired instance's old keys."""
    deps, stamps = [], []
    for author, its_ends in ends.items():
        for end in its_ends:
            position = tx.branches.find(author, end)
            assert position is not None, "the logs are applied completely"
            deps.append(Dep(author, end.seq, end.hash))
            stamps.append(tip_at(tx.connection, tx.branches.by_id, position).stamp)
    segments = build_changeset(
        [encode_op([Retract(rse)]) for rse in rses],
        federation=tx.charter.federation,
        author=author_id(key.public),
        tip=EMPTY,
        stamp=next_stamp(0, stamps),  # without the clock, so that each attempt signs the same bytes
        deps=deps,
        sign=key.sign,
    )
    return list(segments)
