"""Judges what a peer shows of a source. Both are read by the functions of Rucio's core alone.

1. *Whole.* The content of a collection at the peer is one that it had at the source.
2. *Kept.* The peer loses only what the source has lacked at some moment of the present round.
3. *True.* The peer has only what the source has offered: no draft, and no private replica.
4. *Equal.* After a round that claims success, the peer has what the source offers.
5. *Corrected.* After a round without a failure, the peer shows no document, key or column that the
   source has changed, also if the round was resumed or content waits.

Open data are SUSPENDED at the peer while they hold something that the source has taken out.

A node shares no new DID that lies in nothing PUBLIC (R7.2). So SUSPENDED data may lack what was
added to them, and no more is asked of them until they are PUBLIC again.

Rucio counts the files in a container, and not its children. So a list that was cut can hide a
child without files until the next round.

A file that the source has lost stays attached at the peer, if it was imported in time. So only its
replicas are judged here; tests/importing/remote/test_lost_files.py tests the rest.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, Optional

from rucio.common.exception import DataIdentifierNotFound, OpenDataDataIdentifierNotFound
from rucio.common.types import InternalScope
from rucio.core import did, lock, opendata, replica, rule
from rucio.db.sqla import session as rucio_session

from tests.support.databases.instances import Instance

COLUMNS = ("project", "campaign")

Claim = tuple[Any, ...]
"""Holds one thing that a Rucio says, beginning with the name of the collection."""


class SeenCollection(NamedTuple):
    """Holds what Rucio says about a dataset or container."""

    is_dataset: bool
    is_open: bool
    content: frozenset[tuple[Any, ...]]
    """Holds the name of each child, and the size and checksum of a file."""
    replicas: frozenset[tuple[str, str]]
    metadata: Mapping[str, Any]
    state: Optional[str]
    record: Mapping[str, Any]
    """Holds its DOI, record id and document."""
    has_rule: bool = False
    """Tells whether a rule is on this container, or keeps this dataset."""

    @property
    def children(self) -> list[str]:
        return sorted(one[0] for one in self.content)


Seen = dict[str, SeenCollection]


def seen_at(at: Instance, scope: str, rses: Optional[str] = None) -> Seen:
    """Returns the collections of a scope, with their available replicas at `rses`."""
    inner, found = InternalScope(scope), Seen()
    with _as_default(at), at.session() as session:
        names = sorted(did.list_dids(inner, [{"name": "*"}], did_type="collection", session=session))
        contents = {name: list(did.list_content(inner, name, session=session)) for name in names}
        files = {one["name"] for its in contents.values() for one in its if one["type"].name == "FILE"}
        asked = [{"scope": inner, "name": name, "type": "FILE"} for name in files]
        listed = replica.list_replicas(asked, rse_expression=rses, domain="wan", session=session) if asked else ()
        pfns = {one["name"]: list(one["pfns"]) for one in listed}
        for name, content in contents.items():
            row, keys, entry = did.get_metadata(inner, name, session=session), {}, dict[str, Any]()
            with suppress(DataIdentifierNotFound):
                keys = did.get_metadata(inner, name, plugin="JSON", session=session)
            with suppress(OpenDataDataIdentifierNotFound):
                parts = {"include_files": False, "include_rule": False, "include_metadata": True}
                entry = opendata.get_opendata_did(scope=inner, name=name, session=session, **parts)
            is_dataset = row["did_type"].name == "DATASET"
            found[name] = SeenCollection(
                is_dataset,
                row["is_open"],
                frozenset((one["name"], *(one["bytes"], one["adler32"]) * is_dataset) for one in content),
                frozenset((one["name"], pfn) for one in content for pfn in pfns.get(one["name"], ())),
                {**keys, **{key: row[key] for key in COLUMNS if row[key] is not None}},
                entry["state"].name if entry else None,
                {key: entry[key] for key in ("doi", "record_id", "meta") if entry.get(key)},
                bool(list(lock.get_dataset_locks(inner, name, session=session)))
                or bool(list(rule.list_rules({"scope": inner, "name": name}, session=session))),
            )
    return found


@contextmanager
def _as_default(at: Instance) -> Iterator[None]:
    """Rucio reads protocols in a session of its own."""
    before = rucio_session._ENGINE, rucio_session._MAKER
    rucio_session._ENGINE, rucio_session._MAKER = at.engine, None
    try:
        yield
    finally:
        rucio_session._ENGINE, rucio_session._MAKER = before


def offered(source: Seen, select: str, known: Seen) -> Seen:
    """Returns what a peer should have, as docs/operator/importing_rucio.md says. `known` is what it
    has got before. A scope or a rule selects with --publish."""
    if select == "no-states":
        return {name: one._replace(state="PUBLIC", record={}) for name, one in source.items()}
    marked = _marked(source, select, known) - blocked(source, select, known, by_rules_only=True)
    public, suspended, drafts = (_with_state(source, state) for state in ("PUBLIC", "SUSPENDED", "DRAFT"))
    records = public | suspended.intersection(known)
    if select != "open-data":
        records &= marked
    stateless = marked - public - suspended - drafts - (below(source, drafts) - known.keys())
    # What has a state at the peer keeps it in a container, unless that is SUSPENDED.
    keeping = {name for name in known if known[name].state}
    lowered = below(source, suspended) - below(source, public, without=suspended)
    published = stateless - lowered - (below(source, public) - keeping)
    roots = records | (published - blocked(source, select, known))
    found = Seen()
    for name in below(source, roots):
        one = source[name]
        if one.state == "DRAFT":
            one = one._replace(state="SUSPENDED" if name in keeping else None, record={})
        elif one.state is None and (name in roots or name in keeping):
            one = one._replace(
                state="SUSPENDED" if name in lowered else "PUBLIC" if name in roots else known[name].state
            )
        found[name] = one
    return found


def blocked(source: Seen, select: str, known: Seen, by_rules_only: bool = False) -> set[str]:
    """Returns the containers that an import skips for something in them."""
    hidden = _with_state(source, "DRAFT") | (_with_state(source, "SUSPENDED") - known.keys())
    unruled = {name for name, one in source.items() if select == "rse" and one.is_dataset and not one.has_rule}
    return {
        name
        for name in _marked(source, select, known)
        if below(source, [name]) & (unruled if by_rules_only or source[name].state else unruled | hidden)
    }


def _marked(source: Seen, select: str, known: Seen) -> set[str]:
    if select != "rse":
        return set(source) if select == "scope" else set()
    ruled = {name for name, one in source.items() if one.has_rule}
    # A rule is found by the datasets that it keeps. A container that was imported needs none.
    found = {name for name in ruled if any(source[part].is_dataset for part in below(source, [name]))}
    return found | {name for name in known if name in source and not source[name].is_dataset}


def _with_state(seen: Seen, state: str) -> set[str]:
    return {name for name, one in seen.items() if one.state == state}


def below(seen: Seen, names: Collection[str], without: Collection[str] = ()) -> set[str]:
    """Returns these collections, and those in them. It does not enter those in `without`."""
    found = set(names).difference(without)
    for name in list(found):
        found |= set() if seen[name].is_dataset else below(seen, seen[name].children, without)
    return found


def _values(one: SeenCollection) -> dict[str, Any]:
    return {**one.metadata, **({"meta": one.record["meta"]} if "meta" in one.record else {})}


def claims(seen: Seen) -> set[Claim]:
    """Returns all that is said about these collections."""
    found: set[Claim] = set()
    for name, one in seen.items():
        found |= {(name, "exists"), *[(name, "is", one.state)] * (one.state is not None)}
        found |= {(name, "holds", *child) for child in one.content} | {(name, "copy", *its) for its in one.replicas}
        values = {**one.metadata, **one.record}
        found |= {(name, "has", key, json.dumps(value, sort_keys=True)) for key, value in values.items()}
    return found


def has_files(seen: Seen, name: str) -> bool:
    """Tells whether a collection holds any file."""
    one = seen[name]
    return bool(one.content) if one.is_dataset else any(has_files(seen, child) for child in one.children)


def _is_whole(name: str, one: SeenCollection, source: Seen, is_public: bool) -> bool:
    was = source.get(name)
    if was is None or not one.content <= was.content or (was.is_open and one.is_dataset and one.state):
        return False
    lacking = [child[0] for child in was.content - one.content]
    return not is_public or not any(one.is_dataset or has_files(source, child) for child in lacking)


def _without(seen: Seen, files: Collection[str]) -> Seen:
    return {
        name: collection._replace(content=frozenset(child for child in collection.content if child[0] not in files))
        for name, collection in seen.items()
    }


class PeerOracle:
    """Remembers each state of the source, and the last one of the peer."""

    def __init__(self, select: str) -> None:
        self._select = select
        self._versions: list[Seen] = [{}]
        self._first = 0
        self._lost_files: Collection[str] = ()
        self._reopened: set[str] = set()
        """The collections whose lost files may count as detached."""
        self.peer: Seen = {}
        self.lost = 0
        """Counts what the peer has rightly lost."""

    @property
    def source(self) -> Seen:
        return self._versions[-1]

    def source_is(self, seen: Seen, lost_files: Collection[str]) -> None:
        """Notes the source after a transaction, and all files that it has lost so far."""
        self._lost_files = set(lost_files)
        if self._select == "no-states":
            seen = offered(seen, self._select, {})
        self._reopened.update(name for name in self.peer if name in seen and seen[name].is_open)
        self._versions = [_without(version, lost_files) for version in (*self._versions, seen)]
        self.peer = _without(self.peer, lost_files)

    def round_begins(self) -> None:
        """Notes that the import can no longer see an earlier state of the source."""
        self._first = len(self._versions) - 1

    def peer_is(self, seen: Seen) -> None:
        """Checks the first three promises."""
        hidden = {name for name in self.peer if name in seen and self._holds_what_has_left(name, seen)}
        seen = _without(seen, self._lost_files)
        public = offered(seen, "open-data", {})
        for name, one in seen.items():
            is_whole = any(_is_whole(name, one, version, name in public) for version in self._versions)
            assert is_whole, f"not whole: {name} holds {one.children}"
        lost = claims(self.peer) - claims(seen)
        self.lost += len(lost)
        for version in self._versions[self._first :]:
            lost &= claims(offered(version, self._select, self.peer))
        lost -= {(name, "is", "PUBLIC") for name in hidden}
        assert not lost, f"not kept: {sorted(lost)}"
        untrue = claims(seen) - claims(self.peer)
        for version in self._versions:
            untrue -= claims(offered(version, self._select, seen))
        # Open data cannot lose their state at a peer, so they are suspended on their way out.
        untrue -= {(name, "is", "SUSPENDED") for name in self.peer if name not in self.source or name in hidden}
        assert not untrue, f"not true: {sorted(untrue)}"
        self.peer = seen

    def _holds_what_has_left(self, name: str, seen: Seen) -> bool:
        """Tells whether the peer has something below `name` that the source lacked in this
        round."""
        collection = seen[name]
        for version in self._versions[self._first :]:
            if name not in version:
                return True
            left = {child[0] for child in collection.content - version[name].content}
            if left.difference(self._lost_files) or (left and name in self._reopened):
                return True
        children = [] if collection.is_dataset else collection.children
        return any(self._holds_what_has_left(child, seen) for child in children)

    def require_corrected(self) -> None:
        """Checks the fifth promise."""
        selected = offered(self.source, self._select, self.peer)
        for name in offered(self.peer, "open-data", {}).keys() & self.source.keys():
            there, now = _values(self.peer[name]), _values(self.source[name])
            if self.peer[name].state != "SUSPENDED":
                assert there.items() <= now.items(), f"not corrected: {name} has {there}, and not {now}"
            if name in selected and self.source[name].state != "DRAFT":
                assert there == now, f"not corrected: {name} has {there}, and not {now}"

    def require_equal(self, skipped: Collection[str]) -> None:
        """Checks the fourth promise. Some collections may differ if the import has named them."""
        selected = offered(self.source, self._select, self.peer)
        for name in set(skipped).intersection(selected).difference(self.peer):
            if selected[name].is_dataset and not selected[name].replicas:
                del selected[name]  # it may be private, since it is at no open RSE
        named = blocked(self.source, self._select, self.peer).intersection(skipped)
        excused = below(self.source, named) - selected.keys()
        wanted, there = claims(selected), {claim for claim in claims(self.peer) if claim[0] not in excused}
        public = offered(selected, "open-data", {})
        wanted -= {
            one
            for one in wanted - there
            if one[0] not in public and (one[0] not in self.peer or one[1] in ("holds", "copy"))
        }
        assert there == wanted, f"not equal: it lacks {sorted(wanted - there)}, and has {sorted(there - wanted)}"
