"""Writes and reads the tombstone of a retracted record: its citation and the reason (ADR 46)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Optional

from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite


def tombstone_of(record: Mapping[str, Any]) -> Optional[dict[str, Any]]:
    """Returns all that readers may know of a SUSPENDED record; None if it stays hidden."""
    whole = Citation.of(record)
    if not whole.tombstone:
        return None
    shown = Citation(  # field by field, so that a new field is not shown by accident
        did=whole.did,
        doi=whole.doi,
        is_suspended=True,
        title=whole.title,
        creators=whole.creators,
        year=whole.year,
        publisher=whole.publisher,
        version=whole.version,
        kind=whole.kind,
        record_id=None,
        subtitle="",
        licence="",
        licence_url="",
        keywords=(),
        abstract="",
        size=None,
    )
    return {
        "scope": record["scope"],
        "name": record["name"],
        "doi": shown.doi or None,
        "reason": whole.tombstone,
        "citation": as_text(shown),
        "datacite": as_datacite(shown),
    }


def citation_in(tombstone: Mapping[str, Any]) -> Citation:
    """Returns the citation in a tombstone."""
    document = {**tombstone["datacite"], "tombstone": tombstone["reason"]}
    named = {key: tombstone[key] for key in ("scope", "name", "doi")}
    return Citation.of({**named, "state": "SUSPENDED", "document": document})
