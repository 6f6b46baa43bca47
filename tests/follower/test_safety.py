"""Tests that the follower harms nothing local, and lists what does not fit."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest
from rucio.common import config
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import account, did, distance, opendata, rse, rule, scope
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountType
from sqlalchemy import delete, select

import nsync
from nsync import Assert, Attribute, Did, Replica, Rse, StorageProtocol
from nsync.core.namespace.storage import stated_fields
from nsync.follower import rounds, state
from nsync.follower.rses import StorageOptions
from tests.support.follower.site import OTHER_VO, VO, files, public, withdrawal

ROOT = InternalAccount("root", vo=VO)
ALONE = {"container": {"ruled": "all"}}
"""The cases that tests/models/planted runs."""


def add_dataset(site, name, vo=VO):
    with site.session() as session:
        did.add_did(**site.key(name, vo), did_type="DATASET", account=InternalAccount("root", vo=vo), session=session)


def changed(before, after):
    """Returns the earlier rows that are changed or gone, by table."""
    return {table: gone for table, rows in before.items() if (gone := rows - after[table])}


def test_another_vo_and_local_rows_of_the_same_names_stay_as_they_are(site):
    site.follow(public("first"))
    with site.session() as session:
        scope.add_scope(InternalScope("atlas.open", vo=OTHER_VO), InternalAccount("root", vo=OTHER_VO), session=session)
        rse.add_rse_attribute(
            rse.add_rse("ATLAS_DISK", OTHER_VO, session=session), "nsync_origin", "atlas", session=session
        )
    add_dataset(site, "a", OTHER_VO)
    add_dataset(site, "b")
    site.add_copies("c.000")
    with site.session() as session:
        for key in (site.key("a", OTHER_VO), site.key("b")):
            opendata.add_opendata_did(**key, session=session)
        opendata.update_opendata_doi(**site.key("a", OTHER_VO), doi="10.5072/A", session=session)
    before = site.rows()
    assert site.follow(public("a", doi="10.5072/A"), public("b", 1), public("c")) == {
        "atlas.open:a": "local-name",
        "atlas.open:b": "local-name",
        "atlas.open:b.000": "waiting",
        "atlas.open:c": "not-whole",
        "atlas.open:c.000": "local-name",
    }
    assert [site.state(name) for name in "abc"] == ["PUBLIC", "DRAFT", "DRAFT"]
    assert site.content("b") == []
    assert site.follow(withdrawal("a"), withdrawal("b"), withdrawal("c"), compare=True) == {}
    assert changed(before, site.rows()) == {}


def test_a_misfit_is_written_once_its_cause_is_gone(site):
    site.follow(public("first"))
    add_dataset(site, "a")
    assert site.follow(public("a"))["atlas.open:a"] == "local-name"
    with site.session() as session:
        session.execute(delete(models.DataIdentifier).where(models.DataIdentifier.name == "a"))
    assert site.follow() != {}, "it is not time yet"
    assert (site.follow(retry=True), site.state("a"), len(site.urls("a"))) == ({}, "PUBLIC", 2)


@pytest.mark.parametrize("taken", ["scope", "account"])
def test_a_local_scope_or_account_of_the_same_name_is_not_used(site, taken):
    with site.session() as session:
        if taken == "scope":
            scope.add_scope(InternalScope("atlas.open", vo=VO), ROOT, session=session)
        else:
            account.add_account(InternalAccount("nsync-atlas", vo=VO), AccountType.USER, None, session=session)
    assert site.follow(public("a")) == {"atlas.open": "local-name"}
    assert site.rows(models.DataIdentifier) == {"dids": set()}
    with site.session() as session:
        if taken == "scope":
            session.execute(delete(models.Scope).where(models.Scope.scope == site.key("a")["scope"]))
        else:
            account.add_account_attribute(InternalAccount("nsync-atlas", vo=VO), "nsync_follow", True, session=session)
    assert (site.follow(retry=True), site.state("a")) == ({}, "PUBLIC")


def test_a_local_rse_of_the_same_name_is_not_used(site):
    with site.session() as session:
        rse.add_rse("ATLAS_DISK", VO, session=session)
    before = site.rows()
    assert (site.follow(public("a")), site.urls("a")) == ({"atlas:DISK": "local-name"}, [])
    assert changed(before, site.rows()) == {}
    with site.session() as session:
        other = rse.add_rse("FAR_AWAY", VO, session=session)
        for key, value in (("nsync_origin", "atlas"), ("nsync_rse", "DISK")):
            rse.add_rse_attribute(other, key, value, session=session)
    assert (site.follow(retry=True), len(site.urls("a"))) == ({}, 2)


def storage(**changed):
    protocol = StorageProtocol(
        "root", "atlas.example.org", 1094, "//open/", "rucio.rse.protocols.xrootd.Default", 1, 1, 1
    )
    values = stated_fields([protocol._replace(**changed)], (("OpenData", "True"), ("sign_url", "s3")))
    return [Assert(Attribute(Rse("atlas", "DISK"), field), value) for field, value in values.items()]


def test_a_new_host_ends_the_vouching(site):
    def vouched_with(**changed):
        assert site.follow(*storage(**changed)) == {}
        with site.session() as session:
            return rse.list_rse_attributes(site.rse_id(), session=session).get("nsync_vouched")

    site.follow(public("a"))
    with site.session() as session:
        rse.add_rse_attribute(site.rse_id(), "nsync_vouched", True, session=session)
    assert vouched_with(prefix="//moved/") is True
    assert vouched_with(hostname="other.example.org") is None


@pytest.mark.parametrize(
    ("changed", "code"),
    [
        ({"impl": "os.system"}, "bad-value"),
        ({"hostname": "-oProxyCommand=x"}, "bad-value"),
        ({"hostname": f"{VO}.example.org", "prefix": "//data/private/"}, "own-storage"),
        ({"hostname": f"{OTHER_VO.upper()}.example.org", "prefix": "/"}, "own-storage"),
    ],
)
def test_an_unsafe_protocol_is_not_written(site, changed, code):
    site.follow(public("a"))
    assert (site.follow(storage(**changed)), site.urls("a")) == ({"atlas:DISK": code}, [])
    assert (site.follow(storage()), len(site.urls("a"))) == ({}, 2)
    with site.session() as session:
        assert "sign_url" not in rse.list_rse_attributes(
            rse.get_rse_id("ATLAS_DISK", VO, session=session), session=session
        )


def test_the_operator_can_allow_its_own_storage(site):
    site.options["storage"] = StorageOptions(allowed=(f"root://{VO}.example.org/data/open/",))
    assert site.follow(public("a"), storage(hostname=f"{VO}.example.org", prefix="//data/open/")) == {}


def test_foreign_rses_are_read_only_sources(site):
    site.options["storage"] = StorageOptions(fts="https://fts.example.org:8446")
    site.follow()
    with site.session() as session:
        rse_id = rse.get_rse_id("ATLAS_DISK", VO, session=session)
        row = rse.get_rse_protocols(rse_id, session=session)
        assert [row[f"availability_{use}"] for use in ("read", "write", "delete")] == [True, False, False]
        assert [row["protocols"][0]["domains"]["wan"][use] for use in ("write", "delete")] == [None, None]
        distances = distance.get_distances(rse_id, session=session)
        assert [row["dest_rse_id"] for row in distances] == [rse.get_rse_id("DISK", VO, session=session)]

    def is_readable():
        with site.session() as session:
            return session.get(models.RSE, rse_id).availability_read

    for is_open_here in (True, False):
        with site.session() as session:
            rse.update_rse(rse_id, {"availability_read": is_open_here}, session=session)
        site.follow(nsync.rse("DISK", "root://atlas.example.org:1094//open/", availability_read=False))
        assert not is_readable()
        site.follow(nsync.rse("DISK", "root://atlas.example.org:1094//open/"))
        assert is_readable() == is_open_here


def test_bad_names_paths_and_values_are_listed(site):
    site.options["bulk"] = 1
    bad = [
        nsync.dataset("atlas.open:a b"),
        nsync.dataset("atlas.open:a" + "\N{GRINNING FACE}" * 1000),
        Assert(Replica(Did("atlas.open", "a.000"), Rse("atlas", "DISK")), "%2e%2e/secret"),
        nsync.set_metadata("atlas.open:a.001", "project", "p" * 200),
    ]
    site.publish(public("a"))
    misfits = site.follow(bad)
    assert sorted(misfits.values()) == ["bad-name", "bad-name", "bad-value", "bad-value"]
    assert (site.state("a"), len(site.urls("a")), site.metadata("a.001")["project"]) == ("PUBLIC", 1, None)
    assert site.follow(retry=True) == misfits


@contextmanager
def unique_guids(site):
    """Adds the index that Rucio's schema for Oracle has."""
    with site.engine.begin() as connection:
        connection.exec_driver_sql("CREATE UNIQUE INDEX guids ON dev.dids (guid)")
    yield
    with site.engine.begin() as connection:
        connection.exec_driver_sql(
            "DROP INDEX " + ("guids ON dev.dids" if connection.dialect.name == "mysql" else "dev.guids")
        )


def test_what_the_database_refuses_stops_no_other_did(site):
    same = [nsync.set_metadata(f"atlas.open:a.00{number}", "guid", "0" * 32) for number in (2, 5)]
    with unique_guids(site):
        misfits = site.follow(public("a", 9), public("b"), same)
    assert misfits == {"atlas.open:a.005": "bad-value"}
    assert (len(site.urls("a")), site.state("a"), site.metadata("a.005")["guid"]) == (9, "PUBLIC", None)
    assert (site.follow(retry=True), site.metadata("a.005")["guid"]) == ({}, "0" * 32)


def test_a_letter_that_the_database_lacks_costs_only_the_metadata_columns(site):
    misfits = site.follow(public("z"), nsync.set_metadata("atlas.open:z", "campaign", "Z→μμ"))
    assert misfits == ({"atlas.open:z": "bad-value"} if site.engine.dialect.name == "mysql" else {})
    assert (site.state("z"), len(site.urls("z"))) == ("PUBLIC", 2)


def test_names_that_differ_in_case_are_never_taken_for_each_other(site):
    site.follow(public("a", meta={"of": "a"}))
    before = site.rows()
    time.sleep(1)  # MariaDB's updated_at counts whole seconds
    misfits = site.follow(public("A", meta={"of": "A"}))
    assert bool(misfits) == (site.engine.dialect.name == "mysql")
    assert site.follow(withdrawal("A")) == {}
    assert changed(before, site.rows()) == {}


def test_no_did_is_deleted_with_its_last_replica(site):
    site.follow(public("a", 1))
    with site.statements() as sent:
        site.follow(nsync.remove_replica("atlas.open:a.000", "DISK"))
        assert (site.content("a"), site.urls("a")) == (["a.000"], [])
        site.follow(withdrawal("a"))
    assert [sql for sql in sent if sql.startswith("DELETE FROM dev.dids ")] == []
    assert (site.follow(public("a", 1)), site.state("a"), len(site.urls("a"))) == ({}, "PUBLIC", 1)


def test_a_row_of_other_content_is_listed_and_not_offered(site):
    """That happens if another claim of its name wins later."""
    site.follow(public("a"))
    with site.session() as session:
        did.set_metadata(**site.key("a.001"), key="adler32", value="00000002", session=session)
    assert site.follow(compare=True) == {"atlas.open:a.001": "local-name"}
    assert (site.metadata("a.001")["adler32"], site.urls("a.001")) == ("00000002", [])


def judge(site):
    with site.session() as session:
        for task in session.execute(select(models.UpdatedDID.__table__)).all():
            rule.re_evaluate_did(task.scope, task.name, task.rule_evaluation_action, session=session)
        session.execute(delete(models.UpdatedDID))
        return sorted(session.execute(select(models.ReplicaLock.name)).scalars())


@pytest.mark.parametrize("ruled", ["a", "all"])
def test_nothing_is_detached_below_a_local_rule(site, ruled):
    container = [nsync.container("atlas.open:all"), nsync.attach("atlas.open:all", "atlas.open:a")]
    site.follow(public("a", 3), container, nsync.opendata("atlas.open:all", "PUBLIC"))
    site.add_copies("a.000", "a.001", "a.002")
    rule_id = site.add_rule(ruled)

    assert site.follow(nsync.remove("atlas.open:a.001")) == {"atlas.open:a.001": "local-rule"}
    assert (site.state("a"), site.state("all")) == ("PUBLIC", "PUBLIC"), "a lost file is no secret"
    assert rule_id in site.report.misfits[0].reason

    assert site.follow(withdrawal("a.002"))["atlas.open:a"] == "not-whole"
    assert (site.state("a"), site.state("all")) == ("SUSPENDED", "SUSPENDED")
    assert judge(site) == site.content("a") == ["a.000", "a.001", "a.002"]

    site.end_rule(rule_id)
    assert site.follow(retry=True) == {"atlas.open:a.002": "withdrawn"}, "until the reaper has deleted the copy"
    assert (site.state("a"), site.state("all"), site.content("a")) == ("PUBLIC", "PUBLIC", ["a.000"])


def test_a_local_rule_covers_what_is_attached_later(site):
    site.follow(files("a", 1))
    assert site.rows(models.UpdatedDID) == {"updated_dids": set()}, "a new dataset is no work for the judge"
    site.add_copies("a.000")
    site.add_rule("a")
    site.follow(files("a", 2)[4:])
    assert judge(site) == ["a.000", "a.001"]


def test_links_that_stay_below_a_rule_make_no_cycle(site):
    one, two = "atlas.open:one", "atlas.open:two"
    site.follow(nsync.container(one), nsync.container(two), nsync.attach(one, two))
    rule_id = site.add_rule("one")
    assert site.follow(nsync.detach(one, two), nsync.attach(two, one)) == {one: "waiting", two: "local-rule"}
    site.end_rule(rule_id)
    assert (site.follow(retry=True), site.content("one"), site.content("two")) == ({}, [], ["one"])


def test_a_container_gets_both_datasets_and_containers(site):
    tree, inner = "atlas.open:tree", "atlas.open:inner"
    site.follow(files("a", 1), nsync.container(tree), nsync.container(inner), nsync.attach(tree, "atlas.open:a"))
    mixed = Assert(Attribute(Did("atlas.open", "tree"), "mixed"), True)
    assert site.follow(nsync.attach(tree, inner), [mixed]) == {}
    assert site.content("tree") == ["a", "inner"]


def test_what_local_users_add_stays(site):
    site.follow(public("a"), nsync.set_metadata("atlas.open:a", {"theirs": 1, "large": "x" * 200_000}))
    add_dataset(site, "ska.open:mine")
    with site.session() as session:
        did.attach_dids(**site.key("ska.open:mine"), dids=[site.key("a.000")], account=ROOT, session=session)
        did.set_metadata(**site.key("a"), key="ours", value=2, session=session)
    site.follow(withdrawal("a"), compare=True)
    assert (site.content("ska.open:mine"), site.metadata("a", "JSON")) == (["a.000"], {"ours": 2})


def test_own_data_are_only_attached_to_foreign_collections(site):
    site.add_copies("ska.open:mine.000")
    site.add_copies("ska.open:mine.001", size=99)
    site.sidecar.publish(nsync.rse("DISK", f"root://{VO}.example.org:1094//data/"), files("mine", 3, "ska.open"))
    before = site.rows()
    picks = [nsync.attach("atlas.open:picks", f"ska.open:mine.00{number}") for number in range(3)]
    misfits = site.follow(nsync.dataset("atlas.open:picks"), picks)
    assert misfits == {"ska.open:mine.001": "local-name", "ska.open:mine.002": "local-name"}
    assert site.content("picks") == ["mine.000"]
    assert len(site.rows(models.RSE)["rses"]) == 3
    site.sidecar.pull(site.atlas)
    site.sidecar.publish(nsync.remove(f"ska.open:mine.00{number}") for number in range(3))
    assert (site.follow(compare=True), site.content("picks")) == ({}, [])
    assert changed(before, site.rows()) == {}


@pytest.mark.parametrize("compare", [False, True])
def test_the_last_own_did_of_a_scope_leaves_a_foreign_collection(site, compare):
    site.add_copies("ska.open:only")
    site.sidecar.publish(nsync.file("ska.open:only", 10, "00000001"))
    site.follow(nsync.dataset("atlas.open:picks"), nsync.attach("atlas.open:picks", "ska.open:only"))
    assert site.content("picks") == ["only"]
    site.sidecar.pull(site.atlas)
    site.sidecar.publish(nsync.remove("ska.open:only"))
    assert (site.follow(compare=compare), site.content("picks")) == ({}, [])


def test_no_rule_is_caused_by_the_options_of_rucio(site, monkeypatch):
    parser = config.get_config()
    options = {"rule_enable": "True", "rule_rse_expression": "DISK", "rule_vo": VO, "rule_asynchronous": "False"}
    for section, values in (("opendata", options), ("subscriptions", {"reevaluate_dids_at_close": "True"})):
        monkeypatch.setitem(parser._sections, section, values)
    assert (site.follow(public("a")), site.state("a")) == ({}, "PUBLIC")
    with site.session() as session:
        assert list(did.list_new_dids(None, session=session)) == []
    assert site.rows(models.ReplicationRule) == {"rules": set()}


def test_misfits_beyond_the_list_are_told_and_found_again(site, monkeypatch):
    for module in (state, rounds):
        monkeypatch.setattr(module, "MISFITS_MAX", 2)
    site.follow(files("a", 5))
    rule_id = site.add_rule("a")
    assert len(site.follow(nsync.remove("atlas.open:a", recursive=True))) == 2
    assert site.report.position.has_unlisted
    site.end_rule(rule_id)
    assert (site.follow(retry=True), site.content("a"), site.report.position.has_unlisted) == ({}, [], False)
