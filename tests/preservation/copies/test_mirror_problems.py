"""Tests that a mirror names the true cause of what holds it up, and refuses what cannot work."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from rucio.common.types import InternalAccount
from rucio.core import account, account_limit, distance, heartbeat, request, rse
from rucio.daemons.conveyor import submitter
from rucio.db.sqla.constants import AccountType, RequestState

from nsync.errors import ConfigError
from nsync.preservation.mirrors import rules, tables
from nsync.rucio_bridge.storage import read_only
from tests.support.bridge import storage
from tests.support.bridge.curating import settle_and_compare, status
from tests.support.bridge.mirrors import Heard, add, copy_all, problems, remove, report, ruled, run_node
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import Prepared
from tests.support.scenarios import daemons

LONG_AGO = "'2000-01-01 00:00:00'"


def only_problem(at: Instance) -> tuple[str, str]:
    (one,) = problems(at).values()
    return one.code, f"{one.text}; {one.fix}"


def assert_only_problem(at: Instance, code: str, *named: str) -> None:
    """Asserts the code of the only problem, and that its text or its fix has each of `named`."""
    actual_code, text = only_problem(at)
    assert actual_code == code, text
    assert [name for name in named if name not in text] == [], text


def set_quota(at: Instance, size: int) -> None:
    with at.session() as session:
        if not account.account_exists(InternalAccount("keeper"), session=session):
            account.add_account(InternalAccount("keeper"), AccountType.SERVICE, "a@example.org", session=session)
        disk = rse.get_rse_id("DISK", session=session)
        account_limit.set_local_account_limit(InternalAccount("keeper"), disk, size, session=session)


@pytest.mark.long
def test_each_step_that_a_transfer_lacks_is_named_until_the_file_is_here(either: list[Instance]) -> None:
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "a", files=1)
    settle_and_compare(either)
    add(cms, "atlas:a")
    assert problems(cms) == {}
    cms.edit("DELETE FROM distances", "DELETE FROM rse_attr_map WHERE key = 'fts'")
    cms.edit(f"UPDATE requests SET updated_at = {LONG_AGO}")
    assert_only_problem(cms, "no-daemon", "atlas:a: ", "rucio-conveyor-submitter")
    with cms.session() as session:
        heartbeat.live(submitter.DAEMON_NAME, "localhost", 1, session=session)
    assert_only_problem(cms, "no-fts")
    cms.edit("DELETE FROM heartbeats")
    daemons.conveyor(cms)
    assert_only_problem(cms, "no-fts", "rucio rse attribute set DISK --key fts")
    storage.set_attribute(cms, "fts", daemons.FTS, "DISK")
    assert_only_problem(cms, "no-fts", "ATLAS_DISK")
    storage.set_attribute(cms, "fts", daemons.FTS, "ATLAS_DISK")
    assert_only_problem(cms, "no-distance", "rucio rse distance set ATLAS_DISK DISK")
    with cms.session() as session:
        ends = [rse.get_rse_id(name, session=session) for name in ("ATLAS_DISK", "DISK")]
        distance.add_distance(*ends, 1, session=session)
    assert_only_problem(cms, "no-source", "nsync doctor", "--boost-rule")
    storage.update(cms, "ATLAS_DISK", availability_read=False)
    assert_only_problem(cms, "no-source", "nsync did status atlas:a.f0")
    storage.update(cms, "ATLAS_DISK", availability_read=True)

    daemons.boost_rules(cms)
    daemons.judge_repairer(cms)
    daemons.submitter(cms)
    with cms.session() as session:
        failed = str(cms.query("SELECT id FROM requests")[0][0])
        request.update_request(failed, state=RequestState.FAILED, err_msg="403\x1b[2J\nForbidden", session=session)
    cms.edit("UPDATE requests SET retry_count = 9")
    daemons.run(cms, "conveyor-finisher")
    assert_only_problem(cms, "transfer-failed", "atlas:a.f0", "403 [2J Forbidden")
    assert ["Forbidden" in one.text for one in status(cms, either).problems if one.code == "mirror-stuck"] == [True]

    daemons.boost_rules(cms)
    daemons.judge_repairer(cms)
    copy_all(cms, either)
    assert problems(cms) == {}
    assert report(cms).amounts.copied == (1, 1, 10)


@pytest.mark.long
def test_a_rule_without_quota_is_made_when_there_is_some(
    either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = either_pair
    for name, files in {"a": 2, "b": 1, "c": 2}.items():
        atlas.publish_dataset("atlas", name, files=files)
    settle_and_compare(either_pair)
    set_quota(cms, 0)
    with pytest.raises(ConfigError, match="keeper has no quota left"):
        add(cms, organisation="atlas", account="keeper")
    set_quota(cms, 15)
    add(cms, organisation="atlas", account="keeper", heard=(heard := Heard()))
    assert "has only 15 B of quota" in heard.text
    assert ruled(cms) == ["b"]
    assert only_problem(cms)[0] == "quota"
    assert "no rule for atlas:a and 1 more" in only_problem(cms)[1]
    set_quota(cms, 1000)
    monkeypatch.setattr(rules, "RETRIED_MAX", 1)
    run_node(cms)
    assert ruled(cms) == ["a", "b", "c"]
    assert problems(cms) == {}


@pytest.mark.long
def test_a_large_dataset_is_left_to_the_injector(federation: list[Instance], monkeypatch: pytest.MonkeyPatch) -> None:
    atlas, cms, _ = federation
    atlas.publish_dataset("atlas", "a", files=2)
    settle_and_compare(federation)
    monkeypatch.setattr(tables, "AT_ONCE_FILES_MAX", 1)
    set_quota(cms, 15)
    add(cms, "atlas:a", account="keeper")
    cms.edit(f"UPDATE rules SET created_at = {LONG_AGO}")
    assert cms.query("SELECT count(*) FROM locks") == [(0,)]
    assert_only_problem(cms, "no-daemon", "judge-injector")
    daemons.run(cms, "judge-injector")
    assert_only_problem(cms, "quota", "--stuck")
    set_quota(cms, 1000)
    cms.edit("UPDATE rules SET state = 'S'")
    daemons.boost_rules(cms)
    daemons.judge_repairer(cms)
    copy_all(cms, federation)
    assert report(cms).amounts.copied == (1, 2, 20)


def test_no_rule_is_made_while_a_foreign_rse_could_get_the_copy(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_only, "correct", lambda _: None)  # the node has not closed the RSE again yet
    atlas, cms, _ = federation
    atlas.publish_dataset("atlas", "a", files=1)
    settle_and_compare(federation)
    add(cms, organisation="atlas", rse_expression="*")
    storage.update(cms, "ATLAS_DISK", availability_write=True)
    atlas.publish_dataset("atlas", "b", files=1)
    run_node(cms, federation)
    assert ruled(cms) == ["a"]
    assert "ATLAS_DISK of another instance" in only_problem(cms)[1]


@pytest.mark.long
def test_an_rse_that_is_not_shared_is_named_and_one_that_is_gone_keeps_no_mirror(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "a", files=1)
    settle_and_compare(sqlite_pair)
    storage.add_rse(cms, storage.protocol("file"), is_shared=False)
    add(cms, "atlas:a", rse_expression="SE")
    assert only_problem(cms)[0] == "unshared-rse"
    assert "rucio rse attribute set SE" in only_problem(cms)[1]
    storage.update(cms, "SE", name="RENAMED")
    assert remove(cms).rules.ended == 1
    assert cms.query("SELECT count(expires_at) FROM rules") == [(1,)]


@pytest.fixture(scope="module")
def mirroring(prepared_sqlite: Prepared, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Instance]:
    with prepared_sqlite.copied(tmp_path_factory.mktemp("mirror")) as made:
        made[0].publish_dataset("atlas", "a", files=2)
        settle_and_compare(made)
        add(made[1], "atlas:a", name="taken")
        yield made[1]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ({}, "there is no mirror 'm' to change; this instance has taken"),
        ({"name": None}, "say what to mirror"),
        ({"name": None, "scope": "atlas", "rse_expression": None}, "say where to store the copies"),
        ({"name": "taken", "scope": "atlas"}, "mirror taken is for atlas:a, which cannot be changed"),
        ({"scope": "atlas", "organisation": "belle2"}, "belongs to atlas, not to belle2"),
        ({"scope": "atlas", "rse_expression": "ATLAS_DISK"}, "selects only RSEs of other instances"),
        ({"scope": "atlas", "rse_expression": "DISK &"}, "is not an RSE expression"),
        ({"scope": "atlas", "budget": 19}, "no dataset fits into 19 B: the smallest has 20 B"),
        ({"filter": "bytes=many"}, "is not a valid value for bytes"),
    ],
)
def test_what_cannot_work_is_refused_and_changes_nothing(mirroring: Instance, typed: dict, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        add(mirroring, **typed)
    assert mirroring.query("SELECT name FROM nsync_mirror") == [("taken",)]
    assert ruled(mirroring) == ["a"]
