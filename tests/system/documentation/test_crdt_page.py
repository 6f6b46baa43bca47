"""Tests that the page on sets and maps names all that is public, and that its programs run."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from nsync import crdt
from tests.support.documentation import ROOT

pytestmark = pytest.mark.quick

PAGE = (ROOT / "docs/reference/crdt.md").read_text(encoding="utf-8")


def test_the_programs_run():
    programs = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    assert programs
    subprocess.run([sys.executable, "-c", "\n".join(programs)], check=True)


def test_each_public_name_is_described():
    assert set(crdt.__all__) <= set(re.findall(r"`(\w+)[`(]", PAGE))
