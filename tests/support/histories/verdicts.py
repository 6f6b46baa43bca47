"""Fails a test with the histories that a search has found."""

from __future__ import annotations

import pytest

LONG = pytest.mark.long


def require_none(failures):
    """Fails at the first failure. A search yields the shortest one first."""
    for failure in failures:
        assert failure is None, str(failure)
