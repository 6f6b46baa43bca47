"""Decides when a bad replica has waited long enough, and how much is declared in a day.

A data server that is down looks like lost files, and mostly comes back within hours.

| finding    | a single run declares it            | a continuous run declares it         |
|------------|-------------------------------------|--------------------------------------|
| damaged    | at once                             | at once, within the day's limit      |
| missing    | at once                             | after the wait, within that limit    |
| unreadable | after the wait, or with consent     | after the wait, within that limit    |
"""

from __future__ import annotations

import json
import time
from typing import Optional

from sqlalchemy import Connection

from nsync.core.namespace import checks
from nsync.preservation.verify.bad_copies import BadCopy
from nsync.preservation.verify.request import VerifyRequest
from nsync.store.sql import named_values
from nsync.wording import size

HOUR_MS = 3_600_000
_DECLARED = "verify declared bytes"
"""Names the stored bytes that all continuous runs have declared, by the hour."""


def why_too_early(bad: BadCopy, wanted: VerifyRequest, has_consent: bool) -> Optional[str]:
    """Says until when a replica that was just found bad may come back by itself; None if not."""
    due_ms = bad.since_ms + int(1000 * wanted.repair_after_s)
    if bad.finding == checks.DAMAGED or bad.checked_ms >= due_ms:
        return None
    if not wanted.is_continuous and (bad.finding == checks.MISSING or has_consent):
        return None
    due = time.strftime("%Y-%m-%d %H:%M", time.gmtime(due_ms // 1000))
    return f"its server may come back, so it is repaired only if it is still {bad.finding} after {due} UTC"


def why_too_much(connection: Connection, wanted: VerifyRequest, file_bytes: int, now_ms: int) -> Optional[str]:
    """Says that a file does not fit into the limit of the last 24 hours; None if it does."""
    if not wanted.is_continuous or sum(_last_day(connection, now_ms).values()) + file_bytes <= wanted.repair_bytes:
        return None
    return f"its repair waits, since it would exceed the --repair-limit of {size(wanted.repair_bytes)} a day"


def note_declared(connection: Connection, wanted: VerifyRequest, file_bytes: int, now_ms: int) -> None:
    """Counts a file for the limit. Call it in the transaction that declares."""
    if wanted.is_continuous:
        by_hour, hour = _last_day(connection, now_ms), now_ms // HOUR_MS
        by_hour[hour] = by_hour.get(hour, 0) + file_bytes
        named_values.write(connection, _DECLARED, json.dumps(list(by_hour.items())).encode())


def _last_day(connection: Connection, now_ms: int) -> dict[int, int]:
    stored = json.loads(named_values.read(connection, _DECLARED) or "[]")
    return {hour: count for hour, count in stored if hour >= now_ms // HOUR_MS - 24}
