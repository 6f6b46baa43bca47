"""Measures the set and the map of `nsync.crdt` beside pycrdt and loro, on the same keys.

Both rivals bind libraries in Rust. They neither sign nor store, and nor does `nsync.crdt`. They
have no set, so a map with empty values stands for one.

All take turns in one process, and the figures are medians of five rounds. A row compares with the
faster rival. The rivals write many keys in one transaction. Keys are names of files, and values are
checksums. Every tenth key is overwritten or removed. Memory is the growth of the resident peak of a
new process that holds both copies.
"""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import permutations
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.memory import in_own_process, resident_bytes_max
from benchmarks.results import Goal, Row, number, timed
from nsync.crdt import LWWMap, ORSet

ROUNDS = 5
SINGLE_CHANGES = 100
WRITERS = 4
STEPS = {
    "write": "to write a key",
    "send": "to take a key to a new copy, as bytes",
    "single": "to write one more key, and take it there alone",
    "remove": "to remove a key at both copies",
}
COMPARED = {
    **{step: f"CPU µs {purpose}" for step, purpose in STEPS.items()},
    "bulk": "CPU µs to write a key and take it to a new copy",
    "overwrite": "CPU µs to overwrite a key at both copies",
    "loop": "CPU µs to write a key by a call of its own, and take all to a new copy",
    "dicts": "CPU µs to write a dict of four fields and take it to a new copy",
    "writers": f"CPU µs for a write by one of {WRITERS} copies with overlapping keys, until all have it",
    "authors": "CPU µs to merge each of the copies that wrote one key",
    "memory": "bytes for a key at two copies, at the peak",
}
KEYS_PER_AUTHOR = 100
"""Merging 1000 copies that wrote one key should cost no more than 100,000 ordinary writes."""
KINDS = ("set", "map")
# In a set, loro would skip a second write of a key, since the value is the same.
ROWS = {"set": [row for row in COMPARED if row not in ("overwrite", "writers", "dicts")], "map": list(COMPARED)}
NAMES = tuple(f"crdt_{kind}_{row}" for kind in KINDS for row in (*ROWS[kind], "growth", "contention"))
MOST = {"bulk": 0.5, "overwrite": 1, "remove": 1, "single": 1, "memory": 1.25, "growth": 2, "contention": 1}
GOALS = {name: Goal(most=most) for name in NAMES for row, most in MOST.items() if name.endswith(row)}


class NsyncMap:
    """Runs the steps on an `LWWMap`."""

    def __init__(self) -> None:
        self.content: Any = LWWMap()

    def write(self, items: Mapping[str, Any]) -> None:
        self.content.update(items)
        _ = self.content.version  # it ends the change, as the rivals end their transaction

    def write_each(self, items: Mapping[str, Any]) -> None:
        for key, value in items.items():
            self.content[key] = value

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            del self.content[key]

    def saved(self) -> bytes:
        return self.content.delta().to_bytes()

    def merge(self, data: bytes) -> None:
        self.content.merge(data)

    def pull(self, sender: NsyncMap) -> None:
        self.content.merge(sender.content.delta(since=self.content.version).to_bytes())

    def shown(self) -> dict[str, Any]:
        return dict(self.content)


class NsyncSet(NsyncMap):
    """Runs the steps on an `ORSet`."""

    def __init__(self) -> None:
        self.content = ORSet()

    def write_each(self, items: Mapping[str, Any]) -> None:
        for key in items:
            self.content.add(key)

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

    def write_each(self, items: Mapping[str, Any]) -> None:
        with self.document.transaction():
            for key, value in items.items():
                self.content[key] = value

    def remove(self, keys: Iterable[str]) -> None:
        with self.document.transaction():
            for key in keys:
                del self.content[key]

    def saved(self) -> bytes:
        return self.document.get_update()

    def merge(self, data: bytes) -> None:
        self.document.apply_update(data)

    def pull(self, sender: PycrdtMap) -> None:
        self.document.apply_update(sender.document.get_update(self.document.get_state()))

    def shown(self) -> dict[str, Any]:
        return self.content.to_py()


class LoroMap:
    """Runs the steps on a map of loro, each in one commit."""

    def __init__(self) -> None:
        import loro  # here, as pycrdt

        self.loro = loro
        self.document = loro.LoroDoc()
        self.content = self.document.get_map("content")

    def write(self, items: Mapping[str, Any]) -> None:
        for key, value in items.items():
            self.content.insert(key, value)
        self.document.commit()

    write_each = write

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.content.delete(key)
        self.document.commit()

    def saved(self) -> bytes:
        return self.document.export(self.loro.ExportMode.Updates(self.loro.VersionVector()))

    def merge(self, data: bytes) -> None:
        self.document.import_(data)

    def pull(self, sender: LoroMap) -> None:
        self.document.import_(sender.document.export(self.loro.ExportMode.Updates(self.document.oplog_vv)))

    def shown(self) -> dict[str, Any]:
        return self.content.get_value()


def libraries(kind: str) -> dict[str, Callable[[], Any]]:
    """Returns how each library makes a copy, by the name of its figure."""
    return {"ours": NsyncSet if kind == "set" else NsyncMap, "rival": PycrdtMap, "loro": LoroMap}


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
            sender.write_each({key: value})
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


def _sent_us(write: Callable[[Any], None], items: Mapping[str, Any], sender: Any, receiver: Any) -> float:
    """Returns the CPU microseconds to write an item at `sender`, and take it to `receiver`."""
    spent = _cpu_us(lambda: write(items)) + _cpu_us(lambda: receiver.pull(sender))
    assert items.items() <= receiver.shown().items()
    return spent / len(items)


def _loop_us(new_copy: Callable[[], Any], kind: str, size: int) -> float:
    """Returns the CPU microseconds to write a key in a loop, and take it to a new copy."""
    sender = new_copy()
    return _sent_us(sender.write_each, items_of(kind, range(size)), sender, new_copy())


def _overwrite_us(new_copy: Callable[[], Any], size: int) -> float:
    """Returns the CPU microseconds to overwrite a key at two copies of a map."""
    sender, receiver, items = new_copy(), new_copy(), items_of("map", range(size))
    sender.write(items)
    receiver.pull(sender)
    return _sent_us(sender.write, dict.fromkeys(list(items)[::10], "again"), sender, receiver)


def _dicts_us(new_copy: Callable[[], Any], size: int) -> float:
    """Returns the CPU microseconds to write a dict, and take it to a new copy."""
    sender, items = new_copy(), items_of("map", range(size))
    dicts = {key: {"adler32": value, "bytes": 1 << 30, "rse": "CERN", "open": True} for key, value in items.items()}
    return _sent_us(sender.write, dicts, sender, new_copy())


def _writers_us(new_copy: Callable[[], Any], size: int) -> float:
    """Returns the CPU microseconds for a write, if each of several copies writes a random half of
    the keys, then all pull from each other, and all this happens twice."""
    rng, keys, copies = random.Random(0), list(items_of("map", range(size))), [new_copy() for _ in range(WRITERS)]
    spent = 0.0
    for turn in range(2):
        halves = [dict.fromkeys(rng.sample(keys, size // 2), f"{turn}.{writer}") for writer in range(WRITERS)]
        spent += _cpu_us(partial(_write_and_exchange, copies, halves))
    assert all(copy.shown() == copies[0].shown() for copy in copies)
    return spent / (WRITERS * size)


def _write_and_exchange(copies: Sequence[Any], items: Sequence[Mapping[str, Any]]) -> None:
    for copy, its_items in zip(copies, items):
        copy.write(its_items)
    for receiver, sender in permutations(copies, 2):
        receiver.pull(sender)


def _author_us(new_copy: Callable[[], Any], kind: str, authors: int) -> float:
    """Returns the CPU microseconds to merge each of many copies that wrote one key concurrently."""
    item, receiver, messages = items_of(kind, range(1)), new_copy(), []
    for _ in range(authors):
        sender = new_copy()
        sender.write(item)
        messages.append(sender.saved())

    def merge() -> None:
        for message in messages:
            receiver.merge(message)
        assert receiver.shown() == item

    return _cpu_us(merge) / authors


def _peak_bytes(library: str, kind: str, size: int) -> float:
    """Returns the memory to write a key and take it to a new copy. It needs a new process."""
    new_copy = libraries(kind)[library]
    sender, receiver = new_copy(), new_copy()
    before = resident_bytes_max()
    # In parts, so that a key counts only if the library keeps it.
    for start in range(0, size, 100):
        sender.write(items_of(kind, range(start, start + 100)))
    receiver.pull(sender)
    return max(resident_bytes_max() - before, 1) / size


def _round(library: str, kind: str, size: int) -> dict[str, float]:
    """Returns a library's figure for each of the ROWS of a kind."""
    new_copy = libraries(kind)[library]
    spent = steps_us(new_copy, kind, size)
    if kind == "map":
        spent["overwrite"] = _overwrite_us(new_copy, size)
        spent["dicts"] = _dicts_us(new_copy, size // 10)
        spent["writers"] = _writers_us(new_copy, size // 10)
    return {
        **spent,
        "bulk": spent["write"] + spent["send"],
        "loop": _loop_us(new_copy, kind, size),
        "authors": _author_us(new_copy, kind, size // KEYS_PER_AUTHOR),
        "memory": in_own_process("benchmarks.crdt", library, kind, size),
    }


def measure(directory: Path, entries: int) -> Iterator[Row]:
    size = max(entries // 100, 100)
    sizes = {"units": size, "authors": size // KEYS_PER_AUTHOR}
    for kind in KINDS:
        rounds: dict[str, list[dict[str, float]]] = {library: [] for library in libraries(kind)}
        smaller = []
        for _ in range(ROUNDS):
            for library, results in rounds.items():
                results.append(_round(library, kind, size))
            smaller.append(steps_us(libraries(kind)["ours"], kind, size // 10))
        for row in ROWS[kind]:
            figures = {library: _median(results, row) for library, results in rounds.items()}
            ours, pycrdt, loro = map(number, figures.values())
            what = f"times the better rival, in a {kind}: {ours} {COMPARED[row]}; pycrdt {pycrdt}, loro {loro}"
            ratio = figures["ours"] / min(figures["rival"], figures["loro"])
            yield Row(f"crdt_{kind}_{row}", ratio, what, {**figures, **sizes})
        growth = _median(rounds["ours"], "single") / _median(smaller, "single")
        yield Row(f"crdt_{kind}_growth", growth, f"times the CPU for one more key in this {kind} as in a tenth of it")
        contention = _median(rounds["ours"], "authors") / (_median(rounds["ours"], "write") * KEYS_PER_AUTHOR)
        what = f"times the CPU of {size:,} writes, to merge {sizes['authors']:,} copies that wrote one key"
        yield Row(f"crdt_{kind}_contention", contention, what)


def _median(rounds: Iterable[Mapping[str, float]], step: str) -> float:
    return median(spent[step] for spent in rounds)


if __name__ == "__main__":
    print(_peak_bytes(sys.argv[1], sys.argv[2], int(sys.argv[3])))
