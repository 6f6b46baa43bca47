"""Tests what `nsync copies`, `nsync status`, the metrics and the readers' page say of one release
that three organisations hold in different ways."""

from __future__ import annotations

import re
from unittest.mock import Mock

import pytest
from prometheus_client import REGISTRY

from nsync.cli.copies import CopyLines, CopyTotals
from nsync.common import metrics
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.instance.checks import Subject
from nsync.monitoring.checks.outputs import checked_report, set_gauges
from nsync.monitoring.headline import sentence
from nsync.preservation.copies import checks as check
from nsync.preservation.copies import report, selection, stranded
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.rucio_bridge.capture import audit
from nsync.store.comparisons import Tally
from nsync.store.sql.transactions import writing
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.held_copies import CHECKED, DOI, SCOPE, hold, play_node, settings_of, spread
from tests.support.bridge.mirroring import revoke_by_hand, run_nodes
from tests.support.databases.prepared import EACH_KIND
from tests.support.fixed_keys import learn_documents
from tests.support.web.guest_server import serving

DAY_LATER_MS = 1_700_000_000_000 + 3 * 86_400_000


@pytest.fixture(scope="module", params=EACH_KIND)
def three(request, tmp_path_factory):
    """Provides the instances. The last test changes them."""
    with request.getfixturevalue(f"prepared_{request.param}").copied(tmp_path_factory.mktemp("held")) as made:
        spread(*made)
        learn_documents(made[0].engine)
        yield made


def listed(at, *typed, runs=True, **wanted):
    """Returns the lines of `nsync copies` with single blanks, and whether all is settled."""
    play_node(at, runs)
    with at.bridge.database.reading() as tx:
        found = CopyList(tx, settings_of(at), CopyFilter(typed, **wanted), wall_ms())
        texts, totals = (
            CopyLines(found.settings, DAY_LATER_MS, found.staleness.of_all),
            CopyTotals(found.settings, found.may_lack(), wanted.get("fewer_than")),
        )
        lines = []
        for one in found.datasets():
            totals.add(one)
            lines += texts.of_dataset(one)
        for one in found.containers():
            totals.add_container(one)
            lines += texts.of_container(one)
    return [" ".join(line.split()) for line in (*lines, *totals.lines()) if line], totals.is_settled


def names(at, **wanted):
    return [line.split()[0].partition(":")[2] for line in listed(at, **wanted)[0] if line.startswith(SCOPE)]


def doubts(at, runs=True):
    """Returns the datasets that are not settled, and asserts that the picture has as many."""
    play_node(at, runs)
    with at.bridge.database.reading() as tx:
        found = CopyList(tx, settings_of(at), CopyFilter(), wall_ms())
        codes = {one.dataset.did.name: one.stale_reason.code for one in found.datasets() if one.stale_reason}
        drawn = report.overview(tx, found.staleness)
    assert drawn.stale_reason or sum(one.datasets for one in drawn.sums if one.copies is None) == len(codes)
    return codes


def faults(at, **options):
    with at.engine.connect() as connection:
        return list(check.too_few(Subject(connection, wall_ms(), settings_of(at, **options))))


def test_each_holder_is_listed_with_what_it_lacks(three):
    assert listed(three[1]) == (
        [
            "atlas.open:damaged no copy 3 files, 30 B",
            "atlas 2 of 3 files disk verified 3 days ago, all bytes read DISK",
            "DISK: 1 bad file; its last verification found atlas.open:damaged.f1 (damaged)",
            "DISK: 1 not being repaired; 'nsync verify' at the holder says why",
            "atlas.open:empty no files",
            "atlas.open:part 1 copy 3 files, 30 B",
            "atlas all files disk not verified DISK",
            "cms 2 of 3 files disk verified 3 days ago, all bytes read DISK",
            "atlas.open:whole 2 copies 3 files, 30 B",
            "atlas all files disk verified 3 days ago, all bytes read DISK",
            "cms all files tape cannot be verified TAPE",
            "4 public datasets",
            *(f"{name} 1 ###### 30 B" for name in ("no copy", "1 copy", "2 copies")),
            "no files 1 ######",
        ],
        True,
    )
    assert any(line.startswith("DISK: others do not see 3 files") for line in listed(three[2], DOI)[0])


def test_the_columns_of_a_large_dataset_are_aligned(three):
    with three[1].bridge.database.reading() as tx:
        found = CopyList(tx, settings_of(three[1]), CopyFilter([f"{SCOPE}:part"]), wall_ms())
        ((one, doubt, _),) = found.datasets()
    large = one._replace(
        files=2_000_000, holdings=[one.holdings[0]._replace(files=1_999_999, is_whole=False), *one.holdings[1:]]
    )
    lines = CopyLines(found.settings, DAY_LATER_MS, None).of_dataset(report.ListedCopies(large, doubt))
    most, few = (line for line in lines if " disk " in line)
    assert "1999999 of" in most
    assert most.index(" disk ") == few.index(" disk ")


def test_a_container_is_held_by_who_holds_each_dataset_whatever_is_listed(three):
    assert listed(three[0], f"{SCOPE}:release", scope="cms")[0] == [
        "all of the container atlas.open:release 1 copy 2 datasets, 60 B",
        "atlas all datasets disk not verified",
        "cms 1 of 2 datasets disk+tape cannot be verified",
        "no public dataset matches",
    ]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        (f"{SCOPE}:none*", "no public dataset or container matches"),
        ("atlas.opne:*", "Did you mean 'atlas.open'"),
        ("10.5072/none", "has the DOI 10.5072/none here"),
        ("4711", "has the record id 4711 here"),
        ("run1", "has no scope"),
        ("*:run1", "has . in its scope"),
    ],
)
def test_what_names_nothing_is_refused_with_the_cause(three, typed, said):
    with three[1].bridge.database.reading() as tx, pytest.raises(ConfigError, match=said):
        selection.resolve(tx, [typed])


def test_data_are_named_in_each_way(three):
    for typed in (DOI.lower(), f"https://doi.org/{DOI}", f"{SCOPE}:wh*", f"{SCOPE}:whole.f1"):
        assert listed(three[1], typed, f"{SCOPE}:whole") == listed(three[1], f"{SCOPE}:whole")


def test_filters_select_datasets(three):
    atlas, cms, _ = three
    assert names(atlas, own=True, fewer_than=2) == ["damaged", "part", "whole"]
    assert names(atlas, own=True, fewer_than=1) == ["damaged", "part"]  # atlas has not verified its copy of "part"
    assert any(line.startswith("1 listed only since copies on tape") for line in listed(atlas, fewer_than=2)[0])
    assert names(atlas, holder="cms", scope=SCOPE) == ["part", "whole"]
    assert names(cms, own=True) == names(cms, home="belle2") == names(cms, scope="cms") == []


@pytest.mark.parametrize(("leaving", "expected"), [("atlas", ["damaged", "part", "whole"]), ("cms", ["part"])])
def test_a_departure_names_the_succession_and_what_has_no_other_copy(three, leaving, expected):
    atlas, dialogue = three[0], Mock()
    play_node(atlas, runs=False)
    with atlas.bridge.database.reading() as tx:
        counts = CopyList(tx, settings_of(atlas), CopyFilter(), wall_ms())
        assert not stranded.warn_of(counts, tx.charter.organisation(leaving), [leaving], dialogue)
    said = [call.args[0] for call in dialogue.method_calls]
    assert f"nsync charter roots {leaving} --root KEY" in said[0]
    assert re.findall(rf"  {SCOPE}:(\w+)", "".join(said)) == expected
    assert ("TAPE" in said[1], "IS VERIFIED" in said[1]) == (leaving == "atlas", leaving == "cms")
    assert said[-1].startswith("cannot tell")
    assert "the node is not running" in said[-1]

    dialogue.reset_mock()
    with atlas.bridge.database.reading() as tx:
        counts = CopyList(tx, settings_of(atlas), CopyFilter(), wall_ms())
        stranded.warn_of(counts, tx.charter.organisation(leaving), [leaving], dialogue, storage_gone=True)
    said = str(dialogue.method_calls)
    assert "still answers" not in said
    assert ("tombstone" in said) == ("NO OTHER COPY is known" in said)


def test_status_and_the_metrics_name_own_datasets_with_too_few_copies(three, monkeypatch):
    atlas, cms, _ = three
    assert faults(atlas) == faults(cms, copies_min=2) == []
    damaged, part, whole = (one.text for one in faults(atlas, copies_min=3))
    assert "damaged has no copy, and should have 3. To do: atlas lacks 1 of 3 files, since its verification" in damaged
    assert "part has 1 copy, at atlas," in part
    assert "cms lacks 1 of 3 files" in part
    assert "[nsync] mirrors is not set" in whole
    assert "nsync mirror add atlas.open:whole" in whole
    assert "[nsync] mirrors" not in faults(atlas, copies_min=3, mirrors=("all",))[2].text
    monkeypatch.setattr(check, "NAMED_MAX", 1)
    assert [(one.things, one.is_rest) for one in faults(atlas, copies_min=3)] == [(1, False), (2, True)]
    with atlas.engine.connect() as connection:
        set_gauges(Subject(connection, wall_ms(), settings_of(atlas, copies_min=2)))
    values = [
        REGISTRY.get_sample_value("nsync_problems", {"code": "few-copies"}),
        REGISTRY.get_sample_value("nsync_dataset_copies", {"did": "atlas.open:damaged"}),
        REGISTRY.get_sample_value("nsync_public_datasets", {"home": "atlas", "copies": "2"}),
    ]
    metrics.FOUND.clear()
    assert values == [2, 0, 1]


def test_readers_see_no_damaged_copy_as_whole(three):
    with serving(three[1]) as client:

        def at_atlas(name):
            record = client.get("/nsync/public/record", query_string={"scope": SCOPE, "name": name}).json
            (one,) = (one for one in record["holders"] if one["organisation"] == "atlas")
            files = sum(its["files"] for its in record["copies"] if its["instance"] == "atlas")
            return one["whole"], one["bad_files"], one["checked"], files

        assert at_atlas("whole") == (True, 0, CHECKED, 3)
        assert at_atlas("damaged") == (False, 1, CHECKED, 2)
        assert at_atlas("damaged.f0") == (True, 0, CHECKED, 1)
        assert at_atlas("damaged.f1") == (False, 1, None, 0)
        page = client.get("/nsync/public/page", query_string={"scope": SCOPE, "name": "damaged"}).text
    said = " ".join(re.sub("<.*?>", " ", page).split())
    assert "No organisation holds all files. atlas 2 of 3 files, on disk 1 replica found bad" in said


@pytest.mark.long
def test_no_count_is_settled_that_may_be_wrong(three):
    atlas, cms, _ = three
    assert doubts(atlas) == {}
    assert set(doubts(atlas, runs=False).values()) == {"old"}
    assert listed(atlas, runs=False, scope="cms")[1] is False, "also an empty list may be old"

    hold(cms, "DISK", ["part.f2"])
    assert doubts(cms) == {"part": "changed"}, "in the outbox"
    assert names(cms, fewer_than=1) == ["damaged", "part"]
    assert not listed(cms, f"{SCOPE}:release", fewer_than=1)[1]
    cms.work()
    assert doubts(cms) == {"part": "changed"}, "due"

    atlas.publish_dataset(SCOPE, "new")
    assert listed(atlas)[0][-1] == "not settled: the node has yet to look for new public datasets"
    atlas.work()
    assert doubts(atlas) == {"new": "new"}
    with atlas.engine.connect() as connection:
        here = checked_report(Subject(connection, wall_ms(), settings_of(atlas, copies_min=1))).summary._replace(
            problems=()
        )
    assert sentence(here._replace(tally=Tally())).endswith("still counting the copies of 1")
    settle_and_compare(three)
    assert doubts(atlas) == doubts(cms) == {}

    with writing(atlas.engine) as connection:
        audit.request_for_dids(connection, [Did(SCOPE, "release")])
    assert doubts(atlas) == {"part": "changed", "whole": "changed"}, "only what the audit can concern"
    with writing(atlas.engine) as connection:
        audit.request(connection, "asked for by a test")
    assert set(doubts(atlas).values()) == {"old"}

    cms.edit("DELETE FROM contents WHERE child_name = 'part.f0'")
    settle_and_compare(three)
    assert doubts(cms) == {"part": "incomplete", "whole": "incomplete"}, "the other one is in the same container"
    assert doubts(atlas) == {}

    revoke_by_hand(atlas, "cms", SCOPE)
    assert doubts(atlas)["whole"] == "old", "before the node has seen the revocation"
    run_nodes(three)
    settle_and_compare(three)
    assert doubts(atlas) == {}
    lines = listed(atlas, DOI)[0]
    assert lines[0].startswith("atlas.open:whole 1 copy")
    assert lines[3].startswith("TAPE: this list does not count 3 files")
    assert any("cms has replicas that do not count without a grant" in one.text for one in faults(atlas, copies_min=2))
