"""Tests what a deletion takes and spares, in one small world for each reason (R7.22)."""

from __future__ import annotations

import re

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.withdrawal import deletion_plan
from tests.support.bridge.deletion_worlds import build, parse
from tests.support.bridge.foreign_links import collection, files
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle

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
    "f1, DRAFT; d1 > f1, DRAFT; c > d1, named": {"going": "c d1 f1"},
    "f; d1 > f, named; d2 > f, DRAFT": {"going": "d1", "f": "is also in d2"},
    "f, SUSPENDED, named": {"going": "f"},
    "f, PUBLIC, named": {"going": "f", "public": "f"},
    "f, named; d > f": {"going": "f", "in the way": "d", "affected": "d"},
    "atlas:f; cms:z > f; atlas:d > f, named": {"going": "d f", "affected": "z"},
    "atlas:f; cms:z > f, ruled; atlas:d > f, named": {"going": "d", "f": "is also in z", "affected": "z"},
}
"""The DIDs that go or are concerned, and the reason of each that is spared."""

SPARED = "atlas:d > f, named; group:d9 > f"
LOSSES = {
    "atlas:f, named; cms:z > f, ruled, named": {"leaving": "f", "elsewhere": "cms"},
    "atlas:f, withdrawn, named; cms:z > f; cms:d > z": {"affected": "d z"},
    "atlas.shared:f, copied, withdrawn, named": {"elsewhere": "cms"},
    "atlas.shared:f, copied, dropped, withdrawn, named": {},
    "atlas:f; atlas:d > f, named; atlas:d3 > f; cms:d2 > f": {"leaving": "d"},
    f"atlas:f; {SPARED}; cms:d2 > f; cms:c > d2": {"leaving": "d f", "affected": "c d2"},
    f"atlas:f, cached; {SPARED}": {"leaving": "d f"},
    f"atlas.shared:f, copied; {SPARED}": {"leaving": "d f"},
    f"atlas.shared:f, copied, cached; {SPARED}": {"leaving": "d f", "affected": "d9 f"},
    "atlas:f; atlas.shared:z > f, copied, cached, named": {"leaving": "f z", "elsewhere": "cms"},
    "atlas:f, packed; atlas.shared:z > f, copied, cached; atlas:d > z, named; group:d9 > f": {
        "leaving": "d f z",
        "affected": "d9 f z",
    },
}
"""What leaves the namespace, what loses by that, and who else has bytes. A file is `copied` to
cms, which may have `dropped` it again. The reaper may take a `cached` one at atlas."""


def short(text):
    """Takes the scopes and the suffixes of their world from the DIDs in a text."""
    return re.sub(r"\S+:(\w+?)_\d+(\.zip)?", r"\1", str(text))


def named(lists):
    return {name: " ".join(sorted(map(short, dids))) for name, dids in lists.items() if dids}


def plans(atlas, cms, texts):
    """Makes all worlds, and yields each with the plan for its named DIDs."""
    worlds = {text: parse(text, f"_{number}") for number, text in enumerate(texts)}
    nodes = [node for its in worlds.values() for node in its]
    build(atlas, cms, nodes)
    cache = "UPDATE replicas SET tombstone = created_at WHERE name = :name AND path IS NULL"
    acts = {
        "copied": lambda did: cms.add_files(did.scope, [did.name]),
        "dropped": lambda did: cms.delete_replicas(did.scope, [did.name]),
        "withdrawn": lambda did: withdraw(atlas, did),
        "cached": lambda did: atlas.edit(cache, name=did.name),
    }
    for trait, act in acts.items():
        for node in nodes:
            if trait in node.traits:
                act(node.did)
        settle([atlas, cms])
    for text, its in worlds.items():
        with atlas.bridge.database.reading() as tx:
            yield text, deletion_plan.plan(tx, [node.did for node in its if "named" in node.traits])


def test_each_reason_spares_or_refuses(sqlite_pair):
    for text, plan in plans(*sqlite_pair, PLANS):
        lists = {
            "going": plan.choice.going,
            "public": plan.choice.public,
            "in the way": [need.holder for need in plan.choice.obstacles],
            "affected": plan.affected,
            "elsewhere": plan.elsewhere,
        }
        assert named(lists) | {short(did): short(why) for did, why in plan.choice.spared.items()} == PLANS[text], text


def test_the_plan_names_who_loses_by_the_withdrawal(sqlite_pair):
    for text, plan in plans(*sqlite_pair, LOSSES):
        lists = {"leaving": plan.leaving, "affected": plan.affected, "elsewhere": plan.elsewhere}
        assert named(lists) == LOSSES[text], text


def test_the_plan_names_who_loses_a_file_that_an_upload_has_replaced(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    (replaced,) = files(atlas, "atlas", "d--a")
    record = collection(atlas, Did("atlas", "d"), [replaced])
    settle(pair)
    theirs = collection(cms, Did("cms", "theirs"), [replaced])
    atlas.detach(*record.names, [replaced.names])
    settle(pair)
    with atlas.bridge.database.reading() as tx:
        plan = deletion_plan.plan(tx, [record])
    assert (plan.choice.going, plan.leaving, plan.affected) == ({record}, {record, replaced}, [theirs])


def test_only_a_file_of_the_same_true_name_is_another_version(sqlite_pair):
    atlas = sqlite_pair[0]
    record, newest, first, other = (Did("atlas", name) for name in ("d", "7-0f.d--a", "d--a", "d--b"))
    atlas.add_files("atlas", [file.name for file in (newest, first, other)])
    atlas.add_did(*record.names)
    atlas.attach(*record.names, [file.names for file in (newest, first, other)])
    atlas.detach(*record.names, [file.names for file in (newest, first, other)])
    with atlas.bridge.database.reading() as tx:
        assert deletion_plan.plan(tx, [newest]).choice.spared == {first: f"is another version of {newest}"}
        assert deletion_plan.plan(tx, [newest, first]).choice.spared == {}
