"""Tests which keys of its own organisation a site reports as listed elsewhere."""

from __future__ import annotations

import pytest

from nsync.core.charter import amendments
from nsync.core.charter.documents import key_entry
from nsync.monitoring.checks.table import CHECKS
from nsync.store import own_keys
from nsync.store.sql.transactions import writing
from tests.support.charters import key
from tests.support.fixed_keys import KEYS, ROOTS
from tests.support.voting_members import Members, bed  # noqa: F401

OTHER = key("other")


@pytest.fixture
def members(bed: Members) -> Members:  # noqa: F811
    return bed


def list_other(members: Members, instance: str, **more: object) -> None:
    known = members.known(members.atlas)
    new = {"name": instance, "url": members.atlas.url, "keys": []}
    entry = amendments.instance_entries(known, "atlas").get(instance, new)
    entry["keys"].insert(0, {**key_entry(known.federation, instance, OTHER), **more})
    members.spread([amendments.manifest_with(known, "atlas", entry).with_signature(ROOTS["atlas"])])


def start(members: Members) -> None:
    with writing(members.atlas.engine) as connection:
        own_keys.record(connection, "atlas", KEYS["atlas"].public)


def reported(members: Members, at: str = "atlas") -> list[tuple[str, bytes]]:
    with members.atlas.engine.connect() as connection:
        return [
            (name, listed.key) for name, keys in own_keys.listed_elsewhere(connection, at).items() for listed in keys
        ]


@pytest.mark.parametrize("instance", ["atlas", "atlas-two"])
@pytest.mark.parametrize(("more", "counts"), [({}, True), ({"ends": [[1, "00" * 16]]}, True), ({"ends": []}, False)])
def test_a_key_is_reported_until_it_is_void(members: Members, instance: str, more: dict, counts: bool) -> None:
    start(members)
    list_other(members, instance, **more)
    start(members)
    assert reported(members) == ([(instance, OTHER.public)] if counts else [])


def test_a_rotation_here_is_not_reported_and_hides_nothing(members: Members) -> None:
    start(members)
    list_other(members, "atlas-two")
    members.says(members.atlas, "key", "rotate", "--stolen")
    assert reported(members) == [("atlas-two", OTHER.public)]


def test_it_is_a_problem_until_the_operator_confirms_the_key(members: Members) -> None:
    start(members)
    list_other(members, "atlas-two")
    assert not CHECKS["listed-elsewhere"].is_note
    assert "nothing is signed" in members.says(members.atlas, "key", "relist", OTHER.public.hex())
    assert reported(members) == []


def test_an_upgraded_site_does_not_report_its_earlier_keys(members: Members) -> None:
    list_other(members, "atlas", ends=[[1, "00" * 16]])
    assert reported(members) == []


def test_without_a_record_only_later_instances_of_the_organisation_are_reported(members: Members) -> None:
    list_other(members, "atlas-two")
    assert reported(members) == [("atlas-two", OTHER.public)]
    assert reported(members, "atlas-two") == reported(members, "cms") == []
