"""Makes the JSON of the dashboard's picture of the public data, by their number of copies."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Optional

from nsync.wording import counted, size

if TYPE_CHECKING:
    from nsync.instance.config import PublicSettings
    from nsync.preservation.copies.report import CopySpread
    from nsync.preservation.copies.sums import CopySum

KINDS = {"none": "no copy", "one": "1 copy", "two": "2 copies", "more": "3 or more", "open": "not settled"}
"""Gives the label of each part of a bar, by its class in the style sheet."""


def picture(spread: CopySpread, settings: PublicSettings) -> dict[str, Any]:
    """Returns the sums of the federation, a bar for each home, and what limits these numbers."""
    me, homes = settings.me.organisation, {one.home for one in spread.sums}
    bars = [
        _bar(f"{home} (here)" if home == me else home, [one for one in spread.sums if one.home == home])
        for home in sorted(homes, key=lambda home: (home != me, home))
    ]
    whole, old = _bar("all", spread.sums), spread.doubt
    notes = [f"Not settled, these are the last counts: {old.text}"] if old else []
    notes += [f"{text[0].upper()}{text[1:]}" for text in spread.remarks]
    return {
        "sums": [one for one in whole["parts"] if one["datasets"] or one["kind"] != "open"] if bars else [],
        "bars": [whole, *bars] if len(bars) > 1 else bars,
        "is_old": old is not None,
        "notes": [f"{text}." for text in notes],
    }


def _bar(name: str, sums: Sequence[CopySum]) -> dict[str, Any]:
    parts = [_part(kind, [one for one in sums if _kind(one.copies) == kind]) for kind in KINDS]
    return {"name": name, "parts": parts, "total": _part("open", sums)["amount"]}


def _part(kind: str, sums: Sequence[CopySum]) -> dict[str, Any]:
    datasets, count = sum(one.datasets for one in sums), sum(one.bytes for one in sums)
    amount = f"{counted(datasets, 'dataset')}{f', {size(count)}' if count else ''}"
    return {"kind": kind, "label": KINDS[kind], "datasets": datasets, "size": size(count), "amount": amount}


def _kind(copies: Optional[int]) -> str:
    return "open" if copies is None else ("none", "one", "two", "more")[min(copies, 3)]
