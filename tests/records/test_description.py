"""Tests the texts by which a record is found."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings

from nsync.records import markup
from nsync.records.description import LINES_MAX, Description, describe
from tests.support.plugins.repetitions import times
from tests.support.web.described_records import DOCUMENT, DOCUMENTS


def test_a_record_of_the_portal_is_read() -> None:
    said = describe(DOCUMENT, {})
    assert said[:2] == ("Events with two muons, 2012", "/DoubleMu/Run2012B-v1/NANOAOD")
    assert said.keywords == (
        "muon",
        "education",
        "CMS",
        "CMS Collaboration",
        "Dataset",
        "Derived",
        "8TeV",
        "pp",
        "2012",
    )
    assert said.abstract.split("\n")[1:3] == ["Each event has:", "- two muons with |η| < 2.4"]


def test_plain_keys_are_read_and_metadata_fill_the_gaps() -> None:
    document = {"title": "<b>a</b> &amp;", "keywords": [], "description": "Text", "methodology": None}
    said = describe(document, {"title": "other", "keywords": "one", "methodology": ["a", "b"]})
    assert said == Description("<b>a</b> &amp;", "", ("one",), "Text", "a\nb")


@settings(max_examples=times(100, 5000))
@given(DOCUMENTS, DOCUMENTS)
def test_any_json_gives_texts_that_a_database_and_a_terminal_take(document: Any, metadata: Any) -> None:
    said = describe(document, metadata)
    text = "".join([said.title, said.subtitle, *said.keywords, said.abstract, said.methodology])
    assert [byte for byte in text.encode() if byte < 32 and byte != 10] == []


def test_a_large_or_deep_document_gives_bounded_texts() -> None:
    deep: Any = "x"
    for _ in range(5000):
        deep = [deep]
    said = describe(
        {"title": "t" * 10**6, "keywords": [*range(10**5)], "abstract": ["a" * 10**4] * 999}, {"type": deep}
    )
    assert (len(said.title), len(said.keywords)) == (markup.LINE_CHARS_MAX + 1, LINES_MAX)
    assert len(said.abstract) <= markup.TEXT_CHARS_MAX + 1
