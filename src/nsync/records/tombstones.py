"""Writes and reads the tombstone of a retracted record: its citation, the reason, and its newer
versions (ADR 46)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Optional

from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite
from nsync.records.relations import NEWER, RUCIO_DID


def tombstone_of(record: Mapping[str, Any], newer: Sequence[Mapping[str, Any]] = ()) -> Optional[dict[str, Any]]:
    """Returns all that readers may know of a SUSPENDED record; None if it stays hidden. Each of its
    `newer` versions has a `doi`, or a `scope` and a `name`, or all three."""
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
        related=_related(newer),
    )
    return {
        "scope": record["scope"],
        "name": record["name"],
        "doi": shown.doi or None,
        "reason": whole.tombstone,
        "newer": list(newer),
        "citation": as_text(shown),
        "datacite": as_datacite(shown),
    }


def citation_in(tombstone: Mapping[str, Any]) -> Citation:
    """Returns the citation in a tombstone."""
    document = {**tombstone["datacite"], "tombstone": tombstone["reason"]}
    named = {key: tombstone[key] for key in ("scope", "name", "doi")}
    citation = Citation.of({**named, "state": "SUSPENDED", "document": document})
    return replace(citation, related=_related(tombstone.get("newer", ())), related_details=())


def _related(newer: Sequence[Mapping[str, Any]]) -> tuple[tuple[str, str, str], ...]:
    """Names each version by its DOI, or else by its DID."""
    related = []
    for version in newer:
        did = f"{version['scope']}:{version['name']}"
        related.append((NEWER, "DOI", version["doi"]) if version["doi"] else (NEWER, RUCIO_DID, did))
    return tuple(related)
