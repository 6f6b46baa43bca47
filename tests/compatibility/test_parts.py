"""Tests that a node up to 0.7.0 follows an undo in sheets, and an erasure in parts."""

from __future__ import annotations

import pytest

from nsync.core.namespace.ops import is_sheet
from tests.support.released import RELEASE_0_7, RELEASED, mixed, wait_for
from tests.support.scenarios import bulk_histories as bulk

pytestmark = pytest.mark.postgres

FILES = 80
QUERIES = (
    "SELECT name, did_type, is_open, bytes, datatype FROM dids",
    "SELECT name, child_name FROM contents",
    "SELECT name, state FROM replicas",
    "SELECT name, state FROM dids_opendata",
)


def rows(site):
    return [sorted(site.query(query)) for query in QUERIES]


def sheets(site):
    return sum(is_sheet(raw) for (raw,) in site.query("SELECT raw FROM nsync_op"))


@pytest.mark.long
@pytest.mark.parametrize("commit", [RELEASED, RELEASE_0_7])
def test_a_released_node_ends_with_the_same_rows(commit, postgres_server, rucio_on_postgres, tmp_path):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (commit, None)) as sites:
        old, new = sites
        old.serve()
        new.node = new.start("--bulk", "320")  # parts of 40 links
        new.node.wait_for_ping()
        new.publish_dataset("cms", "d", FILES)
        wait_for(lambda: rows(old) == rows(new), *sites)
        new.json("did", "withdraw", "cms:d")
        wait_for(lambda: not old.names("cms"), *sites)

        before = sheets(new)
        new.json("did", "withdraw", "--undo", "cms:d")
        assert sheets(new) > before
        wait_for(lambda: rows(old) == rows(new), *sites)
        bulk.set_column(new, "datatype", "AOD", "cms", [f"d.f{number}" for number in range(FILES)])
        wait_for(lambda: rows(old) == rows(new), *sites)
        assert bulk.packed(new) == FILES

        new.delete_did("cms", "d")
        wait_for(lambda: not old.names("cms"), *sites)
        assert rows(old) == [[]] * len(QUERIES)
        assert old.json("conflict", "list") == {"parked": [], "conflicts": []}
