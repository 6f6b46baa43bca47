"""Reads amounts of bytes as people write them. This needs no Rucio."""

from __future__ import annotations

import math
import re
from decimal import Decimal

from nsync.cli.param_types import Form

BYTES_MAX = 2**63 - 1
"""Holds the greatest number that a column of either database takes."""

_PREFIXES = "KMGTPE"
_AMOUNT = re.compile(rf"([0-9]+(?:\.[0-9]+)?) ?(?:([{_PREFIXES}])(I?)B?|B)")


def bytes_in(text: str) -> int:
    """Reads a number with its unit: 1 kB is 1000 bytes, and 1 KiB 1024. Raises ValueError."""
    if (found := _AMOUNT.fullmatch(text.strip().upper())) is None:
        raise ValueError("is no size; write a number and its unit, such as 500GB, 1.5TB or 2TiB")
    number, prefix, is_binary = found.groups()
    count = int(Decimal(number) * (1024 if is_binary else 1000) ** (_PREFIXES.index(prefix) + 1 if prefix else 0))
    if not 1 <= count <= BYTES_MAX:
        raise ValueError("should be between 1B and 9EB")
    return count


BUDGET = Form("size", lambda text: math.inf if text.strip().lower() == "none" else bytes_in(text))
"""Holds a number of bytes, or infinity for `none`."""
