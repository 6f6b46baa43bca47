"""Tests which DIDs `nsync did list` and the search of the dashboard show, and what they say of
them, on each kind of database."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Optional

import pytest
from sqlalchemy import insert

from nsync import Namespace, NoEffectWarning, SigningKey, attach, dataset, file, trial_charter
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact
from nsync.core.namespace.ops import Assert
from nsync.curation import did_list, did_search
from nsync.curation.did_list import HIDDEN, PARKED, DidFilter
from nsync.curation.did_search import SearchCursor
from nsync.rucio_bridge.status.parked import Batch
from nsync.store import schema
from nsync.store.comparisons import COMPLETE, INCOMPLETE, NOT_COMPARED, Verdict
from nsync.store.parked_codes import BatchKind
from nsync.store.sql.long_keys import key_columns
from nsync.store.sql.transactions import reading

KEY = SigningKey(bytes(31) + b"\x01")
CHARTER = trial_charter({"atlas": KEY})
VERDICTS = {Did("atlas", "d0"): Verdict(COMPLETE), Did("atlas", "d2"): Verdict(INCOMPLETE, "parked")}


@pytest.fixture
def store(store_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Namespace]:
    monkeypatch.setattr(did_list, "PAGE_DIDS", 2)
    with Namespace.open(store_url, CHARTER, KEY) as opened:
        yield opened


def park(store: Namespace, *facts: Fact, changeset: str = "atlas 1-2", kind: str = "whole") -> None:
    other = {"batch": Batch(changeset, BatchKind(kind)).name, "changeset": changeset, "kind": kind}
    other |= {"reason": "no room", "is_cause": True, "since_ms": 1, "had_row": False}
    with store.log.engine.begin() as connection:
        rows = [
            {
                **dict(zip(("key", "whole"), key_columns(fact))),
                **dict(zip(("scope", "name"), fact[1:] if isinstance(fact, Did) else (None, None))),
                **other,
            }
            for fact in facts
        ]
        connection.execute(insert(schema.parked), rows)


def listed(store: Namespace, wanted: DidFilter) -> dict[str, str]:
    with reading(store.log.engine) as connection:
        return {str(one.did): one.here for one in did_list.dids(connection, CHARTER, wanted, lambda _: VERDICTS)}


def test_open_data_are_listed_with_what_is_missing_here(store: Namespace) -> None:
    names = [f"atlas:d{number}" for number in range(5)]
    public = [Assert(Attribute(Did("atlas", f"d{number}"), "opendata"), "PUBLIC") for number in range(4)]
    shared = [dataset("atlas.x:d"), file("atlas:f", 1), *(attach(name, "atlas:f") for name in names)]
    with pytest.warns(NoEffectWarning):
        store.publish(
            Assert(Did("atlas", "-"), dataset("atlas:-").value), *map(dataset, names), *shared, *public, strict=False
        )
    park(store, Did("atlas", "d1"), Attachment(Did("atlas", "d2"), Did("atlas", "f")))
    park(store, Did("atlas", "d3"), changeset="atlas:d3", kind="hidden")

    found = listed(store, DidFilter())
    assert found == {"atlas:d0": COMPLETE, "atlas:d1": PARKED, "atlas:d2": INCOMPLETE, "atlas:d3": HIDDEN}
    assert list(found) == sorted(found)
    assert listed(store, DidFilter(here=PARKED)) == {"atlas:d1": PARKED}
    assert listed(store, DidFilter(opendata="SUSPENDED")) == listed(store, DidFilter(home="cms")) == {}
    assert listed(store, DidFilter(scope="atlas.x", everything=True)) == {"atlas.x:d": NOT_COMPARED}
    assert len(listed(store, DidFilter(home="atlas", everything=True))) == 8


def searched(store: Namespace, part: str) -> list[str]:
    """Returns the results of all pages."""
    found: list[str] = []
    after: Optional[SearchCursor] = SearchCursor()
    with reading(store.log.engine) as connection:
        while after is not None:
            dids, after = did_search.page(connection, CHARTER, part, after, lambda _: {})
            assert len(dids) <= did_search.PAGE_DIDS
            found += [str(one.did) for one in dids]
    return found


def test_a_search_finds_a_renamed_scope_by_both_names(store: Namespace) -> None:
    store.publish([dataset("atlas.raw:run1"), dataset("atlas:run2")])
    with store.log.engine.begin() as connection:
        connection.execute(insert(schema.scope_name), {"scope": "atlas.raw", "local": "theirs"})
    assert [searched(store, part) for part in ("theirs:run", "HEIR", "raw:run")] == [["atlas.raw:run1"]] * 3


@pytest.mark.long
def test_a_search_finds_each_did_with_a_part_in_its_name_once(
    store: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(did_search, "PAGE_DIDS", 2)
    monkeypatch.setattr(did_search, "COMPARED_MAX", 3)
    names = ["a_b", "axb", "a%b", "A_B", "a\\b", "a?b", "a[x]b", "Ärger", "run1", "run10", "run2"]
    datasets = [f"{scope}:{name}" for scope in ("atlas", "atlas.x") for name in sorted(names)]
    files = [f"{did}.f" for did in datasets]
    with pytest.warns(NoEffectWarning):
        store.publish(
            *map(dataset, datasets),
            *(file(did, 1) for did in files),
            attach("atlas:run1", "atlas:absent"),
            strict=False,
        )

    assert searched(store, "") == datasets
    for part in ("a_b", "%", "_", "\\", "?", "[x]", "RUN1", "x:run", "Ärg", ".f", "atlas", "absent", "\0", "\ud800"):
        expected = [did for did in [*datasets, *files] if part.lower() in did.lower()]
        assert sorted(found := searched(store, part)) == sorted(expected), part
        assert found == sorted(found, key=lambda did: did.endswith(".f")), "datasets come first"
    assert searched(store, "x:r*0") == ["atlas.x:run10", "atlas.x:run10.f"]
