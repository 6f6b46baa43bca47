"""Tests that a change of Rucio's open-data tables has one place to go in the source."""

from __future__ import annotations

import re
from pathlib import Path

import nsync

SOURCE = Path(nsync.__file__).parent
NAMES = re.compile(r"(?<!`)\bdids_opendata|\bOpenData(?:Did|DOI|Meta|Record)\b")


def test_one_module_names_the_tables_of_open_data() -> None:
    naming = {str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.py") if NAMES.search(path.read_text())}
    assert {path for path in naming if not path.startswith("testbed/")} == {
        "rucio_access/host/opendata_tables.py",
        "follower/opendata.py",  # it uses only the public API of nsync
        "importing/remote/restores.py",  # there it is a part of stored keys
    }
