"""Plays random histories in which the DIDs of atlas have private values, while its grantee cms
edits them and its operator edits `private_metadata` (R7.2, R7.5).

Each private value has a mark that occurs nowhere else. The checker of twins is the oracle.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from rucio.common.exception import RucioException

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from tests.support.bridge.curating import (
    causes,
    delete_meta,
    end_pattern,
    keep_private,
    record_of,
    set_meta,
    set_open_data,
    signed,
)
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.foreign_links import audit
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance, settle
from tests.support.histories import twins
from tests.support.histories.twins import PrivatePart
from tests.support.web.guest_server import serving

SCOPE = "atlas.shared"
HOMES, GRANTEES, LOOSE = Did(SCOPE, "homes"), Did(SCOPE, "grantees"), Did(SCOPE, "loose")
RECORDS = (HOMES, GRANTEES)
DIDS = (*RECORDS, LOOSE, Did(SCOPE, "homes.f0"), Did(SCOPE, "grantees.f0"))
COLUMNS = ("campaign", "phys_group")
KEYS = {"column": COLUMNS, "json": ("hush_a", "hush_b"), "document": ("hush_a", "hush_b")}
SLIP = "campagin"
PATTERNS = (*COLUMNS, "hush_*", "hush_a", SLIP)
TAKEN_DOI = "10.5072/ATLAS.TAKEN"

Place = tuple[Did, str, str]
"""A DID, a kind of keys, and a key."""


def values_at(at: Instance) -> dict[Place, Any]:
    """Returns what the rows in SCOPE have under KEYS, and None for each key without a value."""
    rows = at.query(
        f"SELECT name, m.meta, w.meta, {', '.join(COLUMNS)} FROM dids LEFT JOIN did_meta m USING (scope, name)"
        " LEFT JOIN dids_opendata_meta w USING (scope, name) WHERE scope = :scope",
        scope=SCOPE,
    )
    values = {}
    for name, keys, document, *columns in rows:
        by_kind = {"column": dict(zip(COLUMNS, columns)), "json": keys or {}, "document": document or {}}
        values.update({(Did(SCOPE, name), kind, key): by_kind[kind].get(key) for kind in KEYS for key in KEYS[kind]})
    return values


def anonymous_answers(at: Instance, files: bool = False) -> dict[str, str]:
    """Returns what anybody gets, by the routes of nsync and of Rucio. Rucio's listing of `files`
    costs more than all the rest, and has no metadata."""
    with serving(at) as server:
        assert server.get("/nsync/public/records").status_code == 200
        return twins.anonymous_answers(server, [did.names for did in DIDS], routes=["record"], files=files)


class History:
    """Chooses and plays the steps."""

    def __init__(self, pair: Sequence[Instance], seed: int) -> None:
        self.pair = self.atlas, self.cms = pair
        self.rng, self.private, self._numbers = random.Random(seed), PrivatePart(self.atlas.engine), count()
        self.patterns: set[str] = set()
        """All that the option has ever had, without the released ones."""
        self.keys_by_mark: dict[str, str] = {}
        self.released: set[str] = set()
        self.listed: set[str] = set()
        self.titles: dict[Did, str] = {}
        """The last titles of cms, unless the operator has acted while they were on their way."""

    def play(self, steps: int) -> None:
        self._begin()
        acts = [*[self.edit] * 4, *[self.exchange] * 4, *[self.mark] * 2, self.edit_in_bulk, self.configure]
        acts += [self.erase_or_make, self.park_or_retry, self.release, self.repair, self.withdraw_and_undo]
        for _ in range(steps):
            self._step(self.rng.choice(acts))
        self._end()

    def _step(self, act) -> None:
        print(act.__name__)
        act()
        self.private.require_unchanged()
        twins.require_no_mark("the log", twins.decoded_ops(self.atlas.frames()), self.released)
        if act not in (self.edit, self.edit_in_bulk, self.erase_or_make):  # these change only the rows of cms
            answers = anonymous_answers(self.atlas, files=act == self.finish)
            twins.require_no_mark("a reader at atlas", answers, self.released)
        if act in (self.exchange, self.withdraw_and_undo, self.finish):
            twins.require_no_mark("a reader at cms", anonymous_answers(self.cms), self.released)

    def _begin(self) -> None:
        self._list({"campaign", "hush_*"})
        for at, did in zip(self.pair, RECORDS):
            at.publish_dataset(*did.names, files=FILES_MIN)
            set_open_data(at, did, meta={"title": "first"})
        self.cms.add_did(*LOOSE.names)
        self.atlas.add_did("atlas.private", "bearer")
        self.atlas.add_open_data("atlas.private", "bearer")
        settle(self.pair)
        for did in DIDS:
            for kind, keys in KEYS.items():
                if self.rng.random() < 0.7:
                    self._mark(did, kind, keys[0])

    def _end(self) -> None:
        self._step(self.finish)
        repair_all(self.cms)  # its grant does not let it retract a value of the home
        for did, title in self.titles.items():
            assert record_of(self.atlas, did)["meta"].get("title") == title
        assert causes(self.pair, HOMES) == causes(self.pair, GRANTEES) == ["", ""]
        assert [found for found in diff(self.atlas).differences if found.standing != "kept"] == []
        log = signed(self.atlas)
        audit(self.atlas)
        assert signed(self.atlas) == log
        at_home, at_grantee = values_at(self.atlas), values_at(self.cms)
        doubtful = "campaign" if SLIP in self.patterns else None  # R7.28
        public = [place for place in at_grantee if not self.private.has_key(place[2]) and place[2] != doubtful]
        assert {place: at_home[place] for place in public} == {place: at_grantee[place] for place in public}

    # ---- the users of atlas

    def mark(self) -> None:
        kind = self.rng.choice(list(KEYS))
        self._mark(self.rng.choice(DIDS), kind, self.rng.choice(KEYS[kind]))

    def _mark(self, did: Did, kind: str, key: str) -> None:
        if self.private.has_key(key):
            mark = twins.mark(next(self._numbers))
            self.keys_by_mark[mark] = key
            _set(self.atlas, did, kind, key, mark)
            self.private.watch_keys(self.patterns)

    # ---- the users of cms

    def edit(self) -> None:
        """Sets or clears a key, corrects a title, or replaces or removes a document."""
        did, kind, value = self.rng.choice(RECORDS), self.rng.choice(list(KEYS)), f"cms{next(self._numbers)}"
        what = self.rng.choice(["set", "set", "clear", "title", "title", "replace", "remove"])
        if what in ("set", "clear"):
            key = self.rng.choice(KEYS[kind])
            _set(self.cms, self.rng.choice(DIDS), kind, key, value if what == "set" else None)
        elif what == "remove":
            _run(self.cms, f"DELETE FROM dids_opendata_meta WHERE name = '{did.name}'")
            self.titles.pop(did, None)
        else:
            rest = record_of(self.cms, did)["meta"] if what == "title" else {}
            set_open_data(self.cms, did, meta={**rest, "title": value})
            self.titles[did] = value

    def edit_in_bulk(self) -> None:
        """Adds a sheet of files with private columns, or changes these columns in all files."""
        value = self.rng.choice([None, f"cms{next(self._numbers)}"])
        if self.rng.random() < 0.5:
            self.cms.add_files(SCOPE, [f"{value}.{next(self._numbers)}" for _ in range(FILES_MIN)])
        self.cms.edit(f"UPDATE dids SET {self.rng.choice(COLUMNS)} = :value WHERE did_type = 'F'", value=value)

    def erase_or_make(self) -> None:
        if LOOSE.name in self.cms.names(SCOPE):
            self.cms.delete_did(*LOOSE.names)
        else:
            self.cms.add_did(*LOOSE.names)

    def park_or_retry(self) -> None:
        """Lets the next changeset of cms bring a DOI that a draft at atlas has, or ends that."""
        if self.atlas.query("SELECT 1 FROM dids_opendata_doi WHERE name = 'bearer'"):
            self._free_doi()
        else:
            doi = f"{TAKEN_DOI}{next(self._numbers)}"
            self.atlas.set_open_data("atlas.private", "bearer", doi=doi)
            set_open_data(self.cms, self.rng.choice(RECORDS), doi=doi)

    def _free_doi(self) -> None:
        _run(self.atlas, "DELETE FROM dids_opendata_doi WHERE name = 'bearer'")
        self.atlas.bridge.retry_parked(self.atlas.now_ms)

    # ---- the nodes

    def exchange(self) -> None:
        sender, receiver = self.rng.choice([self.pair, self.pair[::-1], self.pair[::-1]])
        sender.work()
        receiver.fetch(sender)
        receiver.work()

    def finish(self) -> None:
        settle(self.pair)
        self._free_doi()
        settle(self.pair)

    # ---- the operator of atlas

    def configure(self) -> None:
        self._forget_titles_on_their_way()
        self._list(set(self.rng.sample(PATTERNS, self.rng.randrange(3))))
        self.atlas.work()

    def _list(self, patterns: set[str]) -> None:
        keep_private(self.atlas, *patterns)
        self.listed = patterns
        self.patterns |= patterns
        self.private.watch_keys(self.patterns)

    def release(self) -> None:
        if unlisted := sorted(self.patterns - self.listed):
            self._forget_titles_on_their_way()
            pattern = self.rng.choice(unlisted)
            self.patterns.remove(pattern)
            self.private.watch_keys(self.patterns)
            self.released.update(mark for mark, key in self.keys_by_mark.items() if not self.private.has_key(key))
            end_pattern(self.atlas, pattern)
            self.atlas.work()

    def repair(self) -> None:
        self.atlas.bridge.rebuild(self.atlas.now_ms)
        repair_all(self.atlas)
        audit(self.atlas)

    def withdraw_and_undo(self) -> None:
        self.finish()
        did = self.rng.choice(RECORDS)
        with suppress(ConfigError):
            withdraw(self.atlas, did)
            settle(self.pair)
            withdraw(self.atlas, did, undo=True)
        settle(self.pair)

    def _forget_titles_on_their_way(self) -> None:
        """The home may state its document again, and then one of two concurrent ones loses."""
        self.titles = {
            did: title for did, title in self.titles.items() if record_of(self.atlas, did)["meta"].get("title") == title
        }


class DoubtfulHistory(History):
    """Plays the same steps with values that are doubtful, and not private (R7.28): those of
    `hush_a` by a slip, and the others as mail addresses."""

    def __init__(self, pair: Sequence[Instance], seed: int) -> None:
        super().__init__(pair, seed)
        self.marks: dict[Place, str] = {}

    def _list(self, patterns: set[str]) -> None:
        keep_private(self.atlas, "Hush_A")

    def _mark(self, did: Did, kind: str, key: str) -> None:
        if (kind, key) != ("document", "hush_b"):
            mark = twins.mark(next(self._numbers))
            value = mark if key == "hush_a" else f"{mark}@a.org"
            _set(self.atlas, did, kind, key, value)
            if values_at(self.atlas).get((did, kind, key)) == value:
                self.marks[did, kind, key] = value

    def _step(self, act) -> None:
        super()._step(act)
        now = values_at(self.atlas)
        assert {place: now.get(place) for place in self.marks} == self.marks

    def _end(self) -> None:
        self._step(self.finish)
        repair_all(self.cms)
        assert causes(self.pair, HOMES) == causes(self.pair, GRANTEES) == ["", ""]
        log = signed(self.atlas)
        self._step(self.repair)
        assert signed(self.atlas) == log


def _run(at: Instance, sql: str) -> None:
    with at.engine.begin() as connection:
        connection.exec_driver_sql(sql)


def _set(at: Instance, did: Did, kind: str, key: str, value: Any) -> None:
    """Sets or clears a key, if Rucio has the DID and allows that."""
    with suppress(RucioException):
        if kind == "document" and did in RECORDS:
            document = {**record_of(at, did)["meta"], key: value}
            set_open_data(at, did, meta={name: text for name, text in document.items() if text is not None})
        elif kind == "json" and value is None:
            delete_meta(at, did, key)
        elif kind != "document":
            set_meta(at, did, {key: value})
