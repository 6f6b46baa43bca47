"""Plays histories on the reference implementation, and delivers them in random orders."""

from __future__ import annotations

import random
from typing import Any

from tests.support.fixed_keys import NAMES, Writer


def play(history: Any) -> dict[str, Writer]:
    writers = {name: Writer(name) for name in NAMES}
    for index, (who, what) in enumerate(history):
        if isinstance(what, str):
            writers[who].fetch(writers[what])
        else:
            writers[who].now_ms += (index * 7919) % 5000 - 2000  # clocks run unevenly, and sometimes back
            writers[who].publish(what)
    return writers


def everything(writers: dict[str, Writer]) -> list[Any]:
    return [segment for name in NAMES for segment in writers[name].log if segment.header.author == writers[name].author]


def in_order(segments: list[Any], rng: random.Random) -> Writer:
    """Returns a writer that got `segments` in a random order, some of them twice, and applied each
    one after its deps."""
    reader, waiting = Writer("atlas"), segments + rng.sample(segments, len(segments) // 2)
    while waiting:
        rng.shuffle(waiting)
        waiting = [segment for segment in waiting if not reader.apply(segment) and segment not in reader.log]
    return reader
