"""Says with the library's statements what `rows` writes by SQL, about the same files.

Each function is a generator, so that a measurement includes the making of the statements.
"""

from __future__ import annotations

from collections.abc import Iterator

import nsync
from benchmarks import instances
from benchmarks.life.rows import file_name

_FILES: list[instances.File] = []


def stage(count: int) -> None:
    """Makes the files from 0 to `count`."""
    _FILES[:] = instances.files(count)


def dataset(
    scope: str, name: str, rse: str, numbers: range, closed: bool = True, public: bool = True
) -> Iterator[nsync.Said]:
    yield nsync.dataset(f"{scope}:{name}")
    yield files(scope, name, rse, numbers)
    if closed:
        yield nsync.close(f"{scope}:{name}")
    if public:
        yield nsync.opendata(f"{scope}:{name}", "PUBLIC")


def files(scope: str, name: str, rse: str, numbers: range) -> Iterator[nsync.Said]:
    for file in _FILES[numbers.start : numbers.stop]:
        did = f"{scope}:{file.name}"
        yield nsync.file(did, file.bytes, file.adler32)
        yield nsync.set_metadata(did, {"guid": file.guid, "events": file.events})
        yield nsync.attach(f"{scope}:{name}", did)
        yield nsync.replica(did, rse)


def replicas(scope: str, rse: str, numbers: range) -> Iterator[nsync.Said]:
    return (nsync.replica(did, rse) for did in _dids(scope, numbers))


def delete_replicas(scope: str, rse: str, numbers: range) -> Iterator[nsync.Said]:
    return (nsync.remove_replica(did, rse) for did in _dids(scope, numbers))


def set_datatype(scope: str, datatype: str, numbers: range) -> Iterator[nsync.Said]:
    return (nsync.set_metadata(did, "datatype", datatype) for did in _dids(scope, numbers))


def attach(scope: str, name: str, numbers: range) -> Iterator[nsync.Said]:
    return (nsync.attach(f"{scope}:{name}", did) for did in _dids(scope, numbers))


def detach(scope: str, name: str, numbers: range) -> Iterator[nsync.Said]:
    return (nsync.detach(f"{scope}:{name}", did) for did in _dids(scope, numbers))


def _dids(scope: str, numbers: range) -> Iterator[str]:
    return (f"{scope}:{file_name(number)}" for number in numbers)
