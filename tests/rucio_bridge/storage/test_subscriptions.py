"""Tests that no other member silently stops the subscriptions of a site (R7.4, R7.6). Rucio's own
daemons judge."""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import product

import pytest
from dogpile.cache.region import make_region
from rucio.common.exception import InvalidReplicationRule
from rucio.common.types import InternalAccount
from rucio.core import account, account_limit, rse, rse_expression_parser
from rucio.core.rse_selector import RSESelector
from rucio.daemons.bb8 import bb8
from rucio.db.sqla.constants import AccountType, RSEType

from nsync.core.namespace.keys import Rse
from nsync.monitoring.checks.storage import broken_subscriptions, stuck_rules
from nsync.rucio_access.tables.rse_names import only_own
from nsync.rucio_access.tables.subscriptions import Effect
from nsync.rucio_bridge.status import parked
from nsync.testbed.programs.rounds import OnlyWorker
from tests.support.advice.printed import Printed
from tests.support.bridge import storage
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.subscriptions import ALL_TAPES, SCOPE, add_private_dataset, add_rule, subscribe
from tests.support.databases.instances import settle
from tests.support.databases.read_rows import counting
from tests.support.documentation import ROOT
from tests.support.scenarios import daemons
from tests.support.web import stock_client

pytestmark = pytest.mark.filterwarnings(f"ignore:{stock_client.OLD_CLICK}")

SE = Rse("atlas", "SE")
TAPE, STAGING = {"rse_type": RSEType.TAPE}, {"staging_area": True}


def faults(at, check=broken_subscriptions):
    with storage.subject_of(at) as subject:
        return list(check(subject))


def share(atlas, cms, **columns):
    atlas.publish_dataset("atlas", "d")
    storage.add_rse(atlas, storage.protocol("https"), **columns)
    storage.copy(atlas)
    settle([atlas, cms])


def add_own(cms, name, **columns):
    storage.add_rse(cms, storage.protocol("https", hostname="se.cms.invalid"), name=name, is_shared=False, **columns)


def subscribe_to_tapes(cms):
    add_own(cms, "TAPE", **TAPE)
    with cms.session() as session:
        subscribe(session, ALL_TAPES)


def locks_of(cms, name):
    """Runs the transmogrifier. Returns the RSEs of the locks, with whether the rules are locked."""
    with suppress(daemons.DaemonFailed):
        daemons.transmogrifier(cms)
    assert cms.query("SELECT name FROM dids WHERE is_new") == []  # Rucio never tries again
    joined = "locks k JOIN rules r ON r.id = k.rule_id JOIN rses s ON s.id = k.rse_id"
    return sorted(cms.query(f"SELECT s.rse, r.locked FROM {joined} WHERE r.name = :name", name=name))


def locks_of_new(cms, name):
    add_private_dataset(cms, name)
    return locks_of(cms, name)


def retry(at):
    at.bridge.retry_parked(at.now_ms)


@pytest.fixture
def paste(either_pair, tmp_path):
    """Provides a function that runs a command with Rucio's own client and server, at cms."""

    def run(command):
        outcome = client.run(stock_client.LOCAL, command.removeprefix("rucio "), tmp_path)
        return outcome.errors or outcome.code

    with stock_client.running(either_pair[1], tmp_path, ()) as client:
        yield run


# ---- what breaks

EVERY, IGNORING, USER, WEIGHT = {"copies": "*"}, {"ignore_availability": True}, {"account": "user"}, {"weight": "w"}
CHAINED = {"chained_idx": 1, "algorithm": "exclude_site"}
CASES = [
    # split_rule, the rule, the foreign RSE, the effect
    (False, {"copies": 2}, TAPE, None),
    (False, EVERY, {}, Effect.NO_RULE),
    (False, IGNORING, {}, Effect.STUCK),
    (False, IGNORING | USER, {}, None),
    (False, IGNORING | WEIGHT, {}, None),
    (False, IGNORING | USER, STAGING, Effect.NO_RULE),
    (False, IGNORING | USER, TAPE, Effect.LOCKED),
    (False, IGNORING | USER | {"lifetime": 9999}, TAPE | STAGING, None),
    (True, EVERY, {}, None),
    (True, EVERY | USER, {}, Effect.NO_RULE),
    (True, EVERY | WEIGHT, {}, Effect.NO_RULE),
    (True, EVERY | IGNORING, {}, Effect.STUCK),
    (True, EVERY | IGNORING, STAGING, None),
    (True, {}, {}, None),
    (True, IGNORING, {}, Effect.FALLBACK),
    (True, {"copies": 2}, {}, Effect.FALLBACK),
    (True, {"copies": 2} | USER, {}, None),
    (True, CHAINED, {}, None),
    (True, CHAINED | IGNORING, {}, Effect.FALLBACK),
]


@pytest.fixture
def unlucky(federation, monkeypatch):
    """Provides cms with the RSEs ONE and TWO. Where Rucio chooses at random, it chooses worst."""

    def choose(_, rses):
        worst = min(rses, key=lambda row: ranks.get(row["rse_id"], -1))
        return worst["rse_id"], worst["staging_area"], worst["availability_write"]

    cms, ranks, user = federation[1], {}, InternalAccount("user")
    monkeypatch.setattr(RSESelector, "_RSESelector__choose_rse", choose)
    with cms.session() as session:
        account.add_account(user, AccountType.USER, "user@cms.invalid", session=session)
    for rank, name in enumerate(("ONE", "TWO")):
        add_own(cms, name)
        storage.set_attribute(cms, "w", "1", name)
        with storage.changing(cms, name) as its:
            account_limit.set_local_account_limit(user, bytes_=-1, **its)
            ranks[its["rse_id"]] = rank
    return cms


def outcomes(cms, label):
    """Returns the locks of new datasets while two, one and none of the own RSEs are up."""
    found = []
    for up in (("ONE", "TWO"), ("TWO",), ()):
        for name in ("ONE", "TWO"):
            storage.update(cms, name, availability_write=name in up)
        found.append(locks_of_new(cms, f"{label}{len(up)}"))
    return found


def judge(atlas, cms, split_rule, values, columns):
    """Returns what `status` says of a subscription. It must say something exactly if Rucio makes
    other rules with the foreign RSE than without it."""
    first = [{"copies": 1, "rse_expression": "DISK"}] if "chained_idx" in values else []
    with cms.session() as session:
        rule = {"copies": 1, "rse_expression": "ONE|TWO|ATLAS_SE", **values}
        subscribe(session, *first, rule, split_rule=split_rule)
    before = outcomes(cms, "before")
    assert len(before[0]) > len(first)
    share(atlas, cms, **columns)
    was_parked = SE in cms.parked()

    cms.edit("UPDATE subscriptions SET state = 'I'")
    retry(cms)
    assert (cms.parked(), faults(cms)) == ({}, [])
    cms.edit("UPDATE subscriptions SET state = 'A'")
    said = "".join(fault.text for fault in faults(cms))
    assert (outcomes(cms, "after") != before) == was_parked == bool(said)
    return said


@pytest.mark.parametrize(("split_rule", "values", "columns", "effect"), CASES)
@pytest.mark.sample(
    "columns0-None",
    "columns1-Effect.NO_RULE",
    "columns2-Effect.STUCK",
    "LOCKED",
    "columns8-None",
    "columns11-Effect.STUCK",
    "columns14-Effect.FALLBACK",
)
def test_an_rse_is_parked_only_if_rucio_would_make_other_rules(
    federation, unlucky, split_rule, values, columns, effect
):
    said = judge(federation[0], unlucky, split_rule, values, columns)
    assert [known for known in Effect if known.value in said] == ([effect] if effect else [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("split_rule", "copies", "ignoring", "limited", "columns"),
    list(product((False, True), (1, 2, "*"), ({}, IGNORING), ({}, USER, WEIGHT), ({}, TAPE, STAGING))),
)
def test_so_it_is_for_each_combination(federation, unlucky, split_rule, copies, ignoring, limited, columns):
    judge(federation[0], unlucky, split_rule, {"copies": copies, **ignoring, **limited}, columns)


def test_a_subscription_that_does_not_work_anyway_parks_nothing_and_hides_no_other(either_pair):
    atlas, cms = either_pair
    with cms.session() as session:
        for number, expression in enumerate(("((", "rse_type=NO", "latitude", "rse_type=TAPE", None, "*", "*")):
            subscribe(session, {"copies": "*", "rse_expression": expression}, name=f"a{number}")
    cms.edit("UPDATE subscriptions SET replication_rules = '[' WHERE name = 'a5'")
    cms.edit("UPDATE subscriptions SET lifetime = '2020-01-01 00:00:00' WHERE name = 'a6'")
    share(atlas, cms, **TAPE)
    assert (cms.parked(), faults(cms)) == ({}, [])
    subscribe_to_tapes(cms)
    assert [fault.text.split()[1] for fault in faults(cms)] == ["a3", "custodial"]


# ---- what waits


def test_a_new_rse_waits_until_the_advice_is_followed(either_pair, paste):
    atlas, cms = either_pair
    subscribe_to_tapes(cms)
    share(atlas, cms, **TAPE)
    retry(cms)
    assert (storage.foreign_names(cms), len(cms.children("atlas", "d"))) == ({"ATLAS_DISK": "DISK"}, 3)
    assert locks_of_new(cms, "before") == [("TAPE", True)]
    with cms.engine.connect() as connection:
        assert "custodial" not in parked.newest_cause(connection).reason_for_peers

    other_values = "SELECT filter, comments, policyid, lifetime FROM subscriptions"
    before = cms.query(other_values)
    assert paste(Printed(cms, cms.parked()[SE]).command("rucio subscription update")) == 0
    assert cms.query(other_values) == before
    retry(cms)
    assert (cms.parked(), len(storage.foreign_names(cms))) == ({}, 2)
    assert locks_of_new(cms, "after") == [("TAPE", True)]


def test_a_deleted_rse_does_not_come_back_to_break_a_subscription(sqlite_pair):
    atlas, cms = sqlite_pair
    share(atlas, cms, **TAPE)
    cms.edit("UPDATE rses SET deleted = true WHERE rse = 'ATLAS_SE'")
    subscribe_to_tapes(cms)
    storage.copy(atlas, ["d.f2"])
    settle([atlas, cms])
    assert "would break subscription custodial" in cms.parked()[SE]
    assert locks_of_new(cms, "raw") == [("TAPE", True)]


def test_only_the_harmful_changes_of_an_existing_rse_wait(either_pair):
    atlas, cms = either_pair
    subscribe_to_tapes(cms)
    with cms.session() as session:
        subscribe(session, {"copies": "*", "rse_expression": "DISK|istape"}, name="second")
    share(atlas, cms)
    storage.update(atlas, **TAPE, volatile=True)
    storage.set_attribute(atlas, "istape", True)
    here = "FROM rses s JOIN {} t ON t.rse_id = s.id WHERE s.rse = 'ATLAS_SE'"
    # The first changes come with the harmful ones, and the second while these wait.
    for prefix, is_up, gone, left in (("/new/", False, "d.f0", [("d.f1",)]), ("/newer/", True, "d.f1", [])):
        storage.update(atlas, availability_read=is_up)
        atlas.edit(f"UPDATE rse_protocols SET prefix = '{prefix}' WHERE scheme = 'https'")
        atlas.edit(f"DELETE FROM replicas WHERE name = '{gone}' AND rse_id = (SELECT id FROM rses WHERE rse = 'SE')")
        settle([atlas, cms])
        row = cms.query(f"SELECT rse_type, volatile, availability_read, prefix {here.format('rse_protocols')}")
        assert row == [("DISK", True, is_up, prefix)]
        assert cms.query(f"SELECT name {here.format('replicas')}") == left
    storage.copy(atlas)
    settle([atlas, cms])
    assert list(cms.parked()) == [SE]
    assert "the change of its istape and rse_type would break subscription custodial" in cms.parked()[SE]

    before = [cms.query(f"SELECT * FROM {table}") for table in ("nsync_parked", "rse_protocols")]
    cms.now_ms += 60_000
    retry(cms)
    repair_all(cms)
    assert [cms.query(f"SELECT * FROM {table}") for table in ("nsync_parked", "rse_protocols")] == before
    assert locks_of_new(cms, "raw") == [("DISK", False), ("TAPE", True)]

    cms.edit("UPDATE subscriptions SET state = 'I'")
    retry(cms)
    storage.check_same(atlas, cms)


# ---- what is reported


def test_status_names_the_subscription_and_the_missed_dids_get_their_rules(either_pair, paste):
    atlas, cms = either_pair
    share(atlas, cms, **TAPE)
    subscribe_to_tapes(cms)
    storage.update(atlas, volatile=True)  # it does no further harm
    settle([atlas, cms])
    assert (cms.parked(), locks_of_new(cms, "missed")) == ({}, [])
    (fault,) = faults(cms)
    assert fault.text.startswith("subscription custodial of root selects the read-only ATLAS_SE")
    assert paste(fault.fix) == 0
    assert (faults(cms), locks_of_new(cms, "later")) == ([], [("TAPE", True)])

    (query,) = re.findall(r"```sql\n(.*?)```", (ROOT / "docs/operator/storage.md").read_text(), re.DOTALL)
    ((did,),) = cms.query(query.replace("SCOPE", SCOPE).replace("SUBSCRIPTION", "custodial"))
    assert paste(Printed(cms, fault.text).command("rucio subscription touch", DID=did)) == 0
    assert locks_of(cms, "missed") == [("TAPE", True)]


def test_the_check_neither_reads_nor_fills_rucios_cache(sqlite_pair, monkeypatch):
    atlas, cms = sqlite_pair
    cached = {}
    region = make_region().configure("dogpile.cache.memory", arguments={"cache_dict": cached})
    monkeypatch.setattr(rse_expression_parser, "REGION", region)
    share(atlas, cms)
    subscribe_to_tapes(cms)
    assert (faults(cms), cached) == ([], {})
    daemons.transmogrifier(cms)
    storage.update(cms, "ATLAS_SE", **TAPE)
    assert len(faults(cms)) == len(cached) == 1


def test_doctor_reports_a_stuck_rule_and_it_parks_nothing(either_pair, paste):
    atlas, cms = either_pair
    share(atlas, cms, **TAPE)
    add_private_dataset(cms, "raw")
    add_rule(cms, "raw", "DISK")
    rule_id = add_rule(cms, "raw", "rse_type=TAPE", ignore_availability=True)
    assert cms.query("SELECT state FROM rules WHERE locked") == [("S",)]
    storage.add_rse(atlas, storage.protocol("root"), name="SECOND", **TAPE)
    storage.copy(atlas, name="SECOND")
    settle([atlas, cms])
    (fault,) = faults(cms, stuck_rules)
    assert fault.text.startswith(f"rule {rule_id} on {SCOPE}:raw is stuck at the read-only RSE ATLAS_SE")
    assert cms.parked() == {}
    assert paste(fault.fix) == 0
    daemons.judge_cleaner(cms)
    assert faults(cms, stuck_rules) == []
    repair_all(cms)
    assert not diff(cms).drifts


@pytest.mark.postgres
def test_doctor_reads_no_other_rules(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        share(atlas, cms)
        add_own(cms, "DOWN", availability_write=False)
        counts = []
        for expression, rules in (("ATLAS_SE", 7), ("DOWN", 10)):
            for number in range(rules):
                add_private_dataset(cms, f"{expression}{number}")
                add_rule(cms, f"{expression}{number}", expression, ignore_availability=True)
            with counting(cms, ["rules", "locks", "replicas"]) as read:
                assert [fault.things for fault in faults(cms, stuck_rules)] == [1, 1, 1, 1, 1, 2]
            counts.append(sum(read.values()))
        assert 0 < counts[1] <= counts[0]


# ---- the mark


def selected(at, expression):
    with at.session() as session:
        return [row["rse"] for row in rse_expression_parser.parse_expression(expression, session=session)]


@pytest.mark.parametrize("is_upgrade", [True, False])
def test_each_foreign_rse_is_marked_and_read_only(either_pair, is_upgrade):
    atlas, cms = either_pair
    storage.add_rse(cms, name="STAND_IN", is_shared=False, deterministic=False)
    for key, value in (("nsync_origin", "atlas"), ("nsync_rse", "SE")):
        storage.set_attribute(cms, key, value, "STAND_IN")
    share(atlas, cms)
    own = (only_own("*"), "availability_write=True|availability_delete=True")
    assert [selected(cms, expression) for expression in own] == [["DISK"], ["DISK"]]
    unmark, open_all = (
        "DELETE FROM rse_attr_map WHERE key = 'nsync_foreign'",
        "UPDATE rses SET availability_write = true",
    )
    cms.edit(unmark, open_all, unheard=is_upgrade)
    if is_upgrade:
        storage.restart(cms)
    cms.work()
    assert [selected(cms, expression) for expression in own] == [["DISK"], ["DISK"]]


def test_approvals_and_bb8_need_the_mark(sqlite_pair, monkeypatch):
    atlas, cms = sqlite_pair
    monkeypatch.setattr("rucio.core.rule.__create_rule_approval_email", lambda **_: None)
    add_private_dataset(cms, "raw")
    with storage.changing(cms, "DISK") as its:
        for source in ("expired", "storage", "min_free_space"):
            rse.set_rse_usage(source=source, used=0, free=100, **its)

    def rebalance(expression):
        with daemons.as_rucio(cms):
            bb8.run_once(OnlyWorker("bb8"), expression, move_subscriptions=False, use_dump=False, dry_run=True)

    rebalance("*")
    add_rule(cms, "raw", "rse_type=DISK", ask_approval=True)
    share(atlas, cms)
    with pytest.raises(KeyError):
        rebalance("*")
    with pytest.raises(InvalidReplicationRule, match="multiple RSEs"):
        add_rule(cms, "raw", "*", ask_approval=True)
    rebalance(only_own("*"))
    add_rule(cms, "raw", only_own("*"), ask_approval=True)


def test_an_upload_by_expression_can_pick_a_foreign_rse(either_pair, paste, tmp_path):
    share(*either_pair)
    (tmp_path / "file").write_text("events")
    assert "not available for writing" in str(paste(f"rucio upload --scope {SCOPE} --rse '*\\DISK' file"))
