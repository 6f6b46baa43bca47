"""Lists how nsync 0.2.0 misrepresented storage."""

from __future__ import annotations

from tests.planted.faults import Fault

STORAGE_FAULTS: list[Fault] = []
