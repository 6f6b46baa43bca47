"""Lists the planted faults of the log, the store and the gossip. Most of them are for the
simulation."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median_low
from typing import Any

from nsync.core.catalogue.state import CatalogueUpdate
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import CharterLines
from nsync.core.charter.permissions import Rulings
from nsync.core.log import admission, branches, segment
from nsync.core.log.heads import Head, Receipt
from nsync.core.namespace import codec
from nsync.crdt.clock import Stamp
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.store.catalogue.did_names import DidNames
from nsync.store.catalogue.packed_files import PackedFiles
from nsync.store.catalogue.statements import Statements
from nsync.store.logs import append, damage, read, waiting
from nsync.store.logs.branches import Branches
from nsync.store.logs.waiting import WaitingChangesets
from nsync.store.transaction import Transaction
from nsync.store.update import updater
from nsync.store.update.deriver import Deriver
from nsync.store.update.pending import PendingState
from nsync.transport import peer_clocks, peer_state
from nsync.transport.http import tls
from nsync.transport.http.request_checks import RequestChecks
from nsync.transport.peer_clocks import PeerClock
from nsync.transport.peer_state import PeerState
from nsync.transport.protocol.request_signature import RequestVerifier
from tests.models.planted.faults import Fault, _nothing_waits, function, method, wrapped

PACKED = "property.test_packed::test_new_files_of_a_sheet_are_shown_by_the_rules"
GROUPS = "property.test_groups::test_the_feed_gives_what_each_changeset_of_a_group_has_changed"
PEERS, DAMAGED = "transport.test_peer_state", "transport.test_damaged_segments"
STORIES = "models.simulation.test_stories::test_beside_faults_of_one_kind"
STORE, ORDERS = "models.simulation.test_store", "models.simulation.test_interleavings"
RESTORED = "rucio_bridge.node.test_restored"
NEVER_MS = 10**12

Original = Callable[..., Any]


def _as_when_it_was_heard(original: Original) -> Original:
    first: dict[int, Any] = {}

    def offset_ms(self: PeerClock, now_ms: int, wall_ms: int) -> Any:
        return first.setdefault(id(self), original(self, now_ms, wall_ms))

    return offset_ms


def _commits_after(original: Original) -> Original:
    def advance(branches: Any, *args: Any) -> None:
        original(branches, *args)
        branches._connection.exec_driver_sql("COMMIT")
        branches._connection.exec_driver_sql("BEGIN IMMEDIATE")

    return advance


def _all_but_the_last(original: Original) -> Original:
    def store(self: Transaction, segments: Any) -> Receipt:
        found = original(self, segments[:-1])
        return Receipt(found.stored + 1, found.refusals)

    return store


def _known_by_place(original: Original) -> Original:
    def store(self: Transaction, segments: Any) -> Receipt:
        have = {head.author: head.seq for head in self.stored_heads()}
        return original(self, [s for s in segments if s.header.last > have.get(s.header.author, 0)])

    return store


def _refusing_what_is_ahead(original: Original) -> Original:
    def waits_for(self: WaitingChangesets, changeset: Any, now_ms: int) -> Any:
        reason = original(self, changeset, now_ms)
        if reason is not None and "ahead of the clock" in reason:
            self.refuse(changeset.branch, reason)
        return reason

    return waits_for


def _waiting_for_no_dep(original: Original) -> Original:
    def waits_for(self: WaitingChangesets, changeset: Any, now_ms: int) -> Any:
        reason = original(self, changeset, now_ms)
        return reason if reason is not None and "ahead of the clock" in reason else None

    return waits_for


def _applied_heads(self: Transaction) -> list[Head]:
    return sorted(Head(*branch.head) for branch in self.heads().values() if branch.head is not None)


def _one_head_each(original: Original) -> Original:
    return lambda self: sorted({head.author: head for head in reversed(original(self))}.values())


def _void_beside_another(original: Original) -> Original:
    """Lets a log be valid only up to its first branches, unless its key is revoked."""

    def counted_until(tree: Any, ends: Any) -> Any:
        left = [branch.first - 1 for branch in tree.values() if branch.parent is not None]
        roots = sum(branch.parent is None for branch in tree.values())
        until = 0 if roots > 1 else min(left, default=branches.OPEN)
        return dict.fromkeys(tree, until) if ends is None else original(tree, ends)

    return counted_until


def _only_foreign(original: Original) -> Original:
    return lambda self, wanted, rses, mine=False: None if mine else original(self, wanted, rses, mine)


def _only_the_newest(original: Original) -> Original:
    return lambda self, organisation: original(self, organisation)[-1:]


def _with_any_ops(frame: bytes, redactions: object = None) -> segment.Segment:
    header, signature, ops = codec.load(frame)
    return segment.Segment(segment.decode_header(header), header, signature, ops)


def _takes_any_stamp(original: Original) -> Original:
    return lambda segment, tip: original(segment, tip._replace(stamp=Stamp(-1, 0)))


def _without_revocations(original: Original) -> Original:
    return lambda self, *args: (given._replace(revocations=()) for given in original(self, *args))


def _never_again(original: Original) -> Original:
    def failed(self: PeerState, now_ms: int, *more: Any, **options: Any) -> PeerState:
        return original(self, now_ms + NEVER_MS, *more, **options)

    return failed


def _any_length(original: Original) -> Original:
    return lambda self, request, bytes_max, streams: original(self, request, 20 << 20, streams)


LOG_FAULTS = (
    # ---- the store
    Fault(
        "the head of a log is committed before the catalogue",
        wrapped(updater, "advance", _commits_after),
        f"{STORIES}[nothing acknowledged is lost and nothing torn by crashes]",
    ),
    Fault(
        "a group forgets the attachments that a close accepts",
        method(PendingState, "late_attachments", lambda *_: ()),
        f"{GROUPS}[a close accepts a late file]",
    ),
    Fault(
        "a group forgets who else claims a name",
        method(PendingState, "claimants", lambda *_: ()),
        f"{GROUPS}[a record id passes to its second claimant]",
    ),
    Fault(
        "the last segment of a batch is acknowledged, but not stored",
        wrapped(Transaction, "store", _all_but_the_last),
        f"{STORIES}[nothing acknowledged is lost and nothing torn by crashes]",
    ),
    Fault(
        "another segment with the same numbers counts as known",
        wrapped(Transaction, "store", _known_by_place),
        f"{STORE}::test_the_second_branch_of_a_fork_does_not_pass_for_the_first",
    ),
    Fault(
        "only applied segments are passed on",
        method(Transaction, "stored_heads", _applied_heads),
        f"{STORIES}[time releases what the clock guard held]",
    ),
    Fault(
        "only the part of a log before its branches is valid",
        function(branches.counted_until, _void_beside_another(branches.counted_until)),
        f"{STORIES}[a restored instance gets back what it had shared]",
    ),
    Fault(
        "a restored Rucio does not get back its own replicas",
        wrapped(Inserts, "replicas", _only_foreign),
        f"{RESTORED}::test_what_a_restored_instance_had_published_comes_back_and_nothing_vanishes",
    ),
    Fault(
        "a peer can detach what users have attached here",
        method(Removal, "own_links", lambda *_: set()),
        f"{RESTORED}::test_what_arrives_deletes_nothing_that_was_made_here",
    ),
    Fault(
        "a branch beyond the limit is refused, even if others have seen it",
        method(append.SegmentWriter, "_is_seen_elsewhere", lambda self, segment: False),
        "store.test_costs::test_a_limit_on_branches_holds_up_nobody_else",
    ),
    Fault(
        "a removal by a grantee takes effect before the home has seen it",
        wrapped(Rulings, "ruling", _nothing_waits),
        f"{ORDERS}::test_what_a_grantee_takes_back_stays_taken_back_in_every_order",
    ),
    # ---- damaged segments
    Fault(
        "a log with a damaged segment is announced as complete",
        method(Branches, "whole_until", lambda self, branch: branch.last),
        f"{DAMAGED}::test_of_a_long_log_little_more_than_what_is_damaged_is_pulled",
    ),
    Fault(
        "any segment of the same author can replace a damaged one",
        function(damage._fits, lambda connection, lines, branch, segment: segment.header.first == branch.damaged),
        f"{DAMAGED}::test_another_segment_that_its_author_signed_does_not_take_the_place",
    ),
    Fault(
        "stored ops are applied without a check",
        function(
            read.signed_ops,
            lambda connection, charter, branch, header: read.ops_of(connection, branch, header.first, header.last),
        ),
        "rucio_bridge.diagnosis.test_damaged_log::test_a_changeset_that_is_damaged_before_it_is_applied_waits_until_it_is_pulled_again",
    ),
    # ---- packed files
    Fault(
        "a file of a sheet counts as new though there are statements about it",
        wrapped(DidNames, "pack", lambda pack: lambda self, *sheet: pack(self, *sheet) and set()),
        f"{PACKED}[one was attached before it came]",
    ),
    Fault(
        "the rules are not asked about the files of a sheet",
        method(Deriver, "_shows_all", lambda self, sheet: True),
        f"{PACKED}[their dataset was closed before]",
    ),
    Fault(
        "only the first file of a sheet is found at its RSE",
        wrapped(Statements, "_links_in", lambda links: lambda self, rows: links(self, [(*row[:2], 0) for row in rows])),
        f"{PACKED}[their RSE goes]",
    ),
    Fault(
        "a packed file stays packed when it changes",
        method(PackedFiles, "unpack", lambda self, packed: None),
        f"{PACKED}[one is detached, and attached again]",
    ),
    Fault(
        "the statements about packed files are not found",
        method(Statements, "packed_ops", lambda self, anchors: {}),
        f"{PACKED}[one gets a field later]",
    ),
    Fault(
        "every file is taken for new, so nobody looks for the entries of its links",
        method(DidNames, "without_new", lambda self, facts: []),
        f"{PACKED}[their RSE goes]",
    ),
    Fault(
        "the links to what comes or goes are not derived afterwards",
        wrapped(CatalogueUpdate, "derived", lambda derived: lambda self, ends: derived(self, ())),
        f"{PACKED}[their RSE goes]",
    ),
    # ---- admission and delivery
    Fault(
        "signatures are not checked",
        function(segment.check_signature, lambda *_: None),
        f"{STORIES}[a hostile instance changes nothing for the others]",
    ),
    Fault(
        "ops are not compared with the hash in the signed header",
        function(segment.decode_frame, _with_any_ops),
        "core.log.test_admission::test_who_leaves_out_cuts_or_alters_an_op_is_refused",
    ),
    Fault(
        "a segment can have an earlier stamp than the one before it",
        function(admission.admit, _takes_any_stamp(admission.admit)),
        f"{STORIES}[a hostile instance changes nothing for the others]",
    ),
    Fault(
        "deps are not checked",
        function(admission.check_deps, lambda *_: None),
        f"{STORE}::test_what_follows_a_refused_changeset_fares_the_same_in_any_order",
    ),
    Fault(
        "changesets do not wait for their deps",
        wrapped(WaitingChangesets, "waits_for", _waiting_for_no_dep),
        "models.simulation.test_store::test_what_names_a_branch_that_is_not_here_yet_waits_for_it",
    ),
    Fault(
        "segments name no deps",
        method(Transaction, "_choose_deps", lambda self, end, seen: []),
        f"{STORIES}[segments arrive in any order and often]",
    ),
    # ---- branches and rights
    Fault(
        "only one branch of a log is passed on",
        wrapped(Transaction, "stored_heads", _one_head_each),
        f"{STORE}::test_the_second_branch_of_a_fork_does_not_pass_for_the_first",
    ),
    Fault(
        "a grant cannot be revoked",
        wrapped(Rulings, "_grants", _without_revocations),
        f"{STORE}::test_what_a_home_had_not_seen_when_it_revoked_a_grant_is_void",
    ),
    Fault(
        "what a revoked key signs after its last valid position stays valid",
        function(branches.counted_until, lambda tree, ends: dict.fromkeys(tree, branches.OPEN)),
        f"{STORE}::test_what_a_log_says_after_the_end_that_the_charter_names_is_shown_no_more",
    ),
    # ---- clocks
    Fault(
        "a segment with a stamp in the future is refused, not kept",
        wrapped(WaitingChangesets, "waits_for", _refusing_what_is_ahead),
        f"{STORIES}[time releases what the clock guard held]",
    ),
    Fault(
        "a segment with a stamp in the future is applied at once",
        method(waiting, "AHEAD_MS_MAX", NEVER_MS),
        f"{STORIES}[time releases what the clock guard held]",
    ),
    # ---- gossip
    Fault(
        "one of two peers can keep an instance from signing",
        function(peer_clocks.median_high, median_low),
        f"{PEERS}::test_half_of_the_peers_keep_nobody_from_signing",
    ),
    Fault(
        "a clock that was corrected counts as wrong until the peers are asked again",
        wrapped(PeerClock, "offset_ms", _as_when_it_was_heard),
        f"{PEERS}::test_when_the_clock_here_is_put_right_it_is_right_at_once",
    ),
    Fault(
        "after a jump of the clock, a peer is not polled for days",
        method(peer_state, "BACKOFF_MS_MAX", NEVER_MS),
        f"{PEERS}::test_no_pause_outlasts_a_clock_that_jumped",
    ),
    Fault(
        "a charter is valid when one organisation has signed it",
        method(KnownDocuments, "_is_valid", lambda *_: True),
        "core.charter.test_documents::test_half_is_not_enough_and_signatures_add_up",
    ),
    Fault(
        "a key is no longer valid if the newest manifest leaves it out",
        wrapped(KnownDocuments, "_ranked", _only_the_newest),
        "core.charter.test_documents::test_a_manifest_that_leaves_out_a_key_revokes_nothing",
    ),
    Fault(
        "the longest chain of charters wins, even without the version by which an organisation joined",
        method(CharterLines, "keeps_member", lambda *_: True),
        "core.charter.test_documents::test_nobody_goes_back_behind_the_version_by_which_he_joined",
    ),
    Fault(
        "a document beyond the limit is refused, even if a segment needs it",
        method(Transaction, "unknown_authors", lambda self: set()),
        f"{STORE}::test_nobody_holds_up_anothers_log_by_filling_the_room_for_his_documents",
    ),
    Fault(
        "a peer that failed once is not tried again",
        wrapped(PeerState, "failed", _never_again),
        f"{STORIES}[cut links heal]",
    ),
    # ---- the transport
    Fault(
        "every TLS key is accepted for a peer",
        function(tls.is_pinned, lambda certificate, pins: True),
        "transport.test_tls::test_another_key_gets_no_request",
    ),
    Fault(
        "the nonce of a request is not remembered",
        method(RequestVerifier, "_check_nonce", lambda self, name, nonce, now_ms: None),
        "transport.test_limits::test_a_request_that_is_sent_twice_is_answered_once",
    ),
    Fault(
        "the body of a request can have any length",
        wrapped(RequestChecks, "admit_member", _any_length),
        "transport.test_limits::test_a_body_has_its_limit_also_when_it_does_not_say_its_length",
    ),
)
