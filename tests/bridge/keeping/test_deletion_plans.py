"""Tests what a deletion takes and spares, in one small world for each reason (R7.22)."""

from __future__ import annotations

import re

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.withdrawal import deletion_plan
from tests.support.bridge.deletion_worlds import build, parse

OUTSIDE = "is stored outside its archive"
PLANS = {
    "f; z > f, named": {"going": "z", "f": OUTSIDE},
    "f; z > f; d > f z, named": {"going": "d f z"},
    "f; z > f; d1 > z, named; d2 > f": {"going": "d1 z", "f": OUTSIDE},
    "f, cached; z > f; d1 > z, named; d2 > f": {"going": "d1", "f": "is also in d2", "z": "has the only bytes of f"},
    "f; z > f; d > f, named": {"going": "d", "f": "is also in z"},
    "cms:f; z > f, named; d > f": {"going": "z", "f": deletion_plan.NOT_OWN},
    "f1, SUSPENDED; f2; d > f1 f2, named": {"going": "d f2", "f1": "is open data itself"},
    "f1; f2; d1 > f1 f2; c > d1, named; d2 > f1": {"going": "c d1 f2", "f1": "is also in d2"},
    "f; cms:d > f; c > d, named": {"going": "c", "d": deletion_plan.NOT_OWN},
    "f, SUSPENDED, named": {"going": "f"},
    "f, PUBLIC, named": {"going": "f", "public": "f"},
    "f, named; d > f": {"going": "f", "in the way": "d", "affected": "d"},
    "atlas:f; cms:z > f; atlas:d > f, named": {"going": "d f", "affected": "z"},
    "atlas:f; cms:z > f, ruled; atlas:d > f, named": {"going": "d", "f": "is also in z", "affected": "z"},
}
"""The DIDs that go or are concerned, and the reason of each that is spared."""


def short(text):
    """Takes the scopes and the suffixes of their world from the DIDs in a text."""
    return re.sub(r"\S+:(\w+?)_\d+(\.zip)?", r"\1", str(text))


def test_each_reason_spares_or_refuses(federation):
    atlas, cms, _ = federation
    worlds = {text: parse(text, f"_{number}") for number, text in enumerate(PLANS)}
    nodes = [node for its in worlds.values() for node in its]
    build(atlas, cms, nodes)
    for node in nodes:
        if "cached" in node.traits:
            atlas.edit("UPDATE replicas SET tombstone = created_at WHERE name = :name", name=node.did.name)

    for text, expected in PLANS.items():
        with atlas.bridge.database.reading() as tx:
            plan = deletion_plan.plan(tx, [node.did for node in worlds[text] if "named" in node.traits])
        lists = {
            "going": plan.choice.going,
            "public": plan.choice.public,
            "in the way": [need.holder for need in plan.choice.obstacles],
            "affected": plan.affected,
            "elsewhere": plan.elsewhere,
        }
        found = {name: " ".join(sorted(map(short, dids))) for name, dids in lists.items() if dids}
        assert found | {short(did): short(why) for did, why in plan.choice.spared.items()} == expected, text


def test_only_a_file_of_the_same_true_name_is_another_version(federation):
    atlas = federation[0]
    record, newest, first, other = (Did("atlas", name) for name in ("d", "7-0f.d--a", "d--a", "d--b"))
    atlas.add_files("atlas", [file.name for file in (newest, first, other)])
    atlas.add_did(*record.names)
    atlas.attach(*record.names, [file.names for file in (newest, first, other)])
    atlas.detach(*record.names, [file.names for file in (newest, first, other)])
    with atlas.bridge.database.reading() as tx:
        assert deletion_plan.plan(tx, [newest]).choice.spared == {first: f"is another version of {newest}"}
        assert deletion_plan.plan(tx, [newest, first]).choice.spared == {}
