"""Rehearses a Rucio with a new metadata column, by the recipe of docs/developer/architecture.md.

atlas has the last release. cms and belle2 have a copy of the present source with the recipe
followed. Only cms has the next Rucio: a copy of the installed one with the column `fill_number`.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import rucio
from rucio.db.sqla.constants import OpenDataDIDState

import nsync
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from tests.support.bridge.curating import delete_meta, set_meta
from tests.support.idle_nodes import wait_until_idle
from tests.support.released import LAST_RELEASE, ROOT, mixed, wait_for

pytestmark = pytest.mark.postgres

FILES = FILES_MIN + 10
"""So many files are published in a sheet, and changed in a run."""

SET_METADATA = """
import sys
from rucio.common.types import InternalScope
from rucio.core.did import set_metadata
set_metadata(InternalScope("cms"), sys.argv[1], "fill_number", int(sys.argv[2]))
"""


def changed_copy(package, folder, file, pattern, replacement):
    copy = shutil.copytree(Path(package.__file__).parent, folder / package.__name__)
    text, count = re.subn(pattern, replacement, (copy / file).read_text(), count=1, flags=re.MULTILINE)
    assert count == 1
    (copy / file).write_text(text)
    return folder


@pytest.fixture
def next_nsync(tmp_path):
    manual = (ROOT / "docs/developer/architecture.md").read_text()
    name, file = re.search(r"a metadata column \| Add its name to `(\w+)` in \S+/src/nsync/(\S+)\)", manual).groups()
    return changed_copy(nsync, tmp_path / "next-nsync", file, rf"^({name}\b.* = \()", r'\1"fill_number", ')


@pytest.fixture
def next_rucio(tmp_path):
    column = r"\1\n    fill_number: Mapped[Optional[int]] = mapped_column(Integer)"
    return changed_copy(rucio, tmp_path / "next-rucio", "db/sqla/models.py", r"^(    __tablename__ = 'dids')$", column)


def in_json(site):
    return dict(site.query("SELECT name, meta -> 'fill_number' FROM did_meta WHERE meta ? 'fill_number'"))


def in_column(site):
    return dict(site.query("SELECT name, fill_number FROM dids WHERE fill_number IS NOT NULL"))


def of_files(dataset, value):
    return {f"{dataset}.f{number}": value for number in range(FILES)}


@pytest.mark.long
def test_the_recipe_for_a_new_column_keeps_all_members_complete(
    postgres_server, rucio_on_postgres, tmp_path, next_nsync, next_rucio
):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (LAST_RELEASE, None, None)) as sites:
        atlas, cms, belle2 = sites
        belle2.packages = [next_nsync]
        for site in sites:
            site.serve()
        for name in ("packed", "early", "suspended"):
            cms.publish_dataset("cms", name, FILES if name == "packed" else 1)
        atlas.publish_dataset("atlas", "theirs", 3)
        set_meta(atlas, Did("atlas", "theirs"), {"fill_number": 1})
        wait_for(lambda: in_json(cms) == {"theirs": 1} and "suspended" in atlas.names("cms"), *sites)

        # Rucio is upgraded, and a user fills the column before nsync captures it.
        cms.node.stop()
        cms.packages = [next_nsync, next_rucio]
        assert "alembic upgrade head" in cms.says("status", codes=(4,))
        cms.edit("ALTER TABLE dids ADD COLUMN fill_number integer")
        assert "wrong-triggers" in [problem["code"] for problem in cms.json("status")["problems"]]
        subprocess.run([sys.executable, "-c", SET_METADATA, "early", "2"], env=cms.environment(), check=True)
        assert in_column(cms) == {"early": 2}
        cms.upgrade()
        cms.publish_dataset("cms", "new", FILES)
        cms.edit("UPDATE dids SET fill_number = 3 WHERE name LIKE 'new.f%'")
        cms.serve()
        fitting = {"theirs": 1, "early": 2, **of_files("new", 3)}
        wait_for(lambda: in_json(atlas) == in_json(belle2) == fitting, *sites)

        cms.edit("UPDATE dids SET fill_number = 4 WHERE name LIKE 'packed.f%'")
        too_odd = {"theirs.f1": "7a", "theirs.f2": 1 << 40}
        for name, value in {"theirs": 5, "theirs.f0": 6, **too_odd}.items():
            set_meta(atlas, Did("atlas", name), {"fill_number": value})
        fitting.update({**of_files("packed", 4), "theirs": 5, "theirs.f0": 6})
        wait_for(lambda: (in_column(cms), in_json(cms)) == (fitting, too_odd), *sites)

        cms.edit("UPDATE dids SET fill_number = NULL WHERE name = 'early'")
        delete_meta(atlas, Did("atlas", "theirs.f0"), "fill_number")
        del fitting["early"], fitting["theirs.f0"]
        cms.set_open_data("cms", "suspended", OpenDataDIDState.SUSPENDED)
        wait_for(lambda: in_json(atlas) == in_json(belle2) == {**fitting, **too_odd}, *sites)
        wait_for(lambda: in_column(cms) == fitting, *sites)
        wait_until_idle(cms, belle2)

        def verdicts(site):
            return [did["here"] for did in site.json("did", "list", "--state", "public")["dids"]]

        for site in sites:
            wait_for(lambda site=site: verdicts(site) == ["complete"] * 4, *sites)
            assert site.query("SELECT name FROM dids_opendata WHERE state = 'S'") == [("suspended",)]
            assert site.json("diff")["differences"] == []
