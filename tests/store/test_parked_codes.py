"""Tests of the codes in the tables: what released nodes have stored, and what peers are told."""

import pytest
from alembic import command
from sqlalchemy import MetaData, Table, create_engine, select, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.preservation.mirrors.tables import NO_QUOTA, REFUSED, WAS_NOT_PUBLIC
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.status import parked, waiting_states
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.status.withdrawal_parts import PartKind
from nsync.store import migrations, schema
from nsync.store.catalogue import conflict_rows
from nsync.store.parked_codes import POLICIES, BatchKind, Reason, ReasonCode, code_from_peer
from nsync.store.sql.long_keys import key_column
from tests.support.stores.database import run_printed_upgrade

DID = Did("cms", "d1")
KINDS = {
    "cms 1-2": "whole",
    "x": "whole",
    "cms 1-2 rest": "partial",
    "cms RSE LEFT rest": "partial",
    "cms RSE LEFT": "whole",
    "cms 1-2 left": "kept",
    "hidden: cms:d1 rest": "hidden",
}
# The texts begin and end as in the commits 8686c51, f882d60 and 7a2bc27c.
CODES = {
    "waits for cms:d1, which came with it": "waits",
    "the operator hides it here; 'nsync did unhide' shows it again": "hidden",
    "Rucio refused the rows: value too long": "error",
    "an unexpected error ended the writing of the rows: KeyError: 1; please report it": "error",
    "name 'ß%' is wrong; its home must rename it, or the schema here must allow it": "bad-name",
    "name 'ß' is wrong; its home must publish it under another name, or the schema here must allow it": "bad-name",
    "cms:d1: 'a; else b' is too long; its home must change it": "bad-value",
    "RSE DISK of cms has a wrong port; cms must change it": "bad-value",
    "path '../a' does not lie below its RSE's prefix; its instance must correct the replica": "bad-value",
    "RSE DISK of cms reaches storage here; else cms must change it": "own-storage",
    "scope 'c' is wrong; the schema here must allow it, or show it under another name: '…' in rucio.cfg": "local",
    "DOI 10.1/a is cms:d1 in the shared namespace, and belongs to user:x here; give user:x another DOI": "local",
    "Rucio was using the rows; the node writes them within a minute": "local",
    "": "local",
}


@pytest.fixture
def engine(store_url):
    engine = create_engine(store_url)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    migrations.upgrade(engine)
    with Session(engine) as session:
        yield session


@pytest.mark.parametrize("upgrade", [migrations.upgrade, run_printed_upgrade])
@pytest.mark.parametrize("revision", ["0001", "0006"])
def test_the_rows_of_a_release_get_their_codes_and_keep_their_texts(engine, revision, upgrade):
    rows = [{"key": (batch + why).encode(), "batch": batch, "why": why} for batch in KINDS for why in CODES]
    columns = "nsync_parked (key, batch, reason, is_cause, since_ms, had_row)"
    with engine.begin() as connection:
        command.upgrade(migrations._config(connection), revision)
        connection.execute(text(f"INSERT INTO {columns} VALUES (:key, :batch, :why, true, 1, false)"), rows)
    upgrade(engine)
    with engine.connect() as connection:
        found = connection.execute(select(schema.parked)).all()
        assert migrations.current(connection) == migrations.newest()
    assert {(row.batch, BatchKind(row.kind).value) for row in found} == KINDS.items()
    assert {(row.reason, ReasonCode(row.code).value) for row in found} == CODES.items()


def upgraded(engine, upgrade, table, rows, columns):
    """Stores `rows` in the tables of release 0.4.0, upgrades these, and returns `columns`."""
    with engine.begin() as connection:
        command.upgrade(migrations._config(connection), "0012")
        connection.execute(Table(table, MetaData(), autoload_with=connection).insert(), rows)
    upgrade(engine)
    with engine.connect() as connection:
        return set(map(tuple, connection.execute(select(*(schema.metadata.tables[table].c[name] for name in columns)))))


both_ways = pytest.mark.parametrize("upgrade", [migrations.upgrade, run_printed_upgrade])


@both_ways
def test_the_batches_of_a_release_get_their_changesets_and_authors(engine, upgrade):
    batches = {
        "cms 1-2": Batch("cms 1-2", author="cms"),
        "cms-b 30-41 rest": Batch("cms-b 30-41", BatchKind.PARTIAL, "cms-b"),
        "cms 1-2 left": Batch("cms 1-2", BatchKind.LEFTOVER, "cms"),
        "cms RSE LEFT rest": Batch("cms RSE LEFT", BatchKind.PARTIAL, "cms"),
        "charter 1-2": Batch("charter 1-2", author="charter"),
        "charter version 3": Batch("charter version 3"),
        "foreign RSEs at this site's storage": Batch("foreign RSEs at this site's storage"),
        "sums": Batch("sums"),
        "hidden: cms:ü 1 rest": Batch("cms:ü 1", BatchKind.HIDDEN),
        "cms:d 1 rest": Batch("cms:d 1", BatchKind.PARTIAL),
    }
    other = {"reason": "no room; make some", "is_cause": True, "since_ms": 1, "had_row": False}
    rows = [{"key": name.encode(), "batch": name, "kind": batch.kind.value, **other} for name, batch in batches.items()]
    found = upgraded(engine, upgrade, "nsync_parked", rows, ["batch", "changeset", "kind", "author", "withdrawal"])
    assert found == {(batch.name, batch.changeset, batch.kind.value, batch.author, "") for batch in batches.values()}


@both_ways
def test_the_withdrawn_rows_of_a_release_get_their_withdrawal(engine, upgrade):
    withdrawal = "cms has withdrawn cms:d1: wrong; very wrong"
    row = {"key": b"k", "batch": "cms 1-2 left", "kind": "kept", "is_cause": True, "since_ms": 1, "had_row": True}
    row |= {"code": "withdrawn", "reason": f"cms:d1 stays here, since it was made here; {withdrawal}"}
    assert upgraded(engine, upgrade, "nsync_parked", [row], ["withdrawal"]) == {(withdrawal,)}


@both_ways
def test_the_conflicts_of_a_release_get_their_instances(engine, upgrade):
    expected = {
        ("atlas: title a: b", "cms-b: title c", "atlas", "cms-b"),
        ("the value before", "cms: a value of x that is not whole, or not valid", "", "cms"),
        ("cms:d is a dataset", "cms:f is a file: 1 B", "", ""),
    }
    other = {"key": b"k", "rule": "a rule", "resolve": "", "stamps": ""}
    rows = [{"id": number, "winner": sides[0], "loser": sides[1], **other} for number, sides in enumerate(expected)]
    columns = ["winner", "loser", "winner_instance", "loser_instance"]
    assert upgraded(engine, upgrade, "nsync_conflict", rows, columns) == expected


@both_ways
def test_the_conflicts_of_a_release_get_the_codes_of_their_rules(engine, upgrade):
    other = {"key": b"k", "winner": "", "resolve": "", "stamps": ""}
    rows = [{"id": number, "rule": rule, "loser": rule, **other} for number, rule in enumerate(conflict_rows.CODES)]
    assert upgraded(engine, upgrade, "nsync_conflict", rows, ["loser", "rule"]) == conflict_rows.CODES.items()


@both_ways
def test_the_states_of_a_release_stay_postponed_or_held_whatever_their_reasons_say_now(engine, upgrade, monkeypatch):
    monkeypatch.setattr(waiting_states, "REASON", "other words")
    held = Did("cms", "held")
    reasons = {DID: "it becomes PUBLIC when this node has caught up with its peers", held: "the route lists atlas:f"}
    rows = [
        {"id": number, "key": key_column(did), "field": "opendata", "reason": reason}
        for number, (did, reason) in enumerate(reasons.items())
    ]
    upgraded(engine, upgrade, "nsync_unwritten", rows, ["id"])
    with engine.begin() as connection:
        assert (waiting_states.count(connection), waiting_states.held(connection)) == (1, {held: reasons[held]})
        assert waiting_states.end_wait(connection, "cms", 10) == [DID]
        assert (waiting_states.count(connection), list(waiting_states.held(connection))) == (0, [held])


@both_ways
def test_the_audits_and_withdrawals_of_a_release_get_their_kinds(engine, upgrade):
    reasons = {
        "another branch of the own log was applied": audit.OWN_BRANCH,
        "from time to time": audit.PERIODIC,
        "data became public": audit.PUBLISHED,
        "other RSEs are lent": audit.OTHER_RSES,
        "the name or the paths of a lent RSE have changed": audit.MOVED,
        "the grants of replica have changed": audit.GRANTED,
        "publish was granted": audit.PUBLISH_GRANTED,
        "triggers were installed": (audit.AuditKind.MISSED, "triggers were installed"),
    }
    parts = {
        "withdrawn content leaves": PartKind.LEAVES,
        "a collection leaves after its content": PartKind.EMPTIED,
        "withdrawn content returns": PartKind.RETURNS,
        "a collection becomes public again after its content": PartKind.PUBLIC_AGAIN,
    }
    rows = [{"reason": reason} for reason in [*reasons, *parts]]
    expected = {*reasons.values(), *((kind.value, reason) for reason, kind in parts.items())}
    assert upgraded(engine, upgrade, "nsync_audit", rows, ["kind", "reason"]) == expected


@both_ways
def test_the_mirrored_datasets_of_a_release_get_their_causes(engine, upgrade):
    no_quota = "there is not enough quota or space"
    other = {"mirror": "m", "scope": "cms", "state": "wanted", "is_made_locked": False}
    other |= dict.fromkeys(("files", "bytes", "shared_files", "shared_bytes"), 0)
    rows = [{"name": why, "why": why, **other} for why in ("", "its data were not public", no_quota, "no such RSE")]
    expected = {("", ""), (WAS_NOT_PUBLIC, ""), (NO_QUOTA, no_quota), (REFUSED, "no such RSE")}
    assert upgraded(engine, upgrade, "nsync_mirrored", rows, ["cause", "why"]) == expected


@both_ways
def test_the_verifications_of_a_release_say_whether_they_read(engine, upgrade):
    reads = {
        "nsync verify --read": True,
        "nsync verify cms:d --read --threads=2": True,
        "nsync verify a:b--read": False,
    }
    rows = [{"key": line[-30:], "command": line, "began_ms": 1, "seen_ms": 1} for line in reads]
    assert upgraded(engine, upgrade, "nsync_verify_run", rows, ["command", "by_reading"]) == reads.items()


@both_ways
def test_the_bad_copies_of_a_release_lose_the_rse_before_their_text(engine, upgrade):
    texts = {
        "DISK: it has 3 bytes, and should have 5": "it has 3 bytes, and should have 5",
        "DISK: the storage does not send it: HTTP 500": "the storage does not send it: HTTP 500",
        "the storage does not send it: HTTP 500": "the storage does not send it: HTTP 500",
        "gone": "gone",
    }
    other = {"rse_id": "1", "scope": "cms", "finding": "damaged", "standing": "found", "why": "", "also_bad": "[]"}
    rows = [{"name": stored, "text": stored, "checked_ms": 1, **other} for stored in texts]
    assert upgraded(engine, upgrade, "nsync_bad_copy", rows, ["name", "text"]) == texts.items()


@both_ways
def test_the_records_of_earlier_nodes_keep_their_keys(engine, upgrade):
    stored = ("boot pid:[1] 7 8", "boot pid:[1] 9 10|0123456789ab|0123456789abcdef", "boot pid:[1] 11 12||")
    rows = [{"process": process, "seen_ms": 1, "ended": False, "problem": ""} for process in stored]
    assert upgraded(engine, upgrade, "nsync_node", rows, ["process", "key", "key_file"]) == {
        ("boot pid:[1] 7 8", "", ""),
        ("boot pid:[1] 9 10", "0123456789ab", "0123456789abcdef"),
        ("boot pid:[1] 11 12", "", ""),
    }


def test_the_code_decides_what_peers_are_told_and_not_the_wording(session):
    for code in ReasonCode:
        parked.park(session, Batch("cms 1-2"), [DID], {DID: Reason(code, "a secret must change it")}, 1)
        told = parked.newest_cause(session.connection()).reason_for_peers
        assert ("secret" in told) == (code.value in ("error", "locked", "bad-value", "bad-name", "own-storage"))


def test_the_kind_decides_how_a_batch_waits_and_not_its_name(session):
    batch = Batch("hidden: what is left")
    parked.park(session, batch, [DID], {DID: Reason(ReasonCode.LOCAL, "no room")}, 1)
    assert parked.batches(session) == [batch]
    assert not list(parked.leftovers(session))
    assert not parked.hides_any(session)
    assert parked.accept(session, batch.name) == (batch.as_kind(BatchKind.PARTIAL), 1)
    assert parked.batches(session) == [batch.as_kind(BatchKind.PARTIAL)]


def test_an_unknown_code_of_a_peer_asks_nothing_of_the_author():
    assert [POLICIES[code_from_peer(code)].author_acts for code in ("bad-value", "", "later")] == [True, False, False]
