"""Tests of which keys a pattern of `private_metadata` is taken for a slip (R7.28)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.canonical_json import written
from nsync.rucio_access.tables.doubtful_values import Doubts, KeyNotes
from nsync.rucio_access.tables.private_values import PrivateKeys


@pytest.mark.parametrize(
    ("pattern", "key", "value", "is_slip"),
    [
        ("Internal_Note", "internal_note", 1, True),
        ("internal-note", "internal_note", 1, True),
        ("internal_notes", "internal_note", 1, True),
        ("campagin", "campaign", 1, True),
        ("Review_*", "review_state", 1, True),
        ("reveiw_*", "review_state", 1, True),
        ("reviw_*", "review_state", 1, True),
        ("*_intrenal", "note_internal", 1, True),
        ("room", "shift", {"crew": [{"Room": 1}]}, True),
        ("shift.crew.room", "shift", {"crew": [{"room": 1}]}, True),
        ("crew.room", "metadata", {"shift": {"crew": [{"room": 1}]}}, True),
        ("internal_note", "metadata", [[{"a": {"Internal-Note": None}}]], True),
        ("internal_note", "metadata", {"internalNote": 1}, True),
        ("prüfer", "metadata", {"PRÜFER": 1}, True),
        ("review_*", "metadata", {"Review-State": 1}, True),
        ("campaign", "metadata", {"campaign": 1}, True),
        ("campaign", "Campaign", 1, True),
        ("review_*", "metadata", {"reviewed": 1}, False),
        ("room", "shift", {"darkroom": 1, "rooms": "room"}, False),
        ("internal_note", "internal_note", 1, False),
        ("internal_note_1", "internal_note_2", 1, False),
        ("review_*", "reviewed", 1, False),
        ("phone", "photo", 1, False),
        ("campaign", "campaigns", 1, False),  # Rucio has that column
        ("room", "shift", ["room"], False),
    ],
)
def test_a_slip_is_found_in_metadata_and_in_documents(pattern, key, value, is_slip):
    doubts = Doubts(PrivateKeys((pattern,)), KeyNotes())
    for is_of_document in (False, True):
        assert (doubts.of_key(key, value, is_of_document) is not None) == is_slip
    assert (doubts.of_field(f"json.{key}", written(value)) is not None) == is_slip
    assert bool(doubts.suspect_files(f"json.{key}", ["f"], [written(value)])) == is_slip


def test_the_true_names_of_files_are_no_keys():
    doubts = Doubts(PrivateKeys(("review_*",)), KeyNotes())
    assert doubts.of_key("_nsync", {"paths": {"review_1.pdf": "a/review_1.pdf"}}, is_of_document=True) is None
