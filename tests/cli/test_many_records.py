"""Tests that the commands which take many records ask the database for sets.

Each limit is the number of statements for a further record of two files. Of a mirror's, about 40
are Rucio's own for the rule.
"""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.curation.taking_back import TakingBack
from nsync.instance.dialogue import Dialogue
from nsync.preservation.mirrors import rules
from tests.support import cli
from tests.support.bridge import mirrors
from tests.support.bridge.held_files import exchange, holders
from tests.support.databases.sent_statements import require_asking_for_sets
from tests.support.scenarios import daemons
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

COUNTS = (1, 2, 6)


def dids(count: int) -> list[Did]:
    return [Did("atlas", f"of{count}.{number}") for number in range(count)]


def names(count: int) -> list[str]:
    return list(map(str, dids(count)))


def test_a_further_record_takes_few_statements(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with holders(pair) as (atlas, cms):
        for did in (did for count in COUNTS for did in dids(count)):
            atlas.publish(did.name, 2)
        exchange(atlas, cms)

        with serving(cms.instance), listening() as url:

            def add_up(count: int) -> None:
                assert f" {2 * count} files" in cli.run("query", f"atlas:of{count}.*", "--totals", "--from", url).stdout

            def cite(count: int) -> None:
                lines = cli.run("cite", *reversed(names(count)), "--from", url).stdout.splitlines()
                assert [line.split()[0] for line in lines] == names(count)[::-1]

            require_asking_for_sets(add_up, 0)
            require_asking_for_sets(cite, 0)

        def verify(count: int) -> None:
            assert atlas.verify(*names(count)).right == 2 * count

        def mirror(count: int) -> None:
            mirrors.add_only(cms.instance, *names(count), name=f"of{count}", rse_expression="SE")

        def withdraw(count: int) -> None:
            TakingBack(atlas.instance.bridge, dids(count), Dialogue(), lambda: atlas.instance.now_ms).withdraw(
                "", with_content=True
            )

        def undo(count: int) -> None:
            TakingBack(atlas.instance.bridge, dids(count), Dialogue(), lambda: atlas.instance.now_ms).undo()

        def listed_at_cms() -> int:
            exchange(atlas, cms)
            return len(cms.query("SELECT 1 FROM contents NATURAL JOIN (SELECT scope, name FROM dids_opendata) o"))

        require_asking_for_sets(verify, 17)
        require_asking_for_sets(withdraw, 4)
        assert listed_at_cms() == 0
        require_asking_for_sets(undo, 52)
        assert listed_at_cms() == 2 * sum(COUNTS)
        monkeypatch.setattr(rules, "HOLD_MS_MAX", 60_000)  # or the clock would decide on the transactions
        daemons.allow_transfers(cms.instance)
        require_asking_for_sets(mirror, 64)
        assert len(mirrors.ruled(cms.instance)) == sum(COUNTS)
