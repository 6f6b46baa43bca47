"""Delivers a history to a store in SQL, and compares the result with the reference."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any
from unittest import mock

from sqlalchemy import Engine

from nsync.core.catalogue import derive
from nsync.core.log import segment as segments
from nsync.core.log.segment import Segment
from nsync.store.sql import query_cache
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.store.update import rebuild
from nsync.store.update.updater import Updater
from tests.property.stories import (
    Story,
    play,
)
from tests.support.stores.database import (
    apply_all,
    contents,
    receive,
    reference_contents,
)
from tests.support.stores.memory_namespace import MemoryNamespace


def in_causal_order(segments: Sequence[Segment], rng: random.Random) -> list[Segment]:
    """Returns the segments in a random order, but each one after those that it continues and
    names."""
    known: set[bytes] = {bytes(16)}
    waiting, found = list(segments), []
    while waiting:
        rng.shuffle(waiting)
        ready = [s for s in waiting if s.header.prev in known and all(dep.hash in known for dep in s.header.deps)]
        assert ready, "a story has every segment that another one names"
        known |= {segment.hash for segment in ready}
        found += ready
        waiting = [segment for segment in waiting if segment.hash not in known]
    return found


def deliver(engine: Engine, story: Story, rng: random.Random) -> dict[str, Any]:
    """Delivers everything in some order and grouping, with new charters in between. Returns what
    the store then holds."""
    charters = list(story.charters)
    charter = charters.pop(0) if rng.random() < 0.5 else charters[-1]
    frames = [segment.frame for segment in story.segments]
    late = rng.random() < 0.3
    """Tells whether new charters come only after all segments."""
    deliveries = frames + rng.sample(frames, len(frames) // 3)
    rng.shuffle(deliveries)
    while deliveries or charter is not story.charters[-1]:
        size = rng.randint(1, 5)
        batch, deliveries = deliveries[:size], deliveries[size:]
        receive(engine, batch, charter)
        if rng.random() < 0.5:
            apply_all(engine, charter=charter)
        if charter is not story.charters[-1] and rng.random() < 0.3 and not (late and deliveries):
            following = next(one for one in story.charters if one.version == charter.version + 1)
            with writing(engine) as connection:
                Transaction(connection, charter).adopt(following)
            charter = following
        if not deliveries and charter is story.charters[-1] and receive(engine, frames, charter).refusals:
            deliveries = frames
    apply_all(engine, charter=charter)
    return contents(engine, charter)


def rebuilt(engine: Engine, story: Story, rng: random.Random) -> dict[str, Any]:
    """Applies everything first, and derives the catalogue at the end. Returns what the store then
    holds."""
    charter = story.charters[-1]
    receive(engine, [segment.frame for segment in in_causal_order(story.segments, rng)], charter)
    with writing(engine) as connection:
        log, apply = Transaction(connection, charter), Updater.apply
        with mock.patch.object(Updater, "apply", lambda self, changeset, deps, _: apply(self, changeset, deps, False)):
            while (applied := log.apply_next(1 << 44)) is not None:
                assert not applied.changed, "nothing is derived yet"
    with writing(engine) as connection:
        Transaction(connection, charter).rebuild()
    return contents(engine, charter)


def expected(story: Story, rng: random.Random) -> dict[str, Any]:
    reference = MemoryNamespace(story.charters[-1])
    for segment in in_causal_order(story.segments, rng):
        reference.apply(segment)
    return reference_contents(reference)


@query_cache.verifying()
def check(engine: Engine, steps: Sequence[tuple[Any, ...]], rng: random.Random) -> Story:
    """Compares the store with the reference. Changesets have one segment or several, and are
    derived as a whole or in parts."""
    with mock.patch.object(segments, "OPS_MAX", rng.choice((1, 2, 4096))):
        story = play(steps)
    with (
        mock.patch("nsync.store.update.updater.PART_STATEMENTS", rng.choice((1, 3, 8192))),
        mock.patch.object(derive, "CHANGED_KEYS_MAX", rng.choice((1, 3, 8192))),
        mock.patch("nsync.store.update.deriver.PART_LINKS", rng.choice((1, 8192))),
        mock.patch("nsync.store.update.affected.PART_OPS", rng.choice((1, 8192))),
        mock.patch("nsync.store.catalogue.did_names.CACHED_POSITIONS_MAX", 2 if len(steps) % 2 else 8192),
    ):
        found = deliver(engine, story, rng)
    wanted = expected(story, rng)
    for part in wanted:
        assert found[part] == wanted[part], part
    return story


def check_rebuilt(engine: Engine, steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    story = play(steps)
    with mock.patch.object(rebuild, "PART_OPS", rng.randint(1, 4)):
        found = rebuilt(engine, story, rng)
    wanted = expected(story, rng)
    for part in wanted:
        assert found[part] == wanted[part], part
