"""Tests that the page on sets and maps names all that is public, and that its program runs."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from nsync import crdt
from tests.support.documentation import ROOT

pytestmark = pytest.mark.quick

PAGE = (ROOT / "docs/reference/crdt.md").read_text(encoding="utf-8")


def test_the_program_runs():
    (program,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    subprocess.run([sys.executable, "-c", program], check=True)


def test_each_public_name_is_described():
    assert set(crdt.__all__) <= set(re.findall(r"`(\w+)[`(]", PAGE))
