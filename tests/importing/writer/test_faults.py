"""Tests imports that are cut off, that run beside others, and that come in many parts."""

from __future__ import annotations

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

import pytest
from sqlalchemy.exc import DBAPIError

from nsync.common import failpoints
from nsync.importing.writer import parts
from nsync.importing.writer.items import ImportedDid
from tests.support.bridge.curating import causes, set_meta, settle_and_compare
from tests.support.bridge.importing import ImportSite
from tests.support.databases.instances import everything

pytestmark = pytest.mark.postgres

END_THE_IMPORT = """
    SELECT pg_terminate_backend(pid, 10000) FROM pg_locks
    WHERE relation = 'nsync_imported'::regclass AND mode = 'ShareRowExclusiveLock'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    """


def once_at(point: str, act: Callable[[], object]) -> AbstractContextManager[None]:
    waiting = [act]
    return failpoints.watched(lambda name: name == point and waiting and waiting.pop()())


def test_an_import_that_loses_its_connection_leaves_no_row(site: ImportSite) -> None:
    site.write(site.dataset("d", "f", "g"))
    before, items = everything(site.home), [site.dataset("d", "f", "h"), site.dataset("e", "i")]
    for point in ("import-dids", "import-attached", "import-detached", "import-written"):
        with (
            once_at(point, lambda: site.home.query(END_THE_IMPORT)),
            pytest.raises(DBAPIError, match=r"terminat|closed"),
        ):
            site.write(*items)
    assert everything(site.home) == before
    assert site.write(*items) == ["changed", "created"]


def test_two_importers_at_once_write_each_row_once(site: ImportSite) -> None:
    items = [site.dataset(f"d{number}", "common", f"f{number}") for number in range(3)]
    with ThreadPoolExecutor(2) as pool:
        results = sorted(pool.map(lambda _: site.write(*items), range(2)))
    assert results == [["created"] * 3, ["unchanged"] * 3]


def test_what_a_user_commits_meanwhile_is_not_overwritten(site: ImportSite) -> None:
    site.write(site.dataset("d", metadata={"project": "old"}))
    with once_at("import-checked", lambda: set_meta(site.home, site.did("d"), {"project": "by hand"})):
        assert site.write(site.dataset("d", metadata={"project": "new"})) == ["unchanged left"]
    with once_at("import-checked", lambda: site.home.add_files(site.scope, ["f"], size=1)):
        assert site.write(site.dataset("e", "f")) == ["refused content"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 3))])
def test_after_any_history_the_rows_are_those_of_a_first_import(
    site: ImportSite, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "DIDS_MAX", 4)
    rng, fresh = random.Random(seed), site._replace(scope=f"{site.scope}x")
    source: dict[str, list[str]] = {}

    def items(at: ImportSite, turn: int) -> list[ImportedDid]:
        files = {
            name: at.file(name, f"{turn % 2}/{name}", metadata={"events": turn, f"k{turn % 2}": 1}) for name in "uvwxyz"
        }
        datasets = [at.dataset(name, *(files[one] for one in its)) for name, its in source.items()]
        return [*datasets, at.container("all", *source)]

    for turn in range(12 if seed else 3):
        gone, source = set(source), {name: rng.sample("uvwxyz", rng.randint(0, 4)) for name in rng.sample("abcd", 3)}
        wanted = items(site, turn)
        steps = [lambda: site.remove(*(gone - source.keys())), *(lambda one=one: site.write(one) for one in wanted)]  # noqa: B023
        for step in steps if rng.random() < 0.5 else [lambda: site.write(*wanted), steps[0]]:  # noqa: B023
            assert " " not in "".join(step())
            if rng.random() < 0.2:
                site.settle()
    fresh.write(*items(fresh, turn))
    settle_and_compare(site[:2])
    assert causes(site[:2], site.did("all")) == ["", ""]
    for at in site[:2]:
        assert site.anonymous_rows(at) == fresh.anonymous_rows(at)
