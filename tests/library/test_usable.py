"""Tests what a program with a database of its own may use, and when it is offered (R7.29)."""

from __future__ import annotations

import random
import threading
import warnings

import pytest
from sqlalchemy import event

import nsync
from nsync import Did, Namespace, attach, close, container, dataset, detach, file, grant, opendata
from nsync.core.namespace import keys
from nsync.library import database, gossiping
from nsync.store import lag_watch
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.statements import Statements
from nsync.store.peer_log import PeerLog
from nsync.store.records import index as records_index
from nsync.store.sql import named_values
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.usable_index import UsableIndex
from tests.support.waiting import wait_until

TOP, MIDDLE, RUN, FILE, MIX = "atlas:top", "atlas:middle", "atlas:run", "atlas:f", "cms:mix"
TREE = [
    *(container(TOP), container(MIDDLE), dataset(RUN), file(FILE, 1)),
    *(attach(TOP, MIDDLE), attach(MIDDLE, RUN), attach(RUN, FILE)),
]
ALL = {"top", "middle", "run", "f"}


@pytest.fixture
def atlas():
    with Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as namespace:
        yield namespace


@pytest.fixture
def cms():
    with Namespace.open("sqlite://", CHARTER, KEYS["cms"]) as namespace:
        yield namespace


def usable(namespace, **options):
    return {did.name for did in namespace.usable(namespace, **options)}


def state(did, word):
    return nsync.Assert(nsync.Attribute(Did(*did.split(":")), "opendata"), word)


def public(did):
    return [dataset(did), opendata(did, "PUBLIC")]


def pull_one(namespace, other):
    """Begins a pull, which fails after one changeset."""
    namespace.log.receive(lacking(namespace, other)[:1], "atlas")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(other.log, "segments_after", lambda *_: 1 / 0)
        namespace.pull(other)


def lacking(namespace, other):
    have = {head.author: namespace.log.locator(head.author) for head in other.log.heads()}
    return [segment.frame for segment in other.log.segments_after(have, 1 << 20)]


@pytest.mark.parametrize(
    ("suspended", "whole", "public"),
    [
        (TOP, set(), set()),
        (MIDDLE, set(), {"top"}),
        (RUN, set(), {"top", "middle"}),
        (FILE, set(), ALL - {"f"}),
    ],
)
def test_a_suspension_counts_at_any_depth_and_its_end_offers_all_again(atlas, suspended, whole, public):
    index = UsableIndex(atlas)
    atlas.publish(TREE)
    assert index.follow() == usable(atlas) == set()
    atlas.publish(opendata(TOP, "PUBLIC"))
    assert index.follow() == usable(atlas) == ALL
    atlas.publish(opendata(suspended, "SUSPENDED"))
    assert index.follow() == usable(atlas) == whole
    assert usable(atlas, with_content=False) == public
    atlas.publish(opendata(suspended, "PUBLIC", republish=True))
    assert index.follow() == usable(atlas) == ALL
    assert atlas.usable(["atlas:unknown"]) == set()


ENDS = {
    "republished": lambda did, _: opendata(did, "PUBLIC", republish=True),
    "detached": lambda _, link: nsync.Retract(link.key),
    "removed": lambda did, _: nsync.remove(did),
}


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("link", [attach(RUN, "atlas:g3"), attach(FILE, "atlas:g3", archive=True)], ids=["in", "zip"])
def test_a_suspended_file_stops_all_that_holds_it_until_that_ends(atlas, link, end):
    sheet = [(file(f"atlas:g{n}", 1), link if n == 3 else attach(RUN, f"atlas:g{n}")) for n in range(20)]
    atlas.publish(TREE, sheet, opendata(TOP, "PUBLIC"), public("atlas:other"))
    index = UsableIndex(atlas, "collection")
    assert index.follow() == {"top", "middle", "run", "other"}
    atlas.publish(opendata("atlas:g3", "SUSPENDED"))
    assert index.follow() == {"other"}
    atlas.publish(ENDS[end]("atlas:g3", link))
    assert index.follow() == {"top", "middle", "run", "other"}


def test_the_end_of_a_files_suspension_does_not_count_while_its_log_lags(store_url, atlas):
    atlas.publish(TREE, opendata(TOP, "PUBLIC"), opendata(FILE, "SUSPENDED"))
    with Namespace.open(store_url, CHARTER) as here:
        here.pull(atlas)
        index = UsableIndex(here)
        assert index.follow() == set()
        atlas.publish(opendata(FILE, "PUBLIC", republish=True))
        atlas.publish(dataset("atlas:draft"))
        pull_one(here, atlas)
        assert index.follow() == set()
        here.pull(atlas)
        assert index.follow() == ALL


def test_a_suspended_file_is_found_while_the_search_index_is_behind(atlas):
    atlas.publish(TREE, opendata(TOP, "PUBLIC"), opendata(FILE, "SUSPENDED"))
    with atlas.log.engine.begin() as connection:
        records_index.clear(connection)
        named_values.write(connection, "unindexed", b"")
    assert usable(atlas) == set()


@pytest.mark.parametrize(("kind", "part"), [(container, RUN), (dataset, FILE)])
@pytest.mark.parametrize("consent", [opendata(TOP, "PUBLIC"), grant("cms", "atlas", "publish")])
def test_a_collection_with_a_draft_of_another_home_waits_for_that_home(atlas, cms, kind, part, consent):
    atlas.publish(TREE)
    cms.pull(atlas)
    cms.publish(kind(MIX), attach(MIX, part), opendata(MIX, "PUBLIC"))
    index = UsableIndex(cms, "collection")
    assert index.follow() == usable(cms) == set()
    assert usable(cms, with_content=False) == {"mix"}
    atlas.publish(consent)
    cms.pull(atlas)
    assert "mix" in index.follow()


def test_nothing_is_usable_while_its_withdrawal_is_under_way(atlas):
    atlas.publish(TREE, opendata(TOP, "PUBLIC"))
    atlas.publish(withdrawals.statement(keys.Did("atlas", "top"), "consent", is_finished=False))
    assert TOP in atlas
    assert usable(atlas, with_content=False) == set()


def test_what_came_while_catching_up_is_offered_after_it_and_only_if_it_has_stayed(store_url, atlas, cms):
    atlas.publish(public("atlas:old"), public("atlas:ended"))
    with Namespace.open(store_url, CHARTER) as here:
        here.pull(atlas)
        index = UsableIndex(here)
        assert index.follow() == {"old", "ended"}
        atlas.publish(public("atlas:mistake"), public("atlas:good"), opendata("atlas:ended", "SUSPENDED"))
        atlas.publish(nsync.remove("atlas:mistake"))
        pull_one(here, atlas)
        assert here.is_catching_up()
        assert here["atlas:mistake"].opendata == "PUBLIC"
        assert index.follow() == usable(here) == {"old"}
        cms.publish(public("cms:theirs"))
        here.pull(cms)
        assert index.follow() == {"old", "theirs"}
        index.follow()
        assert index.offered == [], "it does not read again while the same log lags"
        late = UsableIndex(here)
        assert late.follow() == {"old", "theirs"}
        here.pull(atlas)
        assert index.follow() == late.follow() == {"old", "theirs", "good"}


def test_the_wait_ends_if_the_rest_of_a_log_never_comes(atlas, cms, monkeypatch):
    atlas.publish(public("atlas:first"))
    atlas.publish(public("atlas:never"))
    pull_one(cms, atlas)
    index = UsableIndex(cms)
    assert index.follow() == set()
    later_ms = database.wall_ms() + lag_watch.STALLED_MS_MAX
    monkeypatch.setattr(database, "wall_ms", lambda: later_ms)
    cms.pull(cms)
    assert index.follow() == {"first"}


def test_a_restored_database_offers_nothing_until_it_has_what_it_had(atlas, cms):
    atlas.publish(public("atlas:mistake"), public("atlas:good"))
    cms.pull(atlas)  # the backup
    atlas.publish(opendata("atlas:mistake", "SUSPENDED"))
    index = UsableIndex(atlas)
    assert index.follow() == {"good"}
    index.namespace = cms
    with pytest.raises(nsync.TransportError, match="restore"):
        index.follow()
    cms.pull(atlas)
    assert index.follow() == {"good"}


def test_a_plain_cursor_goes_on_and_a_damaged_one_is_refused(atlas):
    atlas.publish(public("atlas:before"))
    index = UsableIndex(atlas)
    index.cursor = atlas.cursor()
    atlas.publish(public("atlas:after"))
    assert index.follow() == {"after"}
    assert list(atlas.usable_changes(f"\ufeff{index.cursor}\r\n")) == []
    for damaged in (index.cursor[:-8], index.cursor[:-3], "1.5", "", 5):
        with pytest.raises(ValueError, match="cursor"):
            atlas.usable_changes(damaged)


def any_change(rng, home, did, child):
    """Returns statements that change a link or a state."""
    if rng.random() < 0.45:
        is_attached = child in {str(member) for member, _ in home.content(did)}
        return [(detach if is_attached else attach)(did, child), close(did)]
    if rng.random() < 0.4:
        did = f"{home.instance}:3"
        return state(did, "SUSPENDED" if home[did].opendata == "PUBLIC" else "PUBLIC")
    return [close(did), state(did, "SUSPENDED" if home[did].opendata == "PUBLIC" else "PUBLIC")]


def test_a_lagging_log_that_repeats_a_state_takes_nothing_from_a_follower(atlas, cms):
    atlas.publish(public("atlas:run"))
    cms.pull(atlas)
    index = UsableIndex(cms)
    assert index.follow() == {"run"}
    atlas.publish(state("atlas:run", "PUBLIC"), strict=False)
    atlas.publish(opendata("atlas:run", "SUSPENDED"))
    pull_one(cms, atlas)
    assert (index.follow(), usable(cms)) == ({"run"}, set())
    cms.pull(atlas)
    assert index.follow() == set()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_who_follows_the_changes_has_exactly_what_is_usable(atlas, cms, seed):
    rng, homes = random.Random(seed), {"atlas": atlas, "cms": cms}
    for name, home in homes.items():
        home.publish(container(f"{name}:0"), container(f"{name}:1"), dataset(f"{name}:2"), file(f"{name}:3", 1))
    with Namespace.open("sqlite://", CHARTER) as here, warnings.catch_warnings():
        warnings.simplefilter("ignore", nsync.NoEffectWarning)
        indexes = {with_content: UsableIndex(here, with_content=with_content) for with_content in (True, False)}
        for _ in range(40 if seed else 12):
            atlas.pull(cms)
            cms.pull(atlas)
            name, level = rng.choice(sorted(homes)), rng.randrange(3)
            did, child = f"{name}:{level}", f"{rng.choice(sorted(homes))}:{level + 1}"
            homes[name].publish(any_change(rng, homes[name], did, child), strict=False)
            if rng.random() < 0.4:
                continue
            if len(lacking(here, homes[name])) > 1 and rng.random() < 0.8:
                pull_one(here, homes[name])
            else:
                here.pull(homes[name])
            for with_content, index in indexes.items():
                index.follow()
                assert index.dids == here.usable(here, with_content=with_content)


def test_a_new_title_offers_no_content(atlas):
    atlas.publish(TREE, opendata(TOP, "PUBLIC"))
    index = UsableIndex(atlas)
    index.follow()
    atlas.publish(nsync.set_metadata(TOP, "title", "Muons"))
    assert index.follow() == ALL
    assert index.offered == [Did("atlas", "top")]


def test_many_dids_take_as_many_statements_as_few_and_no_file_is_read(atlas, monkeypatch):
    datasets = [f"atlas:d{number}" for number in range(100)]
    names = [f"atlas:f{number}" for number in range(500)]
    atlas.publish(container(TOP), map(dataset, datasets), (attach(TOP, name) for name in datasets))
    atlas.publish(((file(name, 1), attach(datasets[0], name)) for name in names), opendata(TOP, "PUBLIC"))
    statements, links, links_at = [], [], Statements.links_at
    event.listen(atlas.log.engine, "before_cursor_execute", lambda *_: statements.append(1))
    monkeypatch.setattr(Statements, "links_at", lambda *given: links.extend(found := list(links_at(*given))) or found)

    def cost(dids):
        statements.clear()
        assert len(atlas.usable(dids)) == len(dids)
        return len(statements)

    assert 0 < cost(datasets) <= cost(datasets[:2]) + 5
    assert len(links) < 10


@pytest.mark.usefixtures("collecting_sockets")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_a_gossiping_program_waits_for_what_its_peers_have_announced(monkeypatch):
    keys = {name: KEYS[name] for name in ("atlas", "cms")}
    charter = nsync.trial_charter(keys, {name: f"http://127.0.0.1:{port}" for name, port in zip(keys, free_ports(2))})
    receive, has_applied = PeerLog.receive, threading.Event()

    def first_and_later_the_rest(log, frames, sender):
        receive(log, frames[:1], sender)
        has_applied.wait(60)
        return receive(log, frames, sender)

    monkeypatch.setattr(PeerLog, "receive", first_and_later_the_rest)
    monkeypatch.setattr(gossiping, "MEET_S_MAX", 0)
    atlas, cms = (Namespace.open("sqlite://", charter, key) for key in keys.values())
    with atlas, cms:
        atlas.publish(public("atlas:mistake"), public("atlas:good"))
        atlas.publish(opendata("atlas:mistake", "SUSPENDED"))
        index = UsableIndex(cms)
        with atlas.gossip(), cms.gossip():
            wait_until(lambda: "atlas:mistake" in cms, "the first changeset")
            meanwhile = index.follow()
            has_applied.set()
            wait_until(lambda: index.follow() == {"good"}, "the rest")
        assert meanwhile == set()
