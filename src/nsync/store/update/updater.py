"""Applies a changeset to the index, the pasts, the head of its log and the catalogue (R3.3, R4.4),
or a new charter to the catalogue (R5.1).

The statements of a changeset are indexed, and their keys are collected. So are the keys of the
older statements that it affects. Then the entries of these keys are derived.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Callable, Optional

from more_itertools import chunked

from nsync.common.failpoints import failpoint
from nsync.core.charter.charter import Charter
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import Header, encode_header, header_hash
from nsync.core.namespace import fields
from nsync.core.namespace.keys import scope_of
from nsync.store import schema
from nsync.store.catalogue import rules_version, sizes
from nsync.store.catalogue.acknowledgements import decider_rows
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs import read
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.logs.waiting import StoredChangeset
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.update.affected import AffectedKeys, CountedLogs, counted_logs
from nsync.store.update.deriver import Deriver
from nsync.store.update.indexer import Indexer, who_decides

PART_STATEMENTS = 1 << 15
"""After how many statements of a changeset the catalogue is updated, within the same transaction.
So only these are in memory at once; fewer if they have more than `sizes.PART_BYTES`."""


class Updater:
    """Makes one change of the catalogue. The facts whose entries change come to its `changes`."""

    def __init__(self, catalogue: Catalogue, ahead: Optional[read.OpsAhead] = None) -> None:
        self._signed_ops = partial(read.signed_ops, catalogue.connection) if ahead is None else ahead.signed_ops
        self.catalogue, self.connection, self.branches = catalogue, catalogue.connection, catalogue.branches
        self.deriver = Deriver(catalogue)
        self.affected = AffectedKeys(self.deriver)

    def apply(self, changeset: StoredChangeset, deps: Sequence[list[LogPosition]], derives: bool) -> int:
        """Applies `changeset`, whose segments have these `deps`. Returns how many of its statements
        are void. Without `derives`, the catalogue stays as it is until a rebuild."""
        deriver = self.deriver if derives else None
        void_count = part_bytes = 0
        valid_before, indexer = counted_logs(self.branches), Indexer(self.catalogue, deriver)
        for (branch, header), positions in zip(changeset.segments, deps):
            newly_seen = self.branches.extend_past(branch.id, header.first, positions)
            self.affected.add_seen(branch, newly_seen)
            ops = self._signed_ops(self.branches.charter, branch.id, header)
            with collector_paused():
                indexer.index_segment(branch, header, ops)
            part_bytes += sum(map(len, ops))
            ends_part = header.commit or indexer.statement_count >= PART_STATEMENTS or part_bytes >= sizes.PART_BYTES
            if ends_part:
                failpoint("log-slots-joined")
            # The head moves before the rules run, since they know only what is applied.
            advance(self.branches, branch, header)
            if not ends_part:
                continue
            failpoint("log-head-advanced")
            if derives:
                self._derive_part(valid_before, indexer)
            else:
                rules_version.mark_behind(self.connection)
            void_count += indexer.count_void()
            part_bytes = 0
            valid_before, indexer = counted_logs(self.branches), Indexer(self.catalogue, deriver)
        return void_count

    def _derive_part(self, valid_before: CountedLogs, indexer: Indexer) -> None:
        """Derives what `indexer` has read. Runs come last: whether one needs the rules depends on
        what the other statements have left packed and shown."""
        self.update(valid_before, indexer.revocations)
        self.affected.add_seen_runs()
        indexer.index_runs()
        if self.deriver.changed_keys:
            self.deriver.run()

    def update(self, before: CountedLogs, revocations: Iterable[LogPosition] = ()) -> None:
        """Derives the collected keys, and those that newer rules, `revocations` or revoked keys
        affect. `before` is what `counted_logs` returned before the change."""
        self.deriver.changed_keys |= rules_version.outdated_keys(self.connection, self.catalogue.statements)
        self.catalogue.renew_rulings()
        for position in revocations:
            self.affected.add_revoked(position)
        self.affected.add_recounted(before)
        self.deriver.run()


def advance(branches: Branches, branch: BranchRow, header: Header) -> None:
    """Moves the head of a branch to the end of a segment."""
    stamp = {"applied_stamp_ms": header.stamp.ms, "applied_stamp_logical": header.stamp.logical}
    branches.change(branch.id, applied=header.last, applied_hash=header_hash(encode_header(header)), **stamp)


# ---- a new version of the charter

PART_OPS = 4096
"""How many ops are read at once."""


def adopt(state: Catalogue, charter: Charter) -> None:
    """Judges by `charter` instead of the present one, and adds the facts whose entries change to
    `state.changes`.

    Statements may become or cease to be valid: those in scopes that got a home, and those in logs
    whose key was revoked. The cost grows with the number of ops in these logs. If a prefix of
    scopes or DOIs was delegated for the first time, all logs are read.
    """
    valid_before, old_charter = counted_logs(state.branches, everybody=True), state.branches.charter
    state.branches.use_charter(charter)
    state.renew_rulings()
    updater = Updater(state)
    moved_prefixes = tuple({prefix for prefix, _ in _homes(charter) ^ _homes(old_charter)})
    if moved_prefixes:
        _index_again(updater.deriver, lambda key: (scope_of(key) or "").startswith(moved_prefixes))
    if _dois(charter) != _dois(old_charter):
        _index_again(updater.deriver, lambda key: bool(key[:2] == (fields.ATTRIBUTE, fields.DOI)))
    updater.update(valid_before)


def _index_again(deriver: Deriver, concerns: Callable[[Any], bool]) -> None:
    """Adds all keys that `concerns` selects to the changed keys, and stores again who decides about
    them. `concerns` gets a key in its wire form."""
    state = deriver.catalogue
    for branch in state.branches.by_id.values():
        for seqs in chunked(range(branch.first, branch.applied + 1), PART_OPS):
            positions = [LogPosition(branch.id, seq) for seq in seqs]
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
