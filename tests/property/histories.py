"""Draws random histories of several authors. They use few names, so that the authors often write
about the same things.

`HISTORIES` have statements of all kinds in several scopes. In half of them some DIDs exist from the
beginning. `COLLECTION_HISTORIES` are about the content of a few existing collections in one shared
scope. So closes, marks, mixed containers, cycles and equal names often meet there.
"""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from nsync.core.namespace import fields, keys, large_values
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Identity, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert, Retract, encode_op
from tests.support.fixed_keys import GRANTS, NAMES

SHARED = "atlas.shared"
SCOPES = st.sampled_from(["atlas", SHARED, SHARED, SHARED, SHARED, "cms", "belle2"])
FILE_NAMES, DATASET_NAMES, CONTAINER_NAMES = ["f1", "f2"], ["d1", "d2"], ["c1", "c2", "c3"]
TYPES = {
    **dict.fromkeys(FILE_NAMES, keys.FILE),
    **dict.fromkeys(DATASET_NAMES, keys.DATASET),
    **dict.fromkeys(CONTAINER_NAMES, keys.CONTAINER),
}

CONTENT = st.integers(1, 2).map(lambda n: Identity(keys.FILE, n, bytes([n] * 4), None))
RSES = st.builds(Rse, st.sampled_from(NAMES), st.just("DISK"))
DOIS = st.sampled_from(["10.5072/ATLAS.1", "10.5072/atlas.1", "10.5072/CMS.1", "10.9999/NOBODY"])
STATES = st.sampled_from([keys.PUBLIC, keys.SUSPENDED])

LARGE = ('{"n":100000000000000000001}', '{"n":100000000000000000002}')
"""Documents that only a large value can carry."""

FIELDS: dict[str, st.SearchStrategy[Any]] = {
    fields.MONOTONIC: st.booleans(),
    fields.HIDDEN: st.booleans(),
    fields.OBSOLETE: st.booleans(),
    fields.OPENDATA_META: st.sampled_from(['{"title":"a"}', "{}"]),
    fields.RECORD: st.integers(1, 2),
    "events": st.integers(1, 2),
    "project": st.sampled_from(["mc", "data"]),
    f"{fields.JSON_PREFIX}energy": st.sampled_from(["1", '"high"']),
    fields.INVENTORY: st.sampled_from([(files, bytes(16), bytes(16), "") for files in (1, 2)]),
    **{
        one.key.field: st.sampled_from([one.value, other.value])
        for one, other in zip(*(large_values.statements(Did("s", "n"), fields.OPENDATA_META, text) for text in LARGE))
    },
    "a later version's": st.sampled_from([1, 2, (None,)]),
}
"""Other fields of DIDs, and their values."""

DID_KINDS = ["did", "did", "edge", "edge", "close", "opendata", "doi", "record", "field"]
OTHER_KINDS = ["rse", "replica", "replica", "state", "constituent", "scope", "attachable"]
COLLECTION_KINDS = [
    "did",
    "edge",
    "edge",
    "edge",
    "edge",
    "nest",
    "nest",
    "nest",
    "close",
    "close",
    "opendata",
    "doi",
    "record",
    "attachable",
    "mixed",
]


@st.composite
def identity_of(draw: st.DrawFn, did: Did) -> Identity:
    """Draws the identity of a DID. Sometimes its type is not the one that the name stands for, so
    that claims differ."""
    kind = TYPES[did.name] if draw(st.integers(0, 9)) else draw(st.sampled_from("FDC"))
    return draw(CONTENT) if kind == keys.FILE else Identity(kind)


@st.composite
def said(draw: st.DrawFn, kind: str, scopes: st.SearchStrategy[str]) -> tuple[keys.Key, object]:
    """Draws a key of the given kind, and a value for it. There are few of both."""

    def did(*names: str) -> Did:
        return Did(draw(scopes), draw(st.sampled_from(names)))

    collections = (*DATASET_NAMES, *CONTAINER_NAMES)
    if kind == "did":
        key = did(*TYPES)
        return key, draw(identity_of(key))
    if kind == "edge":
        return Attachment(did(*collections), did(*TYPES)), True
    if kind == "nest":
        return Attachment(did(*CONTAINER_NAMES), did(*CONTAINER_NAMES)), True
    if kind == "mixed":
        return Attribute(did(*collections), fields.MIXED), draw(st.sampled_from([True, True, 1]))
    if kind == "constituent":
        return Constituent(did(*FILE_NAMES, "d1"), did(*FILE_NAMES)), True
    if kind == "close":
        return Attribute(did(*collections), keys.CLOSED), draw(st.sampled_from([True, True, False]))
    if kind == "opendata":
        return Attribute(did(*TYPES), keys.OPENDATA), draw(STATES)
    if kind == "doi":
        return Attribute(did(*TYPES), keys.DOI), draw(DOIS)
    if kind in ("record", "field"):
        field = fields.RECORD if kind == "record" else draw(st.sampled_from(sorted(FIELDS)))
        return Attribute(did(*TYPES), field), draw(FIELDS[field])
    if kind in ("replica", "state"):
        replica = Replica(did(*FILE_NAMES), draw(RSES))
        state = Attribute(replica, fields.STATE)
        return (
            (replica, draw(st.sampled_from(["p/1", "p/2"])))
            if kind == "replica"
            else (state, draw(st.sampled_from([fields.BAD, fields.AVAILABLE])))
        )
    if kind == "rse":
        return draw(RSES), True
    scope = Scope(draw(scopes))
    return (scope, True) if kind == "scope" else (Attribute(scope, fields.ATTACHABLE), draw(st.booleans()))


@st.composite
def ops(draw: st.DrawFn, kinds: list[str], scopes: st.SearchStrategy[str]) -> bytes:
    """Draws an op with one to three statements about different keys."""
    found = dict(draw(said(kind, scopes)) for kind in draw(st.lists(st.sampled_from(kinds), min_size=1, max_size=3)))
    for key in [key for key in found if key[1] == large_values.DOCUMENT_FIELD and draw(st.booleans())]:
        found.update(large_values.statements(key.fact, fields.OPENDATA_META, draw(st.sampled_from(LARGE))))
    return encode_op(
        Retract(key) if draw(st.integers(0, 3)) == 0 else Assert(key, value) for key, value in found.items()
    )


def _histories(kinds: list[str], scopes: st.SearchStrategy[str]) -> st.SearchStrategy[list[Any]]:
    publish = st.tuples(st.sampled_from(NAMES), st.lists(ops(kinds, scopes), min_size=1, max_size=4))
    fetch = st.tuples(st.sampled_from(NAMES), st.sampled_from(NAMES))
    return st.lists(st.one_of(publish, publish, fetch), min_size=1, max_size=24)


_SCOPE_AND_COLLECTIONS = [
    Assert(Scope(SHARED), True),
    *(Assert(Did(SHARED, name), Identity(kind)) for name, kind in TYPES.items() if kind != keys.FILE),
]
_FILES = [Assert(Did(SHARED, name), Identity(keys.FILE, 1, b"\1" * 4)) for name in FILE_NAMES]
_COLLECTIONS_AND_FILES = [encode_op([statement]) for statement in _SCOPE_AND_COLLECTIONS + _FILES]
_FETCHES = [(name, "atlas") for name in NAMES[1:]]
_GRANTED: list[Any] = [("atlas", GRANTS), *_FETCHES]
_BEGINNING: list[Any] = [
    ("atlas", [*GRANTS, *_COLLECTIONS_AND_FILES]),
    *((name, [encode_op([Assert(Rse(name, "DISK"), True)])]) for name in NAMES),
    *_FETCHES,
]

_EVERYTHING = _histories(DID_KINDS + OTHER_KINDS, SCOPES).map(lambda steps: _GRANTED + steps)
HISTORIES = _EVERYTHING | _EVERYTHING.map(lambda steps: _BEGINNING + steps)
"""Lists of steps: (author, ops) publishes a changeset; (author, other author) fetches what the
other one has."""

COLLECTION_HISTORIES = _histories(COLLECTION_KINDS, st.just(SHARED)).map(lambda steps: _BEGINNING + steps)
