"""Finds the older statements that a changeset or a new charter affects: those of other
organisations that their home now sees, those whose grant is revoked, and those that a revoked key
loses."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Optional

from sqlalchemy import select

from nsync.core.charter.charter import organisation_of
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import scope_of
from nsync.store import schema
from nsync.store.catalogue.acknowledgements import only_revokes
from nsync.store.catalogue.run_index import run_in
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql import query_cache
from nsync.store.sql.queries import chunks
from nsync.store.update import run_check
from nsync.store.update.deriver import Deriver

PART_OPS = 4096
"""How many ops are read at once."""

CountedLogs = Mapping[bytes, Mapping[int, int]]
"""How far each branch of each log is valid, by author (`Branches.counted_until`)."""

NewlySeen = Mapping[int, tuple[int, int]]
"""What a segment sees in addition, by branch (`Branches.extend_past`)."""

_DECIDER = schema.decider.c


def counted_logs(branches: Branches, everybody: bool = False) -> CountedLogs:
    """Returns how far the logs are valid before a change, for `add_recounted`. While a key is
    valid, its log loses nothing unless the charter changes. So only revoked keys are included,
    unless `everybody` is set."""
    keys = [
        key for instance in branches.charter.instances for key in instance.keys if everybody or key.ends is not None
    ]
    return {key.author: branches.counted_until(key.author) for key in keys}


class AffectedKeys:
    """Hands the keys of affected statements to a deriver."""

    def __init__(self, deriver: Deriver) -> None:
        self._deriver, catalogue = deriver, deriver.catalogue
        self.connection, self.branches, self._statements = (
            catalogue.connection,
            catalogue.branches,
            catalogue.statements,
        )
        self._seen_runs: list[LogPosition] = []

    def add_seen(self, branch: BranchRow, grown: NewlySeen) -> None:
        """Adds the keys of statements that the author of `branch` decides about and sees only now.
        They may become valid, or change their order. Ops of runs wait for `add_seen_runs`."""
        for other, (before, now) in grown.items():
            for position, op in self._statements.ops(
                self._decided(other, before, now, [self._organisation(branch.author)])
            ):
                if run_in(position, op) is None:
                    self._deriver.changed_keys.update(op.values)
                else:
                    self._seen_runs.append(position)

    def add_seen_runs(self) -> None:
        """Lets the runs take effect that their home has seen, after all else is derived. Adds the
        keys of those that need the rules."""
        check, seen, self._seen_runs = run_check.RunCheck(self._deriver.catalogue), self._seen_runs, []
        for some in chunks(seen, run_check.PART_OPS):
            self._add_keys(check.show_seen([run for op in self._statements.ops(some) if (run := run_in(*op))]))

    def add_revoked(self, revocation: LogPosition) -> None:
        """Adds the keys of the statements that become void by a revocation: those of the grantee
        that the revocation has not seen."""
        charter, dot = self.branches.charter, self.branches.dot(revocation)
        seen = self.branches.past(revocation)
        home = charter.organisation(self._organisation(dot.author))
        if home is None or not self.branches.counts(revocation):
            return
        for recorded in self.branches.grants_of(home):
            grantee = charter.by_name(recorded.grant.to)
            if dot not in recorded.revocations or grantee is None:
                continue
            for branch in self.branches.all_of(grantee):
                query = select(_DECIDER.seq).where(
                    _DECIDER.branch == branch.id,
                    _DECIDER.seq > seen.get(branch.id, 0),
                    _DECIDER.home.in_([home.name, only_revokes(home.name)]),
                )
                unseen = [LogPosition(branch.id, seq) for seq in self.connection.execute(query).scalars()]
                self._add_keys(unseen, recorded.grant.scope)

    def add_recounted(self, before: CountedLogs) -> None:
        """Adds the keys of the statements that become or cease to be valid, and of those that their
        authors decide about."""
        for author, counted_before in before.items():
            counted_now = self.branches.counted_until(author)
            changed_ranges = {
                branch: sorted((seq, counted_now[branch]))
                for branch, seq in counted_before.items()
                if seq != counted_now[branch]
            }
            for branch, (low, high) in changed_ranges.items():
                branch_row = self.branches.by_id[branch]
                for some in chunks(range(max(branch_row.first, low + 1), min(high, branch_row.applied) + 1), PART_OPS):
                    self._add_keys([LogPosition(branch, seq) for seq in some])
            # These ops may have acknowledged, granted or revoked. So all ops of others in the
            # scopes of their organisation are judged again.
            if changed_ranges:
                home = self._organisation(author)
                for branch in self.branches.by_id:
                    self._add_keys(self._decided(branch, 0, 1 << 62, [home, only_revokes(home)]))

    def _organisation(self, author: bytes) -> str:
        return organisation_of(self.branches.charter.name_of(author))

    def _decided(self, branch: int, after: int, until: int, homes: Collection[str]) -> list[LogPosition]:
        """Returns the ops in a part of `branch` that are listed under one of `homes`."""
        if query_cache.is_known_empty(self.connection, schema.decider):
            return []
        query = select(_DECIDER.seq).where(_DECIDER.branch == branch, _DECIDER.seq > after, _DECIDER.seq <= until)
        query = query.where(_DECIDER.home.in_(homes))
        return [LogPosition(branch, seq) for seq in self.connection.execute(query).scalars()]

    def _add_keys(self, positions: Collection[LogPosition], scope: Optional[str] = None) -> None:
        """Adds the keys of the ops at `positions`; only those in `scope`, if it is given."""
        for _, op in self._statements.ops(positions):
            self._deriver.changed_keys |= {key for key in op.values if scope is None or scope_of(key) == scope}
