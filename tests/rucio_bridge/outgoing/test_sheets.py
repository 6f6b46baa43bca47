"""Tests that new files are published in sheets and written from them, with the same rows as fact by
fact (rucio_bridge.outgoing.new_files, rucio_bridge.incoming.sheet_rows)."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core.rse import add_rse, add_rse_attribute, get_rse_id
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from rucio.rse.translation import RSEDeterministicTranslation

from nsync.core.namespace.keys import Attribute, Did, Identity
from nsync.core.namespace.ops import Assert, Retract, encode_op, is_sheet
from nsync.core.namespace.sheets import encode_sheet, make_sheet
from nsync.rucio_access.host.naming_rules import accepts_names, name_problem
from nsync.rucio_access.tables.metadata import checksum, shared_values
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.incoming import sheet_rows
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.outgoing import new_files
from nsync.rucio_bridge.outgoing.sharing import Sharing
from nsync.store.sql.transactions import writing
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.databases.instances import ROOT, Instance, cycle, settle
from tests.support.databases.prepared import Prepared
from tests.support.plugins.repetitions import seeds

NAMES = [f"f{number:02}" for number in range(40)]
ALONE = {"2": (2,)}
"""The arguments of one case, for the planted faults."""


def use_sheets(patch: pytest.MonkeyPatch) -> None:
    """Puts even single files into sheets."""
    patch.setattr(new_files, "FILES_MIN", 1)


def sheets(instance: Instance) -> int:
    """Returns how many sheets are in the logs of `instance`."""
    return sum(is_sheet(raw) for (raw,) in instance.query("SELECT raw FROM nsync_op"))


def packed(instance: Instance) -> int:
    ((count,),) = instance.query("SELECT count(*) FROM nsync_did WHERE branch IS NOT NULL")
    return int(count)


def release(at: Instance, names: Sequence[str] = NAMES, scope: str = "atlas") -> None:
    """Makes a closed dataset of files with metadata."""
    at.add_files(scope, names)
    at.add_did(scope, "data")
    at.attach(scope, "data", [(scope, name) for name in names])
    with at.session() as session:
        for number, name in enumerate(names):
            core_did.set_metadata(InternalScope(scope), name, "events", 100 + number, session=session)
            core_did.set_metadata(InternalScope(scope), name, "guid", f"{number:032x}", session=session)
            core_did.set_metadata(InternalScope(scope), name, "datatype", "AOD", session=session)
    at.set_open(scope, "data", False)


# ---- the same rows


def rucio_rows(instance: Instance) -> dict[str, list[str]]:
    """Returns all rows of Rucio's tables, without times and without ids that are random."""
    is_postgresql = instance.engine.dialect.name == "postgresql"
    tables = (
        "SELECT tablename FROM pg_tables WHERE schemaname = current_schema()"
        if is_postgresql
        else "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'"
    )
    rses = {str(id).replace("-", ""): name for id, name in instance.query("SELECT id, rse FROM rses")}
    found = {}
    for (table,) in instance.query(tables):
        if table.startswith("nsync"):
            continue
        with instance.engine.connect() as connection:
            rows = connection.exec_driver_sql(f"SELECT * FROM {table}")
            names = [name for name in list(rows.keys()) if not name.endswith("_at") and name != "id"]
            plain = [" ".join(f"{name}={getattr(row, name)}" for name in names) for row in rows]
        found[table] = sorted(_with_names(line, rses) for line in plain)
    return found


def _with_names(line: str, rses: dict[str, str]) -> str:
    return re.sub(
        r"[0-9a-f]{8}-?(?:[0-9a-f]{4}-?){3}[0-9a-f]{12}",
        lambda found: rses.get(found[0].replace("-", ""), found[0].replace("-", "")),
        line,
    )


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
@pytest.mark.usefixtures("untimed_turns")
def test_every_row_of_rucio_is_the_same_with_sheets_and_without(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared: Prepared = request.getfixturevalue(f"prepared_{kind}")
    found = []
    for least in (1, 1 << 30):
        monkeypatch.setattr(new_files, "FILES_MIN", least)
        (tmp_path / str(least)).mkdir()
        with prepared.copied(tmp_path / str(least)) as made:
            atlas, cms, _ = made
            release(atlas)
            settle(made)
            for _ in cycle(cms, "cms", 1):
                settle(made)
            assert bool(sheets(cms)) is (least == 1)
            found.append([rucio_rows(one) for one in made])
    for with_sheets, without in zip(*found):
        for table, rows in without.items():
            assert with_sheets[table] == rows, table


def put_into_archive(at: Instance, scope: str, name: str, files: Sequence[tuple[str, str]]) -> None:
    inside = [{"scope": InternalScope(of), "name": file, "bytes": 10, "adler32": "00000001"} for of, file in files]
    with at.session() as session:
        core_did.attach_dids(InternalScope(scope), name, inside, ROOT, session=session)


def make_public(at: Instance, scope: str, name: str) -> None:
    at.add_open_data(scope, name)
    at.set_open_data(scope, name, state=OpenDataDIDState.PUBLIC)


def grow_tree(at: Instance, rng: random.Random) -> Iterator[None]:
    """Makes a container of datasets, archives and files in a shared and a private scope, and some
    of it PUBLIC. Yields after each step, whose order is random."""

    def dids(*names: str) -> list[tuple[str, str]]:
        return [(rng.choice(("atlas", "atlas.private", "atlas.private")), name) for name in names]

    files, archives, datasets = dids(*NAMES[:6]), dids("a.zip", "b.zip", "z.zip"), dids("d1", "d2", "d3")
    (container,) = dids("all")
    for scope, name in (*files, *archives):
        at.add_files(scope, [name])
    for did in datasets:
        at.add_did(*did)
    at.add_did(*container, DIDType.CONTAINER)

    def publish(did: tuple[str, str], content: Sequence[tuple[str, str]]) -> None:
        at.attach(*did, content)
        at.set_open(*did, False)
        make_public(at, *did)

    steps = [
        *(partial(put_into_archive, at, *did, rng.sample(files + archives[:i], 2)) for i, did in enumerate(archives)),
        *(partial(at.attach, *did, rng.sample(files + archives, 3)) for did in datasets[1:]),
        partial(publish, datasets[0], rng.sample(files + archives, 2)),
        partial(publish, container, rng.sample(datasets, 2)),
        *([partial(edit_unseen, at)] if rng.random() < 0.3 else []),  # an audit would hide many faults
    ]
    yield from (step() for step in rng.sample(steps, len(steps)))


@pytest.mark.parametrize("seed", seeds(1, 100))
def test_sheets_do_not_change_what_is_shared(
    seed: int, prepared_sqlite: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = []
    for least in (1, 1 << 30):
        monkeypatch.setattr(new_files, "FILES_MIN", least)
        (tmp_path / str(least)).mkdir()
        with prepared_sqlite.copied(tmp_path / str(least)) as (atlas, cms, _):
            rng = random.Random(seed)
            for _ in grow_tree(atlas, rng):
                if rng.random() < 0.2:
                    atlas.work()
            settle([atlas, cms])
            flags = cms.query("SELECT name, is_archive, constituent FROM dids ORDER BY name")
            found.append((cms.rows(), flags, cms.parked()))
    assert found[0] == found[1]


@pytest.mark.parametrize("together", [2, 100])
def test_sheets_that_are_written_together_keep_what_each_says(
    together: int, either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A field can differ within a sheet, differ between sheets, or be missing in one."""
    atlas, cms = either_pair
    monkeypatch.setattr(sheet_rows, "PART_SHEETS", together)
    for limit in ("FILES_MIN", "COUNTED_FILES_MIN"):  # tests/models/planted runs this test without small_sheets
        monkeypatch.setattr(new_files, limit, 2)
    atlas.add_files("atlas", ["a1", "a2", "b1", "b2", "c1", "c2", "z.zip"])
    atlas.add_files("atlas.shared", ["s1", "s2"], size=7, adler32="000000ff")
    atlas.edit(
        "UPDATE dids SET datatype = 'AOD', events = 5, transient = true WHERE name IN ('a1', 'a2')",
        f"UPDATE dids SET datatype = 'RAW', events = 1, guid = '{1:032x}' WHERE name = 'b1'",
        f"UPDATE dids SET datatype = 'RAW', events = 2, guid = '{2:032x}' WHERE name = 'b2'",
    )
    for dataset, letters in (("A", "a"), ("AB", "ab"), ("C", "c")):
        atlas.add_did("atlas", dataset)
        atlas.attach("atlas", dataset, [("atlas", letter + digit) for letter in letters for digit in "12"])
        atlas.set_open("atlas", dataset, False)
    put_into_archive(atlas, "atlas", "z.zip", [("atlas", "a1"), ("atlas", "a2")])
    atlas.add_did("atlas", "Z")
    atlas.attach("atlas", "Z", [("atlas", "z.zip")])
    monkeypatch.setattr(Materialise, "_take_sheets_apart", lambda _: pytest.fail("all these files fit"))
    settle([atlas, cms])
    assert (sheets(cms), packed(cms)) == (4, 8)
    assert cms.rows() == atlas.rows()
    for query in (
        "SELECT name, bytes, length, datatype, events, guid, transient, is_archive FROM dids",
        "SELECT name, child_name, bytes, adler32, events, guid FROM contents",
        "SELECT sum(files), sum(bytes) FROM updated_rse_counters",
    ):
        assert set(cms.query(query)) == set(atlas.query(query))


@given(
    st.lists(st.none() | st.text("0aF g", max_size=9) | st.binary(min_size=3, max_size=4).map(bytes.hex), min_size=1)
)
def test_checksums_are_read_together_as_one_by_one(column: list[str | None]) -> None:
    assert shared_values("adler32", column) == [checksum(text, 4) for text in column]


# ---- what goes into a sheet


def test_a_dataset_that_becomes_public_takes_its_files_along(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_sheets(monkeypatch)
    _, cms, belle2 = federation
    release(belle2, scope="belle2.private")
    belle2.add_did("belle2.private", "diary")
    belle2.attach("belle2.private", "diary", [("belle2.private", NAMES[0])])
    settle(federation)
    assert not sheets(belle2), "it is private"
    make_public(belle2, "belle2.private", "data")
    settle(federation)
    assert packed(cms) == packed(belle2) == len(NAMES)
    assert cms.rows() == belle2.rows()
    assert cms.query("SELECT name FROM dids WHERE scope = 'belle2.private' AND did_type <> 'F'") == [("data",)]

    compared, shared = list[int](), Sharing.shared
    monkeypatch.setattr(Sharing, "shared", lambda *given: compared.append(len(given[1])) or shared(*given))
    edit_unseen(belle2)
    settle(federation)
    assert packed(belle2) == len(NAMES) > max(compared), "an audit compares them with their sheets"

    belle2.add_files("belle2.private", ["late"])
    columns = "did_type, child_type, bytes, adler32, created_at, updated_at"
    edit_unseen(
        belle2,
        f"INSERT INTO contents (scope, name, child_scope, child_name, {columns})"
        f" SELECT scope, name, child_scope, 'late', {columns} FROM contents WHERE name = 'data' AND child_name = 'f03'",
    )
    settle(federation)
    assert cms.query("SELECT child_name FROM contents WHERE child_name = 'late'") == [("late",)]


def test_an_archive_among_public_files_takes_its_files_along(either: list[Instance]) -> None:
    _, cms, belle2 = either
    release(belle2, ["a.zip", "b.zip", "c.zip"], "belle2.private")
    put_into_archive(belle2, "belle2.private", "b.zip", [("belle2.private", "log")])
    make_public(belle2, "belle2.private", "data")
    settle([cms, belle2])
    assert packed(cms)
    assert cms.query("SELECT name, child_name FROM archive_contents") == [("b.zip", "log")]


def test_an_audit_of_packed_files_finds_only_what_has_changed(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_sheets(monkeypatch)
    atlas, cms = sqlite_pair
    release(atlas)
    atlas.add_did("atlas", "more")
    atlas.attach("atlas", "more", [("atlas", name) for name in NAMES[:2]])
    settle(sqlite_pair)
    atlas.attach("atlas", "more", [("atlas", NAMES[2])])
    settle(sqlite_pair)
    before = packed(atlas), sheets(atlas), len(atlas.catalogue())
    edit_unseen(atlas)
    settle(sqlite_pair)
    assert (packed(atlas), sheets(atlas), len(atlas.catalogue())) == before
    edit_unseen(
        atlas, "UPDATE dids SET datatype = 'RAW' WHERE name = 'f03'", "DELETE FROM contents WHERE name = 'more'"
    )
    settle(sqlite_pair)
    assert cms.query("SELECT datatype FROM dids WHERE name = 'f03'") == [("RAW",)]
    assert cms.query("SELECT child_name FROM contents WHERE name = 'more'") == []
    assert packed(atlas) < before[0]
    assert cms.rows() == atlas.rows()


def test_a_first_publication_in_parts_leaves_nothing_out(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    release(atlas, NAMES[:10], "atlas.private")
    atlas.edit("UPDATE dids SET hidden = true WHERE name IN ('f02', 'f03')")  # no sheet can hold these
    atlas.bridge.publisher._audit_rows = 4
    atlas.bridge.share(["atlas", "atlas.shared", "atlas.private"])
    settle([atlas, cms])
    assert cms.names("atlas.private") == {"data", *NAMES[:10]}
    assert packed(cms) == 8
    assert cms.rows() == atlas.rows()


def edit_unseen(instance: Instance, *statements: str) -> None:
    """Changes rows while there are no triggers, and lets an audit find that."""
    with writing(instance.engine) as connection:
        triggers.remove(connection)
        for statement in statements:
            connection.exec_driver_sql(statement)
        triggers.install(connection)


def test_files_at_several_rses_and_in_an_archive(sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch) -> None:
    use_sheets(monkeypatch)
    atlas, cms = sqlite_pair
    with atlas.session() as session:
        tape = add_rse("TAPE", deterministic=False, session=session)
        add_rse_attribute(tape, "OpenData", True, session=session)
    atlas.add_files("atlas", ["a.zip", "x", "y", "z"])
    put_into_archive(atlas, "atlas", "a.zip", [("atlas", name) for name in "xyz"])
    with atlas.engine.begin() as connection:
        columns = "scope, name, bytes, adler32, state, lock_cnt, created_at, updated_at"
        connection.exec_driver_sql(
            f"INSERT INTO replicas (rse_id, path, {columns}) "
            f"SELECT '{tape}', '/t/' || name, {columns} FROM replicas WHERE name IN ('x', 'y')"
        )
    atlas.bridge.share(["atlas", "atlas.shared"])
    settle(sqlite_pair)
    assert sheets(cms)
    assert cms.rows() == atlas.rows()
    assert len(cms.query("SELECT 1 FROM archive_contents")) == 3
    assert len(cms.query("SELECT 1 FROM replicas")) == 6
    assert {path for (path,) in cms.query("SELECT path FROM replicas") if path.startswith("t/")} == {"t/x", "t/y"}


@pytest.mark.parametrize("public", [NAMES[:9:2], NAMES[:9:8]], ids=["few between", "many between"])
def test_private_files_between_the_names_of_public_ones_stay_private(either: list[Instance], public: list[str]) -> None:
    _, cms, belle2 = either
    belle2.add_files("belle2.private", sorted(set(NAMES[:9]) - set(public)))
    release(belle2, public, "belle2.private")
    make_public(belle2, "belle2.private", "data")
    settle([cms, belle2])
    assert cms.names("belle2.private") == {"data", *public}
    assert packed(cms) == len(public)
    assert cms.rows() == belle2.rows()


@pytest.mark.parametrize("algorithm", ["of the RSE", "of rucio.cfg", "of the policy package", "registered as hash"])
def test_paths_in_a_sheet_follow_the_algorithm(
    algorithm: str, sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    def plain(scope: str, name: str, *_: object) -> str:
        return f"{scope}/{name}"

    atlas, cms = sqlite_pair
    if algorithm == "of the RSE":
        with atlas.session() as session:
            add_rse_attribute(get_rse_id("DISK", session=session), "lfn2pfn_algorithm", "identity", session=session)
    elif algorithm == "of rucio.cfg":
        monkeypatch.setattr(RSEDeterministicTranslation, "_DEFAULT_LFN2PFN", "identity")
    elif algorithm == "of the policy package":
        monkeypatch.setitem(RSEDeterministicTranslation._default_algorithms, "def_lfn2pfn", plain)
    else:
        monkeypatch.setitem(RSEDeterministicTranslation._ALGORITHMS["lfn2pfn"], "hash", plain)
    atlas.add_files("atlas", ["x", "y"])
    settle([atlas, cms])
    assert packed(cms) == 2
    assert sorted(cms.query("SELECT path FROM replicas")) == [("atlas/x",), ("atlas/y",)]


def test_what_a_changeset_says_beside_a_sheet_takes_effect(sqlite_pair: list[Instance]) -> None:
    """This nsync never says it so, but another implementation may."""
    atlas, cms = sqlite_pair
    columns = {"bytes": (1,), "adler32": (b"1234",)}
    sheet = encode_sheet(make_sheet("atlas", [], [], ["f1", "f2", "f3"], columns))
    beside = [Retract(Did("atlas", "f2"))], [Assert(Attribute(Did("atlas", "f1"), "datatype"), "RAW")]
    atlas.bridge.publish_ops([sheet, *map(encode_op, beside)], atlas.now_ms)
    settle(sqlite_pair)
    assert sorted(cms.query("SELECT name, datatype FROM dids WHERE scope = 'atlas'")) == [("f1", "RAW"), ("f3", None)]


def test_what_a_changeset_says_before_a_sheet_is_the_first_content(sqlite_pair: list[Instance]) -> None:
    """A program on 0.7.0 has signed this."""
    atlas, cms = sqlite_pair
    before = [Assert(Did("atlas", "f1"), Identity("F", 2, b"1234", None))]
    sheet = encode_sheet(make_sheet("atlas", [], [], ["f1", "f2"], {"bytes": (1,), "adler32": (b"1234",)}))
    atlas.bridge.publish_ops([encode_op(before), sheet], atlas.now_ms)
    settle(sqlite_pair)
    assert sorted(cms.query("SELECT name, bytes FROM dids WHERE scope = 'atlas'")) == [("f1", 2), ("f2", 1)]


# ---- what does not fit


@given(st.lists(st.text("a./#;", min_size=1, max_size=4) | st.just("a" * 251), min_size=1, max_size=3))
@example(["a", "a/.."])
def test_names_are_accepted_together_as_one_by_one(names: list[str]) -> None:
    assert accepts_names(names) is not any(name_problem("name", name) for name in names)


def test_a_name_that_this_rucio_does_not_allow_is_parked_with_its_changeset(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_sheets(monkeypatch)
    atlas, cms = sqlite_pair
    atlas.add_files("atlas", ["good", "b?d"])
    settle(sqlite_pair)
    assert {Did("atlas", "good"), Did("atlas", "b?d")} <= cms.parked().keys()
    assert cms.query("SELECT name FROM dids WHERE scope = 'atlas'") == []
    assert sum("'b?d' is not allowed by this Rucio's schema" in reason for reason in cms.parked().values()) == 1


def test_if_one_file_does_not_fit_all_wait_with_its_reason(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_sheets(monkeypatch)
    atlas, cms = sqlite_pair
    cms.add_files("atlas", ["f07"], size=1)
    left_by_a_pilot(cms, "f07")
    release(atlas)
    settle(sqlite_pair)
    parked = cms.parked()
    causes = [str(fact) for fact, reason in parked.items() if "exists here as file of 1 bytes" in reason]
    assert causes == ["atlas:f07"]
    assert cms.query("SELECT name FROM dids WHERE scope = 'atlas'") == [("f07",)]
    cms.delete_replicas("atlas", ["f07"])
    cms.bridge.retry_parked(cms.now_ms + 60_000)
    assert cms.parked() == {}
    assert cms.rows() == atlas.rows()
