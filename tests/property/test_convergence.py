"""Tests strong eventual consistency: copies that have merged the same changes are equal.

The first part plays histories of three to five `Namespace`s, which gossip over a faulty network.
The second part has the laws of merging for `ORSet` and `LWWMap`. docs/reference/convergence.md
states the guarantee, and tests/models/planted/divergence_faults.py shows that these tests can fail.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from functools import partial
from itertools import permutations

import pytest
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

import nsync
from nsync import attach, close, detach, file, opendata, remove, reopen, replica, set_metadata
from nsync.crdt import LWWMap, ORSet
from tests.property.members import Federation, backups_after
from tests.support.plugins.repetitions import times

pytestmark = pytest.mark.quick

# ---- the namespace

SCOPE = "atlas.open"
OLD, LOOSE, NEW, D1, D2, C1, C2 = (f"{SCOPE}:{name}" for name in ("old", "loose", "new", "d1", "d2", "c1", "c2"))
DISK = nsync.rse("DISK", "https://disk.example.org/data")


def begin(members):
    """Lets atlas, the home of the scope, make a few DIDs and let all others write there."""
    atlas, *others = members
    atlas.write(
        [file(OLD, 1), file(LOOSE, 1), nsync.dataset(D1), nsync.dataset(D2), nsync.container(C1), nsync.container(C2)],
        attach(D1, OLD),
        [nsync.grant(other.name, SCOPE, "write", "publish") for other in others],
        nsync.grant("cms", SCOPE, "remove"),
    )


RIVALS = {
    "late file": (close(D1), attach(D1, LOOSE)),
    "two values": (set_metadata(OLD, "events", 1), set_metadata(OLD, "events", 2)),
    "two contents": ([DISK, file(NEW, 1), replica(NEW, "DISK")], [DISK, file(NEW, 2), replica(NEW, "DISK")]),
    "cycle": (attach(C1, C2), attach(C2, C1)),
    "one DOI": (opendata(D1, doi="10.5072/ATLAS.1"), opendata(D2, doi="10.5072/ATLAS.1")),
    "suspension": (opendata(D1, "SUSPENDED"), opendata(D1, "PUBLIC", republish=True)),
    "revocation": (nsync.revoke("cms", SCOPE), set_metadata(LOOSE, "events", 1)),
    "two types": (attach(C1, D1), attach(C1, C2)),
    "detachment": (detach(D1, OLD), attach(D1, OLD)),
    "removed child": (remove(OLD), attach(D2, OLD)),
    "removed file": (remove(LOOSE), file(LOOSE, 1)),
    "reopening": ([close(D2), reopen(D2)], close(D2)),
    "publication": (opendata(D2, "PUBLIC"), attach(D2, LOOSE)),
    "large value": (set_metadata(D2, "title", "Muons"), set_metadata(D2, "title", "long " * 400)),
    "deleted value": (nsync.delete_metadata(OLD, "events"), set_metadata(OLD, "events", 3)),
}
"""Pairs of changes that contradict each other. Any member may make either."""

MEMBERS = st.sampled_from([0, 1, 0, 2, 3, 4])  # the home, which is the first, acts more often
TOPICS = st.lists(st.sampled_from(list(RIVALS)), min_size=4, max_size=6, unique=True)
CLOCK_STEPS_MS = st.sampled_from([0, 1000, -1000])  # so stamps tie, and clocks disagree


class Convergence(RuleBasedStateMachine):
    """Plays one history. All the time, messages are lost, repeated, delayed and reordered."""

    def __init__(self, tally, asks_the_model):
        super().__init__()
        self.tally, self.asks_the_model = tally, asks_the_model
        self.federation = None
        self.catalogue_by_changesets = {}

    @initialize(size=st.sampled_from([3, 4, 3, 5]), luck=st.integers(0, 255), one=MEMBERS, topics=TOPICS)
    def start(self, size, luck, one, topics):
        self.federation = Federation(size, backups_after(begin, size), seed=luck)
        self.write_concurrently(one, 1, topics, 0)

    @rule(one=MEMBERS, distance=st.sampled_from([1, 2, -1]), topics=TOPICS, step_ms=CLOCK_STEPS_MS)
    def write_concurrently(self, one, distance, topics, step_ms):
        self.federation[one].write([RIVALS[topic][0] for topic in topics])
        self.federation.now_ms += step_ms
        self.federation[one + distance].write([RIVALS[topic][1] for topic in topics])

    @rule(member=MEMBERS, topic=st.sampled_from(list(RIVALS)), side=st.sampled_from([0, 1]), step_ms=CLOCK_STEPS_MS)
    def gossip_and_write(self, member, topic, side, step_ms):
        self.gossip(member)
        self.the_same_changesets_give_the_same_catalogue()
        self.federation.now_ms += step_ms
        self.federation[member].confirm()
        self.federation[member].write(RIVALS[topic][side])

    @rule(member=MEMBERS)
    def gossip(self, member):
        self.federation[member].exchange()
        self.federation[member].apply()

    @rule(one=MEMBERS, other=MEMBERS)
    def partition(self, one, other):
        self.federation.partition({self.federation[one], self.federation[other]})
        self.federation.events.add("partition")
        self.gossip(one)

    @rule(member=MEMBERS, from_backup=st.sampled_from([False, False, True]))
    def restart(self, member, from_backup):
        self.federation[member].exchange()  # so it stops with changesets that it has not applied
        if from_backup:
            self.federation[member].restore()
        self.federation[member].restart()
        self.federation.events.add("restart")

    @invariant()
    def the_same_changesets_give_the_same_catalogue(self):
        """Strong convergence. Members are also compared with what any member showed earlier."""
        for member in self.federation.members:
            catalogue = member.catalogue()
            assert catalogue == self.catalogue_by_changesets.setdefault(member.changesets, catalogue)

    def all_are_equal_after_healing(self):
        """Eventual delivery: each member applies what any member has, and so all are equal."""
        self.federation.heal()
        for member in self.federation.members:
            assert member.changesets == self.federation[0].changesets
            assert member.has_applied_all
        self.the_same_changesets_give_the_same_catalogue()

    def teardown(self):
        if self.federation is None:  # Hypothesis has dropped this history before its start
            return
        with closing(self.federation):
            home = self.federation[0]
            self.all_are_equal_after_healing()  # first, since a confirmation could mend a difference
            home.confirm()
            self.all_are_equal_after_healing()
            if self.asks_the_model:
                assert home.outcome() == home.outcome_by_the_model()
        self.tally.update(["histories", *self.federation.events])
        if any(catalogue.conflicts for catalogue in self.catalogue_by_changesets.values()):
            self.tally["conflict"] += 1


def play(histories, steps, asks_the_model=True, **options):
    """Plays histories, and returns in how many of them each kind of event has happened."""
    tally = Counter()
    chosen = settings(max_examples=histories, stateful_step_count=steps, **options)
    machine = partial(Convergence, tally, asks_the_model)
    if chosen.derandomize:
        machine = seed(histories)(machine)  # so that a larger run does not repeat a smaller one
    run_state_machine_as_test(machine, settings=chosen)
    return tally


@pytest.mark.hypothesis
@pytest.mark.parametrize("many", [False, pytest.param(True, marks=pytest.mark.system)], ids=["few", "many"])
def test_members_converge_to_what_the_model_says(many, record_property):
    tally = play(times(160, 1000), steps=times(5, 15)) if many else play(times(40, 100), steps=times(5, 40))
    histories = tally.pop("histories")
    events = ", ".join(f"{count} with {event}" for event, count in tally.most_common())
    record_property("played", f"{histories} histories of gossip: {events}")
    assert tally["conflict"] > histories / 2
    assert tally.keys() >= {"loss", "duplication", "delay", "reordering", "partition", "restart"}


@pytest.mark.long
def test_members_converge_without_the_model():
    """The planted divergences must fail here, where members are compared only with each other."""
    for histories in (40, 160):
        play(histories, steps=5, asks_the_model=False, phases=[Phase.generate])


# ---- ORSet and LWWMap

COPIES = st.integers(0, 2)
WRITE = st.tuples(st.just("write"), COPIES, st.sampled_from("xy"), st.none() | st.integers(0, 9), st.integers(0, 5))
STEPS = st.lists(WRITE | st.tuples(st.just("merge"), COPIES, COPIES), min_size=8, max_size=30)

each_type = pytest.mark.parametrize("kind", [ORSet, LWWMap])
often = settings(max_examples=times(30, 200))


def copies_after(kind, steps):
    """Returns three copies that have written, removed and merged, with a clock that jumps."""
    now_s = 0
    options = {"clock": lambda: now_s} if kind is LWWMap else {}
    copies = [kind(name=name, **options) for name in "abc"]
    for action, number, *arguments in steps:
        copy = copies[number]
        before = copy.copy()
        if action == "merge":
            copy.merge(copies[arguments[0]])
        else:
            key, value, now_s = arguments
            write(copy, key, value)
        assert state(join(before, copy)) == state(copy), "each step is an inflation"
    return copies


def write(copy, key, value):
    if isinstance(copy, ORSet) and value is None:
        copy.discard(key)
    elif isinstance(copy, ORSet):
        copy.add(key)
    elif value is None:
        copy.pop(key, None)
    else:
        copy[key] = value


def state(copy):
    """Returns what a copy shows, which changes it knows, and all that it would send of them."""
    return set(copy) if isinstance(copy, ORSet) else dict(copy), copy.version, copy.delta().to_bytes()


def join(one, other):
    joined = one.copy()
    joined.merge(other.delta())
    return joined


@each_type
@often
@given(steps=STEPS)
def test_merging_is_commutative_associative_and_idempotent(kind, steps):
    for a, b, c in permutations(copies_after(kind, steps)):
        assert state(join(a, b)) == state(join(b, a))
        assert state(join(join(a, b), c)) == state(join(a, join(b, c)))
        assert state(join(a, a)) == state(a)


@each_type
@often
@given(steps=STEPS)
def test_a_delta_does_what_a_full_merge_does(kind, steps):
    for receiver, sender in permutations(copies_after(kind, steps), 2):
        by_delta = receiver.copy()
        by_delta.merge(sender.delta(since=receiver.version).to_bytes())
        assert state(by_delta) == state(join(receiver, sender))
        assert not sender.delta(since=by_delta.version)
