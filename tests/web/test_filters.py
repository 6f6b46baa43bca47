"""Tests filters against Rucio's own engine on the same database, and where they go beyond it."""

from __future__ import annotations

import warnings
from typing import Optional

import pytest
from hypothesis import event, example, given, settings
from hypothesis import strategies as st
from rucio.common.exception import RucioException
from rucio.common.types import InternalScope
from rucio.common.utils import parse_did_filter_from_string_fe
from rucio.core.did import list_dids
from sqlalchemy import JSON, literal, select, update
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import SQLAlchemyError

from nsync.rucio_access.filters import json_keys, sql
from nsync.rucio_access.filters.parse import parse
from nsync.rucio_access.tables.metadata import DIDS
from nsync.store import schema
from nsync.store.records.rows import document_keys
from nsync.web.auth.accounts import reading
from tests.support.plugins.repetitions import times
from tests.support.web.described_server import FAR, FOREIGN, OPEN, VARIED, Described, described, set_metadata

__all__ = ["described"]  # a fixture

pytestmark = [pytest.mark.postgres]

TEXTS = ["AOD", '"AOD"', "'AOD'", "aod", "a b", "mc16", "'12'", "été", "8TeV", '"8TeV"', "8_TeV", "none"]
PATTERNS = ["AOD*", "AOD_*", "%2", "*TeV", "8_*", "'mc%'", "* *", "d1*"]
NUMBERS = ["0", "1", "7", "7.0", "10", "0.5", "0.1", ".5", "3000", "3_000", "3e3", "1e9", "1E9", "0x7", "1e30"]
FLAGS = ["true", "True", "TRUE", "false", "False"]
INSTANTS = [
    "2026-12-25 00:00:00",
    "2026-12-25T10:30:00",
    "2026-12-25T10:30:00.000Z",
    "2026-12-26 08:00:00.0Z",
    "2026-12-24T00:00:00",
]
EQUAL, ORDER = ["=", "==", "!=", " = "], ["<", "<=", ">", ">=", ".gt=", ".lte="]


def conditions(keys: list[str], signs: list[str], values: list[str]) -> st.SearchStrategy[str]:
    return st.tuples(*map(st.sampled_from, (keys, signs, values))).map("".join)


def ranges(keys: list[str], values: list[str]) -> st.SearchStrategy[str]:
    signs = ["<", "<=", " < ", ">", ">="]
    return st.tuples(*map(st.sampled_from, (values, signs, keys, signs, values))).map("".join)


def joined(condition: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    return st.lists(st.lists(condition, min_size=1, max_size=2).map(",".join), min_size=1, max_size=2).map(";".join)


NUMBER_COLUMNS = ["run_number", "length", "bytes"]
OF_COLUMNS = st.one_of(
    conditions(["datatype", "campaign"], EQUAL, [*TEXTS, *PATTERNS, "*"]),
    conditions(["datatype", "campaign"], ORDER, TEXTS),
    conditions(["name"], EQUAL, ["d1", *PATTERNS]),
    conditions(["datatype", "run_number"], ["="], ["None"]),
    conditions(NUMBER_COLUMNS, EQUAL + ORDER, NUMBERS),
    ranges(NUMBER_COLUMNS, NUMBERS),
    conditions(["transient"], EQUAL, FLAGS),
    conditions(["created_at"], EQUAL + ORDER, [*INSTANTS, "2026-12-25T10:30:00.5Z"]),
    conditions(["type"], ["="], ["all", "dataset", "CONTAINER", "file"]),
)
OF_JSON = st.one_of(
    conditions(["energy", "absent"], EQUAL, TEXTS + PATTERNS),
    conditions(["energy"], ORDER, TEXTS),
    conditions(["luminosity"], EQUAL + ORDER, [*NUMBERS, "'7'"]),
    ranges(["luminosity"], NUMBERS),
    conditions(["is_good"], EQUAL, FLAGS),
    conditions(["taken"], EQUAL + ORDER, INSTANTS),
)
OF_OLD_KEYS = conditions(["created_after", "created_before"], ["="], INSTANTS)
"""Holds conditions that stand alone: with them, Rucio drops another one on created_at."""
ANY = conditions(
    [*NUMBER_COLUMNS, "name", "type", "guid", "hidden", "created_at", "campaign", "energy", "taken", "a.b", "'a\"b'"],
    EQUAL + ORDER,
    [*TEXTS, *PATTERNS, *NUMBERS, *FLAGS, *INSTANTS, "None", "1e999", "9" * 99, "9999-12-31", "0001-01-01T00:00+01"],
)


def ours(at: Described, text: str, scope: str = VARIED, user: str = "root", type_: str = "all") -> set[str]:
    return {line["name"] for line in at.lines(user, "/nsync/dids", scope=scope, filters=text, type=type_)}


def of_records(text: str, scope: str) -> set[str]:
    """Returns what readers find."""
    record = schema.record.c
    local = InternalScope(FAR if scope == FOREIGN else scope)
    query = select(record.name).where(record.scope == scope, DIDS.c.scope == local, DIDS.c.name == record.name)
    with reading() as session:
        return set(session.execute(query.where(sql.where_record(sql.parse(text), "all"))).scalars())


def rucios(at: Described, text: str) -> Optional[set[str]]:
    """Returns what Rucio finds; None if it refuses or fails."""
    try:
        with at.atlas.sessions() as session, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            if session.connection().dialect.name == "sqlite":
                session.connection().exec_driver_sql("PRAGMA case_sensitive_like = 1")  # as on PostgreSQL
            groups = parse_did_filter_from_string_fe(text, omit_name=True)[0]
            return set(list_dids(InternalScope(VARIED), groups, did_type="all", session=session))
    except (RucioException, SQLAlchemyError, ValueError, NotImplementedError):
        return None


@pytest.mark.long
@pytest.mark.timeout(900)
@settings(max_examples=1500, deadline=None)
@given(joined(OF_COLUMNS) | joined(OF_JSON) | OF_OLD_KEYS)
@example('datatype="AOD"')
@example("campaign!=mc16")
@example("run_number>=1e9")
@example("energy=13TeV")
def test_a_filter_finds_what_rucios_own_finds(described: Described, text: str) -> None:
    found, expected = ours(described, text), rucios(described, text)
    event("Rucio fails" if expected is None else f"Rucio finds some: {bool(expected)}")
    assert expected is None or found == expected
    assert of_records(text, VARIED) == found & of_records("", VARIED)


def test_rucio_answers_the_usual_filters(described: Described) -> None:
    assert rucios(described, "datatype='AOD';run_number=3e3") == {"d0", "d7", "d3", "d9"}


@settings(max_examples=times(60, 1500), deadline=None)
@given(joined(ANY) | st.text("ab1.,;=<>!'\"\\*% \0é", max_size=12))
def test_any_filter_gets_an_answer_or_a_sentence(described: Described, text: str) -> None:
    answer = described.get("root", "/nsync/dids", scope=VARIED, filters=text)
    assert answer.status_code == 200 or (answer.status_code == 400 and answer.headers["ExceptionMessage"])


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("created_at=2026-12-25", "123"),
        ("created_at!=2026-12-25", "04"),
        ("created_at<=2026-12-25", "0123"),
        ("created_before=2026-12-25", "0123"),
        ("created_at<2026-12-25", "0"),
        ("created_at>2026-12-25", "4"),
        ("created_at>=2026-12-25", "1234"),
        ("created_at=2026-12-25 10:30", "2"),
        ("created_at=2026-12-25T11:30+01:00", "2"),
        ("created_at=2026-12-25T00:00:00Z", "1"),
        ("created_at<2026-12-24T19:00:00-0500", "0"),
        ("created_at='Fri, 25 Dec 2026 00:00:00 UTC'", "1"),
    ],
)
def test_a_day_or_a_minute_is_meant_as_a_whole(described: Described, text: str, numbers: str) -> None:
    assert ours(described, f"{text},name!=d1*;{text},name=d1", type_="dataset") - {"d6", "d7", "d8", "d9"} == {
        f"d{number}" for number in numbers
    }


def test_a_date_in_json_is_compared_with_its_offset(described: Described) -> None:
    def meets(stored: str, text: str) -> bool:
        ((condition,),) = parse(text)
        with described.atlas.engine.connect() as connection:
            document = literal({"taken": stored}, JSONB if connection.dialect.name == "postgresql" else JSON)
            return bool(connection.scalar(select(json_keys.meets(json_keys.values_of(document, "taken"), condition))))

    for time in ("25T23:30Z", "26T00:30:00+01:00", "26 00:30:00.5+01", "25T18:00-0530", "25 18:00 -0530", "25T23:30"):
        assert meets(f"2026-12-{time}", "taken=2026-12-25T23:30:00Z"), time
        assert not meets(f"2026-12-{time}", "taken>2026-12-26T00:30:00+01:00"), time
    assert not meets("2026-12-25T23:30:00+01:00", "taken=2026-12-25T23:30:00Z")
    assert not meets("2026-99-99T23:30:00+99:99", "taken=2026-12-25T23:30:00Z")


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("collision_information.energy=8TeV", "muons"),
        ("energy=8TeV", "muons"),
        ("energy=13TeV", "jets"),
        ("energy=7TeV", ""),  # the metadata of jets win over its document
        ("energy=13TeV,datatype=AOD,run_number>-1", "jets"),
        ("keywords=muon,keywords=edu*", "muons"),
        ("keywords!=muon", "jets"),
        ("authors.name=B", "muons"),
        ("recid=6004", "muons"),
        ("recid>=6e3", "muons"),
        ("recid!=None", "jets muons"),
        ("tags=None", "muons"),
        ("tags=3,tags=x,tags=true", "jets"),
        ("version=v2", "muons"),
        ("version!=v2", "jets"),
        ("title='Muons, <2012>'", "muons"),
        ("title=muons*", ""),
        ("limit.gt>4", "muons"),
        ("'limit.gt'=5", "muons"),
        ('odd"key=true', "jets"),
    ],
)
def test_keys_of_the_metadata_and_of_the_document_are_found(described: Described, text: str, names: str) -> None:
    assert ours(described, text, FAR, type_="dataset") == of_records(text, FOREIGN) == set(names.split())
    by_stock = {"type": "dataset", "filters": repr([{"energy": "'8TeV'", "recid.gte": 6004}])}
    assert described.lines("guest", f"/dids/{FAR}/dids/search", **by_stock) == ["muons"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("created_at>25.12.2026", "such as 2026-12-25, 2026-12-25 14:30, 2026-12-25T14:30:00Z"),
        ("created_at=2026-02-30", "write a date"),
        ("bytes>1GB", "write a number"),
        ("energy", "write KEY=VALUE"),
        ("title=a,b", "in quotes"),
        ("datatype>A*", "only with = or !="),
        ("scope=x", "SCOPE:NAME"),
        ("__import__('os').getpid()", "not a valid condition"),
    ],
)
def test_a_wrong_filter_gets_the_right_form(described: Described, text: str, said: str) -> None:
    answer = described.get("root", "/nsync/dids", scope=VARIED, filters=text)
    assert answer.status_code == 400
    assert said in answer.headers["ExceptionMessage"]


@pytest.mark.parametrize("described", ["postgresql"], indirect=True)
def test_no_filter_tells_of_private_or_local_values(described: Described) -> None:
    assert ours(described, "secret_key=1", OPEN) == {"jets"}
    for text in ("secret_key=1", "secret_note=c*", "secret_note.x!=None", "accessed_at>2020-01-01"):
        assert described.get("guest", "/nsync/dids", filters=text).status_code == 400
    assert described.get("guest", f"/dids/{OPEN}/dids/search", secret_key="1").status_code == 400
    assert ours(described, "energy=8TeV", OPEN, "guest") == {"muons"}, "the draft has it too"
    set_metadata(described.atlas, FAR, "muons", note="local", campaign="local")
    assert ours(described, "note=local,campaign=local", FAR) == {"muons"}
    assert of_records("note=local;campaign=local", FOREIGN) == of_records("secret_key=1;secret_note=c*", OPEN) == set()
    with pytest.raises(RucioException, match="records cannot be filtered by accessed_at"):
        of_records("accessed_at>2020-01-01", OPEN)


def test_a_value_below_a_long_path_is_found(described: Described) -> None:
    long, record = "k" * 300, schema.record.c
    found = select(record.name).where(record.name == "muons", DIDS.c.name == record.name)
    found = found.where(sql.where_record(sql.parse(f"{long}.energy=8TeV"), "all"))
    with described.atlas.engine.connect() as connection:  # it is rolled back
        assert not connection.execute(found).all()
        connection.execute(update(schema.record).values(document_keys=document_keys({long: {"energy": "8TeV"}})))
        assert connection.execute(found).all()
