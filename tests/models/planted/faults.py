"""Lists the faults of the mutation tests: what is broken, and which test must find it.

A fault replaces one function of nsync in every module that has it. If you find a way to break a
promise that is not in this list, add it. If no test finds the fault, write one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from nsync import crdt
from nsync.core.catalogue import attachments, collections, cycles, derive, dids, identity, opendata
from nsync.core.catalogue import state as catalogue_state
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.permissions import EFFECTIVE, WAITING, Ruling, Rulings
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attribute
from nsync.crdt import Slot
from nsync.rucio_bridge.capture.outbox_watch import Watch
from nsync.rucio_bridge.diagnosis.drift import compare, packed_rows
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.diagnosis.drift.repair import Repair
from nsync.rucio_bridge.diagnosis.drift.unexpected_rows import UnexpectedRows, group_of
from nsync.rucio_bridge.diagnosis.reasons import Waits
from nsync.rucio_bridge.incoming import inserts, removals
from nsync.rucio_bridge.incoming.applier import Applier
from nsync.rucio_bridge.incoming.attempt import Attempt
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.findings import Refusals
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.incoming.sheet_rows import SheetRows
from nsync.rucio_bridge.outgoing import accepting, bulk_values, new_files, sheet_files, unchanged_files
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.outgoing.sharing import Sharing
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.changed_fields import ChangedFields
from nsync.store.catalogue.statements import Statements
from nsync.store.logs.branches import Branches
from nsync.store.transaction import Transaction
from tests.support.stores.memory_namespace import MemoryState

Patch = pytest.MonkeyPatch


class Fault(NamedTuple):
    """Describes what is broken, how it is broken, and which test must fail then."""

    name: str
    plant: Callable[[Patch], None]
    caught_by: str
    """The module in tests/ and the name of the test, as in `module::test`."""


def function(original: Callable[..., Any], fake: Callable[..., Any]) -> Callable[[Patch], None]:
    """Returns a function that replaces `original` by `fake` in every module of nsync that has it,
    and where nsync runs in memory. The reference stays as it is."""

    def plant(patch: Patch) -> None:
        found = 0
        for module in [
            module for name, module in sys.modules.items() if name.startswith(("nsync.", MemoryState.__module__))
        ]:
            for name, value in list(vars(module).items()):
                if value is original:
                    patch.setattr(module, name, fake)
                    found += 1
        assert found, f"{original.__name__} is not there any more"

    return plant


def method(owner: Any, name: str, fake: Any) -> Callable[[Patch], None]:
    """Returns a function that replaces a method or a constant of `owner`, which must exist."""
    return lambda patch: patch.setattr(owner, name, fake)


def wrapped(
    owner: Any, name: str, change: Callable[[Callable[..., Any]], Callable[..., Any]]
) -> Callable[[Patch], None]:
    """Returns a function that replaces a method by what `change` makes of it."""
    return lambda patch: patch.setattr(owner, name, change(getattr(owner, name)))


# ---- replacements that are longer than one line


def whole_entry(entry: Any, _row: Any) -> Any:
    return entry


def _reopens_at_a_grantee(patch: Patch) -> None:
    """Takes away both guards: that only changed fields are written, and that own closes stay."""
    init = ChangedFields.__init__
    patch.setattr(ChangedFields, "__init__", lambda self, tx, is_captured, _: init(self, tx, is_captured, whole_entry))
    patch.setattr(Attempt, "_closed_by_me", lambda self, dids: set())


def _retracts_of_nobody(slots: Any, past: Any, silences: Any = None) -> list[Slot]:
    return [slot for slot in slots if not slot.retract]


def _grows_by_deps_alone(original: Callable[..., Any]) -> Callable[..., Any]:
    def grow(self: Branches, branch: int, first: int, deps: Any) -> Any:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self, "closure", lambda deps: {mark.branch: mark.seq for mark in deps})
            return original(self, branch, first, deps)

    return grow


def _effective_of_anybody(original: Callable[..., Any]) -> Callable[..., Any]:
    def ruling(self: Rulings, key: Any, slot: Slot) -> Ruling:
        found = original(self, key, slot)
        return found if self.charter.by_author(slot.dot.author) is None else Ruling(EFFECTIVE, "anybody says anything")

    return ruling


def _nothing_waits(original: Callable[..., Any]) -> Callable[..., Any]:
    def ruling(self: Rulings, key: Any, slot: Slot) -> Ruling:
        found = original(self, key, slot)
        return found._replace(validity=EFFECTIVE) if found.validity == WAITING else found

    return ruling


def _oldest_slot(original: Callable[..., Any]) -> Callable[..., Any]:
    def slots(self: Statements, ends: Any, is_wanted: Any, keeps_parts: bool = True) -> Any:
        oldest = [end._replace(seq=seq) for end in ends for seq in range(1, end.seq + 1)]
        self.ops = lambda positions, backwards=False: Statements.ops(self, positions)  # type: ignore[method-assign]
        return original(self, oldest, is_wanted, keeps_parts)

    return slots


def _echo_stays(self: RowWriter, tx: Any, batch: parked.Batch, now_ms: int, *_: Any, **__: Any) -> bool:
    return Materialise(tx).run(batch, now_ms)


def _applies_first(original: Callable[..., Any]) -> Callable[..., Any]:
    def publish(self: Publisher, tx: Any, now_ms: int, *more: Any, **options: Any) -> Any:
        while Applier(self._writer).apply_one(tx, now_ms):
            pass
        return original(self, tx, now_ms, *more, **options)

    return publish


def _commits_between(original: Callable[..., Any]) -> Callable[..., Any]:
    def apply_next(self: Transaction, *args: Any, **options: Any) -> Any:
        applied = original(self, *args, **options)
        if applied is not None:
            self.connection.exec_driver_sql("COMMIT")
            self.connection.exec_driver_sql("BEGIN IMMEDIATE")
        return applied

    return apply_next


def _without_closes(original: Callable[..., Any]) -> Callable[..., Any]:
    def context(self: StatementMaker, *args: Any) -> Any:
        return [s for s in original(self, *args) if not (isinstance(s.key, Attribute) and s.key.field == keys.CLOSED)]

    return context


def _counts_what_is_missing(original: Callable[..., Any]) -> Callable[..., Any]:
    def compared(self: Comparison, page: Any, present: Any) -> Any:
        pairs = original(self, page, present)
        present.update(group_of(fact, self._rse_ids) for fact, (_, row) in pairs.items() if row is None)
        return pairs

    return compared


def _nothing_is_parked(original: Callable[..., Any]) -> Callable[..., Any]:
    def judged(self: Comparison, *arguments: Any, **options: Any) -> Any:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(parked, "among", lambda *_, **__: set())
            return list(original(self, *arguments, **options))

    return judged


def _oldest_hides(orders: Any, hidden: Any = cycles.hidden) -> Any:
    youngest_first = sorted(orders, key=lambda edge: orders[edge], reverse=True)
    return hidden({edge: (place,) for place, edge in enumerate(youngest_first)})


def _closed_by_closes_only(reader: SlotReader, did: Any, slots: Any, state: Any, closed: Any = opendata.closed) -> Any:
    return closed(reader, did, slots, None)


def _newest_state(reader: SlotReader, did: Any, slots: Any) -> Any:
    """Chooses another winner, and reports the conflicts as usual."""
    key = Attribute(did, keys.OPENDATA)
    current = reader.current(key, slots)
    if not current:
        return None, []
    winner = max(current, key=lambda slot: slot.order)
    resolve = "an instance that may publish sets PUBLIC again, having seen the suspension"
    return winner.value, reader.value_conflicts(opendata.STATE_RULE, key, winner, current, resolve)


def _youngest_decides(candidates: Any) -> Any:
    found = sorted(candidates, key=lambda pair: pair[1].statement.order, reverse=True)
    others = {candidate.child_type for _, candidate in found}
    return ("", None) if not found else (found[0][1].child_type + "".join(others - {found[0][1].child_type}), found[0])


CONCURRENCY, CONFLICTS = "rucio_bridge.incoming.test_concurrency", "rucio_bridge.incoming.test_conflicts"
SHEETS, SHARE = "rucio_bridge.outgoing.test_sheets", "rucio_bridge.outgoing.test_shared_rows"
IN_BULK = "rucio_bridge.outgoing.test_runs::test_any_history_ends_the_same_with_runs_and_without"
HISTORIES, INVARIANTS = "models.histories.test_histories", "models.histories.test_invariants"
DRIFTS = "rucio_bridge.diagnosis.test_drift"
COLLECTIONS, OPEN_DATA, DIDS = (f"core.catalogue.{name}" for name in ("test_collections", "test_opendata", "test_dids"))


def _sees_no_archive(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, *what, **how: [] if what == (new_files.ARCHIVES,) else original(self, *what, **how)


def _finds_no_new_link(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *given: (original(*given)[0], [])


def _overlooks_replicas(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda rows, shown: original(rows._replace(locations=()), shown)


def _stages_like_the_first(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, sheets, place: original(self, [one._replace(same=sheets[0].same) for one in sheets], place)


FAULTS = (
    # ---- sheets
    Fault(
        "a private collection is published with the files that it holds",
        method(Sharing, "shared_parents", lambda self, dids: new_files.SharedParents(dids, dids)),
        f"{SHEETS}::test_a_dataset_that_becomes_public_takes_its_files_along",
    ),
    Fault(
        "an audit takes every packed file for unchanged",
        function(unchanged_files.find_unchanged, lambda tx, rows, positions, *_: (set(positions), [])),
        f"{SHEETS}::test_an_audit_of_packed_files_finds_only_what_has_changed",
    ),
    Fault(
        "the outbox forgets all that it says about packed files, also what is gone",
        method(sheet_files, "_IS_DONE", sheet_files._IS_DONE[: sheet_files._IS_DONE.index("AND (n.branch")]),
        f"{SHEETS}::test_an_audit_of_packed_files_finds_only_what_has_changed",
    ),
    Fault(
        "nobody looks whether the files of a sheet fit this Rucio",
        method(SheetRows, "_fits", lambda self, sheet, samples: True),
        f"{SHEETS}::test_a_name_that_this_rucio_does_not_allow_is_parked_with_its_changeset",
    ),
    Fault(
        "sheets that are written together all get the values of the first one",
        wrapped(SheetRows, "_stage", _stages_like_the_first),
        f"{SHEETS}::test_sheets_that_are_written_together_keep_what_each_says[2]",
    ),
    Fault(
        "an archive goes into a sheet, and nobody looks into it",
        wrapped(sheet_files.FilePart, "read", _sees_no_archive),
        f"{SHEETS}::test_sheets_do_not_change_what_is_shared[2]",
    ),
    Fault(
        "a packed file in a new dataset counts as unchanged, and nobody states its link",
        wrapped(new_files, "find_unchanged", _finds_no_new_link),
        f"{IN_BULK}[1001]",
    ),
    Fault(
        "the JSON keys of files in sheets and runs are published without a look at their values",
        method(bulk_values, "_unfit_files", lambda *_: set()),
        f"{IN_BULK}[1001]",
    ),
    Fault(
        "a further replica of a packed file counts as shown",
        wrapped(unchanged_files, "_further", _overlooks_replicas),
        f"{IN_BULK}[1006]",
    ),
    # ---- readings
    Fault(
        "all statements about a key are in effect, not only the maximal ones",
        function(crdt.maximal, lambda slots, past: list(slots)),
        f"{CONCURRENCY}::test_the_home_reopens_what_a_grantee_closed",
    ),
    Fault(
        "a statement has seen all statements with smaller numbers",
        method(Branches, "saw", lambda self, later, earlier: earlier.seq < later.seq),
        f"{CONCURRENCY}::test_an_attachment_that_the_close_had_not_seen_is_hidden_and_listed",
    ),
    Fault(
        "a segment has seen its deps, but not what they had seen",
        wrapped(Branches, "extend_past", _grows_by_deps_alone),
        f"{CONCURRENCY}::test_what_the_closer_saw_through_a_third_instance_it_saw",
    ),
    Fault(
        "segments name no deps",
        method(Transaction, "_choose_deps", lambda self, end, seen: []),
        f"{CONCURRENCY}::test_a_grantees_publication_takes_effect_once_the_home_acknowledged_it",
    ),
    Fault(
        "a retraction silences nothing",
        function(crdt.standing, _retracts_of_nobody),
        f"{CONCURRENCY}::test_the_homes_retract_silences_everyone",
    ),
    Fault(
        "a retraction silences what it has not seen",
        function(crdt.standing, lambda slots, *_, **__: [] if any(s.retract for s in slots) else list(slots)),
        f"{CONCURRENCY}::test_of_an_attachment_added_and_removed_at_once_the_add_wins",
    ),
    Fault(
        "the value with the greatest number is shown, not the newest one",
        function(crdt.newest, lambda slots, past: max(slots, key=lambda slot: slot.dot.seq, default=None)),
        f"{CONCURRENCY}::test_of_two_values_said_at_once_the_newer_shows",
    ),
    Fault(
        "a slot has the oldest effective statement, not the last one",
        wrapped(Statements, "_newest_slots", _oldest_slot),
        f"{CONCURRENCY}::test_what_was_detached_can_be_attached_again",
    ),
    # ---- charter
    Fault(
        "a retraction by a grantee silences the statements of everybody",
        method(Rulings, "silences", lambda self, key, retract, asserted: True),
        f"{CONCURRENCY}::test_a_grantees_retract_silences_only_its_own",
    ),
    Fault(
        "a grantee's close and publication take effect before the home has seen them",
        wrapped(Rulings, "ruling", _nothing_waits),
        f"{CONCURRENCY}::test_a_grantees_publication_takes_effect_once_the_home_acknowledged_it",
    ),
    Fault(
        "the home acknowledges nothing",
        method(Branches, "first_seen", lambda self, by, dot: None),
        f"{CONCURRENCY}::test_a_grantees_retract_waits_for_the_home",
    ),
    Fault(
        "everybody can write in every scope",
        wrapped(Rulings, "ruling", _effective_of_anybody),
        f"{CONCURRENCY}::test_an_instance_without_a_grant_changes_nothing_in_a_scope",
    ),
    # ---- catalogue
    Fault(
        "a close hides no attachment",
        function(collections.attached_too_late, lambda reader, edge, stands, words: False),
        f"{CONCURRENCY}::test_an_attachment_that_the_close_had_not_seen_is_hidden_and_listed",
    ),
    Fault(
        "the earliest stamp decides what content a file has, not its home",
        method(Rulings, "position", lambda self, key, slot: (slot.order,)),
        f"{INVARIANTS}::test_invariant_02_the_bytes_of_a_file_are_one_for_ever",
    ),
    Fault(
        "the last content that an author gave to a file is shown, not the first one",
        method(Statements, "_claims", lambda self, did, its, slots: [slot for slot in slots if not slot.retract]),
        f"{INVARIANTS}::test_invariant_02_a_name_that_was_removed_keeps_its_bytes",
    ),
    Fault(
        "the earliest stamp decides which DID has a DOI, not the owner of the prefix",
        function(opendata.winning_claim, lambda reader, field, asking: min(asking, key=lambda one: one.slot.order)),
        f"{CONFLICTS}::test_of_two_dids_with_one_doi_the_one_that_its_delegate_saw_first_bears_it",
    ),
    Fault(
        "all attachments of a cycle are shown",
        function(cycles.hidden, lambda orders: []),
        f"{CONCURRENCY}::test_of_a_cycle_the_younger_attachment_hides_everywhere",
    ),
    Fault(
        "the oldest attachment of a cycle is hidden, not the youngest one",
        function(cycles.hidden, _oldest_hides),
        f"{CONCURRENCY}::test_of_a_cycle_the_younger_attachment_hides_everywhere",
    ),
    Fault(
        "a new attachment is not checked for cycles",
        function(cycles.affected, lambda changed, below, above: set()),
        f"{CONCURRENCY}::test_of_a_cycle_the_younger_attachment_hides_everywhere",
    ),
    Fault(
        "an attachment is shown though the types do not fit",
        function(collections.type_conflict, lambda edge, parent, child: None),
        f"{INVARIANTS}::test_invariant_01_a_name_has_one_type",
    ),
    Fault(
        "an attachment stays hidden after its DID has arrived",
        function(derive._links_depend_on, lambda entry: None),
        f"{CONCURRENCY}::test_an_attachment_shows_when_its_child_arrives",
    ),
    Fault(
        "a hidden attachment stays hidden after its cycle is gone",
        function(cycles.affected, lambda changed, below, above: set(changed)),
        f"{CONCURRENCY}::test_the_hidden_attachment_of_a_cycle_shows_when_the_cycle_is_gone",
    ),
    Fault(
        "a container can hold datasets and containers together",
        function(collections.mixed_conflicts, lambda reader, candidates, deciding: {}),
        f"{COLLECTIONS}::test_a_container_holds_what_its_oldest_attachment_holds",
    ),
    Fault(
        "the youngest attachment decides what a container holds, not the oldest one",
        function(collections.content, _youngest_decides),
        f"{COLLECTIONS}::test_a_container_holds_what_its_oldest_attachment_holds",
    ),
    Fault(
        "a change of a container never concerns its other attachments",
        method(attachments._Attachments, "_depends_on_siblings", lambda self, parent, its, found: False),
        f"{COLLECTIONS}::test_a_container_holds_the_others_once_the_oldest_are_gone",
    ),
    Fault(
        "a change of a container always concerns all its attachments",
        method(attachments._Attachments, "_depends_on_siblings", lambda self, parent, its, found: True),
        f"{COLLECTIONS}::test_what_a_container_holds_is_not_read_again_when_it_grows",
    ),
    Fault(
        "open data are not closed",
        function(opendata.closed, _closed_by_closes_only),
        f"{COLLECTIONS}::test_what_is_attached_after_a_reopening_of_open_data_is_hidden",
    ),
    Fault(
        "a reopening shows no hidden attachment",
        method(MemoryState, "late_attachments", lambda self, seals: ()),
        f"{COLLECTIONS}::test_after_a_reopening_of_what_is_not_open_data_all_shows",
    ),
    Fault(
        "a close does not look at attachments that are shown",
        method(MemoryState, "_is_late", lambda self, edge, seals: False),
        f"{COLLECTIONS}::test_a_publication_does_not_show_what_the_close_had_hidden",
    ),
    Fault(
        "DIDs of every scope can be attached",
        function(collections.violated_mark, lambda reader, tops, marks: None),
        f"{COLLECTIONS}::test_who_attaches_knowing_that_the_scope_is_not_attachable_attaches_in_vain",
    ),
    Fault(
        "the mark of a scope hides attachments that had not seen it",
        function(collections.violated_mark, lambda reader, tops, marks: next(iter(marks), None)),
        f"{COLLECTIONS}::test_who_attaches_knowing_that_the_scope_is_not_attachable_attaches_in_vain",
    ),
    Fault(
        "attachments stay hidden after the mark of the scope is gone",
        method(derive._Derivation, "_scopes_with_changed_marks", lambda self: []),
        f"{COLLECTIONS}::test_what_a_mark_hid_shows_once_it_is_taken_back_or_set_anew",
    ),
    Fault(
        "a constituent does not wait for its archive",
        function(catalogue_state.other_end, lambda key: getattr(key, "parent", None) or getattr(key, "rse", None)),
        f"{COLLECTIONS}::test_a_constituent_waits_for_its_file_and_its_archive",
    ),
    Fault(
        "the owner of a DOI prefix does not prefer its own DID",
        function(opendata._order, lambda reader, field, slot: (reader.doi_position(str(slot.value), slot), slot.order)),
        f"{OPEN_DATA}::test_a_doi_is_its_delegates_whoever_was_first",
    ),
    Fault(
        "a DOI in lower case is another DOI",
        function(opendata.unique_name, lambda field, value: (field, value)),
        f"{OPEN_DATA}::test_a_doi_is_one_name_in_upper_and_lower_case",
    ),
    Fault(
        "a DOI that becomes free is given only to DIDs that have changed",
        function(dids._claimants, lambda draft, names, known: set()),
        f"{OPEN_DATA}::test_a_doi_that_is_given_up_goes_to_the_next",
    ),
    Fault(
        "the newest of two concurrent open-data states wins, not SUSPENDED",
        function(opendata.state, _newest_state),
        f"{OPEN_DATA}::test_of_public_and_suspended_at_once_suspended_wins_and_it_is_told",
    ),
    Fault(
        "the newest open-data state is written into Rucio, not SUSPENDED",
        function(opendata.state, _newest_state),
        f"{CONCURRENCY}::test_suspended_wins_over_a_concurrent_publication",
    ),
    Fault(
        "the home's removal leaves the open-data state that a grantee had set",
        method(SlotReader, "current", lambda self, key, slots: self.maximal(slots)),
        f"{CONCURRENCY}::test_a_new_dataset_is_not_public_because_a_grantee_had_published_its_name",
    ),
    Fault(
        "of two statements with one stamp, the number decides and not the author",
        method(Slot, "order", property(lambda slot: (slot.stamp, slot.dot.seq, slot.segment))),
        "property.test_concurrent_changes::test_the_author_decides_between_equal_stamps",
    ),
    Fault(
        "no conflict reports a value that was overruled",
        method(SlotReader, "value_conflicts", lambda self, rule, key, winner, tops, resolve: []),
        f"{DIDS}::test_of_values_said_at_once_the_newest_shows_and_the_other_is_told",
    ),
    Fault(
        "the events of a collection are taken from a statement, not computed",
        method(dids, "_OF_CONTENT", ()),
        f"{DIDS}::test_the_events_of_a_collection_are_never_taken_from_a_statement",
    ),
    Fault(
        "replicas with another content than their file are shown",
        function(identity.replica_conflicts, lambda reader, replica, said, its, words, claims: []),
        f"{DIDS}::test_a_replica_is_of_what_its_instance_last_said_the_file_is",
    ),
    # ---- capture
    Fault(
        "private data are shared",
        method(Sharing, "_is_shared", lambda self, *_: True),
        f"{HISTORIES}::test_everything_done_once_keeps_the_promises",
    ),
    Fault(
        "changes of peers are applied before those of users are published",
        wrapped(Publisher, "publish", _applies_first),
        f"{CONCURRENCY}::test_what_users_did_is_said_before_what_came_in_is_written",
    ),
    Fault(
        "what the bridge writes is captured",
        method(RowWriter, "write", _echo_stays),
        f"{CONCURRENCY}::test_what_the_bridge_writes_is_not_captured",
    ),
    Fault(
        "a close is not published again with a new attachment",
        wrapped(StatementMaker, "context", _without_closes),
        f"{CONCURRENCY}::test_what_the_home_attaches_and_closes_again_shows",
    ),
    Fault(
        "nothing is published when open data are closed again",
        function(accepting.with_own_reopenings, lambda tx, shown: shown),
        f"{CONCURRENCY}::test_closing_open_data_again_accepts_what_a_grantee_has_attached",
    ),
    Fault(
        "a grantee cannot take back what waits for the home",
        method(StatementMaker, "_taken_back", lambda self, facts, rows, shown: []),
        f"{CONCURRENCY}::test_a_grantee_takes_back_a_close_that_the_home_has_not_acknowledged",
    ),
    # ---- materialise
    Fault(
        "a changeset and its rows are committed separately",
        wrapped(Transaction, "apply_next", _commits_between),
        f"{CONCURRENCY}::test_a_changeset_whose_rows_fail_is_not_applied_either",
    ),
    Fault(
        "what does not fit is dropped, not parked",
        function(parked.park, lambda *_, **__: True),
        f"{CONFLICTS}::test_a_private_scope_of_the_same_name_parks_the_whole_changeset_and_nothing_else",
    ),
    Fault(
        "a private scope of the same name is overwritten",
        method(EntryChecks, "in_private_scopes", lambda self, facts: {}),
        f"{CONFLICTS}::test_a_private_scope_of_the_same_name_parks_the_whole_changeset_and_nothing_else",
    ),
    Fault(
        "a change of a parked dataset is written without the rest of it",
        function(parked.by_batch, lambda session, wanted: {}),
        f"{CONFLICTS}::test_a_parked_changeset_stays_whole_when_a_part_of_it_changes",
    ),
    Fault(
        "a DID is deleted though local users need it",
        method(removals.Removal, "_ordered_uses", lambda self, dids: {}),
        f"{CONFLICTS}::test_a_local_rule_survives_that_its_data_are_removed",
    ),
    Fault(
        "the bridge of a grantee reopens what its users have closed",
        _reopens_at_a_grantee,
        f"{CONCURRENCY}::test_what_a_grantee_closed_stays_closed_at_the_grantee_while_the_home_is_silent",
    ),
    Fault(
        "the sizes of closed collections are not computed",
        method(CollectionWriter, "recount", lambda self: None),
        f"{HISTORIES}::test_everything_done_once_keeps_the_promises",
    ),
    Fault(
        "foreign replicas are not counted",
        function(inserts.increase, lambda *_, **__: None),
        f"{HISTORIES}::test_everything_done_once_keeps_the_promises",
    ),
    Fault(
        "Rucio's judge is not notified of new attachments",
        method(CollectionWriter, "_queue_rule_evaluation", lambda self: None),
        f"{CONFLICTS}::test_a_local_rule_covers_what_is_attached_later",
    ),
    Fault(
        "the part of a changeset that fits is written without the rest",
        method(Refusals, "add", lambda self, reasons: None),
        "rucio_bridge.incoming.test_changesets::test_what_does_not_fit_is_parked_whole_in_whatever_part_it_comes",
    ),
    Fault(
        "a commit of Rucio does not wake the node",
        wrapped(Watch, "run", lambda run: lambda self, _wake, *_, **__: run(self, lambda: None)),
        "rucio_bridge.capture.test_outbox_watch::test_a_commit_of_rucio_wakes",
    ),
    # ---- drift
    Fault(
        "a row with another value is no drift",
        function(compare.compare_fields, lambda entry, row: []),
        f"{DRIFTS}::test_edits_of_foreign_rows_are_found_and_fixed",
    ),
    Fault(
        "rows that the catalogue does not show are not looked for",
        method(UnexpectedRows, "parts", lambda self, counts: ()),
        f"{DRIFTS}::test_edits_of_foreign_rows_are_found_and_fixed",
    ),
    Fault(
        "a missing row hides an unexpected one",
        wrapped(Comparison, "_mismatches", _counts_what_is_missing),
        f"{DRIFTS}::test_edits_of_foreign_rows_are_found_and_fixed",
    ),
    Fault(
        "the replicas of packed files are not compared",
        method(packed_rows._FileRows, "_suspect_at", lambda *_: []),
        "rucio_bridge.diagnosis.test_packed_rows::test_random_drift_is_found_as_fact_by_fact",
    ),
    Fault(
        "private rows are reported",
        method(Comparison, "_is_reported", lambda self, fact, said, standing, is_shared: True),
        f"{DRIFTS}::test_of_private_rows_nothing_is_told_and_of_parked_ones_only_how_many",
    ),
    Fault(
        "parked rows are reported as drift",
        wrapped(Comparison, "_classified", _nothing_is_parked),
        f"{DRIFTS}::test_of_private_rows_nothing_is_told_and_of_parked_ones_only_how_many",
    ),
    Fault(
        "rows that this instance may publish are reported as drift",
        wrapped(
            Comparison,
            "_standings",
            lambda original: lambda self, said: dict.fromkeys(original(self, said), compare.DRIFT),
        ),
        f"{DRIFTS}::test_own_rows_are_never_fixed_and_are_told_from_what_waits_for_the_node",
    ),
    Fault(
        "no row counts as not published yet",
        method(Waits, "_is_captured", lambda self, fact: False),
        f"{DRIFTS}::test_own_rows_are_never_fixed_and_are_told_from_what_waits_for_the_node",
    ),
    Fault(
        "a row that waits for the home is reported as drift",
        method(Comparison, "outruled", lambda self, statements: set()),
        f"{DRIFTS}::test_what_was_said_here_and_waits_or_lost_is_no_drift",
    ),
    Fault(
        "a repair removes what local users need or have made",
        method(Repair, "_needed_here", lambda self, extra: ()),
        f"{DRIFTS}::test_what_a_local_rule_holds_and_what_a_user_made_is_not_removed",
    ),
)
