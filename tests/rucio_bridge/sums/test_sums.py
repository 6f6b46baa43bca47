"""Tests that the stored sums are those of Rucio's rows after any history, and that a small event
reads little (R7.15). A range has two DIDs here, so that ranges split and join all the time."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import patch

import pytest
from rucio.core.did import attach_dids
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, ReplicaState
from sqlalchemy import update

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.inventory import InventorySum, compared_values
from nsync.core.namespace.keys import Attachment, Constituent, Did
from nsync.errors import ConfigError
from nsync.node import follow_up
from nsync.rucio_access.tables.rows import REPLICAS
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.storage import dataset_replicas
from nsync.rucio_bridge.sums import summing
from nsync.rucio_bridge.sums.content import ContentReader
from nsync.rucio_bridge.sums.summing import Sums
from nsync.rucio_bridge.sums.values import SHOWN, distinct_files, files_in
from nsync.web.public import files as file_pages
from nsync.web.public.view import PublicView
from nsync.wiring import EXTENSIONS
from tests.support.bridge import storage
from tests.support.bridge.curating import PUBLIC, causes, compare, key, set_meta, settle_and_compare, verdict
from tests.support.databases import polled
from tests.support.databases.bulk_rows import load_files
from tests.support.databases.instances import REFUSALS, ROOT, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.databases.prepared import SHARED, copied, database_of, introduce
from tests.support.databases.read_rows import counting
from tests.support.databases.rucio_postgres import build

ALL, D = Did("atlas", "all"), Did("atlas", "d")
DATASETS = ["a", "b", "c"]
NAMES = ["A1", "a2", "B.1", "b-2", "b_0", "Z", "a.10", "a.9", "c", "1x"]
"""Their order by bytes is not that of a dictionary."""
FILES = [(scope, f"{name}.f") for scope in ("atlas", "atlas.private") for name in NAMES]
ZIP = ("atlas", "m.zip")


@pytest.fixture(scope="module")
def in_dictionary_order(postgres_server, tmp_path_factory):
    with postgres_server.database("template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US' ENCODING 'UTF8'") as url:
        build(url, tmp_path_factory.mktemp("icu"))
        yield database_of(url)


@pytest.fixture
def members(request, tmp_path):
    if request.param != "icu":
        instances = request.getfixturevalue("federation")[:2]
        for instance in instances if request.param == "poll" else ():
            polled.poll(instance, overlap_s=0.002)
            instance.now_ms, instance.work = wall_ms(), partial(polled.work, instance)  # by Rucio's clock
        yield instances
        return
    server, template = map(request.getfixturevalue, ("postgres_server", "in_dictionary_order"))
    with ExitStack() as stack:
        made = [
            stack.enter_context(copied(server, template, tmp_path, name, SHARED[name])) for name in ("atlas", "cms")
        ]
        assert made[0].query("SELECT 'a' < 'B'") == [(True,)]
        introduce(made)
        yield made


def publish(at, scope, name):
    at.add_open_data(scope, name)
    at.set_open_data(scope, name, state=PUBLIC)


def fill(atlas, rng):
    """Publishes a container of open datasets that overlap. One archive is in two of them."""
    for scope in ("atlas", "atlas.private"):
        atlas.add_files(scope, [name for its_scope, name in (*FILES, ZIP) if its_scope == scope])
    with atlas.session() as session:
        inside = [{**key(Did("atlas", f"in{n}")), "bytes": 4, "adler32": "00000002"} for n in range(3)]
        attach_dids(**key(Did(*ZIP)), dids=inside, account=ROOT, session=session)
    storage.add_rse(atlas, storage.protocol("https"))
    atlas.add_did(*ALL.names, DIDType.CONTAINER)
    for name, more in zip(DATASETS, (ZIP, ZIP, ("atlas", "in0"))):
        atlas.add_did("atlas", name)
        atlas.attach("atlas", name, [*rng.sample(FILES, 6), more])
    atlas.attach(*ALL.names, [("atlas", name) for name in DATASETS])
    atlas.set_open(*ALL.names, False)
    publish(atlas, *ALL.names)


def change(atlas, cms, rng):
    dataset, file, at = rng.choice(DATASETS), rng.choice([*FILES, ZIP]), rng.choice((atlas, cms))
    held = sorted(did.names for did in children(atlas, Did("atlas", dataset)))
    own = [name for scope, name in rng.sample([*FILES, ZIP], 6) if scope == "atlas"] or [ZIP[1]]

    def new_files():
        names = [f"{rng.choice(NAMES)}.{rng.getrandbits(24)}" for _ in range(3)]
        atlas.add_files("atlas", names)
        atlas.attach("atlas", dataset, [("atlas", name) for name in names])

    def set_states():
        state = rng.choice((ReplicaState.AVAILABLE, ReplicaState.TEMPORARY_UNAVAILABLE))
        with atlas.session() as session:
            session.execute(update(REPLICAS).where(REPLICAS.c.name.in_(own)).values(state=state))

    def suspend():
        publish(atlas, *file)
        atlas.work()
        atlas.set_open_data(*file, state=OpenDataDIDState.SUSPENDED)

    def hide():
        cms.bridge.hide(did := Did(*rng.choice((file, ("atlas", dataset)))), cms.now_ms)
        compare(cms)
        cms.bridge.unhide(did)
        cms.bridge.retry_parked(cms.now_ms)

    acts = (
        lambda: atlas.attach("atlas", dataset, rng.sample(sorted(set(FILES) - set(held)), 2)),
        lambda: atlas.detach("atlas", dataset, rng.sample(held, len(held) // 2)),
        lambda: storage.copy(at, own, "SE" if at is atlas else "DISK"),
        lambda: [set_meta(atlas, Did("atlas", name), {"campaign": f"c{rng.random()}"}) for name in own],
        *(new_files, set_states, suspend, hide),
    )
    with suppress(*REFUSALS, ConfigError):
        rng.choice(acts)()


# ---- the plain way


def children(at, holder, table="contents"):
    query = f"SELECT child_scope, child_name FROM {table} WHERE scope = :scope AND name = :name"
    return [Did(*row) for row in at.query(query, scope=holder.scope, name=holder.name)]


def plain_count(at, files):
    """Counts files, bytes, and the files that each RSE has itself or in an archive."""
    replicas = at.query("SELECT scope, name, rse_id FROM replicas WHERE state = 'A'")
    found, inside = Counter(), children(at, Did(*ZIP), "archive_contents")
    suspended = at.query("SELECT scope, name FROM dids_opendata WHERE state = 'S'")
    for did, row in at.written(files).items():
        sources = [did.names, ZIP] if did in inside and ZIP not in suspended else [did.names]
        found.update({str(rse_id).replace("-", "") for *names, rse_id in replicas if tuple(names) in sources})
        found.update({"bytes": row.identity.size, "suspended" if did.names in suspended else SHOWN: 1})
    return found


def summed_count(files):
    found = Counter()
    for spread, amount in files:
        found.update(
            dict.fromkeys([spread.visibility, *spread.available_at([SHOWN])], amount.files), bytes=amount.bytes
        )
    return found


def plain_inventory(at):
    holders = [ALL, *children(at, ALL)]
    links = [Attachment(holder, child) for holder in holders for child in children(at, holder)]
    if any(link.child.names == ZIP for link in links):
        links += [Constituent(Did(*ZIP), child) for child in children(at, Did(*ZIP), "archive_contents")]
    rows, total = at.written([ALL, *(link.child for link in links)]), InventorySum()
    for link, did in [(None, ALL), *((link, link.child) for link in links)]:
        total.add(link, did, rows[did].identity, compared_values(rows[did]))
    return total.inventory()


def listed(at, holders, limit, cursor):
    with at.bridge.database.reading() as tx:
        view, found = PublicView(tx.session, Audience.OWN_USER, tx.charter, at.name), []
        while page := list(file_pages._children(view, holders, cursor, limit))[:limit]:
            found += page
            cursor = cursor._replace(did=page[-1])
    return found


def check(at):
    content = {did: children(at, did) for did in children(at, ALL)}
    with at.bridge.database.reading() as tx, patch.object(ContentReader, "first_in", side_effect=AssertionError):
        stored = Sums(tx).of(dict.fromkeys(content, "D"))
    for did, ranges in stored.items():
        assert summed_count(files_in(ranges)) == plain_count(at, content[did])
        sizes = [sums.links for sums in ranges]
        assert max(sizes) <= summing.LINKS_MAX
        assert len(sizes) <= 2 * sum(sizes) // summing.LINKS_MAX + 2 + summing.LINKS_MAX // summing.PIECE_LINKS_MAX
    everything = sorted({file for files in content.values() for file in files})
    assert summed_count(distinct_files(stored)) == plain_count(at, everything)
    assert listed(at, list(content), 3, file_pages.Cursor.read("")) == everything
    assert listed(at, list(content), 5, file_pages.Cursor.read("z:", is_backward=True)) == everything[::-1]
    assert at.catalogue()[ALL].inventory == plain_inventory(at)
    assert verdict(at, ALL).cause in ("", "unreadable", "not-public")


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
@pytest.mark.parametrize(
    "members",
    [
        *(pytest.param(kind, marks=pytest.mark.long) for kind in ("sqlite", "poll")),
        pytest.param("icu", marks=pytest.mark.postgres),
    ],
    indirect=True,
)
def test_the_sums_equal_a_plain_count_after_any_history(members, seed):
    pair, rng, rounds = members, random.Random(seed), []
    fill(pair[0], rng)
    for step in range(24):
        change(*pair, rng)
        if rng.random() < 0.7:
            settle(pair)
        # Rounds are stored late and out of order, as by two nodes, or never, as by a killed one.
        at = rng.choice(pair)
        if found := follow_up.read(at.bridge, EXTENSIONS):
            rounds.append((at, found))
        if rounds and rng.random() < 0.6:
            at, found = rounds.pop(rng.randrange(len(rounds)))
            at.now_ms += 1
            if rng.random() < 0.2:
                with patch.object(dataset_replicas, "write", side_effect=SystemExit), suppress(SystemExit):
                    follow_up.record(at.bridge, EXTENSIONS, found, at.now_ms)
            else:
                follow_up.record(at.bridge, EXTENSIONS, found, at.now_ms)
        if step % 6 == 5:
            if pair[0].bridge.publisher.poll is not None:  # only an audit finds its deletions
                ask_for_audit(pair[0])
            settle_and_compare(pair)
            for at in pair:
                check(at)


def test_files_in_sheets_and_runs_mark_their_ranges(federation):
    atlas, cms = pair = federation[:2]
    fill(atlas, random.Random(0))
    settle_and_compare(pair)
    names = [f"new.{number}" for number in range(40)]
    atlas.add_files("atlas", names)
    atlas.attach("atlas", "a", [("atlas", name) for name in names])
    settle_and_compare(pair)
    check(cms)
    storage.copy(atlas, names)
    settle_and_compare(pair)
    check(atlas)
    check(cms)


def test_only_the_range_of_the_last_small_change_is_in_pieces(federation, monkeypatch):
    monkeypatch.setattr(summing, "LINKS_MAX", 8)
    monkeypatch.setattr(summing, "PIECE_LINKS_MAX", 2)
    atlas, cms = pair = federation[:2]
    storage.add_rse(atlas, storage.protocol("https"))
    atlas.publish_dataset(*D.names, files=16)
    names, first_in, read = sorted(atlas.children(*D.names)), ContentReader.first_in, []

    def noting(*arguments):
        content = first_in(*arguments)
        read.extend(map(len, content))
        return content

    def sizes():
        read.clear()
        assert causes(pair, D) == ["", ""]
        with cms.bridge.database.reading() as tx:
            return [summed.sums.links for summed in Sums(tx).as_stored([D])[D]]

    def sizes_after_a_value(number):
        set_meta(atlas, Did("atlas", names[number]), {"campaign": "c"})
        return sizes()

    monkeypatch.setattr(ContentReader, "first_in", noting)
    assert sizes() == [8, 8]
    assert sizes_after_a_value(0) == [2, 2, 2, 2, 8]
    assert (sizes_after_a_value(5), read) == ([2, 2, 2, 2, 8], [2, 2])
    assert sizes_after_a_value(15) == [8, 2, 2, 2, 2]
    storage.copy(atlas, names[:8])
    assert sizes() == [8, 8]


# ---- what renews all sums


@pytest.mark.parametrize("reason", ["audit", "upgrade", "collation"])
def test_all_rows_are_read_again_and_nothing_is_complete_before(federation, reason):
    atlas, cms = pair = federation[:2]
    atlas.publish_dataset("atlas", "d")
    assert causes(pair, D) == ["", ""]
    cms.edit("DELETE FROM replicas WHERE name = 'd.f2'", unheard=True)
    if reason == "audit":
        ask_for_audit(cms)
    elif reason == "upgrade":
        cms.edit("DELETE FROM nsync_sum", "DELETE FROM nsync_kept WHERE name = 'collation of the sums'")
    else:
        cms.edit("UPDATE nsync_kept SET value = :other WHERE name = 'collation of the sums'", other=b"de_DE")
    storage.restart(cms)
    assert verdict(cms, D).cause == "due"
    with cms.bridge.database.reading() as tx:
        is_for_readers = {summed.is_valid for summed in Sums(tx).as_stored([D])[D]}
    assert is_for_readers == {reason == "audit"}
    assert causes(pair, D) == ["", "unreadable"]


# ---- what an event costs


@pytest.mark.postgres
def test_a_small_event_reads_only_the_rows_near_it(pair, monkeypatch):
    monkeypatch.setattr(summing, "LINKS_MAX", 20)
    atlas, cms = pair
    atlas.publish_dataset(*D.names)
    large, size = Did("atlas", "large"), 2000
    atlas.add_did(*large.names)
    load_files(atlas, "atlas", size)
    atlas.edit(
        "INSERT INTO contents"
        " (scope, name, child_scope, child_name, did_type, child_type, bytes, created_at, updated_at)"
        " SELECT scope, 'large', scope, name, 'D', 'F', bytes, created_at, updated_at FROM dids WHERE name LIKE 'bulk%'"
    )
    atlas.add_did(*ALL.names, DIDType.CONTAINER)
    atlas.attach(*ALL.names, [large.names])
    for did in (large, ALL):
        atlas.set_open(*did.names, False)
        publish(atlas, *did.names)
    storage.add_rse(atlas, storage.protocol("https"))
    assert causes(pair, ALL) == ["", ""]
    names = sorted(atlas.children(*large.names))
    events = {
        "a replica": lambda: storage.copy(atlas, names[900:901]),
        "a run of replicas": lambda: storage.copy(atlas, names[:3]),
        "a column of a file": lambda: set_meta(atlas, Did("atlas", names[1500]), {"campaign": "c"}),
        "a column of the dataset": lambda: set_meta(atlas, large, {"campaign": "c"}),
        "a downtime": lambda: storage.update(atlas, "DISK", availability_read=False),
        "its end": lambda: storage.update(atlas, "DISK", availability_read=True),
    }
    for name, event in events.items():
        event()
        with counting(atlas) as at_home, counting(cms) as at_peer:
            assert causes(pair, ALL) == ["unreadable" if name == "a downtime" else ""] * 2
        assert ("atlas has closed DISK" in verdict(cms, ALL).text) == (name == "a downtime")
        read = at_home + at_peer
        assert sum(read.values()) < size / 2, (name, read.most_common(2))

    with counting(cms) as read:
        assert len(listed(cms, [large], 100, file_pages.Cursor.read(""))) == size
    assert sum(read.values()) < 4 * size, "a list of all files is linear"

    storage.update(atlas, "SE", availability_read=False)
    settle(pair)
    assert [verdict(cms, did).cause for did in (ALL, D)] == ["due", ""], "only what has files there is compared"
