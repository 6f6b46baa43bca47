"""Reads whether a document states an embargo or restricted access (docs/reference/records.md).

Each key is read by itself, in the document and in each envelope, since curators mix the forms. The
schema of the CERN Open Data portal has no such key; its `availability` only tells disk from tape.
A document can be any JSON, and nothing here raises an error.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple, Optional

from nsync.records.file_lists import ADDED
from nsync.records.forms import as_object, in_english

_ENVELOPES = ("metadata", "attributes", "data", "hits")
_EMBARGO_KEY = re.compile(r"embargo(ed)?(until|end)?(date)?")
_ACCESS_KEY = re.compile(r"access(rights?|status|level)?")
_RIGHTS_KEY = re.compile(r"rights(list)?")
_NO_EMBARGO = ("", "0", "false", "no", "none", "null", "n/a")
_DATE = re.compile(r"[0-9]{4}(-[0-9]{2}(-[0-9]{2}([T ].*)?)?)?")
_INSTANT = re.compile(
    r"(?P<day>[0-9]{4}-[0-9]{2}-[0-9]{2})"
    r"([T ](?P<hours>[0-9]{2})(:?(?P<minutes>[0-9]{2})(:?(?P<seconds>[0-9]{2}([.,][0-9]+)?))?)?"
    r" ?(Z|UTC|GMT|(?P<sign>[+-])(?P<zone_hours>[0-9]{2})(:?(?P<zone_minutes>[0-9]{2}))?)?)?"
)
_MONTH = "(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_OTHER_DATE = re.compile(
    rf"\b([0-9]{{4}}([./][0-9]{{1,2}}){{2}}|([0-9]{{1,2}}[-./ ]+\w+|{_MONTH}( [0-9]{{1,2}})?)[-./, ]+[0-9]{{4}})\b"
)
"""Matches dates such as 2027/03/04, 04.03.2027 and March 2027. Only their year is certain."""
_FLAG = re.compile("(is|has|in|under)?embargo(ed)?(active)?")
_YEAR = re.compile("[0-9]{4}")
_OF_TIME = re.compile("year|until|end|date|lift|release")
"""Matches the keys in which a number is a time."""

# The codes are those of COAR's vocabulary of access rights.
_EMBARGOED = re.compile(r"(?<![a-z])embargo|/c_f1cf", re.IGNORECASE)
_RESTRICTED = re.compile(r"(?<![a-z])(closed|restricted|private|confidential|internal)|/c_16ec|/c_14cb", re.IGNORECASE)
_ACCESS_TERM = re.compile(r"(https?://|info:)\S*access\S*|[a-z]+([ _-]?access)?", re.IGNORECASE)
"""Matches a term of a vocabulary, and not the text of a licence, in which any word can occur."""


class Restriction(NamedTuple):
    """Holds a key of a document, as a path with dots, and what it states."""

    key: str
    value: str


def restrictions(document: Any, now_ms: int) -> list[Restriction]:
    """Returns all by which a document says that its data are not open now. An embargo without a
    readable end has not ended."""
    now, fields = datetime.fromtimestamp(now_ms / 1000, timezone.utc), list(_fields(document))
    ends = [end for key, name, value in fields for end in _embargo_ends(key, name, value)]
    available = [date for key, name, value in fields if name == "dates" for date in _available(key, value)]
    states = [state for key, name, value in fields for state in _access_states(key, name, value)]

    found = [end for end in ends if not _has_passed(end.value, now)]
    found += [stated for stated in _other_embargoes(document, now) if stated not in ends]
    found += [date for date in available if _is_ahead(date.value, now)]
    # The word "embargoed" often stays in a document whose date has passed. Then the date decides.
    if not ends and not any(_has_passed(date.value, now) for date in available):
        found += [state for state in states if _EMBARGOED.search(state.value)]
    return found + [state for state in states if _RESTRICTED.search(state.value)]


def _fields(document: Any) -> Iterator[tuple[str, str, Any]]:
    """Yields the path, the name in plain letters and the value of each key that may matter."""
    for prefix, envelope in _envelopes(document):
        for key, value in envelope.items():
            # Any other value of such a key, as "closed", need not be about access.
            is_embargoed = _plain(key) in ("status", "state") and str(value).strip().lower() == "embargoed"
            yield f"{prefix}{key}", "access" if is_embargoed else _plain(key), value
        for key, value in as_object(envelope.get("access")).items():  # InvenioRDM
            name = "access" if key in ("status", "record", "files") else _plain(key)
            yield f"{prefix}access.{key}", name, value


def _envelopes(document: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the document, and the objects that a repository's answer wraps, each with its path."""
    pending = deque([("", document)])
    while pending:
        prefix, value = pending.popleft()
        for envelope in map(as_object, _as_list(value)):
            yield prefix, envelope
            pending += [(f"{prefix}{key}.", envelope[key]) for key in _ENVELOPES if key in envelope]


def stating_keys(envelope: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keys by which an envelope itself limits the access to its record, at any time."""
    own = {key: value for key, value in envelope.items() if key not in _ENVELOPES}
    return {key: value for key, value in own.items() if restrictions({key: value}, now_ms=0)}


def _plain(key: object) -> str:
    return re.sub("[ _-]", "", str(key).lower())


def _embargo_ends(key: str, name: str, value: Any) -> Iterator[Restriction]:
    """Yields the end of an embargo, or else whatever states it."""
    if not _EMBARGO_KEY.fullmatch(name) or not value:
        return
    if not isinstance(value, dict):
        if str(value).strip().lower() not in _NO_EMBARGO:
            yield Restriction(key, str(value).strip())
    elif value.get("active", any(value.values())):
        end = next((inner for inner in ("until", "end", "date") if value.get(inner)), None)
        yield Restriction(key, "active") if end is None else Restriction(f"{key}.{end}", str(value[end]).strip())


def _other_embargoes(document: Any, now: datetime) -> Iterator[Restriction]:
    """Yields each true flag such as `is_embargoed`, and each date that has not come in or below a
    key with "embargo" in its name, at any depth."""
    pending = deque([("", document)])
    while pending:
        path, value = pending.popleft()
        if isinstance(value, list):
            pending += [(path, entry) for entry in value]
        elif isinstance(value, dict):
            is_lifted = "embargo" in path.lower() and value.get("active") is False
            if not is_lifted:  # the keys below ADDED are names of files
                pending += [(f"{path}.{key}", inner) for key, inner in value.items() if key != ADDED]
        elif "embargo" in path.lower() and _states_embargo(_plain(path.rpartition(".")[2]), str(value).strip(), now):
            yield Restriction(path[1:], str(value).strip())


def _states_embargo(name: str, value: str, now: datetime) -> bool:
    if name == "isembargoed":
        return value.lower() not in _NO_EMBARGO
    if _FLAG.fullmatch(name) and value.lower() in ("true", "yes", "1"):
        return True
    if re.fullmatch("[0-9]+", value):
        return bool(_OF_TIME.search(name)) and _is_later_number(value, now)
    if _DATE.fullmatch(value):
        return not _has_passed(value, now)
    if instant := _INSTANT.search(value):  # as in info:eu-repo/date/embargoEnd/2027-03-01
        return not _has_passed(instant[0], now)
    return any(not _has_passed(_YEAR.findall(date[0])[-1], now) for date in _OTHER_DATE.finditer(value))


def _is_later_number(digits: str, now: datetime) -> bool:
    """Tells whether a year, a day as 20270301, or the seconds or ms since 1970 have yet to pass."""
    if len(digits) == len("2027"):
        return not _has_passed(digits, now)
    if len(digits) == len("20270301"):
        return digits > now.strftime("%Y%m%d")
    return len(digits) in (10, 13) and int(digits[:10]) > now.timestamp()


def _available(key: str, dates: Any) -> Iterator[Restriction]:
    """Yields the dates from which the data are available, by DataCite or InvenioRDM."""
    for entry in map(as_object, _as_list(dates)):
        kind = entry.get("dateType") or as_object(entry.get("type")).get("id") or entry.get("type")
        if str(kind).lower() == "available":
            yield Restriction(key, str(entry.get("date")).strip())


def _access_states(key: str, name: str, value: Any) -> Iterator[Restriction]:
    """Yields the terms for who has access. A list of rights also has licences."""
    is_access = _ACCESS_KEY.fullmatch(name) is not None
    if not is_access and not _RIGHTS_KEY.fullmatch(name):
        return
    for entry in _as_list(value):
        if not isinstance(entry, dict):
            texts = [entry]
        else:
            inner_keys = ("rights", "rightsuri", "rightsidentifier", "id", "title", "link")
            texts = [in_english(text) for inner, text in entry.items() if _plain(inner) in inner_keys]
        for text in texts:
            if isinstance(text, str) and (is_access or _ACCESS_TERM.fullmatch(text.strip())):
                yield Restriction(key, text.strip())


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _has_passed(end: str, now: datetime) -> bool:
    """Tells whether an instant has come, a day has begun, or a month or a year is over."""
    if (instant := _instant(end)) is not None:
        return instant <= now
    return re.fullmatch("[0-9]{4}(-[0-9]{2})?", end) is not None and end < now.isoformat()[: len(end)]


def _is_ahead(date: str, now: datetime) -> bool:
    """Tells whether a date or a range has yet to begin. A time in an unknown form lasts all its
    day, and of a date in an unknown form the year counts."""
    if (instant := _instant(date.partition("/")[0])) is not None:
        return instant > now
    start = _DATE.match(date) or _YEAR.search(date)
    return start is not None and start[0] > now.date().isoformat()


def _instant(text: str) -> Optional[datetime]:
    """Reads a day or a time of ISO 8601, in UTC unless it has an offset; None for anything else.
    Python's own function reads other forms in each of its releases."""
    if (parts := _INSTANT.fullmatch(text)) is None:
        return None
    seconds = float((parts["seconds"] or "0").replace(",", "."))
    time = timedelta(hours=int(parts["hours"] or 0), minutes=int(parts["minutes"] or 0), seconds=seconds)
    offset = timedelta(hours=int(parts["zone_hours"] or 0), minutes=int(parts["zone_minutes"] or 0))
    try:
        day = datetime.fromisoformat(parts["day"]).replace(tzinfo=timezone.utc)
        return day + time + (offset if parts["sign"] == "-" else -offset)
    except (ValueError, OverflowError):
        return None
