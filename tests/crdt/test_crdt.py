"""Tests the public set and map as Python containers, and with bad input."""

from __future__ import annotations

import copy
import json
import os
import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from itertools import count
from unittest.mock import patch

import msgpack
import pytest

from nsync.crdt import Delta, LWWMap, MissingChanges, ORSet, containers
from nsync.crdt.clock import STAMP_MAX
from nsync.errors import ProtocolError
from tests.support.deltas import CONTENT, FORMAT_1, sealed, variants

pytestmark = pytest.mark.quick


def test_the_set_behaves_like_a_set():
    files = ORSet([1, "a", ("scope", b"name")])
    files |= {2, 3}
    files -= {"a", "absent"}
    files.discard(1.0)
    assert files.copy() == {2, 3, ("scope", b"name")}
    assert type(files & {2}) is set
    with pytest.raises(KeyError):
        files.remove(1)
    assert {files.pop() for _ in range(3)} == {2, 3, ("scope", b"name")}
    assert not files.copy()
    with pytest.raises(KeyError):
        files.pop()


def test_the_map_behaves_like_a_dict_that_copies_its_values():
    runs = [1]
    metadata = LWWMap({"runs": runs, "doi": None, "old": 1})
    runs.append(2)
    metadata["runs"].append(3)
    assert metadata.pop("old") == 1
    assert repr(metadata.copy()) == "LWWMap({'runs': [1], 'doi': None})"
    with pytest.raises(KeyError):
        del metadata["old"]
    assert dict([metadata.popitem(), metadata.popitem()]) == {"runs": [1], "doi": None}
    assert not metadata.copy()


def test_values_keep_their_types_and_a_change_of_type_is_a_change():
    sender, receiver = LWWMap(), LWWMap()
    for value in (1, 1.0, True, "1", b"1", "é", None, [1], {"1": 1}):
        sender["alone"] = value
        sender.update(together=value, text="same")
        assert receiver.merge(bytes(sender.delta())) >= {"alone", "together"}
        assert repr(receiver["alone"]) == repr(receiver["together"]) == repr(value)


def test_a_repr_shows_the_content():
    files = ORSet(range(100), name="atlas")
    assert repr(files.delta()) == "<Delta of a set, changes: 100, keys: [0, 1, 2, 3, 4, 5, ...]>"
    files &= {7}
    assert repr(files) == "ORSet([7], name='atlas')"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *((key, 0) for key in (1.5, True, [], 1 << 70, "\ud800", ("k", 1.5))),
        *(("k", value) for value in ({1}, {(1,): 2}, 1 << 70, "\ud800")),
    ],
)
def test_what_cannot_be_sent_is_refused_at_once(key, value):
    metadata = LWWMap()
    with pytest.raises(TypeError, match="cannot be a"):
        metadata[key] = value
    with pytest.raises(TypeError, match=r"cannot be a|unhashable"):
        metadata.update([("good", 0), (key, value)])
    assert metadata.version == {}


def test_wrong_arguments_are_named():
    with pytest.raises(TypeError, match="a map cannot be merged into a set"):
        ORSet().merge(LWWMap())
    with pytest.raises(TypeError, match="a set cannot be merged into a map"):
        LWWMap().merge(ORSet())
    with pytest.raises(TypeError, match="not set"):
        ORSet().merge({1})
    with pytest.raises(TypeError, match="since"):
        LWWMap().delta(LWWMap())
    with pytest.raises(ValueError, match=r"seconds since 1970, not 1700000000000$"):
        LWWMap({"k": 1}, clock=lambda: 1_700_000_000_000)
    for kind in (ORSet, LWWMap):
        with pytest.raises(TypeError, match="positional"):
            kind((), "name")


@pytest.mark.parametrize(
    "clone", [ORSet.copy, copy.copy, copy.deepcopy, lambda files: pickle.loads(pickle.dumps(files))]
)
def test_a_clone_is_another_author(clone):
    files = ORSet([0], name="atlas")
    twin = clone(files)
    files.add(1)
    twin.add(2)
    assert files.merge(twin) == {2}
    assert twin.merge(files) == {1}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_is_another_author_that_has_seen_all_earlier_writes():
    files = ORSet(["before"])
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            files.remove("before")
            files.add("child")
            os.write(writing, bytes(files.delta()))
        finally:
            os._exit(0)
    files.add("parent")
    os.close(writing)
    with open(reading, "rb") as pipe:
        files.merge(pipe.read())
    os.waitpid(child, 0)
    assert files == {"child", "parent"}
    assert len(files.version) == 2


def test_no_thread_writes_during_a_fork():
    files = ORSet()
    with ThreadPoolExecutor(1) as pool:
        containers._before_fork()
        try:
            writing = pool.submit(files.add, "late")
            assert not wait([writing], timeout=0.05).done
        finally:
            containers._after_fork()
    assert files == {"late"}


def test_threads_lose_no_change():
    files = ORSet()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(files.update, [range(start, 8000, 4) for start in range(4)]))
    assert files.copy() == set(range(8000))


def test_a_delta_holds_only_the_change_and_needs_what_came_before():
    files = ORSet(range(1000))
    version = json.loads(json.dumps(files.version))
    for _ in range(100):
        files.add(5)
    delta = files.delta(version)
    assert len(delta) == 1
    with pytest.raises(AttributeError):
        delta._logs = []
    assert len(bytes(delta)) < 72
    with pytest.raises(MissingChanges, match=r"follows change 1\b"):
        ORSet().merge(delta)


def test_the_format_stays():
    metadata = LWWMap()
    metadata.merge(sealed(CONTENT))
    assert metadata == {"k": 7, "list": []}
    assert metadata.delta().to_bytes() == sealed(CONTENT)


def stamps(copy):
    """Returns the stamp of each key in the bytes of a copy."""
    _, _, logs = msgpack.unpackb(bytes(copy.delta())[:-4])
    return {key: (ms, logical) for *_, changes in logs for _, ms, logical, keys, _, _ in changes for key in keys}


@pytest.mark.parametrize(
    ("clock", "stamp"), [(lambda: 0, (0, 1)), (lambda: 2.5, (2500, 0)), (lambda: STAMP_MAX / 1000, (STAMP_MAX, 0))]
)
def test_a_stamp_has_the_milliseconds_of_the_clock(clock, stamp):
    assert stamps(LWWMap({"k": 1}, clock=clock)) == {"k": stamp}


def test_the_later_of_two_concurrent_values_wins_by_default(monkeypatch):
    """The earlier writer has made more changes, has the greater name, and sends last."""
    monkeypatch.setattr(time, "time", lambda: now_s)
    early, late = LWWMap(name="z"), LWWMap(name="a")
    for now_s, writer in enumerate([early, early, early, late], 1_800_000_000):
        writer["k"] = now_s
    early.merge(late)
    late.merge(early)
    assert early == late == {"k": 1_800_000_003}


def test_the_least_stamp_shows_and_does_not_turn_the_clock_back():
    metadata = LWWMap({"first": 1}, clock=lambda: 0)
    metadata.merge(sealed([1, "map", [["", 0, 1, [[1, 0, 0, "k", b"\x07", []]]]]]))
    metadata["second"] = metadata["k"]
    assert stamps(metadata) == {"k": (0, 0), "first": (0, 1), "second": (0, 2)}


def test_a_value_may_be_a_dict_with_numbers_as_keys():
    assert LWWMap({"events": {2024: 7}}).copy()["events"] == {2024: 7}


def test_a_delta_may_have_hundreds_of_authors():
    assert not Delta.from_bytes(sealed([1, "set", [[str(author), 0, 1, []] for author in range(300)]]))


def test_an_equal_value_is_no_change():
    assert LWWMap({"k": "text"}, name="a").merge(LWWMap({"k": "text"}, name="b")) == set()


def test_a_removal_replaces_the_earlier_additions_of_an_author_too():
    adder = ORSet("k")
    receiver = adder.copy()
    adder.add("k")
    remover = adder.copy()
    remover.remove("k")
    receiver.merge(remover)
    assert not receiver


def test_cut_and_damaged_bytes_are_refused():
    data = sealed(CONTENT)
    for index, byte in enumerate(data):
        for damaged in (data[:index], data[:index] + bytes([byte ^ 1]) + data[index + 1 :]):
            with pytest.raises(ProtocolError, match="not a valid delta"):
                Delta.from_bytes(damaged)


def test_odd_content_is_refused_or_leaves_a_working_copy():
    last_stamp = [1, "map", [["a", 0, 1, [[1, STAMP_MAX, STAMP_MAX, "k", b"\x07", []]]]]]
    for content in [last_stamp, *variants(CONTENT), *variants(FORMAT_1)]:
        metadata = LWWMap()
        try:
            metadata.merge(sealed(content))
        except ProtocolError:
            assert metadata.version == {}
        assert metadata.copy() == metadata
        metadata["k"] = "mine"
        assert metadata.copy()["k"] == "mine"


def test_changes_that_this_copy_never_made_are_refused():
    files = ORSet([0])
    (author,) = files.version
    with pytest.raises(ProtocolError, match="has made only 1"):
        files.merge(sealed([1, "set", [[author, 0, 9, []]]]))


# ---- Ctrl-C, at whatever line it comes


def interrupted(call, line):
    """Raises KeyboardInterrupt at a line of nsync.crdt. Tells whether the call got so far."""
    lines = count(1)

    def trace(frame, event, _):
        if event == "line" and frame.f_globals["__name__"].startswith("nsync.crdt") and next(lines) == line:
            raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


def whole_state(copy):
    """Returns all that a copy knows. Undoing may change the order of the keys within a change."""
    _, _, logs = msgpack.unpackb(bytes(copy.delta())[:-4])
    statements = {
        (author, seq, key): (ms, logical, value, seen)
        for author, _, _, changes in logs
        for seq, ms, logical, keys, values, seen in changes
        for key, value in zip(keys, values)
    }
    return dict(copy), copy.version, statements, copy._state._stamp


CHANGES = {
    "merge": lambda copy, delta: copy.merge(delta),
    "write": lambda copy, _: copy.update(replaced=3, new=3),
    "remove": lambda copy, _: copy.pop("replaced"),
    "remove any": lambda copy, _: copy.popitem(),
}


@pytest.mark.parametrize("action", CHANGES)
def test_an_interrupted_change_is_undone_or_complete(action):
    start = LWWMap({"replaced": 0, "removed": 0, "concurrent": 0})
    source = start.copy()
    source.update(replaced=1, concurrent=1, new=1)
    del source["removed"]
    start["concurrent"] = 2
    delta = source.delta(since=start.version)

    def with_pending_write():
        """Returns a copy that first has to make its last write a change."""
        with patch.object(os, "urandom", bytes):
            copy = LWWMap(clock=count().__next__)
        copy.merge(start)
        copy["removed"] = "pending"
        return copy

    before, wanted, undone = whole_state(with_pending_write()), with_pending_write(), 0
    result = CHANGES[action](wanted, delta)
    for line in count(1):
        copy = with_pending_write()
        if not interrupted(partial(CHANGES[action], copy, delta), line):
            break
        if copy._lock.locked():  # only a trace function can raise between a block and its `__exit__`
            copy._lock.release()
        assert copy == copy.copy()
        if whole_state(copy) == before:
            undone += 1
            assert CHANGES[action](copy, delta) == result
        assert copy == wanted == copy.copy()
    assert undone > 5
    if action == "merge":  # it must be undone, since its caller would not learn which keys have changed
        assert undone >= line - 3 > 20
