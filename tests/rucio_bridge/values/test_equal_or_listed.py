"""Tests that each value arrives as it is, or is listed at its home as withheld (R3.8, R7.8)."""

from __future__ import annotations

import logging

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.curation import provenance
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from tests.support.bridge.curating import (
    PUBLIC,
    authors,
    can_read,
    causes,
    columns_of,
    delete_meta,
    exactly,
    files_of,
    keys_of,
    record_of,
    says,
    set_meta,
    set_open_data,
    settle_and_compare,
    status,
    withheld_at,
)
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import times

pytestmark = [pytest.mark.postgres]

D = Did("atlas", "d")


def nested(depth):
    value = "bottom"
    for _ in range(depth):
        value = [value]
    return value


def test_documents_and_values_of_real_sizes_arrive_whole(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    # 900 authors need several ops. 8000 in both values need several segments.
    for count in (900, times(2000, 11_000), 3, times(8000, 56_000), 1000):
        document = {"title": f"with {count} authors", "authors": authors(count)}
        set_open_data(atlas, D, meta=document)
        set_meta(atlas, D, {"authors": authors(min(count, 14_000))})
        assert causes(pair, D) == ["", ""]
        assert record_of(cms, D)["meta"] == document
        assert keys_of(cms, D) == keys_of(atlas, D)
    before = atlas.segments(atlas.bridge.me.author)
    atlas.edit(
        "UPDATE dids_opendata_meta SET meta = meta || '{\"x\": 1}'", "UPDATE dids_opendata_meta SET meta = meta - 'x'"
    )
    settle_and_compare(pair)
    assert atlas.segments(atlas.bridge.me.author) == before, "what has not changed is not stated again"
    with atlas.bridge.database.reading() as tx:
        (explained,) = provenance.explain_did(tx.catalogue, D, "opendata_meta", 1000)
        said = provenance.statement_reports(tx.catalogue, provenance.did_history(tx.catalogue, D, 1000))
    assert [line.outcome for line in explained.lines] == [*["superseded"] * 4, "effective"]
    assert not any("large." in str(one.about) for one in said)
    delete_meta(atlas, D, "authors")
    assert causes(pair, D) == ["", ""]
    assert keys_of(cms, D) == {}


def test_odd_values_arrive_exactly(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"campaign": "before", "one": 1, "truth": 1})
    settle(pair)
    values = {"one": 1.0, "truth": True, "deep": nested(100), "long": 10**20 + 1, "round": 1e23, "": -(2**63)}
    set_meta(atlas, D, {**values, "campaign": "", "k" * 255: authors(2000)})
    for name in ("d.f0", "d.f1", "d.f2"):
        set_meta(atlas, Did("atlas", name), {"project": ""})
    atlas.add_files("atlas", ["new1", "new2"])  # they would go into a sheet
    atlas.edit("UPDATE dids SET version = '' WHERE name LIKE 'new%'")
    assert causes(pair, D) == ["", ""]
    assert withheld_at(atlas) == []
    assert exactly(keys_of(cms, D)) == exactly(keys_of(atlas, D))
    assert keys_of(cms, D)["long"] == 10**20 + 1
    for name in ("d", "d.f0", "new1"):
        assert columns_of(cms, Did("atlas", name)) == columns_of(atlas, Did("atlas", name))


def test_what_cannot_be_shared_is_listed_and_the_value_before_stays(pair, caplog):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    file = Did("atlas", "d.f0")
    set_meta(atlas, D, {"campaign": "mc20", "big": 1, "deep": 2})
    set_open_data(atlas, D, meta={"title": "before"})
    settle(pair)
    set_meta(atlas, D, {"campaign": "mc23\n", "big": "x" * (1 << 20), "deep": nested(300), "k" * 300: 1, "fine": 3})
    set_meta(atlas, file, {"events": -1})
    set_open_data(atlas, D, meta={"title": "x" * (4 << 20)})
    with caplog.at_level(logging.WARNING):
        assert causes(pair, D) == ["withheld", "withheld"]
    listed = {(one.did, one.field[:13]): one for one in withheld_at(atlas)}
    fields = {"campaign", "json.big", "json.deep", "'json.kkkkkkk", "opendata_meta"}
    assert listed.keys() == {(file, "events"), *((D, field) for field in fields)}
    assert "control character" in listed[D, "campaign"].reason
    assert "4,194,304" in listed[D, "opendata_meta"].reason
    assert caplog.text.count("withheld, so others do not get it") == 6
    assert keys_of(cms, D) == {"big": 1, "deep": 2, "fine": 3}
    assert record_of(cms, D)["meta"] == {"title": "before"}
    assert columns_of(cms, D)["campaign"] == "mc20"
    assert says(atlas, pair).endswith("not all complete · to do: 6 files or values cannot be shared")
    with atlas.bridge.database.reading() as tx:
        assert {one.standing for one in Comparison(tx).differences()} == {"withheld"}

    set_meta(atlas, D, {"campaign": "mc23", "big": 1, "deep": 3})
    set_meta(atlas, file, {"events": None})
    set_meta(atlas, Did("atlas", "d.f1"), {"project": "x"})  # two files: they are compared with their sheet
    delete_meta(atlas, D, "k" * 300)
    set_open_data(atlas, D, meta={"title": "after"})
    assert causes(pair, D) == ["", ""]
    assert withheld_at(atlas) == []


@pytest.mark.long
def test_beyond_the_limits_of_a_did_what_was_shared_keeps_its_room(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"z": "x" * 700_000})
    settle(pair)
    set_meta(atlas, D, {"a": "y" * 700_000, "b": 1})
    settle(pair)
    assert keys_of(cms, D).keys() == {"z", "b"}
    assert [one[1:3] for one in withheld_at(atlas)] == [("json.a", "limit")]
    delete_meta(atlas, D, "z")
    assert causes(pair, D) == ["", ""]
    assert keys_of(cms, D).keys() == {"a", "b"}
    assert atlas.conflicts() == {}


def test_json_that_python_cannot_read_stops_nothing(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"fine": 1})
    odd = f'{{"deep": {"[" * 3000}{"]" * 3000}, "long": {"9" * 5000}}}'
    atlas.edit("UPDATE did_meta SET meta = meta || CAST(:odd AS jsonb)", odd=odd)
    assert causes(pair, D) == ["withheld", "withheld"]
    assert keys_of(cms, D) == {"fine": 1}
    assert {one.field for one in withheld_at(atlas)} == {"json.deep", "json.long"}


@pytest.mark.long
def test_files_and_datasets_outside_the_prefixes_are_listed(pair):
    atlas, cms = pair
    atlas.add_scope("opendata")
    atlas.add_files("opendata", ["a", "b"])
    atlas.add_files("atlas", ["readme"])
    atlas.add_did("atlas", "d")
    atlas.attach("atlas", "d", [("atlas", "readme"), ("opendata", "a"), ("opendata", "b")])
    atlas.set_open("atlas", "d", False)
    atlas.add_open_data("atlas", "d")
    set_open_data(atlas, D, state=PUBLIC)
    atlas.publish_dataset("opendata", "whole")
    assert causes(pair, D) == ["withheld", "withheld"]
    assert len(files_of(cms, D)) == 1
    assert causes(pair, Did("opendata", "whole")) == ["withheld", None]
    assert {str(one.did) for one in withheld_at(atlas)} == {"opendata:a", "opendata:b", "opendata:whole"}
    problems = [one for one in status(atlas, pair).problems if one.code == "outside-prefixes"]
    assert len(problems) == 3
    assert all("nsync init --scope opendata" in one.text for one in problems)
    atlas.detach("atlas", "d", [("opendata", "a"), ("opendata", "b")])
    set_open_data(atlas, Did("opendata", "whole"), state=OpenDataDIDState.SUSPENDED)
    assert causes(pair, D) == ["", ""]
    assert withheld_at(atlas) == []
    assert "complete everywhere" in says(atlas, pair)


@pytest.mark.long
def test_a_corrected_checksum_is_listed_with_advice_that_rucio_can_follow(pair):
    atlas, cms = pair
    file = Did("atlas", "d.f0")
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, file, {"big": authors(2000)})
    settle(pair)
    set_meta(atlas, file, {"adler32": "0000beef"})
    assert causes(pair, D) == ["withheld", "withheld"]
    assert not can_read(cms, file)
    (listed,) = withheld_at(atlas)
    advice = [listed.fix, *(one.resolve for its in atlas.conflicts().values() for one in its)]
    assert listed.field == "adler32"
    assert all("new name" in one and "rename" not in one for one in advice)

    set_meta(atlas, file, {"adler32": "00000001"})  # the first advice
    assert causes(pair, D) == ["", ""]
    assert can_read(cms, file)
    assert cms.conflicts() == {}
    assert keys_of(cms, file) == keys_of(atlas, file)

    set_meta(atlas, file, {"adler32": "0000beef"})  # the second one
    settle(pair)
    atlas.add_files("atlas", ["v2"], adler32="0000beef")
    atlas.set_open("atlas", "d", True)
    atlas.attach("atlas", "d", [("atlas", "v2")])
    atlas.detach("atlas", "d", [file[1:]])
    atlas.set_open("atlas", "d", False)
    atlas.delete_replicas("atlas", [file.name])
    assert causes(pair, D) == ["", ""]
    assert files_of(cms, D) == files_of(atlas, D)
    assert status(atlas, pair).problems == status(cms, pair).problems == ()
