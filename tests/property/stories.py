"""Draws random stories of a federation of four organisations. They have grants and revocations,
clones that sign with the same key, restored databases, new keys, and new charters that change who
owns scopes and DOIs.

Every segment has a real signature. Nothing is delivered yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Optional

from hypothesis import strategies as st

from nsync.core.charter import charter as charters
from nsync.core.charter.charter import Charter, FederationId, Instance, InstanceKey, Organisation, author_id
from nsync.core.log.segment import EMPTY, Segment, Tip
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Attribute, Did, Replica, Rse, Scope
from nsync.core.namespace.ops import (
    VERBS,
    Assert,
    Grant,
    Retract,
    Revoke,
    Statement,
    encode_grant,
    encode_op,
    encode_revoke,
)
from nsync.core.namespace.sheets import Location, Sheet, SheetParent, encode_sheet
from nsync.signing import SigningKey
from tests.support.stores.memory_instance import MemoryInstance

NAMES = ("atlas", "belle2", "cms", "ska")
UNOWNED = "lhcb"
"""A scope that has no home until a new charter gives it one."""


def _key(name: str, generation: int) -> SigningKey:
    return SigningKey(bytes([NAMES.index(name) + 1, generation] * 16))


def signing_key(instance: Instance) -> SigningKey:
    """Returns the key with which an instance signs now."""
    return _key(instance.name, len(instance.keys) - 1)


def _instance_key(name: str, generation: int, ends: Optional[tuple[charters.Place, ...]] = None) -> InstanceKey:
    key = _key(name, generation).public
    return InstanceKey(author_id(key), key, ends)


def _organisation(name: str) -> Organisation:
    only = Instance(name, f"http://{name}.example.org", (_instance_key(name, 0),))
    return Organisation(name, frozenset(), 1, (name,), (f"10.5072/{name.upper()}.",), instances=(only,))


def _charter(version: int, organisations: Iterable[Organisation]) -> Charter:
    return Charter("stories", version, FederationId(bytes(16)), tuple(organisations), version.to_bytes(16, "big"))


GENESIS = _charter(1, map(_organisation, NAMES))


class Story(NamedTuple):
    """Holds everything that was signed, and all charters, the last one at the end."""

    charters: tuple[Charter, ...]
    segments: tuple[Segment, ...]


class Player:
    """Plays the steps of a story."""

    def __init__(self) -> None:
        self.organisations = {one.name: one for one in GENESIS.organisations}
        self.charters = [GENESIS]
        self.generations = dict.fromkeys(NAMES, 0)
        self.machines = {name: [MemoryInstance(GENESIS, name, _key(name, 0).sign, 1_700_000_000_000)] for name in NAMES}
        self.segments: dict[bytes, Segment] = {}

    def play(self, steps: Sequence[tuple[Any, ...]]) -> Story:
        for index, (what, *how) in enumerate(steps):
            getattr(self, f"_{what}")(index, *how)
        return Story(tuple(self.charters), tuple(self.segments.values()))

    def _who(self, name: str, machine: int) -> MemoryInstance:
        return self.machines[name][machine % len(self.machines[name])]

    def _sign(self, writer: MemoryInstance, index: int, raws: Sequence[bytes]) -> None:
        writer.now_ms += (index * 7919) % 5000 - 2000  # clocks run unevenly, and sometimes back
        for segment in writer.publish(raws):
            self.segments[segment.hash] = segment

    def _publish(self, index: int, name: str, machine: int, raws: Sequence[bytes]) -> None:
        self._sign(self._who(name, machine), index, raws)

    def _fetch(self, index: int, name: str, machine: int, other: str, its: int) -> None:
        self._who(name, machine).receive(self._who(other, its).log)

    def _sync(self, index: int, name: str, machine: int) -> None:
        for others in self.machines.values():
            for other in others:
                self._who(name, machine).receive(other.log)

    def _grant_all(self, index: int, all_verbs: bool) -> None:
        """Lets both homes grant rights to all the others, who then know the grants. With
        `all_verbs`, the grants include every right."""
        for scope in SCOPES:
            for name in NAMES:
                if name != scope:
                    self._grant(
                        index,
                        scope,
                        0,
                        name,
                        scope,
                        "",
                        VERBS if all_verbs else ("attach", "close", "create", "publish"),
                    )
        for name in NAMES:
            self._sync(index, name, 0)

    def _grant(
        self, index: int, name: str, machine: int, to: str, scope: str, prefix: str, verbs: tuple[str, ...]
    ) -> None:
        self._sign(self._who(name, machine), index, [encode_grant(Grant(to, scope, prefix, verbs, None))])

    def _revoke(self, index: int, name: str, machine: int, which: int) -> None:
        writer = self._who(name, machine)
        authors = {author_id(_key(name, generation).public) for generation in range(3)}
        granted = [s for s in writer.log if s.header.author in authors and s.ops[0][1:2] == b"\x03"]
        if granted:
            segment = granted[which % len(granted)]
            self._sign(writer, index, [encode_revoke(Revoke(segment.hash, segment.header.first))])

    def _clone(self, index: int, name: str) -> None:
        """Copies a machine. From now on both machines sign with the same key."""
        if len(self.machines[name]) < 3:
            first = self.machines[name][0]
            self.machines[name].append(self._copy(first, first.log, first._tip, name))

    def _restore(self, index: int, name: str, machine: int, share: float) -> None:
        """Lets a machine go on with an older copy of its database."""
        writer = self._who(name, machine)
        log = writer.log[: int(share * len(writer.log))]
        own = [segment for segment in log if segment.header.author == writer.author and segment.header.commit]
        last = own[-1] if own else None
        log = [
            s
            for s in log
            if s.header.author != writer.author or (last is not None and s.header.last <= last.header.last)
        ]
        tip = EMPTY if last is None else Tip(last.header.last, last.hash, last.header.stamp, 0)
        self.machines[name][machine % len(self.machines[name])] = self._copy(writer, log, tip, name)

    def _split(self, index: int, name: str, which: int) -> None:
        """Lets faulty software continue the log after any segment, even in the middle of a
        changeset."""
        writer = self.machines[name][0]
        own = [segment for segment in writer.log if segment.header.author == writer.author]
        if own and len(self.machines[name]) < 3:
            place = own[which % len(own)]
            tip = Tip(place.header.last, place.hash, place.header.stamp, 0)
            self.machines[name].append(self._copy(writer, writer.log, tip, name))

    def _copy(self, writer: MemoryInstance, log: Sequence[Segment], tip: Tip, name: str) -> MemoryInstance:
        twin = MemoryInstance(self.charters[-1], name, writer._sign, writer.now_ms + 1)
        twin.author = writer.author
        twin.receive(log)
        twin._tip = tip
        return twin

    def _rekey(self, index: int, name: str, machine: int, all_ends: bool) -> None:
        """Publishes a charter that revokes the key of a machine, and continues with a new key. The
        key ends where this machine stopped, or at all ends of its log that the machine knows."""
        writer = self._who(name, machine)
        if (
            self.generations[name] == 2
            or not writer._tip.seq
            or writer.author != self.charters[-1].by_name(name).author
        ):
            return
        mine = [segment for segment in writer.log if segment.header.author == writer.author]
        ends = [
            (s.header.last, s.hash) for s in mine if all_ends and s.hash not in {other.header.prev for other in mine}
        ]
        closed = tuple(sorted(charters.Place(seq, end) for seq, end in {*ends, writer._tip[:2]}))
        (instance,) = self.organisations[name].instances
        self.generations[name] += 1
        keys = (
            *instance.keys[:-1],
            instance.keys[-1]._replace(ends=closed),
            _instance_key(name, self.generations[name]),
        )
        self._change(name, instances=(replace(instance, keys=keys),))
        self._amend()
        successor = MemoryInstance(self.charters[-1], name, _key(name, self.generations[name]).sign, writer.now_ms)
        successor.receive(writer.log)
        self.machines[name].insert(0, successor)

    def _delegate(self, index: int, to: str) -> None:
        """Gives a home to the scope that has none."""
        if not self._home(UNOWNED):
            self._change(to, scopes=(*self.organisations[to].scopes, UNOWNED))
            self._amend()

    def _dois(self, index: int, prefix: str, to: str) -> None:
        """Lets another organisation decide about the DOIs with a prefix, or no organisation."""
        for name in NAMES:
            others = tuple(one for one in self.organisations[name].dois if one != prefix)
            self._change(name, dois=(*others, prefix) if name == to else others)
        self._amend()

    def _home(self, scope: str) -> str:
        return next((name for name, one in self.organisations.items() if scope in one.scopes), "")

    def _change(self, name: str, **fields: Any) -> None:
        self.organisations[name] = replace(self.organisations[name], **fields)

    def _amend(self) -> None:
        self.charters.append(_charter(self.charters[-1].version + 1, self.organisations.values()))


WHO = st.sampled_from(NAMES)
MACHINE = st.integers(0, 2)
SCOPES = ("atlas", "cms")
"""Two homes are enough, so that statements meet. The other two organisations write here by their
grants."""
TYPES = {
    "f1": fields.FILE,
    "f2": fields.FILE,
    "d1": fields.DATASET,
    "d2": fields.DATASET,
    "c1": fields.CONTAINER,
    "c2": fields.CONTAINER,
}


@st.composite
def statements(draw: st.DrawFn, who: str) -> Statement:
    """Draws a statement about one of few keys. More often than not, `who` may decide about it."""
    scope = who if who in SCOPES and draw(st.booleans()) else draw(st.sampled_from((*SCOPES, *SCOPES, UNOWNED)))
    kind = draw(
        st.sampled_from(
            [
                "did",
                "did",
                "edge",
                "edge",
                "close",
                "opendata",
                "doi",
                "record",
                "meta",
                "replica",
                "rse",
                "scope",
                "attachable",
            ]
        )
    )
    did = Did(scope, draw(st.sampled_from(sorted(TYPES))))
    collection = Did(scope, draw(st.sampled_from(["d1", "d2", "c1", "c2"])))
    rse = Rse(who if draw(st.integers(0, 5)) else draw(WHO), "DISK")
    key, value = {
        "did": (
            did,
            _identity(
                TYPES[did.name] if draw(st.integers(0, 7)) else draw(st.sampled_from("FDC")), draw(st.integers(1, 2))
            ),
        ),
        "edge": (Attachment(collection, did), True),
        "close": (Attribute(collection, fields.CLOSED), draw(st.sampled_from([True, True, False]))),
        "opendata": (Attribute(did, fields.OPENDATA), draw(st.sampled_from([fields.PUBLIC, fields.SUSPENDED]))),
        "doi": (Attribute(did, fields.DOI), draw(st.sampled_from(["10.5072/ATLAS.1", "10.5072/BELLE2.1"]))),
        "record": (Attribute(did, fields.RECORD), draw(st.integers(1, 2))),
        "meta": (
            Attribute(
                did,
                draw(st.sampled_from(["datatype", fields.HIDDEN])),
            ),
            None,
        ),
        "replica": (Replica(Did(scope, "f1"), rse), draw(st.sampled_from(["p/1", "p/2"]))),
        "rse": (rse, True),
        "scope": (Scope(scope), True),
        "attachable": (Attribute(Scope(scope), fields.ATTACHABLE), draw(st.booleans())),
    }[kind]
    if kind == "meta":
        value = draw(st.booleans()) if key.field == fields.HIDDEN else draw(st.sampled_from(["RAW", "AOD"]))
    return Retract(key) if draw(st.integers(0, 3)) == 0 else Assert(key, value)


def _identity(kind: str, n: int) -> Identity:
    return Identity(kind, n, bytes([n] * 4), None) if kind == fields.FILE else Identity(kind)


@st.composite
def arrivals(draw: st.DrawFn, who: str) -> list[Statement]:
    """Draws the statements with which instances share a file: its identity, its collections, its
    replica and some fields."""
    file, rse = Did(who, draw(st.sampled_from(["f1", "f2", "f3"]))), Rse(who, "DISK")
    parents = draw(st.lists(st.sampled_from(["d1", "d2", "c1"]), max_size=2, unique=True))
    more = draw(st.lists(st.sampled_from(["datatype", fields.HIDDEN, fields.STATE]), max_size=2, unique=True))
    values = {"datatype": (file, "RAW"), fields.HIDDEN: (file, True), fields.STATE: (Replica(file, rse), fields.BAD)}
    return [
        Assert(file, _identity(fields.FILE, draw(st.integers(1, 2)))),
        *(Assert(Attachment(Did(draw(st.sampled_from([who, "atlas"])), parent), file), True) for parent in parents),
        *([Assert(Replica(file, rse), "p/1")] if draw(st.booleans()) else []),
        *(Assert(Attribute(values[field][0], field), values[field][1]) for field in more),
    ]


@st.composite
def sheets(draw: st.DrawFn, who: str) -> bytes:
    """Draws a sheet of one to four files, most often in the own scope. Others may know some of
    them already, and a holder may be of any type."""
    scope = who if who in SCOPES and draw(st.integers(0, 5)) else draw(st.sampled_from((*SCOPES, UNOWNED)))
    names = sorted(draw(st.sets(st.sampled_from(["f1", "f2", "f3", "f4", "f5"]), min_size=1, max_size=4)))
    kinds = st.sampled_from([fields.ATTACHMENT, fields.ATTACHMENT, fields.CONSTITUENT])
    holder = st.builds(SheetParent, kinds, st.just(scope), st.sampled_from(["d1", "d2", "c1", "f6"]))
    paths = draw(st.none() | st.just(tuple(f"p/{name}" for name in names)))
    sizes = draw(st.sampled_from([(1,), (1, 2)]))
    values = {
        "bytes": tuple(sizes[index % len(sizes)] for index in range(len(names))),
        "adler32": tuple(bytes([sizes[index % len(sizes)]] * 4) for index in range(len(names))),
    }
    return encode_sheet(
        Sheet(
            scope,
            sorted(draw(st.sets(holder, max_size=2))),
            [Location(who, "DISK", paths)] if draw(st.booleans()) else [],
            {"datatype": "RAW"} if draw(st.booleans()) else {},
            names,
            values,
        )
    )


@st.composite
def publications(draw: st.DrawFn) -> tuple[Any, ...]:
    """Draws ops with one to three statements about different keys, files with all that is said
    about them, in one op or two, and sheets."""
    who = draw(WHO)
    raws = []
    for _ in range(draw(st.integers(1, 3))):
        if draw(st.integers(0, 2)) == 0:
            raws.append(draw(sheets(who)))
            continue
        if who in SCOPES and draw(st.booleans()):
            said = draw(arrivals(who))
            cut = draw(st.integers(0, len(said) - 1))
            raws += [encode_op(part) for part in (said[:cut], said[cut:]) if part]
            continue
        found = {s.key: s for s in draw(st.lists(statements(who), min_size=1, max_size=3))}
        raws.append(encode_op(found.values()))
    return ("publish", who, draw(MACHINE), raws)


VERB_SETS = st.lists(st.sampled_from(VERBS), min_size=1, max_size=4, unique=True).map(
    lambda verbs: tuple(sorted(verbs))
)
GRANT = st.sampled_from((*SCOPES, *SCOPES, UNOWNED)).flatmap(
    lambda scope: st.tuples(
        st.just("grant"),
        st.just(scope) | st.just(scope) | WHO if scope in NAMES else WHO,
        MACHINE,
        WHO,
        st.just(scope),
        st.sampled_from(["", "", "d", "f"]),
        st.just(VERBS) | VERB_SETS,
    )
)
PUBLISH = publications()
FETCH = st.tuples(st.just("fetch"), WHO, MACHINE, WHO, MACHINE)
SYNC = st.tuples(st.just("sync"), WHO, MACHINE)
GRANT_ALL = st.tuples(st.just("grant_all"), st.booleans())
REVOKE = st.tuples(st.just("revoke"), st.sampled_from(SCOPES) | WHO, MACHINE, st.integers(0, 5))
CLONE = st.tuples(st.just("clone"), WHO)
RESTORE = st.tuples(st.just("restore"), WHO, MACHINE, st.floats(0, 1))
SPLIT = st.tuples(st.just("split"), WHO, st.integers(0, 9))
REKEY = st.tuples(st.just("rekey"), WHO, MACHINE, st.booleans())
DELEGATE = st.tuples(st.just("delegate"), WHO)
DOIS = st.tuples(st.just("dois"), st.sampled_from(["10.5072/ATLAS.", "10.5072/BELLE2."]), WHO | st.just(""))
AMEND = DELEGATE | DOIS


def _stories(*kinds: st.SearchStrategy[tuple[Any, ...]]) -> st.SearchStrategy[list[tuple[Any, ...]]]:
    common = (PUBLISH, PUBLISH, PUBLISH, PUBLISH, PUBLISH, FETCH, FETCH, SYNC, GRANT)
    steps = st.lists(st.one_of(*common, *common, *kinds), min_size=8, max_size=30)
    return st.tuples(st.just([]) | GRANT_ALL.map(lambda step: [step]) | GRANT_ALL.map(lambda step: [step]), steps).map(
        lambda both: both[0] + both[1]
    )


STORIES = _stories(REVOKE, CLONE, RESTORE, REKEY, AMEND)
"""Everything that can happen, mixed."""
GRANT_STORIES = _stories(GRANT, REVOKE, REVOKE, AMEND)
FORK_STORIES = _stories(CLONE, RESTORE, SPLIT)


def play(steps: Sequence[tuple[Any, ...]]) -> Story:
    return Player().play(steps)
