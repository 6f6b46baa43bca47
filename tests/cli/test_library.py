"""Tests which modules the commands get, and that those which only read load no more."""

import ast
import inspect
import subprocess
import sys

import pytest

from nsync.cli import library


def test_commands_get_the_modules_that_mypy_has_checked_them_with():
    (for_mypy,) = (node for node in ast.parse(inspect.getsource(library)).body if isinstance(node, ast.If))
    imported = {}
    for statement in for_mypy.body:
        for module in statement.names:
            imported[module.asname or module.name] = f"{statement.module}.{module.name}"
    assert imported == library.MODULES


@pytest.mark.long
def test_reading_commands_load_nothing_that_only_writers_need():
    program = (
        "import sys; from nsync.cli import library;"
        " library.load('status', 'listings', 'peers', 'did_report', 'conflicts', 'copy_list'); print(*sys.modules)"
    )
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert "rucio.db.sqla.models" in loaded
    assert loaded & {"rucio.core.rule", "rucio.core.rse", "alembic", "boto3", "oic", "flask"} == set()
