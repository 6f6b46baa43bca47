"""Finds why a dataset must not get its rule: before `mirror add` asks, and before each rule.

| code | the rule would |
|---|---|
| `overlap` | copy files onto themselves, and its end would let the reaper delete the originals |
| `not-public` | copy files that their home has not made public (R5.9), or has taken back (R7.29) |
| `denied` | pass by the permissions of the site, which Rucio's core does not check |
| those of `routes` | be stuck, since no transfer reaches its RSE |

Rucio may choose any RSE of the expression, so each must do. This reads the replicas of all files of
a dataset, and so it never runs under the write lock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache
from typing import Optional

from rucio.common.exception import RucioException
from sqlalchemy import text

from nsync.common.wording import counted
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.preservation.mirrors import targets
from nsync.preservation.mirrors.plan import FILES
from nsync.preservation.mirrors.routes import TransferRoutes
from nsync.preservation.mirrors.tables import Mirror, MirroredDataset, MirrorProblem, rule_options
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import internal
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import RUCIO_ROWS
from nsync.rucio_bridge.storage import own_storage
from nsync.rucio_bridge.sums import NOT_PUBLIC, SUSPENDED, Sums, files_in
from nsync.store.sql.queries import using_indexes
from nsync.store.usable import Usability

EXTRA_CONTENT = MirrorProblem(
    "not-public",
    "in this Rucio it contains files that its owner has not published in it",
    "detach what was attached here, or resolve what 'nsync conflict list' shows",
)
OVERLAP = "overlap"

_REPLICAS = text(
    f"""
    SELECT r.rse_id, count(CASE WHEN CAST(r.state AS VARCHAR(1)) = 'A' THEN 1 END) AS available
    FROM {FILES} f JOIN replicas r ON r.scope = f.scope AND r.name = f.name GROUP BY r.rse_id
    """
).columns(rse_id=RSES.c.id.type)
"""Finds the RSEs with a replica of a dataset's files in any state, and counts the available
ones."""


def of_datasets(tx: RucioTransaction, mirror: Mirror, rows: Sequence[MirroredDataset]) -> dict[Did, MirrorProblem]:
    """Returns the datasets that are refused, each with its first problem. Raises ConfigError if the
    mirror has no RSE."""
    storage = _Storage(tx, targets.rses(tx, mirror.rse_expression))
    sums, usability = Sums(tx), Usability(tx, RUCIO_ROWS)
    sums.as_stored([row.did for row in rows])  # this loads those of all at once
    refused = {}
    with using_indexes(tx.connection):
        for row in rows:
            not_public = hidden_files(sums, row.did) or _taken_back(usability, row.did)
            problem = not_public or storage.problem(row) or _denial(tx, mirror, row)
            if problem is not None:
                refused[row.did] = problem
    return refused


def describe(problem: MirrorProblem) -> str:
    """Returns the text of a refusal with its fix."""
    return f"{problem.text}; {problem.fix}"


class _Storage:
    """Compares the RSEs of datasets with those of the mirror. Many datasets have the same ones."""

    def __init__(self, tx: RucioTransaction, target_rses: Sequence[LocalRse]) -> None:
        self._tx, self._targets = tx, target_rses
        self._rses = {rse.id: rse for rse in tx.rows.all_rses() if not rse.deleted}
        self._routes = TransferRoutes(tx)
        self._overlap, self._no_route = cache(self._find_overlap), cache(self._find_no_route)

    def problem(self, row: MirroredDataset) -> Optional[MirrorProblem]:
        """Returns why the storage forbids the rule of a dataset: an overlap, or a missing route."""
        counts = self._tx.connection.execute(_REPLICAS, {"scope": internal(row.did.scope), "name": row.did.name})
        available_at = {rse_id: files for rse_id, files in counts if rse_id in self._rses}
        # An overlap comes first: files that seem to be at the target already may be the originals.
        for rse_id in available_at:
            if problem := self._overlap(rse_id):
                return problem
        if any(available_at.get(target.id, 0) >= row.files for target in self._targets):
            return None  # Rucio chooses the target that has all files, so it needs no route
        return self._no_route(frozenset(rse_id for rse_id, files in available_at.items() if files))

    def _find_overlap(self, source_id: str) -> Optional[MirrorProblem]:
        source = self._rses[source_id]
        rse_ids = {rse.id for rse in (source, *self._targets)}
        overlapping = own_storage.overlapping_rses(self._tx.session, rse_ids)[source.id]
        for target in self._targets:
            if target.id in overlapping:
                return MirrorProblem(
                    OVERLAP,
                    f"{target.name} overlaps the source {source.name}: a folder of one lies in a folder of the other."
                    " A copy could be the original itself, and be deleted with the mirror",
                    "choose an RSE with a folder of its own",
                )
        return None

    def _find_no_route(self, source_ids: frozenset[str]) -> Optional[MirrorProblem]:
        for target in self._targets:
            sources = sorted((self._rses[rse_id] for rse_id in source_ids - {target.id}), key=lambda rse: rse.name)
            # Without any source the target is not at fault, and the rule waits for one.
            if sources and (problem := self._routes.problem(sources, target)):
                return problem._replace(text=f"no transfer can reach {target.name}: {problem.text}")
        return None


def hidden_files(sums: Sums, did: Did) -> Optional[MirrorProblem]:
    """Refuses a dataset that lists hidden files of another home. A rule would take those too."""
    hidden_by_scope = Counter[str]()
    ranges = sums.of({did: fields.DATASET})[did]
    for placement, amount in sums.as_readers_see(files_in(ranges)):
        if placement.visibility in (NOT_PUBLIC, SUSPENDED) and sums.tx.inheritance.crosses(did.scope, placement.scope):
            hidden_by_scope[placement.scope] += amount.files
    if not hidden_by_scope:
        return None
    files = counted(sum(hidden_by_scope.values()), "file")
    return MirrorProblem(
        "not-public",
        f"it lists {files} of {some_of(sorted(hidden_by_scope))} that their owner has not made public",
        "ask their owner to publish them, or the owner of the dataset to detach them",
    )


def _taken_back(usability: Usability, did: Did) -> Optional[MirrorProblem]:
    """Refuses a dataset that holds a suspended or withdrawn file, whoever its home is."""
    if (file := usability.taken_back_in.get(did)) is None:
        return None
    return MirrorProblem(
        "not-public",
        f"it contains {file}, which is suspended or withdrawn",
        "ask the owner of that file to publish it again, or to detach it",
    )


def _denial(tx: RucioTransaction, mirror: Mirror, row: MirroredDataset) -> Optional[MirrorProblem]:
    """Asks the permissions of the site, as Rucio's server does if the account adds this rule."""
    from rucio.gateway.permission import has_permission  # only a node with a mirror needs that part of a policy

    arguments = {
        "dids": [{"scope": swapped(row.did.scope), "name": row.did.name}],
        "account": mirror.account,
        "rse_expression": mirror.rse_expression,
        **rule_options(mirror, row),
    }
    try:
        answer = has_permission(mirror.account, "add_rule", arguments, session=tx.session)
        is_allowed, reason = answer.allowed, answer.message
    except RucioException as error:
        is_allowed, reason = False, str(error)
    if is_allowed:
        return None
    denied = (
        f"the permissions of this Rucio do not let {mirror.account} add a permanent rule at {mirror.rse_expression}"
    )
    if reason:
        denied += f" ({' '.join(reason.split())})"
    return MirrorProblem("denied", denied, "name another owner with --account, or choose another RSE")
