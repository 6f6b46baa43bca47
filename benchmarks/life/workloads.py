"""Lists what happens to data in their life, with the goals, and makes the changes of each."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, NamedTuple, Optional

from benchmarks.life import rows
from benchmarks.life.nodes import FIRST, SECOND, SHARED, THIRD, UNSHARED

FILES_A_DATASET = 50
"""Says how many files the release has for each small dataset: 100 000 for 2000."""
SMALL_FILES_MAX = 10


class Workload(NamedTuple):
    """Describes a workload. `goal` limits the CPU of both sides, in times that of the bare rows."""

    title: str
    unit: str
    goal: Optional[float]


BULK: Mapping[str, Workload] = {
    "release": Workload("publishing new files", "file", None),
    "second_replica": Workload("a second replica of each, at the home", "file", 10),
    "replicas_deleted": Workload("all replicas of an RSE deleted", "file", 12),
    "mirror_replica": Workload("a second replica of each, at a mirror", "file", 10),
    "column_changed": Workload("one column of each file changed", "file", 10),
    "datasets_public": Workload("small public datasets, scope not shared", "dataset", 5),
    "datasets_shared": Workload("small public datasets, scope shared", "dataset", 5),
    "new_member": Workload("a new member catches up with all this", "file", 10),
}
"""Holds the workloads that follow each other in the same databases."""
SINGLE: Mapping[str, Workload] = {
    "one_file": Workload("a single new file", "changeset", None),
    "one_dataset": Workload("a single small dataset", "changeset", None),
}
ATTACHMENTS: Mapping[str, Workload] = {
    "attached": Workload("known files attached to a second dataset", "file", None),
    "detached": Workload("the same files detached from it", "file", None),
}
"""Holds the workloads that follow a release in databases of their own."""
WORKLOADS = {**BULK, **ATTACHMENTS, **SINGLE}


class Change(NamedTuple):
    """Holds the transactions of a workload. If the mirror makes it, it runs `at_mirror`, and the
    databases without nsync run `transactions`."""

    name: str
    units: int
    transactions: Sequence[Any]
    at_mirror: Sequence[Any] = ()


class Writer:
    """Makes statements about files that no earlier statement has used. `make` is the module
    that writes them: `rows` for Rucio's users, or `statements` for a program on the library."""

    def __init__(self, make: ModuleType = rows) -> None:
        self.used, self._make, self._rng = 0, make, random.Random(2)

    def take(self, count: int) -> range:
        self.used += count
        return range(self.used - count, self.used)

    def dataset(self, scope: str, files: int) -> Any:
        return self._make.dataset(scope, f"record.{self.used}", FIRST, self.take(files))

    def small_datasets(self, scope: str, count: int) -> list[Any]:
        return [self.dataset(scope, self._rng.randint(1, SMALL_FILES_MAX)) for _ in range(count)]

    def warm_up(self) -> Change:
        """Returns a change after which both nodes know the scopes, and have compiled their SQL."""
        datasets = [self.dataset(scope, files) for scope in (SHARED, UNSHARED) for files in (40, 3)]
        return Change("warm_up", 1, [*datasets, self._make.dataset(SHARED, "open", FIRST, self.take(1), False, False)])

    def bulk(self, files: int) -> Iterator[Change]:
        """Yields the changes of BULK before the new member."""
        release, datasets = self.take(files), max(1, files // FILES_A_DATASET)
        yield Change("release", files, [self._make.dataset(SHARED, "release", FIRST, release)])
        yield Change("second_replica", files, [self._make.replicas(SHARED, SECOND, release)])
        yield Change("replicas_deleted", files, [self._make.delete_replicas(SHARED, FIRST, release)])
        at_mirror = [self._make.replicas(SHARED, FIRST, release)]
        yield Change("mirror_replica", files, [self._make.replicas(SHARED, THIRD, release)], at_mirror)
        yield Change("column_changed", files, [self._make.set_datatype(SHARED, "DAOD", release)])
        yield Change("datasets_public", datasets, self.small_datasets(UNSHARED, datasets))
        yield Change("datasets_shared", datasets, self.small_datasets(SHARED, datasets))

    def attachments(self, files: int) -> Iterator[Change]:
        """Yields a release, and then the changes of ATTACHMENTS."""
        release = self.take(files)
        yield Change("release", files, [self._make.dataset(SHARED, "known", FIRST, release)])
        yield Change("attached", files, [self._make.attach(SHARED, "open", release)])
        yield Change("detached", files, [self._make.detach(SHARED, "open", release)])

    def single(self, count: int) -> Iterator[Change]:
        """Yields the changes of SINGLE. Each transaction is to become a changeset."""
        yield Change("one_file", count, [self._make.files(SHARED, "open", FIRST, self.take(1)) for _ in range(count)])
        yield Change("one_dataset", count, self.small_datasets(SHARED, count))
