"""Tests of what nsync writes besides the shared rows: histories, marks of archives, sizes of locks,
notifications, and the JSON metadata of deleted DIDs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core.rule import add_rule
from rucio.db.sqla.constants import DIDType
from sqlalchemy import text

from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.databases.prepared import Prepared

SHARED = "atlas.shared"


@pytest.fixture
def on_postgres(prepared_postgresql: Prepared, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides atlas, cms and belle2 on PostgreSQL, where Rucio can store JSON metadata."""
    with prepared_postgresql.copied(tmp_path) as made:
        yield made


def set_json(instance: Instance, scope: str, name: str, key: str, value: str) -> None:
    with instance.session() as session:
        core_did.set_metadata(InternalScope(scope), name, key, value, session=session)


def rule_on(instance: Instance, scope: str, name: str, notify: str | None = None) -> None:
    with instance.session() as session:
        dids = [{"scope": InternalScope(scope), "name": name}]
        add_rule(dids, ROOT, 1, "DISK", "DATASET", None, None, False, None, notify=notify, session=session)


def test_what_is_detached_is_in_rucios_history_and_locks_have_the_new_size(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    cms.publish_dataset("cms", "d1", files=3)
    settle(either_pair)
    rule_on(atlas, "cms", "d1")
    size = "SELECT length, bytes FROM dataset_locks WHERE name = 'd1'"
    assert atlas.query(size) == [(3, 30)]
    cms.detach("cms", "d1", [("cms", "d1.f0")])
    settle(either_pair)
    gone = "SELECT scope, name, child_scope, child_name, did_type, child_type, bytes FROM contents_history"
    assert atlas.query(f"{gone} WHERE deleted_at IS NOT NULL AND did_created_at IS NOT NULL") == [
        ("cms", "d1", "cms", "d1.f0", "D", "F", 10)
    ]
    assert atlas.query(size) == [(2, 20)]


def test_archives_and_what_is_in_them_are_marked_and_remembered(either: list[Instance]) -> None:
    _, cms, belle2 = either
    cms.add_files("cms", ["a.zip", "f1"])
    with cms.session() as session:
        session.execute(text(f"UPDATE dids SET events = 7, guid = '{'a' * 32}' WHERE name = 'f1'"))
    cms.add_did("cms", "d1")
    cms.attach("cms", "d1", [("cms", "a.zip")])
    cms.attach("cms", "a.zip", [("cms", "f1")])
    settle(either)
    marks = (
        "SELECT name, coalesce(is_archive, FALSE), coalesce(constituent, FALSE) FROM dids WHERE scope = 'cms' ORDER BY"
        " name"
    )
    assert belle2.query(marks) == [("a.zip", True, False), ("d1", True, False), ("f1", False, True)]
    packed = f"SELECT name, child_name, bytes, length FROM archive_contents WHERE guid = '{'a' * 32}'"
    assert belle2.query(packed) == cms.query(packed) == [("a.zip", "f1", 10, 7)]
    with cms.session() as session:
        session.execute(text("DELETE FROM archive_contents"))
    settle(either)
    assert belle2.query("SELECT name FROM archive_contents") == []
    assert belle2.query("SELECT name, child_name, bytes FROM archive_contents_history") == [("a.zip", "f1", 10)]


def test_a_closed_container_counts_each_dataset_below_it_once(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    cms.add_files("cms", ["f1", "f2"])
    cms.add_did("cms", "d")
    cms.attach("cms", "d", [("cms", "f1")])
    for name, children in {"left": ["d"], "right": ["d"], "empty": [], "top": ["left", "right", "empty"]}.items():
        cms.add_did("cms", name, DIDType.CONTAINER)
        if children:
            cms.attach("cms", name, [("cms", child) for child in children])
    for name in ("top", "empty"):
        cms.set_open("cms", name, False)
    sizes = "SELECT name, length, bytes FROM dids WHERE length IS NOT NULL ORDER BY name"
    settle([atlas, cms])
    assert atlas.query(sizes) == [("empty", 0, 0), ("top", 1, 10)]
    cms.attach("cms", "d", [("cms", "f2")])
    settle([atlas, cms])
    assert atlas.query(sizes) == [("empty", 0, 0), ("top", 2, 20)]


def test_who_has_a_rule_is_notified_of_a_close(either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch) -> None:
    atlas, cms = either_pair
    cms.add_did("cms", "d1")
    cms.add_did("cms", "d2")
    settle(either_pair)
    rule_on(atlas, "cms", "d1")
    told: list[str] = []
    monkeypatch.setattr("rucio.core.rule.generate_rule_notifications", lambda rule, session: told.append(rule.name))
    for name in ("d1", "d2"):
        cms.set_open("cms", name, False)
    settle(either_pair)
    assert told == ["d1"]


def test_the_json_of_what_left_goes_too(on_postgres: list[Instance]) -> None:
    """When a DID is deleted at its home, its JSON metadata are deleted here too."""
    atlas, cms, _ = on_postgres
    cms.add_did("cms", "d1")
    set_json(cms, "cms", "d1", "colour", "red")
    settle(on_postgres)
    assert atlas.query("SELECT meta->>'colour' FROM did_meta") == [("red",)]
    with cms.session() as session:
        session.execute(text("DELETE FROM did_meta"))
        session.execute(text("DELETE FROM dids WHERE name = 'd1'"))
    settle(on_postgres)
    assert atlas.query("SELECT 1 FROM did_meta") == atlas.query("SELECT 1 FROM dids WHERE name = 'd1'") == []
    assert atlas.parked() == {}


def test_what_local_users_said_of_it_holds_it(on_postgres: list[Instance]) -> None:
    """A DID that is deleted at its home stays here if local users have added JSON metadata to
    it."""
    atlas, cms, _ = on_postgres
    cms.add_did("cms", "d1")
    set_json(cms, "cms", "d1", "colour", "red")
    settle(on_postgres)
    set_json(atlas, "cms", "d1", "ours", "yes")
    with cms.session() as session:
        session.execute(text("DELETE FROM did_meta"))
        session.execute(text("DELETE FROM dids WHERE name = 'd1'"))
    settle(on_postgres)
    assert atlas.query("SELECT meta->>'ours' FROM did_meta") == [("yes",)]
    assert [reason for reason in atlas.parked().values() if "local metadata hold it" in reason]


def test_the_json_of_a_home_s_own_did_stays_when_a_grantee_takes_its_claim_back(on_postgres: list[Instance]) -> None:
    atlas, cms, _ = on_postgres
    atlas.bridge.share(["atlas"])  # atlas owns atlas.shared, and does not share it
    atlas.add_did(SHARED, "d1")
    set_json(atlas, SHARED, "d1", "colour", "red")
    settle(on_postgres)
    cms.add_did(SHARED, "d1")
    set_json(cms, SHARED, "d1", "colour", "red")
    settle(on_postgres)
    with cms.session() as session:
        session.execute(text("DELETE FROM did_meta"))
        session.execute(text("DELETE FROM dids WHERE name = 'd1'"))
    settle(on_postgres)
    assert atlas.query("SELECT account FROM dids WHERE name = 'd1'") == [("root",)]
    assert atlas.query("SELECT meta->>'colour' FROM did_meta") == [("red",)]
