"""Plays random histories through the public names of the library."""

from __future__ import annotations

import warnings
from contextlib import suppress
from itertools import chain, permutations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

import nsync
from nsync import Namespace, NoEffect, NoEffectWarning, SigningKey
from nsync.core.namespace.names import core_key
from nsync.library import duties, inventories
from tests.property.plain_namespace import PlainNamespace
from tests.support.plugins.repetitions import times
from tests.support.stores.bulk_histories import singly

pytestmark = pytest.mark.quick


KEYS = {name: SigningKey(bytes([number]) * 32) for number, name in enumerate(("atlas", "cms", "dune"), 1)}
CHARTER = nsync.trial_charter(KEYS)
FILES = [f"atlas.o:f{number}" for number in range(9)]  # enough for a sheet
DISK = nsync.rse("DISK", "https://disk.example.org/data")

who = st.sampled_from(sorted(KEYS))
files = st.sampled_from([*FILES[:2], "cms.o:f"])
datasets = st.sampled_from(["atlas.o:d", "cms.o:d"])
containers = st.sampled_from(["atlas.o:c1", "atlas.o:c2"])
collections = datasets | containers
dids = files | collections
scopes = st.sampled_from(["atlas.o", "cms.o"])
values = st.sampled_from([("events", 1), ("events", 2), ("project", ""), ("a", [1.5]), ("a", None), ("a", 2**70)])


def many_files(parent, size):
    return [
        said
        for name in FILES
        for said in (nsync.file(name, size), nsync.attach(parent, name), nsync.replica(name, "DISK"))
    ]


plain = st.one_of(
    st.builds(many_files, datasets, st.integers(1, 2)),
    st.builds(nsync.file, files, st.integers(1, 2), st.sampled_from([None, "1"])),
    st.builds(nsync.dataset, datasets),
    st.builds(nsync.container, containers),
    st.builds(nsync.attach, collections, dids),
    st.builds(nsync.attach, files, files, archive=st.just(True)),
    st.builds(nsync.detach, collections, dids),
    st.builds(nsync.close, collections),
    st.builds(nsync.reopen, collections),
    st.builds(nsync.replica, files, st.just("DISK"), st.sampled_from(["a", "b"])),
    st.builds(nsync.set_metadata, dids, st.sampled_from(["events", "b"]), st.integers(1, 2)),
    st.builds(nsync.delete_metadata, dids, st.sampled_from(["events", "a"])),
)
statements = st.one_of(
    plain,
    st.builds(lambda did, pair: nsync.set_metadata(did, *pair), dids, values),
    st.builds(nsync.opendata, dids, st.sampled_from(["public", "suspended"]), doi=st.sampled_from([None, "10.5072/a"])),
    st.builds(nsync.opendata, dids, st.just("public"), republish=st.just(True)),
    st.builds(nsync.opendata, dids, doi=st.sampled_from(["10.5072/a", "10.5072/b"])),
    st.builds(nsync.remove, dids, recursive=st.booleans()),
    st.builds(nsync.remove_replica, files, st.just("DISK")),
    st.builds(nsync.replica_state, files, st.just("DISK"), st.sampled_from(["bad", "available"])),
    st.sampled_from([DISK, nsync.remove_rse("DISK"), nsync.rse("DISK", "root://other.example.org//")]),
    st.builds(nsync.grant, who, scopes, st.sampled_from(["write", "publish", "remove"])),
    st.builds(nsync.revoke, who, scopes),
)


def view(namespace, did, entry):
    replicas = list(namespace.replicas(did)) if entry.did_type == "FILE" else []
    return entry, set(dict(namespace.content(did))), set(dict(namespace.parents(did))), replicas


def shown(namespace):
    return {**namespace.rses(), **{did: view(namespace, did, entry) for did, entry in namespace.dids()}}


def publish(namespace, *said, strict=False):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", NoEffectWarning)
        namespace.publish(said, strict=strict)


def facts(namespace):
    found = set()
    for did, entry in namespace.dids():
        found.add(did)
        found.update((did, child) for child, _ in namespace.content(did))
        found.update((did, field) for field in entry.stated() if field != "closed")
        found.update((did, replica.rse) for replica in namespace.replicas(did) if entry.did_type == "FILE")
    return found


def check_inventories(namespace):
    """Does what the gossip does, and compares each own inventory with a sum of all."""
    duties.answer_grantees(namespace._database)
    duties.describe_own_data(namespace._database)
    for did, entry in namespace.dids(f"{namespace.instance}.o", "PUBLIC", did_type="collection"):
        with namespace._database.reading() as tx:
            assert entry.inventory == inventories.sum_of(tx.catalogue, core_key(did), entry)


class Histories(RuleBasedStateMachine):
    """Namespaces are cut off from each other, except while one pulls."""

    def __init__(self):
        super().__init__()
        self.namespaces = {name: Namespace.open("sqlite://", CHARTER, key) for name, key in KEYS.items()}
        self.kept = {name: {} for name in KEYS}
        self.cursors = {name: namespace.cursor() for name, namespace in self.namespaces.items()}

    @initialize(with_files=st.booleans())
    def begin(self, with_files):
        first = [DISK, nsync.dataset("atlas.o:d"), nsync.grant("cms", "atlas.o", "write", "publish")]
        publish(self.namespaces["atlas"], first, many_files("atlas.o:d", 1) if with_files else [])
        self.pull("cms", "atlas")
        self.follow("atlas")

    @rule(
        name=st.sampled_from(["atlas", "cms"]) | who,
        said=st.lists(statements, min_size=1, max_size=4),
        strict=st.booleans(),
        repeated=st.booleans(),
    )
    def say(self, name, said, strict, repeated):
        namespace = self.namespaces[name]
        before = namespace.log.heads(), namespace.cursor()
        try:
            publish(namespace, said, strict=strict)
        except NoEffect:
            assert (namespace.log.heads(), namespace.cursor()) == before
            repeated = False
            with suppress(NoEffect):  # other content, with a replica of its own
                publish(namespace, said)
        if repeated:
            once = shown(namespace), namespace.grants()
            publish(namespace, said, strict=strict)
            assert (shown(namespace), namespace.grants()) == once
        self.follow(name)

    @rule(name=st.sampled_from(["atlas", "cms"]), statement=statements)
    def say_what_may_have_no_effect(self, name, statement):
        namespace = self.namespaces[name]
        duties.answer_grantees(namespace._database)  # any changeset would acknowledge their removals
        before, all_before = facts(namespace), (shown(namespace), namespace.conflicts())
        with warnings.catch_warnings(record=True) as caught, suppress(NoEffect):
            warnings.simplefilter("always")
            namespace.publish(statement, strict=False)
        if caught and isinstance(statement, nsync.Assert):
            assert before <= facts(namespace)
            if "Without effect" in str(caught[0].message):
                assert shown(namespace) == all_before[0]
                assert set(namespace.conflicts()) <= set(all_before[1])
        self.follow(name)

    @rule(name=st.sampled_from(["atlas", "cms"]))
    def state_inventories(self, name):
        check_inventories(self.namespaces[name])
        self.follow(name)

    @rule(name=who, other=who)
    def pull(self, name, other):
        if self.namespaces[name].pull(self.namespaces[other]):
            self.follow(name)

    def follow(self, name):
        namespace, kept = self.namespaces[name], self.kept[name]
        for change in namespace.changes(since=self.cursors[name]):
            assert not change.read_all
            kept.update({did: entry and view(namespace, did, entry) for did, entry in change.dids()})
            kept.update({rse: namespace.rses().get(rse) for rse in change.rses()})
            self.cursors[name] = change.cursor
        assert {key: value for key, value in kept.items() if value is not None} == shown(namespace)

    def teardown(self):
        for name, other in permutations(KEYS, 2):
            self.pull(name, other)
        first, *others = [
            (shown(namespace), namespace.conflicts(), namespace.grants()) for namespace in self.namespaces.values()
        ]
        for namespace in self.namespaces.values():
            namespace.close()
        assert others == [first, first]


TestHistories = pytest.mark.system(Histories.TestCase)
TestHistories.settings = settings(max_examples=times(5, 100), stateful_step_count=times(10, 25))


@pytest.mark.system
def test_a_call_with_other_content_and_a_new_replica_can_be_repeated():
    history = Histories()
    history.begin(with_files=False)
    history.say("atlas", [many_files("atlas.o:d", 2)], strict=False, repeated=False)
    history.pull("cms", "atlas")
    history.say("cms", [DISK, many_files("atlas.o:d", 2)], strict=False, repeated=False)
    again = [many_files("cms.o:d", 1), nsync.remove(FILES[0], recursive=True), nsync.replica(FILES[0], "DISK", "b")]
    publish(history.namespaces["cms"], again)
    once = shown(history.namespaces["cms"])
    publish(history.namespaces["cms"], again)
    assert shown(history.namespaces["cms"]) == once
    history.teardown()


# ---- one home, beside a plain model

F, D, C = ([f"atlas.o:{letter}{number}" for number in range(2)] for letter in "fdc")
LARGE = "x" * 2000


def one_of_each(function, *choices):
    return st.tuples(st.just(function), *map(st.sampled_from, choices)).map(lambda statement: [statement])


def release(dataset, names):
    about_files = [[("file", name), ("attach", dataset, name), ("replica", name, "a")] for name in names]
    return [("rse",), ("dataset", dataset), *chain(*about_files), ("opendata", dataset, "PUBLIC")]


steps = st.one_of(
    st.builds(release, st.sampled_from(D), st.sampled_from([F, F[:1], FILES])),
    one_of_each("file", F),
    one_of_each("dataset", D),
    one_of_each("container", C),
    one_of_each("attach", D, F),
    one_of_each("attach", C, D + C),
    one_of_each("detach", D, F),
    one_of_each("detach", C, D + C),
    one_of_each("close", D + C),
    one_of_each("reopen", D + C),
    one_of_each("opendata", D + C, ["PUBLIC", "SUSPENDED"]),
    one_of_each("republish", D + C),
    one_of_each("doi", D + C),
    one_of_each("set_metadata", F + D, ["a"], [1, 2, LARGE]),
    one_of_each("delete_metadata", F + D, ["a"]),
    one_of_each("remove", F + D + C, [False, True]),
    one_of_each("replica", F, ["a", "b"]),
    one_of_each("replica_state", F, ["BAD", "AVAILABLE"]),
    one_of_each("remove_replica", F),
    st.sampled_from([[("rse",)], [("remove_rse",)]]),
    one_of_each("grant", ["cms"], ["atlas.o"], ["meta", "attach"]),
    one_of_each("revoke", ["cms"], ["atlas.o"]),
)
SPELLED = {
    "file": lambda did: nsync.file(did, 1),
    "doi": lambda did: nsync.opendata(did, doi="10.5072/a"),
    "republish": lambda did: nsync.opendata(did, "PUBLIC", republish=True),
    "remove": lambda did, recursive: nsync.remove(did, recursive=recursive),
    "rse": lambda: DISK,
    "remove_rse": lambda: nsync.remove_rse("DISK"),
    "replica": lambda did, path: nsync.replica(did, "DISK", path),
    "replica_state": lambda did, state: nsync.replica_state(did, "DISK", state),
    "remove_replica": lambda did: nsync.remove_replica(did, "DISK"),
}


def as_in_the_model(namespace):
    dids = {
        str(did): {
            "closed": entry.closed,
            "state": entry.opendata,
            "has DOI": entry.doi is not None,
            "metadata": entry.metadata,
            "content": {str(child) for child, _ in namespace.content(did)},
            "replicas": [(at.path, at.state == "BAD") for at in namespace.replicas(did) if at.did == did],
        }
        for did, entry in namespace.dids()
    }
    return dids, {(grant.to, grant.scope, *grant.verbs) for grant in namespace.grants()}


class OneHome(RuleBasedStateMachine):
    """However the statements are grouped into calls, they mean what they mean one by one."""

    def __init__(self):
        super().__init__()
        self.namespace, self.model, self.last = (
            Namespace.open("sqlite://", CHARTER, KEYS["atlas"]),
            PlainNamespace(),
            [],
        )

    @initialize(tree=st.booleans())
    def begin(self, tree):
        self.call([("rse",), *zip(["file"] * 2 + ["dataset"] * 2 + ["container"] * 2, F + D + C)])
        if tree:
            self.call([("attach", D[0], F[0]), ("attach", C[1], D[0]), ("attach", C[0], C[1])])
            self.call([("opendata", C[0], "PUBLIC")])
            self.state_inventories()

    def call(self, said):
        publish(self.namespace, [(SPELLED.get(name) or getattr(nsync, name))(*given) for name, *given in said])
        (self.model.say_again if said == self.last else self.model.say)(said)
        self.last = said
        assert as_in_the_model(self.namespace) == self.model.shown()

    @rule(some=st.lists(steps, min_size=1, max_size=5), how=st.sampled_from(["joined", "repeated", "doubled", "split"]))
    def say(self, some, how):
        said = list(chain(*some))
        for part in {"joined": [said], "repeated": [said, said], "doubled": [said + said], "split": some}[how]:
            self.call(part)

    @rule()
    def state_inventories(self):
        check_inventories(self.namespace)

    def teardown(self):
        self.state_inventories()
        self.namespace.close()


TestOneHome = OneHome.TestCase
TestOneHome.settings = settings(max_examples=times(8, 200), stateful_step_count=times(8, 15))


LATE, CLOSE = ("attach", C[1], D[0]), ("close", C[1])


@pytest.mark.parametrize(
    "calls",
    [[[CLOSE], [LATE]], [[LATE, CLOSE]], [[CLOSE, LATE]]],
    ids=["two calls", "attached first", "closed first"],
)
def test_another_close_accepts_a_late_attachment_that_is_repeated(calls):
    home = OneHome()
    with home.namespace:
        home.begin(tree=False)
        for said in ([CLOSE], [LATE], *calls):
            home.call(said)
        assert [str(child) for child, _ in home.namespace.content(C[1])] == [D[0]]


def outcome(namespace, said):
    """Publishes. Returns what is shown, what has conflicts, and what the program is told."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        namespace.publish(said, strict=False)
    told = sorted(reason for warning in caught for reason in warning.message.reasons)
    return shown(namespace), {fact for fact, _ in namespace.conflicts()}, told


@given(st.lists(plain, max_size=3), st.lists(plain, max_size=6))
@example([nsync.close("atlas.o:d")], [])
@example(
    [],
    [
        nsync.replica(FILES[0], "DISK", "a"),
        nsync.file("atlas.o:g", 1),
        nsync.close("atlas.o:d"),
        nsync.attach("atlas.o:d", "atlas.o:g"),
    ],
)
@example([nsync.file(FILES[0], 2)], [])
@example([nsync.file(FILES[0], 2)], [nsync.replica(FILES[0], "DISK", "a")])
@example([nsync.replica_state(FILES[0], "DISK", "bad")], [])
@settings(max_examples=times(3, 200))
def test_one_changeset_with_sheets_shows_what_single_statements_show(before, after):
    said = [DISK, nsync.dataset("atlas.o:d"), *before, many_files("atlas.o:d", 1), *after]
    with (
        Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as packed,
        Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as single,
    ):
        statements = [statement for item in said for statement in (item if isinstance(item, list) else [item])]
        with_sheets = outcome(packed, said)
        with singly():
            assert with_sheets == outcome(single, statements)
