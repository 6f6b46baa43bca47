"""Tests that only the listed code reads the rows of DIDs together with private twins (R7.27).

If a new function fails here, let it read through `SharedRows`. List it only if it must see the
private rows too, and say why. The test does not see SQL that names Rucio's tables itself.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import nsync

SOURCE = Path(nsync.__file__).parent

READS_ALL_ROWS = re.compile(r"\bRows\(|tx\.rows\b(?!\.(\w*rse\w*|path_rule|sizes)\b)")
"""Each use of the reader of all rows, except for RSEs and sizes."""

READERS_OF_ALL_ROWS = {
    "sharing, parking and merging decide what a twin is": (
        "rucio_bridge/capture/",
        "rucio_bridge/incoming/",
        "rucio_bridge/node/bridge.py",
        "rucio_bridge/outgoing/",
        "rucio_bridge/status/",
        "rucio_bridge/operations/merging_twins.py",
    ),
    "they only name rows for a drain, which judges them": (
        "rucio_bridge/operations/commands.py:allow_withheld",
        "rucio_bridge/withdrawal/unsent.py",
        "rucio_bridge/withdrawal/withdrawing.py:_capture",
        "rucio_bridge/withdrawal/withdrawing.py:_undo_content",
        "rucio_bridge/withdrawal/withdrawing.py:_undo_roots",
        "rucio_bridge/withdrawal/withdrawing.py:withdraw",
        "web/uploads/publishing.py:_withheld",
    ),
    "they write or remove rows, so they must know all that is there": (
        "importing/",
        "rucio_bridge/diagnosis/drift/repair.py",
        "rucio_bridge/operations/foreign_data.py",
        "rucio_bridge/operations/hidden_dids.py",
        "rucio_bridge/operations/private_keys.py",
        "rucio_bridge/operations/release_change.py",
        "rucio_bridge/upgrades/",
    ),
    "a deletion spares a twin and all that it contains, and says so": (
        "curation/deletion_texts.py",
        "rucio_bridge/withdrawal/deletion_plan.py",
        "rucio_bridge/withdrawal/own_content.py:_other_versions",
        "rucio_bridge/withdrawal/own_content.py:leaving_with",
        "rucio_bridge/withdrawal/own_content.py:left_behind",
        "rucio_bridge/withdrawal/withdrawing.py:_require_known",
    ),
    "Rucio's rules, reaper and public routes follow all rows": (
        "curation/exposed_data.py",
        "monitoring/checks/suspended_files.py",
        "preservation/",
        "rucio_bridge/copies/definition.py",
        "rucio_bridge/readers/gate.py",
        "rucio_bridge/sums/for_readers.py",
        "rucio_bridge/withdrawal/deleting.py:Deletion",
        "rucio_bridge/withdrawal/stuck_reaper.py",
        "rucio_bridge/withdrawal/withdrawing.py:_results",
        "web/hidden_values.py",
        "web/public/rucio_listing.py",
    ),
    "they report how this Rucio differs from the namespace": (
        "curation/allowing.py:_redacted_values",
        "curation/conflicts.py",
        "curation/did_report.py",
        "instance/names.py",
        "rucio_bridge/completeness/",
        "rucio_bridge/diagnosis/",
        "rucio_bridge/withdrawal/redacted_rows.py",
    ),
    "they show or publish local drafts, for users who may": ("web/query/drafts.py", "web/uploads/review.py"),
    "they have asked for the twins already": (
        "curation/withdrawal_warnings.py:deleted_content",
        "curation/withdrawal_warnings.py:still_detached",
        "curation/withdrawn_data.py",
    ),
    "they only pass the reader on, or read RSEs": (
        "monitoring/checks/outages.py",
        "monitoring/checks/release.py",
        "monitoring/checks/storage.py",
        "rucio_access/database.py",
        "rucio_bridge/storage/",
    ),
}
"""The folders, files and functions that may use `tx.rows`, by the reason."""


def readers(path: Path) -> Iterator[str]:
    """Yields the functions and classes of a file that have such a use."""
    text = path.read_text(encoding="utf-8")
    for definition in ast.parse(text).body if READS_ALL_ROWS.search(text) else ():
        if READS_ALL_ROWS.search(ast.unparse(definition)) and not isinstance(definition, ast.Expr):
            yield f"{path.relative_to(SOURCE)}:{definition.name}"


def test_only_the_listed_code_reads_the_rows_of_twins() -> None:
    found = {reader for path in SOURCE.rglob("*.py") for reader in readers(path)}
    listed = {place for places in READERS_OF_ALL_ROWS.values() for place in places}

    def is_in(reader: str, place: str) -> bool:
        return reader == place if ":" in place else reader.startswith(place)

    assert {reader for reader in found if not any(is_in(reader, place) for place in listed)} == set()
    assert {place for place in listed if not any(is_in(reader, place) for reader in found)} == set()
