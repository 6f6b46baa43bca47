"""Measures the set and the map of `nsync.crdt` beside pycrdt, on the same keys, by CPU time.

pycrdt binds Yrs, which is written in Rust. It neither signs nor stores, and nor does `nsync.crdt`.
It has no set, so a map with empty values stands for one.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.results import Goal, Row, number, timed
from nsync.crdt import LWWMap, ORSet

ROUNDS = 3
SINGLE_CHANGES = 100
STEPS = {
    "write": "to write a key",
    "send": "to take a key to a new copy, as bytes",
    "single": "to write one more key, and take it there alone",
    "remove": "to remove a key at both copies",
}
NAMES = tuple(f"crdt_{kind}_{step}" for kind in ("set", "map") for step in (*STEPS, "growth"))
GOALS = {"crdt_set_growth": Goal(most=2), "crdt_map_growth": Goal(most=2)}


class NsyncMap:
    """Runs the steps on an `LWWMap`."""

    def __init__(self) -> None:
        self.content: Any = LWWMap()

    def write(self, items: Mapping[str, Any]) -> None:
        self.content.update(items)

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            del self.content[key]

    def pull(self, sender: NsyncMap) -> None:
        self.content.merge(sender.content.delta(since=self.content.version).to_bytes())

    def shown(self) -> dict[str, Any]:
        return dict(self.content)


class NsyncSet(NsyncMap):
    """Runs the steps on an `ORSet`."""

    def __init__(self) -> None:
        self.content = ORSet()

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.content.remove(key)

    def shown(self) -> dict[str, Any]:
        return dict.fromkeys(self.content)


class PycrdtMap:
    """Runs the steps on a map of pycrdt, each in one transaction."""

    def __init__(self) -> None:
        import pycrdt  # here, so that the other families and the pages do not need it

        self.document = pycrdt.Doc()
        self.content = self.document.get("content", type=pycrdt.Map)

    def write(self, items: Mapping[str, Any]) -> None:
        with self.document.transaction():
            self.content.update(items)

    def remove(self, keys: Iterable[str]) -> None:
        with self.document.transaction():
            for key in keys:
                del self.content[key]

    def pull(self, sender: PycrdtMap) -> None:
        self.document.apply_update(sender.document.get_update(self.document.get_state()))

    def shown(self) -> dict[str, Any]:
        return self.content.to_py()


def items_of(kind: str, numbers: range) -> dict[str, Any]:
    """Returns names of files: with a checksum for a map, and with None for a set."""
    checksums = {f"atlas.open:DAOD_PHYSLITE.{index:08}.root": f"{index:08x}" for index in numbers}
    return checksums if kind == "map" else dict.fromkeys(checksums)


def steps_us(new_copy: Callable[[], Any], kind: str, size: int) -> dict[str, float]:
    """Returns the CPU microseconds that each of the STEPS takes for a key."""
    sender, receiver = new_copy(), new_copy()
    items, further = items_of(kind, range(size)), items_of(kind, range(size, size + SINGLE_CHANGES))
    removed = list(items)[::10]

    def change_singly() -> None:
        for key, value in further.items():
            sender.write({key: value})
            receiver.pull(sender)

    def remove() -> None:
        sender.remove(removed)
        receiver.pull(sender)

    spent = {
        "write": _cpu_us(lambda: sender.write(items)) / size,
        "send": _cpu_us(lambda: receiver.pull(sender)) / size,
        "single": _cpu_us(change_singly) / len(further),
        "remove": _cpu_us(remove) / len(removed),
    }
    expected = {**items, **further}
    for key in removed:
        del expected[key]
    assert receiver.shown() == expected
    return spent


def _cpu_us(work: Callable[[], None]) -> float:
    gc.collect()  # no step pays for the garbage of the step before
    return timed(work).cpu_s * 1e6


def measure(directory: Path, entries: int) -> Iterator[Row]:
    size = max(entries // 100, 100)
    for kind, new_copy in (("set", NsyncSet), ("map", NsyncMap)):
        ours, theirs, smaller = [], [], []
        for _ in range(ROUNDS):
            ours.append(steps_us(new_copy, kind, size))
            theirs.append(steps_us(PycrdtMap, kind, size))
            smaller.append(steps_us(new_copy, kind, size // 10))
        for step, purpose in STEPS.items():
            our_us, their_us = _median(ours, step), _median(theirs, step)
            what = f"times the CPU of pycrdt {purpose}, in a {kind} of {size:,}: {number(our_us)} and {number(their_us)} µs"
            yield Row(
                f"crdt_{kind}_{step}", our_us / their_us, what, {"ours": our_us, "rival": their_us, "units": size}
            )
        growth = _median(ours, "single") / _median(smaller, "single")
        yield Row(f"crdt_{kind}_growth", growth, f"times the CPU for one more key in this {kind} as in a tenth of it")


def _median(rounds: Iterable[Mapping[str, float]], step: str) -> float:
    return median(spent[step] for spent in rounds)
