"""Reads the steps in the manual of the chart: its blocks of values and of commands."""

from __future__ import annotations

import re
from typing import Any

from tests.system.deploy.programs import CHART

MANUAL = CHART.parent / "README.md"


def blocks(heading: str) -> list[tuple[str, str]]:
    """Returns the language and the text of each block between `heading` and the next heading."""
    (section,) = re.findall(rf"^#+ {heading}\n(.*?)(?=^#+ |\Z)", MANUAL.read_text(), re.MULTILINE | re.DOTALL)
    found = re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    assert found, f"{heading} has no steps"
    return found


def merged(values: dict[str, Any], change: dict[str, Any]) -> dict[str, Any]:
    """Returns the values after an operator has written `change` into them."""
    result = dict(values)
    for name, value in change.items():
        is_map = isinstance(value, dict) and isinstance(values.get(name), dict)
        result[name] = merged(values[name], value) if is_map else value
    return result
