"""Tests that a small act costs by its own size, beside ten times as much of each unrelated thing.

It counts Python's calls, SQL statements, and the steps of SQLite, which stand for the rows read.
"""

from __future__ import annotations

import cProfile
from functools import partial

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import set_metadata
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event

import nsync
from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import author_id
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did
from nsync.core.namespace.names import core_statement
from nsync.core.namespace.ops import encode_grant
from nsync.library import database
from nsync.library.packing import encode
from nsync.signing import verify
from nsync.store.peer_log import PeerLog
from tests.support.bridge import held_copies, storage
from tests.support.bridge.curating import settle_and_compare, withheld_at
from tests.support.bridge.foreign_links import collection, grant, revoke
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.plugins.repetitions import times

FEW, MANY, GROWTH_MAX = 10, 100, 1.5
S = "atlas"


def counted(engine, work):
    profile = cProfile.Profile(subcalls=False)
    statements, steps, drivers = [], [], set()

    def watch(connection):
        drivers.add(driver := connection.connection.driver_connection)
        driver.set_trace_callback(statements.append)
        driver.set_progress_handler(partial(steps.append, 1), 10)

    event.listen(engine, "begin", watch)
    profile.runcall(work)
    event.remove(engine, "begin", watch)
    for driver in drivers:
        driver.set_trace_callback(None)
        driver.set_progress_handler(None, 0)
    assert steps
    calls = sum(entry.callcount for entry in profile.getstats())
    sent = [sql for sql in statements if not sql.startswith("--")]  # the text index merges its parts now and then
    return {"calls": calls, "statements": len(sent), "steps": len(steps)}


def set_campaign(at, name):
    with at.session() as session:
        set_metadata(InternalScope(S), "d", "campaign", name, session=session)


ACTS = {
    "add a file": (
        lambda at, n: (at.add_files(S, [f"f{n}"]), at.attach(S, "d", [(S, f"f{n}")])),
        lambda n: [nsync.file(f"{S}:lf{n}", 1), nsync.attach(f"{S}:d", f"{S}:lf{n}")],
    ),
    "set a value": (set_campaign, lambda n: nsync.set_metadata(f"{S}:d", "project", n)),
    "detach a file": (lambda at, n: at.detach(S, "d", [(S, f"f{n}")]), lambda n: nsync.detach(f"{S}:d", f"{S}:lf{n}")),
    "erase a file": (lambda at, n: at.delete_replicas(S, [f"f{n}"]), lambda n: nsync.remove(f"{S}:lf{n}")),
    "publish": (
        lambda at, n: at.publish_dataset(S, f"p{n}", 1),
        lambda n: [nsync.dataset(f"{S}:lp{n}"), nsync.opendata(f"{S}:lp{n}", "PUBLIC")],
    ),
    "attach a dataset": (
        lambda at, n: at.attach(S, "c", [(S, f"p{n}")]),
        lambda n: nsync.attach(f"{S}:c", f"{S}:lp{n}"),
    ),
    "suspend": (
        lambda at, n: at.set_open_data(S, f"p{n}", OpenDataDIDState.SUSPENDED),
        lambda n: nsync.opendata(f"{S}:lp{n}", "SUSPENDED"),
    ),
    "detach a dataset": (
        lambda at, n: at.detach(S, "c", [(S, f"p{n}")]),
        lambda n: nsync.detach(f"{S}:c", f"{S}:lp{n}"),
    ),
}
"""What a user of Rucio does, and what a program states for the same."""


def siblings(atlas, cms, names):
    for name in names:
        atlas.add_did(S, f"s{name}")
    atlas.attach(S, "c", [(S, f"s{name}") for name in names])


def files(atlas, cms, names):
    atlas.add_files(S, names)
    atlas.attach(S, "d", [(S, name) for name in names])


def scopes(atlas, cms, names):
    for name in names:
        atlas.add_scope(f"{S}.{name}")
        atlas.publish_dataset(f"{S}.{name}", "d", 1)


def rses(atlas, cms, names):
    for name in names:
        storage.add_rse(atlas, storage.protocol("davs"), name=name.upper())
        held_copies.hold(atlas, name.upper(), ["first"], S)


def grants(atlas, cms, names):
    atlas.bridge.publish_ops([encode_grant(nsync.grant("cms", f"{S}.{name}", "write")) for name in names], atlas.now_ms)


def ops_of_a_grantee(atlas, cms, names):
    cms.add_files("atlas.shared", names)


def withdrawals(atlas, cms, names):
    atlas.add_files(S, [f"w{name}" for name in names])
    atlas.work()
    for name in names:
        withdraw(atlas, Did(S, f"w{name}"))


def parked_facts(atlas, cms, names):
    cms.add_files(S, [f"k{name}" for name in names], size=1)
    atlas.add_files(S, [f"k{name}" for name in names], size=2)
    settle([atlas, cms])
    assert len(cms.parked()) >= len(names)


def withheld_attachments(atlas, cms, names):
    record, late = f"r{names[0]}", [f"l{name}.{number}" for name in names for number in range(10)]
    atlas.publish_dataset("atlas.private", record, 1)
    atlas.work()
    atlas.set_open("atlas.private", record, True)
    atlas.add_files("atlas.private", late)
    atlas.attach("atlas.private", record, [("atlas.private", name) for name in late])
    atlas.work()
    assert len(withheld_at(atlas)) >= len(late)


def old_changesets(atlas, cms, names):
    for name in names:
        atlas.edit(f"UPDATE dids SET campaign = '{name}' WHERE name = 'first'")
        atlas.work()


UNRELATED = (
    siblings,
    files,
    scopes,
    rses,
    grants,
    withdrawals,
    parked_facts,
    withheld_attachments,
    old_changesets,
    ops_of_a_grantee,
)


def costs(atlas, cms, name):
    """Returns each count by the act, the place and its unit."""
    cells = {}
    cms.add_did("cms", name)
    cms.work()
    atlas.fetch(cms)
    cells["hear of a peer", "home"] = counted(atlas.engine, atlas.work)
    for act, (by_a_user, _) in ACTS.items():
        by_a_user(atlas, name)
        cells[act, "home"] = counted(atlas.engine, atlas.work)
        cms.fetch(atlas)
        cells[act, "peer"] = counted(cms.engine, cms.work)
    cells["withdraw", "home"] = counted(atlas.engine, partial(withdraw, atlas, Did(S, f"p{name}")))
    cms.fetch(atlas)
    cells["withdraw", "peer"] = counted(cms.engine, cms.work)
    with nsync.Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as program:
        program.pull(nsync.Namespace(PeerLog(atlas.engine, CHARTER, verify)))
        for turn in ("warm", name):
            for act, (_, stated) in ACTS.items():
                cells[act, "library"] = counted(program.log.engine, partial(program.publish, stated(turn)))
    return {(*cell, unit): count for cell, counts in cells.items() for unit, count in counts.items()}


@pytest.mark.long
@pytest.mark.parametrize(
    "things",
    [
        pytest.param(UNRELATED, id="all"),
        *(pytest.param([thing], id=thing.__name__) for thing in UNRELATED),
    ],
)
def test_no_count_grows_with_unrelated_things(prepared_sqlite, tmp_path, things):
    with prepared_sqlite.copied(tmp_path) as (atlas, cms, _):
        atlas.add_did(S, "c", DIDType.CONTAINER)
        atlas.add_did(S, "d")
        atlas.add_files(S, ["first"])
        measured = []
        for numbers in (range(1), range(1, FEW), range(FEW, MANY)):  # the first round compiles SQL
            for add in things:
                add(atlas, cms, [f"n{number}" for number in numbers])
                cms.now_ms = atlas.now_ms  # or its changesets would wait for their time
                settle([atlas, cms])
            measured.append(costs(atlas, cms, f"x{numbers.stop}"))
    _, few, many = measured
    grown = {cell: round(many[cell] / few[cell], 1) for cell in few if many[cell] > GROWTH_MAX * few[cell]}
    assert grown == {}


def use(atlas, cms):
    """Gives both members what years leave behind."""
    pair = [atlas, cms]
    parked_facts(atlas, cms, [str(number) for number in range(times(FEW, MANY))])
    grant(atlas, "cms", S, ["replica"])
    for name in ("hidden", "undone", "kept"):
        atlas.publish_dataset(S, name, 2)
    settle(pair)
    cms.bridge.hide(Did(S, "hidden.f0"), cms.now_ms)
    held_copies.hold(cms, "DISK", ["kept.f0", "kept.f1"], S)
    cms.add_rule(S, "kept")
    revoke(atlas, S)
    for name, is_undo in (("kept", False), ("undone", False), ("undone", True)):
        withdraw(atlas, Did(S, name), is_undo)
        settle(pair)
    assert cms.query("SELECT * FROM nsync_kept_file")


def bulk_costs(atlas, cms, record, count, is_used=False):
    """Returns the calls of both members for each change of many files."""
    its_files = f"name LIKE '{record}.f%'"
    changes = {
        "release": lambda: atlas.publish_dataset(S, record, count),
        "column": lambda: atlas.edit(f"UPDATE dids SET datatype = 'AOD' WHERE {its_files}"),
        "replicas": lambda: atlas.edit(f"DELETE FROM replicas WHERE {its_files}"),
    }
    cells = {}
    settle_and_compare([atlas, cms])
    for name, change in changes.items():
        change()
        cells[name] = counted(cms.engine, lambda: settle_and_compare([atlas, cms]))["calls"]
        if is_used and name == "release":
            collection(atlas, Did(S, "second"), [Did(S, child) for child in atlas.children(S, record)])
            settle([atlas, cms])
            atlas.edit("DELETE FROM contents WHERE name = 'second'")
            settle_and_compare([atlas, cms])
    return cells


@pytest.mark.long
def test_used_members_stay_on_the_fast_paths(sqlite_pair):
    atlas, cms = sqlite_pair
    bulk_costs(atlas, cms, "compiles", 40)
    pristine = bulk_costs(atlas, cms, "pristine", times(80, 300))
    use(atlas, cms)
    bulk_costs(atlas, cms, "again", 40)
    used = bulk_costs(atlas, cms, "used", times(80, 300), is_used=True)
    assert {name: used[name] / calls for name, calls in pristine.items() if used[name] > GROWTH_MAX * calls} == {}


def backlog_costs(members, rounds):
    """Returns the counts for each changeset of a backlog, in which all members write at once."""
    keys = {f"m{number:02}": nsync.SigningKey(bytes([number]) * 32) for number in range(members)}
    charter = nsync.trial_charter(keys)
    with nsync.Namespace.open("sqlite://", charter) as source, nsync.Namespace.open("sqlite://", charter) as reader:
        with source._database.writing() as tx:
            for number in range(rounds):
                round_before = [LogPosition(branch, head.applied) for branch, head in tx.heads().items()]
                for name, key in keys.items():
                    ops = [encode(core_statement(nsync.dataset(f"{name}:d{number}")))]
                    tx.publish_seeing(round_before, ops, author_id(key.public), key.sign, wall_ms(), catalogue=False)
        counts = counted(reader.log.engine, partial(reader.pull, source))
        assert len(list(reader.dids())) == members * rounds
    return {unit: count / members / rounds for unit, count in counts.items()}


@pytest.mark.long
def test_ten_times_the_members_cost_under_four_times_the_calls(monkeypatch):
    """Each changeset names what its author has seen of all others, so this count must grow."""
    monkeypatch.setattr(database, "APPLY_MS_MAX", 10**7)  # so that the load does not decide on the transactions
    backlog_costs(members=2, rounds=2)  # compiles SQL
    few, many = backlog_costs(members=3, rounds=10), backlog_costs(members=30, rounds=3)
    assert many["calls"] / few["calls"] < 4
