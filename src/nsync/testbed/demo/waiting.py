"""Waits until the instances of the demonstration show what they should, and reads it from their
own databases."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping

from sqlalchemy import Engine, bindparam, text

from nsync.errors import NsyncError
from nsync.producer.profiles import Release
from nsync.testbed.layout import RucioInstance
from nsync.testbed.snapshot import shared_rows

VISIBLE_TIMEOUT_S = 300
"""How long the demonstration waits for the instances to agree. Usually they need some seconds, but
containers on a busy machine have needed more than 90."""

POLL_S = 0.2

DIFFERENCES_SHOWN = 5

_OPEN_FILES = text(
    "SELECT count(DISTINCT c.child_name) FROM dids_opendata o"
    " JOIN contents c ON c.scope = o.scope AND c.name = :dataset"
    " JOIN replicas r ON r.scope = c.child_scope AND r.name = c.child_name AND r.state = 'A'"
    " WHERE o.scope = :scope AND o.name = :record AND o.state = :state"
)
"""Counts the files of a release that have an available replica. The release is complete when all
have one."""

_ROWS = text(
    "SELECT (SELECT count(*) FROM dids WHERE scope = :scope AND name IN :names)"
    " + (SELECT count(*) FROM replicas WHERE scope = :scope AND name IN :names)"
).bindparams(bindparam("names", expanding=True))
"""Counts the DIDs and replicas of some names. All other rows of Rucio about a DID refer to it."""

PUBLIC, SUSPENDED = "P", "S"


class DemoFailed(NsyncError):
    """The instances did not do what they should. The text says what differs."""


def wait(faults: Callable[[], Iterable[str]]) -> None:
    """Waits until `faults` yields nothing. Raises DemoFailed with what it has yielded last."""
    deadline = time.monotonic() + VISIBLE_TIMEOUT_S
    while remaining := list(faults()):
        if time.monotonic() > deadline:
            raise DemoFailed(f"after {VISIBLE_TIMEOUT_S} s:\n" + "\n".join(remaining))
        time.sleep(POLL_S)


def agree(engines: Mapping[str, Engine], public: Iterable[Release], suspended: Iterable[Release] = ()) -> None:
    """Waits until all instances have these releases in these states, and their shared rows are
    equal."""
    expected = [(release, PUBLIC) for release in public] + [(release, SUSPENDED) for release in suspended]
    # Reading all rows takes processor time from the nodes, so it waits until they may be equal.
    wait(lambda: list(_incomplete(engines, expected)) or _differences(engines))


def _incomplete(engines: Mapping[str, Engine], expected: list[tuple[Release, str]]) -> Iterator[str]:
    for name, engine in engines.items():
        for release, state in expected:
            shown, total = open_files(engine, release, state), len(release.files)
            if shown != total:
                yield f"{name} shows {shown} of {total} files of {release.did} in state {state}"


def _differences(engines: Mapping[str, Engine]) -> Iterator[str]:
    """Describes how the shared rows of the other instances differ from those of the first one."""
    rows = {}
    for name, engine in engines.items():
        with engine.connect() as connection:
            rows[name] = shared_rows(connection, name)
    (first, model), *others = rows.items()
    for other, tables in others:
        for table in sorted({*model, *tables}):
            ours, theirs = model.get(table, frozenset()), tables.get(table, frozenset())
            for name, only in ((first, ours - theirs), (other, theirs - ours)):
                for row in sorted(only, key=repr)[:DIFFERENCES_SHOWN]:
                    yield f"{table}: of {first} and {other}, only {name} has {row}"


class ReleaseWatch:
    """Records when one release is complete at its own instance, and at each of its peers."""

    def __init__(
        self, origin: RucioInstance, release: Release, side: list[RucioInstance], engines: dict[str, Engine]
    ) -> None:
        self.origin, self.release = origin.name, release
        self._engines = {i.name: engines[i.name] for i in side}
        self._seen: dict[str, float] = {}

    def complete(self) -> bool:
        """Checks the databases, and tells whether the release is complete everywhere."""
        for name, engine in self._engines.items():
            if name not in self._seen and open_files(engine, self.release, PUBLIC) == len(self.release.files):
                self._seen[name] = time.monotonic()
        return len(self._seen) == len(self._engines)

    @property
    def seconds(self) -> float:
        """Returns the time from its own instance to the last peer, as exact as the polls."""
        return round(max(0.0, max(self._seen.values()) - self._seen[self.origin]), 3)

    @property
    def reach(self) -> str:
        peers = [name for name in self._engines if name != self.origin]
        return f"at {' and '.join(peers)}" if peers else "only at its home"

    def missing(self) -> str:
        return f"{self.release.did} is not complete at {', '.join(sorted({*self._engines} - {*self._seen}))}"


def rows_of(engine: Engine, release: Release) -> int:
    """Returns how many DIDs and replicas a Rucio has of a release, whether they are open data or
    not."""
    names = [name for name in (release.record, release.container, release.dataset, *release.files) if name]
    with engine.connect() as connection:
        return int(connection.execute(_ROWS, {"scope": release.scope, "names": names}).scalar_one())


def open_files(engine: Engine, release: Release, state: str) -> int:
    names = {"scope": release.scope, "record": release.record, "dataset": release.dataset, "state": state}
    with engine.connect() as connection:
        return int(connection.execute(_OPEN_FILES, names).scalar_one())
