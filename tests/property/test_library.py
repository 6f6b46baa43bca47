"""Plays random histories through the public names of the library alone."""

from __future__ import annotations

import warnings
from itertools import permutations

from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

import nsync
from nsync import Namespace, NoEffect, NoEffectWarning, SigningKey
from tests.support.plugins.repetitions import times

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
    )
    def say(self, name, said, strict):
        namespace = self.namespaces[name]
        before = namespace.log.heads(), namespace.cursor()
        try:
            publish(namespace, said, strict=strict)
        except NoEffect:
            assert (namespace.log.heads(), namespace.cursor()) == before
            publish(namespace, said)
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


TestHistories = Histories.TestCase
TestHistories.settings = settings(max_examples=times(5, 100), stateful_step_count=times(10, 25))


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
@settings(max_examples=times(3, 200))
def test_one_changeset_with_sheets_shows_what_single_statements_show(before, after):
    said = [DISK, nsync.dataset("atlas.o:d"), *before, many_files("atlas.o:d", 1), *after]
    with (
        Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as packed,
        Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as single,
    ):
        publish(packed, said)
        for item in said:
            for statement in item if isinstance(item, list) else [item]:
                publish(single, statement)
        assert shown(packed) == shown(single)
