"""Tests that the commands which only read leave Rucio's rules and their libraries unloaded."""

import subprocess
import sys

import pytest


@pytest.mark.long
def test_reading_commands_load_nothing_that_only_writers_need():
    program = (
        "import sys; from nsync.cli import library;"
        " library.load('status', 'listings', 'peers', 'did_report', 'conflicts', 'copy_list'); print(*sys.modules)"
    )
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert "rucio.db.sqla.models" in loaded
    assert loaded & {"rucio.core.rule", "rucio.core.rse", "alembic", "boto3", "oic", "flask"} == set()
